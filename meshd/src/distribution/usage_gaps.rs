//! Declares the usage gap of an agent that is too old to meter. Only the server that holds an
//! agent's stream knows its feature level and the external services that it calls.

use std::time::Duration;

use mesh_core::command::{CommandKind, UsageChange1};
use mesh_core::name::NodeName;
use mesh_core::policy::Meter;
use mesh_core::resource::ResourceKey;
use mesh_core::state::ClusterState;
use mesh_core::time::UnixMillis;
use mesh_core::trust::Principal;
use mesh_net::clock;
use mesh_raft::Node;
use tokio::time::sleep;

/// The pause after a proposal, because the two processes of a hot restart can disagree.
const PAUSE: Duration = Duration::from_secs(5);
/// How long before it is noticed a gap can have begun, in milliseconds.
const NOTICED_WITHIN_MS: u64 = 10_000;

/// Returns whether the agent of `node` is expected to count usage, given that it holds `key`.
pub(super) fn should_meter(state: &ClusterState, node: &NodeName, key: &ResourceKey) -> bool {
    let (ResourceKey::Routes(service) | ResourceKey::Access(service)) = key else { return false };
    let is_external = state.policy.services.get(service).is_some_and(|of| of.external.is_some());
    state.tables_of::<Meter>(service).next().is_some()
        && (is_external || state.is_host(node, service))
}

/// Opens or ends the gap of `node`, and retries until there is a leader.
pub(super) async fn declare(server: &Node, node: &NodeName, is_open: bool) {
    let since = is_open.then(|| UnixMillis(clock::now().0.saturating_sub(NOTICED_WITHIN_MS)));
    loop {
        let change = Box::new(UsageChange1::SetOldAgent { node: node.clone(), since });
        let by = Principal::Server(server.name().clone());
        let is_done = server.propose(by, CommandKind::ChangeUsage1(change)).await.is_ok();
        sleep(PAUSE).await;
        if is_done {
            return;
        }
    }
}
