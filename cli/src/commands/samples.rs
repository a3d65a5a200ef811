//! Sample API responses of one small mesh, for the tests of the commands.

use mesh_core::access::{Decision, Reason, RuleRef};
use mesh_core::api::{
    AgentStatus, ApplyResponse, AuditResponse, CaStatus, CertInfo, Edge, EdgesResponse, Point,
    PolicyEntry, PolicyList, RotationInfo, ServerHealth, ServerInfo, ServerStatus, ServiceResponse,
    ServiceSummary, TokenInfo, TokenPurpose, WaitingNode, Window,
};
use mesh_core::audit::{Actor, AuditEntry, AuditLog, ChainPosition, EntryBody};
use mesh_core::catalog::{Health, Instance, InstanceSpec, KeyHash, Liveness, Node, NodePolicy};
use mesh_core::flow::{Latency, Traffic, Wire};
use mesh_core::policy::{AccessMode, Hedge, LimitKey, LimitScope, Origin, Protocol, Resilience};
use mesh_core::resource::{Endpoint, EndpointState};
use mesh_core::revision::Revision;
use mesh_core::rotation::{MissingNodes, Scope};
use mesh_core::route::RouteRef;
use mesh_core::stream::{ExposedPort, Heartbeat1};
use mesh_core::time::UnixMillis;
use mesh_core::trust::Role;
use mesh_core::why::{
    NonDecidingRule, WhyBackend, WhyCaller, WhyEndpoint, WhyHttp, WhyLimit, WhyQuery,
    WhyResilience, WhyResponse,
};

use super::status::render::{self, QueriedServer};

pub(super) const NOW: UnixMillis = UnixMillis(1_795_366_861_000);
const HOUR: u64 = 3_600_000;

fn ago(millis: u64) -> UnixMillis {
    UnixMillis(NOW.0 - millis)
}

fn origin(line: u32) -> Origin {
    Origin { file: "orders.toml".into(), line }
}

fn rule(id: &str, line: u32) -> RuleRef {
    RuleRef { id: id.parse().unwrap(), origin: origin(line), version: 3 }
}

fn endpoint(instance: &str, state: EndpointState) -> Endpoint {
    Endpoint {
        instance: instance.parse().unwrap(),
        node: "db-1".parse().unwrap(),
        address: "10.0.0.3:7443".parse().unwrap(),
        weight: 100,
        zone: Some("rack-1".parse().unwrap()),
        subsets: vec![],
        state,
        port: 8080,
    }
}

/// A CA with one intermediate, in a rotation that is waiting for a node.
pub(super) fn ca() -> CaStatus {
    let cert = |what: &str, fingerprint: &str, days_left: u64| CertInfo {
        what: what.to_owned(),
        fingerprint: fingerprint.repeat(2),
        key: "00".to_owned(),
        serial: "01".to_owned(),
        subject: if what == "root" { "CN=root".to_owned() } else { format!("CN={what}") },
        issuer: "CN=root".to_owned(),
        not_before: ago(24 * HOUR),
        not_after: NOW.plus(days_left * 24 * HOUR),
    };
    let away = MissingNodes { nodes: vec!["db-1".parse().unwrap()], count: 2 };
    let reason = "it has applied 1.38, and 1.42 adds the root CA".to_owned();
    let rotation = RotationInfo {
        number: 3,
        scope: Scope::Root,
        phase: "staged".to_owned(),
        by: "token:root".to_owned(),
        staged_at: ago(HOUR),
        since: ago(HOUR),
        other: cert("root", "c2", 3650),
        waiting: vec![WaitingNode { node: "web-7".parse().unwrap(), why: reason }],
        waiting_count: 1,
        until: None,
        missing: away.clone(),
    };
    CaStatus {
        anchor: cert("root", "a0", 365),
        intermediates: vec![cert("server", "b1", 182)],
        rotations: 3,
        rotation: Some(rotation),
        former: vec![],
        request: None,
        live: 2,
        away,
        warnings: vec!["the root CA expires".to_owned()],
        leaf_seconds: 86_400,
        agent_leaf_seconds: None,
        grace_seconds: 90 * 86_400,
    }
}

