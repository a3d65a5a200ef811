//! Tests for agent streams under stress: an agent stops, flaps or stops reading, or all agents
//! connect at once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use mesh_core::api::SyncRequest;
use mesh_core::catalog::Health;
use mesh_core::command::HealthChange;
use mesh_core::resource::{EndpointState, Resource, ResourceKey, ServiceEndpoints};
use mesh_core::revision::Revision;
use mesh_core::stream::{
    Ack1, AgentHello1, Batch1, Drain1, Drained1, HealthReport1, Leave1, Left1, ToAgent, ToServer,
};
use mesh_net::client::{ReadOptions, StreamReceiver, StreamSender};
use mesh_net::stream::encode;
use mesh_net::tls::peer_identity;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use super::cluster::until;
use super::history::apply;
use super::world::{TestNode, TestServer, spec};
use crate::distribution::{Caller, open};

const LIMIT: Duration = Duration::from_secs(60);

fn hello(node: &str, services: &[&str]) -> AgentHello1 {
    let key = |service: &&str| ResourceKey::Endpoints(service.parse().unwrap());
    AgentHello1 {
        node: node.parse().unwrap(),
        generation: 1,
        version: "0".to_owned(),
        applied: Revision::ZERO,
        subscriptions: services.iter().map(|s| (key(s), Revision::ZERO)).collect(),
    }
}

/// Registers `count` healthy instances of `service`.
async fn register_instances(node: &TestNode, service: &str, count: usize) {
    let instance = |number| {
        let mut spec = spec(service);
        spec.id = format!("i-{number}").parse().unwrap();
        spec
    };
    let upsert = (0..count).map(instance).collect();
    node.client.sync_instances(&SyncRequest { upsert, remove: Vec::new() }).await.unwrap();
}

fn health(ids: impl Iterator<Item = usize>, health: Health) -> ToServer {
    let change = HealthChange { health, checks: BTreeMap::new() };
    let changes = ids.map(|id| (format!("i-{id}").parse().unwrap(), change.clone())).collect();
    ToServer::Health(HealthReport1 { changes })
}

/// The endpoints that a calling agent holds for one service, and how many full and delta updates it
/// received.
#[derive(Default)]
struct ReceivedEndpoints {
    endpoints: Option<ServiceEndpoints>,
    whole: usize,
    deltas: usize,
}

impl ReceivedEndpoints {
    fn count(&self, state: EndpointState) -> usize {
        let all = self.endpoints.iter().flat_map(|of| &of.endpoints);
        all.filter(|endpoint| endpoint.state == state).count()
    }
}

/// A fake agent that subscribes to `orders` and acknowledges every batch.
struct CallingAgent {
    held: Arc<Mutex<ReceivedEndpoints>>,
    task: JoinHandle<()>,
}

impl CallingAgent {
    async fn start(world: &TestServer, name: &str) -> Self {
        let node = world.enrol(name, &["web"]).await;
        let (sender, receiver) = node.client.stream(hello(name, &["orders"])).await.unwrap();
        let held = Arc::<Mutex<ReceivedEndpoints>>::default();
        Self { held: held.clone(), task: tokio::spawn(receive_updates(sender, receiver, held)) }
    }

    async fn until(&self, what: &str, good: impl Fn(&ReceivedEndpoints) -> bool) {
        until(what, LIMIT, async || good(&self.held.lock().unwrap())).await;
    }
}

