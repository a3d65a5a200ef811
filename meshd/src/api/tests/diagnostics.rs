//! Tests for remote queries to agents, both through the server that holds the agent's stream and
//! through another server.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mesh_core::api::{ProxyView, TapEvent, TapLine, TapRequest, TokenPurpose};
use mesh_core::audit::AuditScope;
use mesh_core::query::{
    AgentQuery, QueryResponseV1, QueryV1, ResponsePart, TapFilter, TappedCall, TappedCalls,
};
use mesh_core::revision::Revision;
use mesh_core::stream::{AgentHello1, ToAgent, ToServer};
use mesh_core::time::UnixMillis;
use mesh_core::trust::Role;
use mesh_net::client::{Client, ClientError, ReadOptions, TapStream};
use mesh_net::token::Secret;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::cluster::until;
use super::forward::{caught_up, error_parts, leader_and_follower, stop_both};
use super::world::TestServer;
use crate::api::schema;

const LIMIT: Duration = Duration::from_secs(30);

/// A fake agent that responds to queries and counts its active taps.
struct FakeAgent {
    looking: Arc<AtomicUsize>,
    asked: Arc<Mutex<Vec<u64>>>,
    task: JoinHandle<()>,
}

fn view(node: &str) -> ProxyView {
    ProxyView {
        node: node.parse().unwrap(),
        revision: Revision::new(1, 2),
        workers: 2,
        open: 1,
        routes: Vec::new(),
        endpoints: Vec::new(),
        limits: Vec::new(),
        retries: Vec::new(),
        circuits: Vec::new(),
        names: Vec::new(),
    }
}

#[test]
fn proxy_view_matches_its_schema() {
    let value = serde_json::to_value(view("web-7")).unwrap();
    schema::check(&value, &schema::body("ProxyView"), "ProxyView").unwrap();
}

fn tapped_call(path: &str) -> TappedCall {
    TappedCall {
        at: UnixMillis(5),
        side: "inbound".to_owned(),
        src: "web".to_owned(),
        dst: "orders".to_owned(),
        method: Some("GET".to_owned()),
        path: Some(path.to_owned()),
        code: "200".to_owned(),
        upstream: Some("orders-1".to_owned()),
        took_us: 700,
        ..TappedCall::default()
    }
}