pub(super) fn why(path: &str) -> (WhyQuery, WhyResponse) {
    let orders: mesh_core::name::ServiceName = "orders".parse().unwrap();
    let web = "web".parse().unwrap();
    let http = WhyHttp { method: "GET".into(), path: path.to_owned(), headers: vec![] };
    let query = WhyQuery { from: WhyCaller::Service(web), to: orders.clone(), http: Some(http) };
    let backend = |subset: Option<&str>, weight| {
        let (state, reason) = match subset {
            Some(_) => (EndpointState::Healthy, "not in subset v2: its meta does not match"),
            None => (EndpointState::Critical, EndpointState::Critical.reason()),
        };
        let usable = endpoint("orders-2", EndpointState::Healthy);
        WhyBackend {
            service: orders.clone(),
            subset: subset.map(|name| name.parse().unwrap()),
            weight,
            balance: "\"ewma\"".to_owned(),
            guards: Resilience { adaptive: true, ..Resilience::default() },
            decision: Decision {
                allowed: true,
                reason: Reason::Rule(rule("allow.orders/readers", 11)),
                audited: vec![],
            },
            losers: vec![NonDecidingRule {
                rule: rule("deny.orders/no-batch", 16),
                why: "the caller is not in from = [batch]".into(),
            }],
            limits: vec![WhyLimit {
                id: "limit.orders/api".parse().unwrap(),
                rate: "100/s".parse().unwrap(),
                burst: 200,
                scope: LimitScope::Host,
                key: vec![LimitKey::Identity],
                origin: origin(21),
                version: 3,
            }],
            endpoints: vec![
                WhyEndpoint {
                    endpoint: endpoint("orders-1", state),
                    usable: false,
                    why: reason.into(),
                },
                WhyEndpoint { endpoint: usable, usable: true, why: "healthy".into() },
            ],
            outside: vec![],
            tls: None,
        }
    };
    let response = WhyResponse {
        revision: Revision::new(1, 42),
        version: 4,
        caller: id("svc/web"),
        allowed: true,
        protocol: Some(Protocol::Http),
        path_before: Some(path.to_owned()),
        path_after: Some("/v2/x".into()),
        route: RouteRef {
            id: "service.orders/route[0]".into(),
            origin: Some(origin(7)),
            version: 3,
        },
        steps: vec![],
        resilience: WhyResilience {
            timeout_ms: 2_000,
            connect_timeout_ms: 250,
            policy: Resilience {
                hedge: Some(Hedge { after_ms: 50, max: 1 }),
                ..Resilience::default()
            },
        },
        backends: vec![backend(Some("v2"), 10), backend(None, 90)],
        notes: vec![],
    };
    (query, response)
}

pub(super) fn id(tail: &str) -> mesh_core::identity::SpiffeId {
    format!("spiffe://0123456789ab.mesh.internal/ns/default/dc/dc1/{tail}").parse().unwrap()
}

pub(super) fn services() -> Vec<ServiceSummary> {
    let one = |service: &str, protocol, access, healthy, instances, rules, index| ServiceSummary {
        service: service.parse().unwrap(),
        protocol,
        access,
        healthy,
        instances,
        rules,
        modified: Revision::new(1, index),
        out: Vec::new(),
    };
    vec![
        one("orders", Some(Protocol::Http), AccessMode::Enforce, 1, 2, 2, 40),
        one("db", None, AccessMode::Audit, 0, 1, 0, 12),
    ]
}

fn instance(id: &str, service: &str) -> Instance {
    let spec = InstanceSpec {
        weight: InstanceSpec::WEIGHT,
        id: id.parse().unwrap(),
        service: service.parse().unwrap(),
        port: 8080,
        meta: [("version".to_owned(), "2".to_owned())].into(),
        upstreams: vec![],
        health: Health::Passing,
        checks: Default::default(),
    };
    Instance { node: "db-1".parse().unwrap(), spec, modified: Revision::new(1, 40) }
}

pub(super) fn service() -> ServiceResponse {
    ServiceResponse {
        summary: services().remove(0),
        id: id("svc/orders"),
        endpoints: vec![
            endpoint("orders-1", EndpointState::Critical),
            endpoint("orders-2", EndpointState::Healthy),
        ],
        instances: vec![instance("orders-2", "orders")],
        policy: "[service.orders]\nprotocol = \"http\"\n".into(),
    }
}

