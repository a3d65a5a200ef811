//! `mesh node drain --wait`: waits until no agent sends anything to a drained node.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use mesh_core::api::AgentStatus;
use mesh_core::name::NodeName;
use mesh_core::revision::Revision;
use mesh_net::client::{Client, ReadOptions};
use tokio::time::{Instant, sleep};

use crate::commands::wait::STATUS_POLL;
use crate::error::{CliError, count};
use crate::output::note;

/// The number of agents that are queried at once.
const CONCURRENT_QUERIES_MAX: usize = 32;
/// The number of disconnected agents that the result names.
const NAMES_MAX: usize = 5;

/// Waits up to `limit` until every connected agent has applied `revision`, in which `node` is
/// drained, and has no request to `node` in flight. Returns the other nodes, whose agents are
/// disconnected and may still use `node`.
pub(super) async fn wait_until_drained(
    client: &Client, node: &NodeName, revision: Revision, limit: Duration,
) -> Result<Vec<NodeName>, CliError> {
    let deadline = Instant::now() + limit;
    // An agent that is done sends nothing more, so it is not queried again.
    let mut done = BTreeSet::<NodeName>::new();
    let mut last_blocker = String::new();
    loop {
        let mut agents = client.agents(ReadOptions::default()).await?.value;
        agents.retain(|agent| agent.connected && !done.contains(&agent.node));
        let check = |agent: AgentStatus| async move {
            let blocker = find_blocker(client, &agent, node, revision).await;
            (agent.node, blocker)
        };
        let results: Vec<(NodeName, Option<String>)> =
            stream::iter(agents).map(check).buffered(CONCURRENT_QUERIES_MAX).collect().await;
        let mut blockers = Vec::new();
        for (caller, blocker) in results {
            match blocker {
                Some(blocker) => blockers.push(blocker),
                None => drop(done.insert(caller)),
            }
        }
        let Some(first) = blockers.first() else {
            // A new leader does not list the agents that it has not heard from, so use the nodes.
            let nodes = client.nodes(ReadOptions::default()).await?.value.into_iter();
            let others = nodes.map(|other| other.name).filter(|name| name != node);
            return Ok(others.filter(|name| !done.contains(name)).collect());
        };
        let blocker = format!("waiting for {}: {first}", count(blockers.len(), "agent"));
        if Instant::now() >= deadline {
            return Err(CliError::Refused(format!("{node} is drained, but timed out {blocker}")));
        }
        if last_blocker != blocker {
            note(&blocker);
            last_blocker = blocker;
        }
        sleep(STATUS_POLL).await;
    }
}

/// Describes the result of the wait, which is only conclusive if no agent is `disconnected`.
pub(super) fn describe_drained(node: &NodeName, disconnected: &[NodeName]) -> String {
    if disconnected.is_empty() {
        return format!("{node} is drained, safe to stop");
    }
    let mut names: Vec<&str> = disconnected.iter().take(NAMES_MAX).map(NodeName::as_str).collect();
    names.extend((disconnected.len() > NAMES_MAX).then_some("..."));
    let (agents, names) = (count(disconnected.len(), "disconnected agent"), names.join(", "));
    format!("{node} is drained, but {agents} may still send traffic to it: {names}")
}

/// Returns why `agent` may still be using `node`, or `None` if it is not.
async fn find_blocker(
    client: &Client, agent: &AgentStatus, node: &NodeName, revision: Revision,
) -> Option<String> {
    let caller = &agent.node;
    if agent.report.applied < revision {
        return Some(format!("{caller} has not been notified yet"));
    }
    let view = match client.node_proxy(caller).await {
        Ok(view) => view,
        Err(error) => return Some(format!("{caller} cannot be queried: {error}")),
    };
    let to_node = view.endpoints.iter().filter(|status| status.endpoint.node == *node);
    let in_flight: u64 = to_node.map(|status| status.in_flight).sum();
    let requests = count(usize::try_from(in_flight).unwrap_or(usize::MAX), "request");
    (in_flight > 0).then(|| format!("{caller} has {requests} in flight"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn node_is_safe_to_stop_only_without_disconnected_agents() {
        let describe = |disconnected: usize| {
            let names = (0..disconnected).map(|index| format!("n{index}").parse().unwrap());
            describe_drained(&"db".parse().unwrap(), &names.collect::<Vec<NodeName>>())
        };
        assert_eq!(describe(0), "db is drained, safe to stop");
        let want = "db is drained, but 1 disconnected agent may still send traffic to it: n0";
        assert_eq!(describe(1), want);
        assert!(describe(6).ends_with("n3, n4, ..."), "{}", describe(6));
    }
}
