//! Tells an agent that is about to catch up from one that stays behind.
//!
//! In a busy mesh, some change is always on its way, and agents move between servers. The command
//! therefore waits a moment for the agents to reach what they needed when it began.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::api::AgentStatus;
use mesh_core::catalog::{Liveness, Node};
use mesh_core::name::NodeName;
use mesh_core::revision::Revision;
use tokio::time::sleep;

/// The pauses before each further look, in milliseconds. A follower reports its agents every second.
const PAUSES_MS: [u64; 8] = [100, 200, 300, 500, 500, 900, 1_000, 1_500];

/// Returns the agents once none is in transit, or after five seconds. `fetch` lists them again. Each has
/// as `wanted` what it needed in `agents`, if that is less than it needs now.
pub(super) async fn settled_agents<E>(
    mut agents: Vec<AgentStatus>, nodes: &[Node],
    mut fetch: impl AsyncFnMut() -> Result<Vec<AgentStatus>, E>,
) -> Vec<AgentStatus> {
    let mut targets: BTreeMap<NodeName, Revision> = BTreeMap::new();
    let mut pauses = PAUSES_MS.into_iter();
    loop {
        // Servers know what an agent wants only a moment after it has connected.
        for agent in agents.iter_mut().filter(|agent| agent.wanted > Revision::ZERO) {
            agent.wanted =
                agent.wanted.min(*targets.entry(agent.node.clone()).or_insert(agent.wanted));
        }
        let Some(pause) = pauses.next().filter(|_| is_any_in_transit(&agents, nodes)) else {
            return agents;
        };
        sleep(Duration::from_millis(pause)).await;
        match fetch().await {
            Ok(later) => agents = later,
            Err(_) => return agents,
        }
    }
}

fn is_any_in_transit(agents: &[AgentStatus], nodes: &[Node]) -> bool {
    let by_node: BTreeMap<_, _> = agents.iter().map(|agent| (&agent.node, agent)).collect();
    nodes.iter().any(|node| match by_node.get(&node.name) {
        Some(agent) if agent.connected => {
            agent.error.is_none() && agent.report.applied < agent.wanted
        }
        // It is moving to another server, or a new leader has not heard of it yet.
        Some(_) | None => node.liveness == Liveness::Alive && node.drained.is_none(),
    })
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::commands::samples;

    /// Returns whether the agent is synced in the end, and how long that took. `change` makes each
    /// sample from its number.
    async fn settle(change: fn(&mut Vec<AgentStatus>, u64)) -> (bool, u128) {
        let (mut number, began) = (0, Instant::now());
        let mut sample = || {
            let mut agents = samples::agents();
            change(&mut agents, number);
            number += 1;
            agents
        };
        let first = sample();
        let agents = settled_agents(first, &samples::nodes(), async || Ok::<_, ()>(sample())).await;
        let is_synced =
            |agent: &AgentStatus| agent.connected && agent.report.applied >= agent.wanted;
        (agents.get(1).is_some_and(is_synced), began.elapsed().as_millis())
    }

    fn set(agent: &mut AgentStatus, applied: u64, wanted: u64) {
        agent.report.applied = Revision::new(1, applied);
        agent.wanted = Revision::new(1, wanted);
    }

    #[tokio::test(start_paused = true)]
    async fn change_on_its_way_is_no_problem() {
        // The other agent of the samples has long been gone, and causes no wait.
        assert_eq!(settle(|_, _| {}).await, (true, 0));
        let always_two_behind =
            settle(|agents, number| set(&mut agents[1], number + 1, number + 3));
        assert_eq!(always_two_behind.await, (true, 300));
        assert_eq!(settle(|agents, number| agents[1].connected = number > 0).await, (true, 100));
        assert_eq!(
            settle(|agents, number| agents.truncate(1 + number as usize)).await,
            (true, 100)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn agent_that_stays_behind_is_a_problem() {
        assert_eq!(settle(|agents, _| set(&mut agents[1], 1, 2)).await, (false, 5_000));
        assert_eq!(settle(|agents, _| agents[1].connected = false).await, (false, 5_000));
    }
}
