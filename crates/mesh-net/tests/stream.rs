//! Golden tests for the stream between servers and agents: the hex frame of one message of each
//! kind.
//!
//! A failure means that agents or servers of an earlier release could not read the message. A
//! released message never gains a field; a change requires a new message version. Add the line for
//! a new message with `MESH_GOLDEN=write cargo test -p mesh-net --test stream`.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::path::PathBuf;

use mesh_core::catalog::{Health, Liveness};
use mesh_core::compile;
use mesh_core::flow::{
    Class, EndpointCounts1, EndpointReport1, FlowKey, FlowReport1, FlowsTaken1, Gap, Latency, Sums,
    Verdict, Wire,
};
use mesh_core::policy::LimitId;
use mesh_core::query::{
    AgentQuery, CancelQueryV1, QueryResponseV1, QueryV1, ResponsePart, TapFilter, TappedCall,
    TappedCalls,
};
use mesh_core::quota::Demand;
use mesh_core::resource::{EndpointsDelta, ResourceKey};
use mesh_core::revision::Revision;
use mesh_core::stream::{
    Ack1, AgentHello1, Batch1, Demands1, Drain1, Drained1, ExposedPort, Goodbye1, HealthReport1,
    Heartbeat1, Kind, Leave1, Left1, Nack1, Redirect1, ServerHello1, Servers1, Shares1, Subscribe1,
    ToAgent, ToServer,
};
use mesh_core::testing::*;
use mesh_net::stream::{FrameReader, Message, encode};

const POLICY: &str = r#"[service.orders]
protocol = "http"

[service.orders.subset.v1]
meta = { version = "1" }

[[service.orders.route]]
match = { methods = ["GET"], path_prefix = "/v2", header = { x-canary = "1" } }
to = [{ subset = "v1", weight = 10 }, { service = "orders", weight = 90 }]

[[allow.orders]]
from = ["web", "batch@dc2", "node:n-1", "*", "spiffe://td.mesh.internal/dc/dc1/node/n-2"]
http = [{ methods = ["GET"], path = "/v2/" }]
"#;

fn sample() -> World {
    let mut world = World::new();
    world.node("app-1", &["*"], 1);
    world.node("app-2", &["*"], 2);
    world.host("app-1", "orders-1", "orders", &[("version", "1")]);
    world.host("app-2", "orders-2", "orders", &[]);
    world.apply_ok(&server(), set_liveness("app-2", Liveness::Suspect));
    world.policy("orders.toml", POLICY);
    world
}

fn to_agent() -> Vec<ToAgent> {
    let world = sample();
    let servers = vec!["ctl-1:7300".to_owned(), "10.0.0.2:7300".to_owned()];
    let hello = ServerHello1 {
        server: name("ctl-1"),
        revision: Revision::new(1, 42),
        heartbeat_ms: 3_000,
        lease_ms: 10_000,
        servers: servers.clone(),
    };
    let batch = Batch1 { revision: Revision::new(2, 7), full: true, resources: 4 };
    let keys = [ResourceKey::Access, ResourceKey::Endpoints, ResourceKey::Routes];
    let keys = keys.into_iter().map(|key| key(name("orders"))).chain([ResourceKey::Bundle]);
    let resources = keys.map(|key| compile::resource(&world.state, &key).unwrap());
    let first = [ToAgent::Hello(hello), ToAgent::Batch(batch)];
    let redirect = Redirect1 {
        reason: "another has fewer agents".to_owned(),
        server: Some("10.0.0.2:7300".to_owned()),
        pause_ms: 100,
    };
    let last = [
        ToAgent::Delta(delta(sample())),
        ToAgent::Left(Left1 { known: true }),
        ToAgent::Redirect(redirect),
        ToAgent::Goodbye(Goodbye1 { reason: "it stops".to_owned() }),
        ToAgent::Servers(Servers1 { servers }),
        ToAgent::Shares(Shares1 {
            number: 9,
            lease_ms: 6_000,
            shares: [(limit(), 250_000)].into(),
        }),
        ToAgent::Ask(QueryV1 { id: 7, question: AgentQuery::Proxy, time_ms: 8_000 }),
        ToAgent::Ask(QueryV1 { id: 8, question: AgentQuery::Report, time_ms: 8_000 }),
        ToAgent::Ask(QueryV1 { id: 9, question: AgentQuery::Tap(tap()), time_ms: 30_000 }),
        ToAgent::Unask(CancelQueryV1 { id: 9 }),
        ToAgent::FlowsTaken(FlowsTaken1 { process: 3, number: 9 }),
        ToAgent::Drained(Drained1 { number: 3, known: true }),
        ToAgent::NodeRecord(mesh_core::stream::NodeRecord1 {
            modified: Revision::new(1, 9),
            address: ([10, 0, 0, 7], 7443).into(),
        }),
        ToAgent::Reply(Box::default()),
    ];
    first.into_iter().chain(resources.map(ToAgent::Resource)).chain(last).collect()
}

fn tap() -> TapFilter {
    TapFilter {
        service: name("orders"),
        to: Some(name("db")),
        from: None,
        path: Some("/v2".to_owned()),
        method: Some("GET".to_owned()),
        status: Some(name("5xx")),
        when: None,
    }
}

fn query_responses() -> Vec<ToServer> {
    let call = TappedCall {
        at: START,
        side: "inbound".to_owned(),
        src: "web".to_owned(),
        dst: "orders".to_owned(),
        method: Some("GET".to_owned()),
        path: Some("/v2/items".to_owned()),
        code: "503".to_owned(),
        upstream: Some("orders-1".to_owned()),
        rule: Some("allow.orders/all".to_owned()),
        flags: Some("limited".to_owned()),
        why: Some("over its limit".to_owned()),
        took_us: 1_500,
        ..TappedCall::default()
    };
    let calls = TappedCalls { calls: vec![call], left_out: 3 };
    let failed = ResponsePart::Failed("it stops".to_owned());
    let parts =
        [ResponsePart::Piece(vec![1, 2]), ResponsePart::Calls(calls), ResponsePart::End, failed];
    parts.map(|part| ToServer::Told(QueryResponseV1 { id: 9, part })).into()
}

