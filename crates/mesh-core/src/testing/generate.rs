//! Generates random commands over a small set of names.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use super::{
    START, admin, agent, any_ca, drain, enrol, enrol_server, file, files, forget, init, join_node,
    key, login, name, node_policy, operator, replace_server, restore, revoke, server, set_health,
    set_server_level, spec, sync, tap, token, with_confirmation, with_request_id,
};
use crate::catalog::{Health, Liveness};
use crate::command::{AcceptLoss1, Command, CommandKind, EndTrial1, SetLiveness1, SetNodeAddress1};
use crate::name::NodeName;
use crate::policy::AccessMode;
use crate::state::MeshState;
use crate::time::UnixMillis;
use crate::trust::{Principal, Revoked, Role, Token, TokenGrant};

/// A SplitMix64 generator. The seed determines the whole run.
pub struct TestRng(pub u64);

impl TestRng {
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound
    }

    pub fn pick<'a, T: ?Sized>(&mut self, items: &[&'a T]) -> &'a T {
        items[usize::try_from(self.below(items.len() as u64)).unwrap()]
    }

    pub(super) fn byte(&mut self, bound: u64) -> u8 {
        u8::try_from(self.below(bound)).unwrap()
    }
}

const NODES: [&str; 3] = ["n-1", "n-2", "n-3"];
const SERVICES: [&str; 4] = ["web", "orders", "batch-a", "batch-b"];
const INSTANCES: [&str; 3] = ["i-1", "i-2", "i-3"];
const TOKENS: [&str; 4] = ["t-1", "t-2", "t-3", "t-4"];
const GLOBS: [&[&str]; 4] = [&["*"], &["web"], &["batch-*", "orders"], &[]];
const FILES: [&str; 3] = ["a.toml", "b.toml", "c.toml"];
const TEXTS: [&str; 7] = [
    "",
    "[service.web]\nprotocol = \"http\"\n",
    "# moved\n[service.web]\nprotocol = \"http\"\n\n[service.web.subset.v2]\nmeta = { v = \"2\" }\n",
    "[service.orders]\nprotocol = \"http\"\n\n[[allow.orders]]\nname = \"r\"\nfrom = [\"web\"]\nhttp = [{ path_prefix = \"/v2\" }]\n",
    "[[allow.orders]]\nname = \"r\"\nfrom = [\"*\"]\n\n[[deny.batch-a]]\nfrom = [\"web\"]\n",
    "[[allow.batch-b]]\nfrom = [\"node:n-1\"]\nmode = \"audit\"\n\n[[limit.batch-b]]\nrate = \"9/m\"\n\n[external.web]\nhosts = [\"a.example:1\"]\n",
    "[[service.web.route]]\nto = [{ subset = \"v2\" }]\n",
];

/// Returns a random command. Few names are used so that commands interact, and the principal is
/// sometimes unauthorized.
pub fn command(rng: &mut TestRng, state: &MeshState) -> Command {
    let node = rng.pick(&NODES);
    let by = match rng.below(8) {
        0 => Principal::Anonymous,
        1 => operator(rng.pick(&GLOBS)),
        2 => agent(node),
        _ => Principal::Server(name("ctl-1")),
    };
    let (kind, authorized) = kind(rng, node, state);
    let by = if rng.below(10) == 0 { by } else { authorized };
    let kind =
        if state.feature_level >= 2 && rng.below(4) == 0 { with_request_id(kind) } else { kind };
    Command { at: UnixMillis(START.0 + rng.below(3_620_000)), by, kind }
}

