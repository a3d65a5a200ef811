//! Waits until the agents of all servers have acknowledged a revision.

use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::limits::RECONNECT_MS_MAX;
use mesh_core::name::ServerName;
use mesh_core::revision::Revision;
use mesh_net::msgpack;
use tokio::time::timeout;

use super::Distributor;
use super::subscribers::ACK_POLL_EVERY;
use crate::controllers::autopilot;
use crate::liveness::Rules;
use crate::rpc_codec::decode_rpc;

/// How long agents have to acknowledge that instances take no new traffic.
const ACK_WAIT_MAX: Duration = Duration::from_secs(1);

/// The RPC that asks whether all agents of a server have applied their part of a revision.
pub(crate) const KNOW: &str = "know";

/// Waits up to `ACK_WAIT_MAX` and returns whether every connected agent, on any server, has applied
/// everything relevant to it up to `revision`.
pub(super) async fn wait_for_all_acks(distributor: &Distributor, revision: Revision) -> bool {
    let state = distributor.node.state();
    let others = state.servers.values().filter(|record| record.name != *distributor.node.name());
    let others = others
        .map(async |record| (record.id, remote_acks(distributor, &record.name, revision).await));
    let (local_acked, others, healths) = tokio::join!(
        wait_for_local_acks(distributor, revision),
        join_all(others),
        autopilot::view(&distributor.autopilot)
    );
    local_acked
        && others.into_iter().all(|(id, response)| {
            let silent_ms = healths.get(&id).map(|health| health.silent_ms);
            counts_as_acked(response, silent_ms, distributor.liveness.rules)
        })
}

/// Asks another server whether its agents have applied `revision`. Returns `None` if it does not
/// respond.
async fn remote_acks(
    distributor: &Distributor, name: &ServerName, revision: Revision,
) -> Option<bool> {
    let body = msgpack::to_vec(&revision).ok()?;
    let response = distributor.node.call(name, KNOW, body.into(), ACK_WAIT_MAX * 2).await;
    decode_rpc(&response.ok()?).ok()
}

/// Returns whether all agents of a server are up to date, either according to its `response` or
/// because it has no agents left.
///
/// A server that the leader has not heard from for a lease plus the longest reconnect delay has
/// lost or redirected its agents, and they are checked on their new servers. An agent that reaches
/// no other server stays there and cannot be updated, so there is no point in waiting for it.
fn counts_as_acked(response: Option<bool>, silent_ms: Option<u64>, rules: Rules) -> bool {
    let has_no_agents = || silent_ms.is_some_and(|silent| silent >= rules.ttl + RECONNECT_MS_MAX);
    response.unwrap_or_else(has_no_agents)
}

pub(crate) async fn wait_for_local_acks(distributor: &Distributor, revision: Revision) -> bool {
    let poll = async {
        while !distributor.subscribers.all_have_applied(revision) {
            tokio::time::sleep(ACK_POLL_EVERY).await;
        }
    };
    timeout(ACK_WAIT_MAX, poll).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: Rules = Rules { heartbeat: 3_000, ttl: 10_000 };

    #[test]
    fn a_server_that_lost_its_agents_is_not_waited_for() {
        let lost = RULES.ttl + RECONNECT_MS_MAX;
        let cases = [
            ("they know", Some(true), Some(0), true),
            ("they do not yet", Some(false), Some(0), false),
            ("it is there again", Some(false), Some(lost), false),
            ("its agents may be there yet", None, Some(lost - 1), false),
            ("they are elsewhere", None, Some(lost), true),
            ("its health is unknown", None, None, false),
        ];
        for (case, response, silent_ms, want) in cases {
            assert_eq!(counts_as_acked(response, silent_ms, RULES), want, "case: {case}");
        }
    }
}