/// Returns a delta in which one instance fails and another is removed.
fn delta(mut world: World) -> EndpointsDelta {
    let orders = name("orders");
    world.host("app-1", "orders-3", "orders", &[]);
    world.host("app-1", "orders-4", "orders", &[]);
    let before = compile::endpoints(&world.state, &orders);
    world.apply_ok(&agent("app-1"), set_health("app-1", &[("orders-1", Health::Critical)]));
    world.apply_ok(&agent("app-1"), sync("app-1", Vec::new(), &["orders-3"]));
    EndpointsDelta::between(&before, &compile::endpoints(&world.state, &orders)).unwrap()
}

fn to_server() -> Vec<ToServer> {
    let (held, key) = (Revision::new(1, 42), ResourceKey::Routes(name("orders")));
    let hello = AgentHello1 {
        node: name("app-1"),
        generation: 3,
        version: "0.1.0".to_owned(),
        applied: held,
        subscriptions: vec![
            (key.clone(), held),
            (ResourceKey::Endpoints(name("db")), Revision::ZERO),
        ],
    };
    let heartbeat = Heartbeat1 {
        applied: held,
        leaves: [("spiffe://td.mesh.internal/dc/dc1/node/app-1".to_owned(), START)].into(),
        exposed: vec![ExposedPort {
            instance: name("db"),
            address: "10.0.0.3:5432".parse().unwrap(),
        }],
        warnings: vec!["no cgroups".to_owned()],
    };
    let changes =
        match set_health("app-1", &[("orders-1", Health::Critical), ("db", Health::Draining)]) {
            mesh_core::command::CommandKind::SetHealth1(set) => set.changes,
            other => panic!("{other:?}"),
        };
    let demand = Demand { share: 250_000, calls: 7 };
    let mut all = vec![
        ToServer::Hello(hello),
        ToServer::Subscribe(Subscribe1 {
            add: vec![key],
            remove: vec![ResourceKey::Access(name("db"))],
        }),
        ToServer::Ack(Ack1 { revision: held }),
        ToServer::Nack(Nack1 { revision: held, error: "malformed".to_owned() }),
        ToServer::Leave(Leave1 { returns: true }),
        ToServer::Heartbeat(heartbeat),
        ToServer::Health(HealthReport1 { changes }),
        ToServer::Demands(Demands1 { number: 9, limits: [(limit(), demand)].into() }),
    ];
    all.extend(query_responses());
    all.push(ToServer::Flows(flows()));
    all.push(ToServer::Drain(Drain1 { number: 3, instances: vec![name("orders-1")] }));
    let counts = EndpointCounts1 {
        service: name("orders"),
        node: name("n-1"),
        instance: name("orders-1"),
        calls: 7,
        failed: 1,
        denied: 2,
        latency: Latency::of(&[4]),
    };
    all.push(ToServer::Endpoints(EndpointReport1 { endpoints: vec![counts] }));
    all.push(ToServer::Report(Box::default()));
    all
}

fn flows() -> FlowReport1 {
    let key = FlowKey {
        src: "web".to_owned(),
        dst: "orders".to_owned(),
        method: "GET".to_owned(),
        template: "/v2/items/*".to_owned(),
        verdict: Verdict::Allowed,
        rule: "allow.orders/web".to_owned(),
        class: Class::Success,
        flags: String::new(),
        wire: Wire::Mtls,
    };
    let mut took = [0; Latency::BUCKETS];
    (took[7], took[Latency::BUCKETS - 1]) = (6, 1);
    let sums = Sums { calls: 7, failed: 1, sent: 0, received: 700, latency: Latency::of(&took) };
    let gap = Gap { from: START, to: START.plus(5_000) };
    FlowReport1 { process: 3, number: 9, at: START, flows: vec![(key, sums)], gaps: vec![gap] }
}

fn limit() -> LimitId {
    name("limit.orders/all")
}

fn assert_golden<M: Message + PartialEq + std::fmt::Debug>(
    file: &str, all: &[Kind], messages: &[M],
) {
    let mut kinds: Vec<Kind> = messages.iter().map(Message::kind_of).collect();
    kinds.dedup();
    assert_eq!(kinds, all, "one of each");
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(file);
    let frames: Vec<_> = messages.iter().map(|message| encode(message).unwrap()).collect();
    let lines: String = frames.iter().map(|frame| hex::encode(frame) + "\n").collect();
    if std::env::var("MESH_GOLDEN").is_ok_and(|how| how == "write") {
        std::fs::write(&path, &lines).unwrap();
    }
    let kept = std::fs::read_to_string(&path).unwrap();
    for ((message, line), kept) in messages.iter().zip(lines.lines()).zip(kept.lines()) {
        assert_eq!(line, kept, "{message:?}");
        let mut reader = FrameReader::<M>::new();
        reader.push(hex::decode(kept).unwrap().into());
        assert_eq!(reader.next().unwrap().as_ref(), Some(message));
    }
    assert_eq!(lines.len(), kept.len(), "{file} has one line of each message");
}

#[test]
fn messages_to_agents_match_golden_bytes() {
    assert_golden("to_agent.hex", ToAgent::KINDS, &to_agent());
}

#[test]
fn messages_to_servers_match_golden_bytes() {
    assert_golden("to_server.hex", ToServer::KINDS, &to_server());
}