pub(super) fn servers() -> Vec<ServerInfo> {
    let one = |id: u64| ServerInfo {
        name: format!("ctl-{id}").parse().unwrap(),
        id,
        api_address: format!("10.0.0.{id}:7300"),
        raft_address: format!("10.0.0.{id}:7301"),
        voter: true,
        leader: id == 1,
        feature_level: 1,
        health: Some(ServerHealth {
            well: true,
            for_ms: 180_000,
            silent_ms: 40,
            behind: 0,
            same_state: Some(true),
            clock_off_ms: Some(12),
        }),
    };
    vec![one(1), one(2)]
}

pub(super) fn queried_servers() -> Vec<QueriedServer> {
    let own = |info: &ServerInfo| ServerStatus { server: info.name.clone(), ..status() };
    servers().iter().map(|info| QueriedServer::new(info.clone(), Ok(own(info)))).collect()
}

pub(super) fn status_inputs() -> render::StatusInputs {
    let instances = vec![instance("db-1", "db")];
    let (servers, agents, nodes) = (queried_servers(), agents(), nodes());
    render::StatusInputs {
        status: status(),
        servers,
        agents,
        nodes,
        instances,
        services: vec![],
        ca: None,
        traffic: None,
    }
}

pub(super) fn nodes() -> Vec<Node> {
    let one = |name: &str, address: &str, liveness, seen, services: &[&str]| Node {
        name: name.parse().unwrap(),
        address: address.parse().unwrap(),
        port: 7443,
        zone: None,
        policy: NodePolicy { services: services.iter().map(|s| s.parse().unwrap()).collect() },
        key: KeyHash([7; 32]),
        enrolled_at: ago(48 * HOUR),
        liveness,
        last_seen: ago(seen),
        modified: Revision::new(1, 12),
        drained: None,
    };
    vec![
        one("db-1", "10.0.0.3", Liveness::Gone, 180_000, &["orders", "batch-*"]),
        one("web-7", "10.0.0.7", Liveness::Alive, 4_000, &[]),
    ]
}

pub(super) fn status() -> ServerStatus {
    ServerStatus {
        server: "ctl-2".parse().unwrap(),
        id: 2,
        leader: Some("ctl-1".parse().unwrap()),
        term: 3,
        role: "follower".into(),
        revision: Revision::new(1, 42),
        applied_index: 42,
        state_hash: "00".into(),
        trust_domain: "0123456789ab.mesh.internal".parse().unwrap(),
        datacenter: "dc1".parse().unwrap(),
        access: AccessMode::Enforce,
        policy_version: 4,
        feature_level: 1,
        version: "0.1.0".into(),
        nodes: 2,
        services: 3,
        instances: 1,
        certificate_ends: Some(NOW.plus(20 * HOUR)),
        autopilot: None,
        backups: None,
        warnings: vec![],
    }
}

pub(super) fn agents() -> Vec<AgentStatus> {
    let one = |node: &str, connected, seen, index, leaf: (&str, UnixMillis), exposed| AgentStatus {
        node: node.parse().unwrap(),
        connected,
        server: None,
        generation: 1,
        version: "0.1.0".into(),
        seen: ago(seen),
        report: Heartbeat1 {
            applied: Revision::new(1, index),
            leaves: [(id(leaf.0).to_string(), leaf.1)].into(),
            exposed,
            warnings: vec![],
        },
        error: None,
        wanted: Revision::new(1, 42),
    };
    let port = ExposedPort {
        instance: "db-1".parse().unwrap(),
        address: "10.0.0.3:5432".parse().unwrap(),
    };
    vec![
        one("db-1", false, 180_000, 38, ("svc/db", ago(2 * HOUR)), vec![port]),
        one("web-7", true, 4_000, 42, ("svc/web", NOW.plus(11 * HOUR + 1)), vec![]),
    ]
}