impl FakeAgent {
    /// Enrolls `name`, registers `orders` on it, and opens its stream to `world`.
    async fn start(world: &TestServer, name: &str) -> Self {
        let node = world.enrol(name, &["orders"]).await;
        node.register(&["orders"]).await.unwrap();
        let hello = AgentHello1 {
            node: name.parse().unwrap(),
            generation: 1,
            version: "0".to_owned(),
            applied: Revision::ZERO,
            subscriptions: Vec::new(),
        };
        let (sender, mut receiver) = node.client.stream(hello).await.unwrap();
        let looking = Arc::<AtomicUsize>::default();
        let asked = Arc::<Mutex<Vec<u64>>>::default();
        let (open, ids, name) = (looking.clone(), asked.clone(), name.to_owned());
        let task = tokio::spawn(async move {
            while let Ok(Some(message)) = receiver.recv().await {
                let (id, parts) = match message {
                    ToAgent::Ask(QueryV1 { id, question: AgentQuery::Tap(_), .. }) => {
                        open.fetch_add(1, Ordering::Relaxed);
                        let some = TappedCalls { calls: vec![tapped_call(&name)], left_out: 3 };
                        (
                            id,
                            vec![
                                ResponsePart::Calls(TappedCalls::default()),
                                ResponsePart::Calls(some),
                            ],
                        )
                    }
                    ToAgent::Ask(QueryV1 { id, .. }) => {
                        let bytes = serde_json::to_vec(&view(&name)).unwrap();
                        let (one, two) = bytes.split_at(9);
                        let pieces = [one, two].map(|piece| ResponsePart::Piece(piece.to_vec()));
                        (id, pieces.into_iter().chain([ResponsePart::End]).collect())
                    }
                    ToAgent::Unask(_) => {
                        open.fetch_sub(1, Ordering::Relaxed);
                        continue;
                    }
                    _ => continue,
                };
                ids.lock().unwrap().push(id);
                for part in parts {
                    sender.send(&ToServer::Told(QueryResponseV1 { id, part })).await.unwrap();
                }
            }
        });
        Self { looking, asked, task }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_is_queried_through_any_server() {
    let (leader, follower) = leader_and_follower().await;
    let agent = FakeAgent::start(&leader, "db-1").await;
    let _silent = leader.enrol("db-2", &["orders"]).await;
    caught_up(&follower).await;
    let (db, away) = ("db-1".parse().unwrap(), "db-2".parse().unwrap());
    for world in [&leader, &follower] {
        let client = world.admin.clone();
        until("a response", LIMIT, async || client.node_proxy(&db).await.is_ok()).await;
        assert_eq!(client.node_proxy(&db).await.unwrap(), view("db-1"));
        let (status, code, text) = error_parts(client.node_proxy(&away).await);
        assert_eq!((status, code.as_str()), (503, "agent_away"), "{text}");
        assert!(text.contains("last seen at 2"), "{text}");
        let unknown = error_parts(client.node_proxy(&"nobody".parse().unwrap()).await);
        assert_eq!((unknown.0, unknown.1.as_str()), (404, "not_found"));
    }
    let ids = agent.asked.lock().unwrap().clone();
    assert!(ids.windows(2).all(|pair| pair[0] < pair[1]), "no id is used twice: {ids:?}");
    agent.task.abort();
    until("the agent is unreachable", LIMIT, async || leader.admin.node_proxy(&db).await.is_err())
        .await;
    stop_both(leader, follower).await;
}

fn tap_request(service: &str) -> TapRequest {
    let service = service.parse().unwrap();
    let filter = TapFilter::of(service);
    TapRequest { filter, nodes: Vec::new(), seconds: 60 }
}

async fn lines(tapped: &mut TapStream, count: usize) -> Vec<TapLine> {
    let mut lines = Vec::new();
    while lines.len() < count {
        lines.push(timeout(LIMIT, tapped.next()).await.unwrap().unwrap().unwrap());
    }
    lines
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tap_is_audited_and_stops_when_client_leaves() {
    let (leader, follower) = leader_and_follower().await;
    let agents =
        [FakeAgent::start(&leader, "db-1").await, FakeAgent::start(&follower, "db-2").await];
    caught_up(&follower).await;
    let mut tapped = follower.admin.tap(&tap_request("orders")).await.unwrap();
    let told = lines(&mut tapped, 6).await;
    for node in ["db-1", "db-2"] {
        let own = told.iter().filter(|line| line.node.as_str() == node);
        let own: Vec<_> = own.map(|line| line.told.clone()).collect();
        let call = TapEvent::Call(Box::new(tapped_call(node)));
        assert_eq!(own, [TapEvent::Begun, call, TapEvent::LeftOut(3)]);
    }
    let looking = || agents.each_ref().map(|agent| agent.looking.load(Ordering::Relaxed));
    assert_eq!(looking(), [1, 1]);
    let log =
        leader.admin.audit(0, AuditScope::Admins, ReadOptions::consistent()).await.unwrap().value;
    let entry = log.entries.last().unwrap();
    assert_eq!((entry.what.as_str(), entry.target.as_str()), ("tap", "orders"));
    assert!(entry.after.ends_with("for 60 s at most, on db-1,db-2"), "{}", entry.after);
    drop(tapped);
    until("all taps are closed", LIMIT, async || looking() == [0, 0]).await;
    agents.iter().for_each(|agent| agent.task.abort());
    stop_both(leader, follower).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tap_requires_write_permission_on_the_service() {
    let world = TestServer::new().await;
    let agent = FakeAgent::start(&world, "db-1").await;
    let role = |text: &str| Role::Operator { services: vec![text.parse().unwrap()] };
    let client = async |role| {
        let token = world.token(TokenPurpose::Api { role }).await;
        world.client().token(Secret::new(token)).build().unwrap()
    };
    for refused in [Role::Viewer, Role::Metrics, role("web")] {
        let client: Client = client(refused).await;
        assert_eq!(error_parts(client.tap(&tap_request("orders")).await).0, 403);
    }
    let told = world.server.events.after(0, 999).events;
    let denied: Vec<_> = told.iter().filter(|event| event.what == "access_denied").collect();
    assert_eq!(denied.len(), 3, "{told:?}");
    assert!(denied[0].subject.starts_with("token:"), "{denied:?}");
    assert!(
        denied[0].text.contains("POST /v1/tap: ") && denied[2].text.contains("to service orders")
    );
    let operator = client(role("orders")).await;
    let mut tapped = operator.tap(&tap_request("orders")).await.unwrap();
    assert_eq!(lines(&mut tapped, 1).await[0].told, TapEvent::Begun);
    let log =
        world.admin.audit(0, AuditScope::Operators, ReadOptions::default()).await.unwrap().value;
    assert!(log.entries.iter().any(|entry| entry.what == "tap"), "{log:?}");
    let bad = [
        TapRequest { seconds: 0, ..tap_request("orders") },
        TapRequest { seconds: 9_999, ..tap_request("orders") },
        TapRequest { nodes: vec!["nobody".parse().unwrap()], ..tap_request("orders") },
        tap_request("nothing"),
    ];
    for request in bad {
        let refused = world.admin.tap(&request).await;
        assert!(matches!(refused, Err(ClientError::Api { status: 400 | 404, .. })), "{request:?}");
    }
    // Each of these taps stays open until it is dropped.
    let mut open = Vec::new();
    let crowded = loop {
        match operator.tap(&tap_request("orders")).await {
            Ok(tapped) => open.push(tapped),
            Err(refused) => break error_parts::<()>(Err(refused)),
        }
    };
    assert_eq!((crowded.0, crowded.1.as_str(), open.len()), (429, "too_many_questions", 7));
    assert!(
        world.admin.node_proxy(&"db-1".parse().unwrap()).await.is_ok(),
        "other callers can still query"
    );
    drop((open, tapped));
    agent.task.abort();
    world.stop().await;
}
