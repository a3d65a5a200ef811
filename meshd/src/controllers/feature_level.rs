//! Negotiates the feature level. Each server announces the level that it supports, and the leader
//! raises the active level once all of them support a higher one. Only then may commands of that
//! level enter the log.

use mesh_core::command::{CommandKind, SetServerLevel1};
use mesh_core::name::ServerName;
use mesh_core::state::MeshState;
use mesh_core::trust::Principal;
use mesh_raft::Node;

/// Returns the command that server `own_name`, which announces `level`, should propose now. Pure.
fn next_command(
    state: &MeshState, own_name: &ServerName, level: u32, is_leader: bool,
) -> Option<CommandKind> {
    let record = state.servers.get(own_name)?;
    // The setting can hold the level but never lower it. A release that supports less than the
    // active level has already halted.
    let level = level.max(state.feature_level);
    if record.feature_level != level {
        let server = own_name.clone();
        return Some(CommandKind::SetServerLevel1(SetServerLevel1 { server, level }));
    }
    let supported = state.servers.values().map(|server| server.feature_level).min()?;
    let raise = is_leader && supported > state.feature_level;
    raise.then_some(CommandKind::SetFeatureLevel1(supported))
}

/// Proposes the next feature-level command, if there is one. A failure is retried in the next
/// round.
pub(crate) async fn announce_level(node: &Node, level: u32) {
    let is_leader = node.is_leader();
    let Some(kind) = next_command(&node.state(), node.name(), level, is_leader) else {
        return;
    };
    let by = Principal::Server(node.name().clone());
    match node.propose(by, kind).await {
        Ok(_) => tracing::info!(level, "announced the feature level"),
        Err(error) => tracing::debug!(%error, "cannot announce the feature level yet"),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesh_core::catalog::KeyHash;
    use mesh_core::command::ServerRecord;

    use super::*;

    fn state(in_force: u32, servers: &[(&str, u32)]) -> MeshState {
        let mut state = MeshState { feature_level: in_force, ..MeshState::default() };
        for (id, (name, level)) in (1..).zip(servers) {
            let name: ServerName = name.parse().unwrap();
            let address = "127.0.0.1:7300".to_owned();
            let record = ServerRecord {
                name: name.clone(),
                id,
                api_address: address.clone(),
                raft_address: address,
                key: KeyHash([0; 32]),
                feature_level: *level,
            };
            state.servers.insert(name, Arc::new(record));
        }
        state
    }

    #[test]
    fn level_rises_once_all_servers_support_it() {
        let own_name: ServerName = "a".parse().unwrap();
        let own = |level| {
            let server = own_name.clone();
            Some(CommandKind::SetServerLevel1(SetServerLevel1 { server, level }))
        };
        let cases = [
            ("all is said", state(1, &[("a", 1), ("b", 1)]), 1, true, None),
            ("new software", state(1, &[("a", 1), ("b", 1)]), 2, false, own(2)),
            ("one is behind", state(1, &[("a", 2), ("b", 1)]), 2, true, None),
            (
                "all speak more",
                state(1, &[("a", 3), ("b", 2)]),
                3,
                true,
                Some(CommandKind::SetFeatureLevel1(2)),
            ),
            ("only the leader raises", state(1, &[("a", 2), ("b", 2)]), 2, false, None),
            ("one version back", state(1, &[("a", 2), ("b", 2)]), 1, true, own(1)),
            ("too far back says nothing", state(2, &[("a", 2), ("b", 2)]), 1, true, None),
            ("held below the active level", state(2, &[("a", 3), ("b", 3)]), 1, true, own(2)),
            ("not in the records yet", state(1, &[("b", 1)]), 1, true, None),
        ];
        for (name, state, level, is_leader, want) in cases {
            assert_eq!(next_command(&state, &own_name, level, is_leader), want, "case: {name}");
        }
    }
}