async fn receive_updates(
    sender: StreamSender, mut receiver: StreamReceiver, held: Arc<Mutex<ReceivedEndpoints>>,
) {
    let (mut revision, mut missing) = (Revision::ZERO, 0);
    while let Ok(Some(message)) = receiver.recv().await {
        match message {
            ToAgent::Batch(Batch1 { revision: to, resources, .. }) => {
                (revision, missing) = (to, resources);
            }
            ToAgent::Resource(resource) => {
                missing -= 1;
                if let Resource::Endpoints(endpoints) = resource {
                    let mut held = held.lock().unwrap();
                    (held.endpoints, held.whole) = (Some(endpoints), held.whole + 1);
                }
            }
            ToAgent::Delta(delta) => {
                missing -= 1;
                let mut held = held.lock().unwrap();
                let next = delta.apply(held.endpoints.as_ref().unwrap()).unwrap();
                (held.endpoints, held.deltas) = (Some(next), held.deltas + 1);
            }
            _ => continue,
        }
        if missing == 0 && sender.send(&ToServer::Ack(Ack1 { revision })).await.is_err() {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_without_agents_frees_old_states() {
    let world = TestServer::new().await;
    let node = world.enrol("db-1", &["orders"]).await;
    let caller = CallingAgent::start(&world, "web-1").await;
    register_instances(&node, "orders", 1).await;
    caller.until("endpoints", |held| held.count(EndpointState::Healthy) == 1).await;
    let served = Arc::downgrade(&world.server.node.state());
    caller.task.abort();
    until("the stream is closed", LIMIT, async || world.server.metrics.streams.get() == 0).await;

    world.admin.apply_policy(&apply(&[("web.toml", "[service.web]\n")])).await.unwrap();
    until("the old state is freed", LIMIT, async || served.strong_count() == 0).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaving_agent_is_notified_once_callers_know() {
    let world = TestServer::new().await;
    let node = world.enrol("db-1", &["orders"]).await;
    register_instances(&node, "orders", 3).await;
    let (sender, mut receiver) = node.client.stream(hello("db-1", &[])).await.unwrap();
    let caller = CallingAgent::start(&world, "web-1").await;
    caller.until("endpoints", |held| held.count(EndpointState::Healthy) == 3).await;
    sender.send(&ToServer::Leave(Leave1 { returns: false })).await.unwrap();
    // Later health reports do not put the instances back in service.
    sender.send(&health(0..3, Health::Passing)).await.unwrap();
    let left = async {
        loop {
            match receiver.recv().await.unwrap().unwrap() {
                ToAgent::Left(Left1 { known }) => return known,
                ToAgent::Batch(Batch1 { revision, .. }) => {
                    sender.send(&ToServer::Ack(Ack1 { revision })).await.unwrap();
                }
                _ => {}
            }
        }
    };
    let known = timeout(LIMIT, left).await.unwrap();
    caller.until("all drain", |held| held.count(EndpointState::Draining) == 3).await;
    if known {
        assert_eq!(caller.held.lock().unwrap().count(EndpointState::Draining), 3);
    }
    // The agent's next process reports its health and receives traffic again.
    drop((sender, receiver));
    let (sender, _receiver) = node.client.stream(hello("db-1", &[])).await.unwrap();
    sender.send(&health(0..3, Health::Passing)).await.unwrap();
    caller.until("all are back", |held| held.count(EndpointState::Healthy) == 3).await;
    caller.task.abort();
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarting_agent_keeps_traffic_if_it_has_the_only_instances() {
    let world = TestServer::new().await;
    let node = world.enrol("db-1", &["orders"]).await;
    register_instances(&node, "orders", 2).await;
    let caller = CallingAgent::start(&world, "web-1").await;
    caller.until("endpoints", |held| held.count(EndpointState::Healthy) == 2).await;
    let leave = async |client: &TestNode| {
        let (sender, mut receiver) = client.client.stream(hello("db-1", &[])).await.unwrap();
        sender.send(&ToServer::Leave(Leave1 { returns: true })).await.unwrap();
        let left =
            async { while !matches!(receiver.recv().await.unwrap().unwrap(), ToAgent::Left(_)) {} };
        timeout(LIMIT, left).await.unwrap();
    };
    leave(&node).await;
    assert_eq!(
        caller.held.lock().unwrap().count(EndpointState::Healthy),
        2,
        "callers wait for the agent to return"
    );

    let other = world.enrol("db-2", &["orders"]).await;
    register_instances(&other, "orders", 1).await;
    caller.until("another instance", |held| held.count(EndpointState::Healthy) == 3).await;
    leave(&node).await;
    caller.until("both drain", |held| held.count(EndpointState::Draining) == 2).await;
    caller.task.abort();
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_is_confirmed_once_callers_know() {
    let world = TestServer::new().await;
    let node = world.enrol("db-1", &["orders"]).await;
    register_instances(&node, "orders", 3).await;
    let (sender, mut receiver) = node.client.stream(hello("db-1", &[])).await.unwrap();
    let caller = CallingAgent::start(&world, "web-1").await;
    caller.until("endpoints", |held| held.count(EndpointState::Healthy) == 3).await;
    let question = |number| {
        let instances = vec!["i-0".parse().unwrap(), "gone".parse().unwrap()];
        ToServer::Drain(Drain1 { number, instances })
    };
    let mut answered = async || loop {
        match receiver.recv().await.unwrap().unwrap() {
            ToAgent::Drained(drained) => return drained,
            ToAgent::Batch(Batch1 { revision, .. }) => {
                sender.send(&ToServer::Ack(Ack1 { revision })).await.unwrap();
            }
            _ => {}
        }
    };
    // The drain query may arrive before the health change that it refers to is in the log.
    sender.send(&question(1)).await.unwrap();
    sender.send(&health(0..1, Health::Draining)).await.unwrap();
    let drained = timeout(LIMIT, answered()).await.unwrap();
    assert_eq!(drained, Drained1 { number: 1, known: true });
    assert_eq!(
        caller.held.lock().unwrap().count(EndpointState::Draining),
        1,
        "the caller already knows"
    );
    // An instance that is in service is never confirmed as drained, however often the agent asks.
    // The first query arrives while the log still shows the earlier drain.
    sender.send(&health(0..1, Health::Passing)).await.unwrap();
    for number in [2, 3] {
        sender.send(&question(number)).await.unwrap();
        let drained = timeout(LIMIT, answered()).await.unwrap();
        assert_eq!(drained, Drained1 { number, known: false });
        caller.until("it is back", |held| held.count(EndpointState::Healthy) == 3).await;
    }
    caller.task.abort();
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flapping_instances_cost_at_most_four_entries_per_second() {
    let world = TestServer::new().await;
    let node = world.enrol("db-1", &["orders"]).await;
    register_instances(&node, "orders", 200).await;
    let (sender, _receiver) = node.client.stream(hello("db-1", &[])).await.unwrap();
    let caller = CallingAgent::start(&world, "web-1").await;
    caller.until("endpoints", |held| held.count(EndpointState::Healthy) == 200).await;
    let index = || world.server.node.state().revision.index;
    let (began, before) = (Instant::now(), index());
    for turn in 0..30 {
        let to = if turn % 2 == 0 { Health::Critical } else { Health::Passing };
        sender.send(&health(0..200, to)).await.unwrap();
        sleep(Duration::from_millis(100)).await;
    }
    sender.send(&health(0..1, Health::Critical)).await.unwrap();
    caller.until("the final health report", |held| held.count(EndpointState::Healthy) == 199).await;
    let (entries, seconds) = (index() - before, began.elapsed().as_secs_f64());
    // A host's last-seen time adds one more entry every ten seconds.
    assert!(entries as f64 <= seconds * 4.2 + 3.0, "{entries} entries in {seconds} s");
    // A change to one of many instances is sent as a delta.
    let whole = caller.held.lock().unwrap().whole;
    sender.send(&health(7..8, Health::Critical)).await.unwrap();
    caller.until("one more", |held| held.count(EndpointState::Healthy) == 198).await;
    let sent = {
        let held = caller.held.lock().unwrap();
        (held.whole, held.deltas)
    };
    assert!(sent.0 == whole && sent.1 > 0, "{} whole, {} deltas", sent.0, sent.1);
    let metrics = world.admin.metrics().await.unwrap();
    let timed = metrics.lines().find_map(|line| {
        line.strip_prefix("mesh_config_propagation_seconds_count ")?.parse::<u64>().ok()
    });
    assert!(timed.is_some_and(|timed| timed > 0), "changes are timed: {timed:?}");
    caller.task.abort();
    world.stop().await;
}

/// The agent never reads its stream. Its queue stays small, other agents are unaffected, and the
/// server closes the stream.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_agent_does_not_delay_others() {
    let world = TestServer::new().await;
    let node = world.enrol("db-1", &["orders"]).await;
    register_instances(&node, "orders", 200).await;
    let (sender, _receiver) = node.client.stream(hello("db-1", &[])).await.unwrap();
    let slow = world.enrol("slow-1", &["web"]).await;
    let peer = peer_identity(Some(&slow.svid.current().chain)).unwrap().unwrap();
    let first = encode(&ToServer::Hello(hello("slow-1", &["orders"]))).unwrap();
    let says = futures_util::stream::iter([Ok::<Bytes, String>(first)]);
    let says = Box::pin(futures_util::StreamExt::chain(says, futures_util::stream::pending()));
    let caller = Caller { node: "slow-1".parse().unwrap(), peer, level: 0 };
    let body = open(&world.server.distributor, caller, says);
    let caller = CallingAgent::start(&world, "web-1").await;
    caller.until("endpoints", |held| held.count(EndpointState::Healthy) == 200).await;
    for turn in 1..20 {
        sender.send(&health(0..turn, Health::Critical)).await.unwrap();
        caller.until("a change", |held| held.count(EndpointState::Critical) == turn).await;
    }
    let connected = async || {
        let agents = world.admin.agents(ReadOptions::default()).await.unwrap().value;
        agents.iter().any(|agent| agent.node.as_str() == "slow-1" && agent.connected)
    };
    until("the stalled stream is closed", LIMIT, async || !connected().await).await;
    let waited = timeout(LIMIT, body.collect()).await.unwrap().unwrap().to_bytes().len();
    assert!(waited <= 256 << 10, "{waited} bytes were queued for it");
    caller.task.abort();
    world.stop().await;
}

/// Opens a stream, following redirects until a server sends its hello. Also returns how often the
/// agent was redirected and how often it got no response.
async fn connect_with_retries(
    node: Arc<TestNode>, hello: AgentHello1,
) -> ([u64; 2], StreamSender, StreamReceiver) {
    let [mut sent_away, mut unheard] = [0; 2];
    loop {
        // The client may time out on a busy server, and then retries.
        if let Ok((sender, mut receiver)) = node.client.stream(hello.clone()).await {
            match receiver.recv().await {
                Ok(Some(ToAgent::Hello(_))) => {
                    return ([sent_away, unheard], sender, receiver);
                }
                Ok(Some(ToAgent::Redirect(redirect))) => {
                    assert!(redirect.server.is_none() && redirect.pause_ms > 0, "{redirect:?}");
                    sent_away += 1;
                    sleep(Duration::from_millis(redirect.pause_ms)).await;
                    continue;
                }
                _ => {}
            }
        }
        unheard += 1;
        sleep(Duration::from_millis(500)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thundering_herd_is_eventually_admitted() {
    let world = TestServer::new().await;
    let (nodes, streams) = (25, 8);
    let mut enrolled = Vec::new();
    for number in 0..nodes {
        let name = format!("n-{number}");
        enrolled.push((world.enrol(&name, &["web"]).await, name));
    }
    let mut herd = JoinSet::new();
    let exhaust = || world.server.distributor.admission.exhaust(Duration::from_secs(5));
    exhaust();
    for (node, name) in enrolled {
        for generation in 0..streams {
            // Each stream has its own connection.
            let client = world.client().identity(node.svid.clone()).build().unwrap();
            let one = TestNode { key: node.key.clone(), svid: node.svid.clone(), client };
            let hello = AgentHello1 { generation, ..hello(&name, &["orders"]) };
            herd.spawn(connect_with_retries(Arc::new(one), hello));
            // On a slow machine, the herd's handshakes could outlast the time without admission.
            while world.server.metrics.streams_refused.get() == 0 {
                exhaust();
                sleep(Duration::from_millis(10)).await;
            }
        }
    }
    let all = timeout(2 * LIMIT, herd.join_all()).await.expect("all agents are connected");
    assert_eq!(all.len(), nodes * streams as usize);
    let sum = |which: usize| all.iter().map(|(counts, ..)| counts[which]).sum::<u64>();
    let (sent_away, unheard) = (sum(0), sum(1));
    assert!(sent_away > 0);
    // The server may have redirected a client that had already timed out.
    let refused = world.server.metrics.streams_refused.get();
    assert!(
        (sent_away..=sent_away + unheard).contains(&refused),
        "{refused} refused, {sent_away} redirects received"
    );
    let agents = world.admin.agents(ReadOptions::default()).await.unwrap().value;
    assert!(agents.len() == nodes && agents.iter().all(|agent| agent.connected));
    drop(all);
    world.stop().await;
}
