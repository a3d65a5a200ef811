//! Random commands for nodes, servers and the CA that the state usually accepts.

use super::{HOSTED, HOSTS, Proposal};
use crate::catalog::{Health, Liveness};
use crate::command::{
    CaStep, CommandKind, EnrolServer1, FEATURE_LEVEL, SetNodeAddress1, TapDenied1,
};
use crate::policy::AccessMode;
use crate::rotation::{MissingNodes, Phase, Scope};
use crate::state::ClusterState;
use crate::testing::{
    TestRng, admin, agent, drain, enrol_server, forget, health, name, node_policy, operator,
    replace_server, revoke, server, set_health, set_liveness, set_server_level, spec, stage, step,
    sync, tap, token,
};
use crate::trust::{Principal, Revoked, TokenGrant};

/// Returns a node of `state`, but seldom one of `HOSTS`, which other commands need.
pub(super) fn any_node(rng: &mut TestRng, state: &ClusterState) -> String {
    let keeps_hosts = rng.below(8) > 0;
    let names = state.nodes.keys().map(|node| node.as_str());
    let names: Vec<_> = names.filter(|node| !keeps_hosts || !HOSTS.contains(node)).collect();
    if names.is_empty() { "n-1" } else { rng.pick(&names) }.to_owned()
}

pub(super) fn any_host_change(rng: &mut TestRng, state: &ClusterState) -> Proposal {
    let (host, service, node) = (rng.pick(&HOSTS), rng.pick(&HOSTED), any_node(rng, state));
    match rng.below(18) {
        0 => {
            let mode = if rng.below(3) == 0 { AccessMode::Audit } else { AccessMode::Enforce };
            (CommandKind::SetAccess1 { mode }, admin())
        }
        1 => (CommandKind::LeaveNode1(name(&node)), agent(&node)),
        2 => (CommandKind::WatchPolicy1 { services: vec![name(service)], seconds: 60 }, admin()),
        3 => {
            let (node, instance) = (name(host), name(service));
            let reason = (rng.below(2) == 0).then(|| "a disk".to_owned());
            (CommandKind::RequestMaintenance1 { node, instance, reason }, admin())
        }
        4 => (CommandKind::TapDenied1(TapDenied1 { why: "not theirs".into() }), operator(&["web"])),
        5 => {
            let (address, zone) = (name(rng.pick(&["fd00::1", "10.0.0.9"])), Some(name("rack-1")));
            let set = SetNodeAddress1 { node: name(host), address, port: 7443, zone };
            (CommandKind::SetNodeAddress1(set), agent(host))
        }
        6 => {
            let what = match state.node_id(&name(&node)) {
                Some(id) if rng.below(2) == 0 => Revoked::Identity(id),
                _ => Revoked::Serial(format!("{:02x}", rng.below(200))),
            };
            (revoke(what), admin())
        }
        7 => (CommandKind::RemoveNode1(name(&node)), admin()),
        8 => {
            let to = [Liveness::Suspect, Liveness::Gone];
            let node = if rng.below(2) == 0 { host } else { &node };
            (set_liveness(node, to[usize::from(rng.byte(2))]), server())
        }
        9 => (set_liveness(host, Liveness::Alive), server()),
        10 => (drain(host, (rng.below(2) == 0).then_some("a disk")), admin()),
        11 => (forget(&[&node], state.clock, rng.below(2) == 0), admin()),
        12 => {
            let policy = node_policy(rng.pick(&[&["*"][..], &HOSTED]));
            (CommandKind::SetNodePolicy1 { node: name(host), policy }, admin())
        }
        13 => {
            let to = if rng.below(2) == 0 { Health::Passing } else { Health::Draining };
            (set_health(host, &[(service, to)]), agent(host))
        }
        14 => {
            let mut kind = tap(service);
            if let CommandKind::Tap1(tap) = &mut kind {
                (tap.filter.from, tap.filter.when) =
                    (Some(name("web")), Some(name("status >= 500")));
            }
            (kind, admin())
        }
        _ => {
            let mut instance = spec(service, service, &[("v", rng.pick(&["1", "2"]))]);
            instance.checks = health(Health::Passing).checks;
            match rng.below(4) {
                0 => instance.health = Health::Critical,
                1 => {
                    instance.port = 0;
                    instance
                        .meta
                        .extend(["mesh-pool", "mesh-wake"].map(|k| (k.into(), "p".into())));
                }
                _ => {}
            }
            (sync(host, vec![instance], &[]), agent(host))
        }
    }
}

pub(super) fn any_server(rng: &mut TestRng, state: &ClusterState) -> Proposal {
    let level = state.feature_level;
    let unused = state.tokens.values().find(|token| {
        token.used.is_none()
            && token.grant == TokenGrant::JoinServer { server: Some(name("ctl-2")) }
    });
    let next = (level + 1).min(FEATURE_LEVEL);
    let behind = state.servers.values().find(|server| server.feature_level < next);
    match (rng.below(8), unused) {
        (0, _) => (CommandKind::RemoveServer1(name("ctl-2")), admin()),
        (1, _) => match behind {
            Some(one) if rng.below(4) > 0 => {
                (set_server_level(one.name.as_str(), next), Principal::Server(one.name.clone()))
            }
            _ if next > level => (CommandKind::SetFeatureLevel1(next), server()),
            _ => (set_server_level("ctl-1", level), server()),
        },
        (_, Some(token)) => {
            let enrol = enrol_server(token.id.as_str(), "ctl-2", 110 + rng.byte(100));
            let enrol = EnrolServer1 { feature_level: next, ..enrol };
            let kind = match state.servers.get("ctl-2") {
                Some(old) => replace_server(enrol, old.id),
                None => CommandKind::EnrolServer1(enrol),
            };
            (kind, Principal::Anonymous)
        }
        (_, None) => {
            let grant = TokenGrant::JoinServer { server: Some(name("ctl-2")) };
            (CommandKind::CreateToken1(token(&format!("s-{}", rng.below(999)), grant)), admin())
        }
    }
}

/// Returns the command that takes the CA's rotation further, or starts one.
pub(super) fn next_ca_step(rng: &mut TestRng, state: &ClusterState) -> Proposal {
    let kind = match state.rotation().map(|rotation| (rotation.number, &rotation.phase)) {
        Some((number, Phase::Staged { .. })) => {
            step(number, CaStep::Acknowledge { missing: MissingNodes::of(&[name("n-1")]) })
        }
        Some((number, Phase::Acknowledged { .. })) => step(number, CaStep::Activate),
        Some((number, Phase::Active { .. })) => step(number, CaStep::Retire),
        None if state.former_anchors().is_empty() => stage(state, Scope::Root, rng.byte(200)),
        None => step(state.ca.as_ref().map_or(0, |history| history.rotations), CaStep::Forget),
    };
    (kind, server())
}
