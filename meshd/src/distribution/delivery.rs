//! Waits until the hosts of one service have applied a revision, whichever servers they use.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use mesh_core::catalog::Liveness;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::revision::Revision;
use tokio::time::{sleep, timeout};

use super::Distributor;
use crate::rpc_codec::{decode_rpc, write};

/// The RPC that asks which of some nodes a server knows to have applied a revision.
pub(crate) const APPLIED: &str = "applied";

const WAIT_MAX: Duration = Duration::from_secs(5);
const CALL_MAX: Duration = Duration::from_secs(1);
const POLL_EVERY: Duration = Duration::from_millis(50);

/// Waits up to `WAIT_MAX`, and returns whether every live host of `service` has applied `revision`.
pub(crate) async fn wait_for_hosts(
    distributor: &Distributor, service: &ServiceName, revision: Revision,
) -> bool {
    let poll = async {
        // A follower that is behind may not know all hosts yet.
        while distributor.node.state().revision < revision {
            sleep(POLL_EVERY).await;
        }
        let mut applied = BTreeSet::new();
        loop {
            let pending = &live_hosts(distributor, service) - &applied;
            applied.extend(applied_anywhere(distributor, &pending, revision).await);
            if pending.is_subset(&applied) {
                return;
            }
            sleep(POLL_EVERY).await;
        }
    };
    timeout(WAIT_MAX, poll).await.is_ok()
}

/// Serves the RPC `APPLIED`.
pub(crate) fn serve_applied(distributor: &Distributor, body: &[u8]) -> Result<Bytes, String> {
    let (nodes, revision) = decode_rpc(body)?;
    write(&distributor.liveness.agents.filter_applied(&nodes, revision))
}

fn live_hosts(distributor: &Distributor, service: &ServiceName) -> BTreeSet<NodeName> {
    let state = distributor.node.state();
    let is_alive =
        |name| state.nodes.get(name).is_some_and(|node| node.liveness == Liveness::Alive);
    let hosts = state.instances(service).map(|instance| &instance.node);
    hosts.filter(|name| is_alive(*name)).cloned().collect()
}

/// Returns those of `nodes` that some reachable server knows to have applied `revision`.
pub(crate) async fn applied_anywhere(
    distributor: &Distributor, nodes: &BTreeSet<NodeName>, revision: Revision,
) -> Vec<NodeName> {
    let mut applied = distributor.liveness.agents.filter_applied(nodes, revision);
    if applied.len() < nodes.len() {
        let (raft, state) = (&distributor.node, distributor.node.state());
        let mut calls = Vec::new();
        for server in state.servers.keys().filter(|name| *name != raft.name()) {
            calls.push(async move {
                let response =
                    raft.call(server, APPLIED, write(&(nodes, revision)).ok()?, CALL_MAX).await;
                decode_rpc::<Vec<NodeName>>(&response.ok()?).ok()
            });
        }
        applied.extend(join_all(calls).await.into_iter().flatten().flatten());
    }
    applied
}