pub(super) fn tokens() -> Vec<TokenInfo> {
    let one = |id: &str, purpose, expires_at, used_at, note: &str| TokenInfo {
        id: id.parse().unwrap(),
        purpose,
        made_at: ago(3 * HOUR),
        expires_at,
        used_at,
        note: note.to_owned(),
    };
    let globs = |all: &[&str]| all.iter().map(|glob| glob.parse().unwrap()).collect::<Vec<_>>();
    let web = TokenPurpose::Node {
        name: Some("web-7".parse().unwrap()),
        policy: NodePolicy { services: globs(&["web"]) },
    };
    let operator = Role::Operator { services: globs(&["web", "batch-*"]) };
    vec![
        one(
            "t-1",
            TokenPurpose::Api { role: Role::Admin },
            NOW.plus(90 * 24 * HOUR - 1),
            None,
            "first",
        ),
        one("t-2", web, NOW.plus(HOUR - 1), None, ""),
        one("t-3", TokenPurpose::Server { name: None }, ago(2 * HOUR), Some(ago(3 * HOUR)), ""),
        one("t-4", TokenPurpose::Api { role: operator }, NOW.plus(30 * 24 * HOUR - 1), None, "ops"),
    ]
}

pub(super) fn applied() -> ApplyResponse {
    ApplyResponse {
        version: 4,
        revision: Revision::new(1, 42),
        added: vec!["allow.orders/readers".into()],
        changed: vec!["service.orders".into()],
        removed: vec!["deny.orders/h-01234567".into()],
        warnings: vec!["service db has no instance".into()],
        confirm_until: None,
    }
}

pub(super) fn policy() -> PolicyList {
    let entry = PolicyEntry {
        id: "allow.orders/readers".into(),
        origin: origin(11),
        version: 3,
        summary: "web may GET /v2/*".into(),
    };
    PolicyList { version: 4, objects: vec![entry] }
}

/// An audit log whose first seven entries were dropped.
pub(super) fn audit() -> AuditResponse {
    let hash = KeyHash([7; 32]);
    let dropped = ChainPosition { number: 7, hash };
    let mut log = AuditLog { dropped, head: dropped, ..AuditLog::default() };
    let body = |what, target: &str, before: &str, after: &str| {
        let (target, before, after) = (target.to_owned(), before.to_owned(), after.to_owned());
        EntryBody { what, target, before, after }
    };
    let actor = |ago, by: &str, request: Option<&str>| Actor {
        at: UnixMillis(NOW.0 - ago),
        revision: Revision::new(1, 9),
        by: by.to_owned(),
        request: request.map(|id| id.parse().unwrap()),
    };
    let first = actor(3_600_000, "token:k3v9", Some("00aa11bb22cc33dd"));
    log.push(first, body("set_node_policy", "web-7", "may host web", "may host *"));
    log.push(actor(0, "server:ctl-1", None), body("remove_server", "ctl-3", "id 3", ""));
    let entries = log.entries.values().map(|entry| AuditEntry::clone(entry)).collect();
    AuditResponse { dropped, head: log.head, entries, revision: Revision::new(1, 9) }
}

fn traffic(calls: u64, failed: u64, denied: u64) -> Traffic {
    let mut buckets = [0; Latency::BUCKETS];
    buckets[Latency::bucket(1_200)] = u32::try_from(calls - denied).unwrap();
    Traffic {
        calls,
        failed,
        denied,
        received: calls * 1_000,
        latency: Latency::of(&buckets),
        wires: if calls > denied { [(Wire::Mtls, calls - denied)].into() } else { [].into() },
        ..Traffic::default()
    }
}

pub(super) fn edges_answer() -> EdgesResponse {
    let to = UnixMillis(NOW.0 - NOW.0 % 60_000);
    let from = UnixMillis(to.0 - 300_000);
    let edge = |src: &str, dst: &str, traffic: Traffic| {
        let point =
            |minute: u64| Point { at: from.plus(minute * 60_000), traffic: traffic.clone() };
        let series = vec![point(1), point(3)];
        Edge { src: src.to_owned(), dst: dst.to_owned(), traffic: traffic.clone(), series }
    };
    let edges = vec![
        edge("batch", "orders", traffic(300, 0, 300)),
        edge("orders", "payments", traffic(30, 3, 0)),
        edge("web", "orders", traffic(15_000, 15, 0)),
    ];
    let window = Window { from, to, known_since: UnixMillis(0), gaps: vec![] };
    EdgesResponse { window, step_ms: 60_000, edges }
}

/// Makes every server in `inputs` report that it knows no leader.
pub(super) fn lose_leader(inputs: &mut render::StatusInputs) {
    let statuses = inputs.servers.iter_mut().filter_map(|server| server.status.as_mut());
    statuses.chain([&mut inputs.status]).for_each(|status| status.leader = None);
}