fn kind(rng: &mut TestRng, node: &str, state: &MeshState) -> (CommandKind, Principal) {
    let anyone = Principal::Anonymous;
    match rng.below(31) {
        0 => (init(AccessMode::Enforce), server()),
        1 | 2 => (CommandKind::CreateToken1(any_token(rng, node)), admin()),
        3 => (CommandKind::DeleteToken1(name(rng.pick(&TOKENS))), admin()),
        4..=6 => {
            let enrol = enrol(rng.pick(&TOKENS), node, rng.byte(4));
            (CommandKind::EnrolNode1(enrol), anyone)
        }
        7 => {
            let enrol = enrol_server(rng.pick(&TOKENS), rng.pick(&["ctl-2", "ctl-3"]), rng.byte(4));
            match rng.below(3) {
                0 => (replace_server(enrol, rng.below(4)), anyone),
                _ => (CommandKind::EnrolServer1(enrol), anyone),
            }
        }
        8 => (CommandKind::RemoveServer1(name(rng.pick(&["ctl-2", "ctl-3"]))), admin()),
        9 => {
            let address = IpAddr::V4(Ipv4Addr::new(10, 0, 0, rng.byte(3)));
            let set = SetNodeAddress1 { node: name(node), address, port: 7443, zone: None };
            (CommandKind::SetNodeAddress1(set), agent(node))
        }
        10 => {
            let policy = node_policy(rng.pick(&GLOBS));
            (CommandKind::SetNodePolicy1 { node: name(node), policy }, admin())
        }
        11 if rng.below(2) == 0 => (any_fleet(rng, node), admin()),
        11 => (CommandKind::RemoveNode1(name(node)), admin()),
        12..=15 => (any_sync(rng, node), agent(node)),
        16 | 17 => {
            let to = [Health::Passing, Health::Critical, Health::Draining];
            let to = to[usize::from(rng.byte(3))];
            (set_health(node, &[(rng.pick(&INSTANCES), to)]), agent(node))
        }
        18 => {
            let to = [Liveness::Alive, Liveness::Suspect, Liveness::Gone];
            let to = to[usize::from(rng.byte(3))];
            (any_liveness(rng, node, to), server())
        }
        19..=21 => (any_files(rng), admin()),
        22 => (revoke(Revoked::Key(key(rng.byte(4)))), admin()),
        23..=26 => any_ca(rng, state),
        27 => (with_confirmation(any_files(rng), rng.below(3) * 60_000), admin()),
        28 => {
            let (version, keep) = (state.policy.version, rng.below(2) == 0);
            let by = if rng.below(2) == 0 { admin() } else { server() };
            (CommandKind::EndTrial1(EndTrial1 { version, keep }), by)
        }
        29 if rng.below(4) == 0 => (tap(rng.pick(&SERVICES)), admin()),
        29 => {
            let login = login("root", rng.pick(&["alice", "bob"]), rng.byte(9));
            (CommandKind::LogIn1(login), admin())
        }
        _ => match rng.below(4) {
            3 => (set_server_level("ctl-1", u32::from(rng.byte(3))), server()),
            0 => (restore(rng.below(4), state), admin()),
            1 => (CommandKind::SetFeatureLevel1(u32::from(rng.byte(3))), server()),
            _ => (
                sync(node, vec![spec("i-0", "web", &[]), spec("i-0", "orders", &[])], &[]),
                agent(node),
            ),
        },
    }
}

fn any_fleet(rng: &mut TestRng, node: &str) -> CommandKind {
    match rng.below(4) {
        0 => drain(node, Some("a disk")),
        1 => drain(node, None),
        2 => CommandKind::AcceptLoss1(AcceptLoss1 { nodes: vec![name(node)] }),
        _ => forget(&[node], START.plus(rng.below(4_000_000)), rng.below(2) == 0),
    }
}

fn any_token(rng: &mut TestRng, node: &str) -> Token {
    let grant = match rng.below(5) {
        0 => TokenGrant::JoinServer { server: None },
        1 => TokenGrant::Api { role: Role::Viewer },
        2 => join_node(None, rng.pick(&GLOBS)),
        _ => join_node(Some(node), rng.pick(&GLOBS)),
    };
    token(rng.pick(&TOKENS), grant)
}

fn any_sync(rng: &mut TestRng, node: &str) -> CommandKind {
    let meta: &[(&str, &str)] = rng.pick(&[&[("v", "1")], &[("v", "2")]]);
    let mut instance = spec(rng.pick(&INSTANCES), rng.pick(&SERVICES), meta);
    instance.port = if rng.below(12) == 0 { 0 } else { 8080 };
    instance.upstreams = vec![name(rng.pick(&SERVICES))];
    let upsert = if rng.below(4) == 0 { Vec::new() } else { vec![instance] };
    let remove: &[&str] = if rng.below(3) == 0 { &[rng.pick(&INSTANCES)] } else { &[] };
    sync(node, upsert, remove)
}

fn any_liveness(rng: &mut TestRng, node: &str, to: Liveness) -> CommandKind {
    let nodes = BTreeMap::from([(name::<NodeName>(node), to)]);
    let seen = BTreeMap::from([(name(node), UnixMillis(rng.below(START.0 * 2)))]);
    CommandKind::SetLiveness1(SetLiveness1 { nodes, seen })
}

fn any_files(rng: &mut TestRng) -> CommandKind {
    let put = (0..rng.below(3)).map(|_| file(rng.pick(&FILES), rng.pick(&TEXTS))).collect();
    let remove: &[&str] = if rng.below(4) == 0 { &[rng.pick(&FILES)] } else { &[] };
    files(put, remove)
}
