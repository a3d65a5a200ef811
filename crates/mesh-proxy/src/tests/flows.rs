//! Every request is counted in the flows of exactly one agent, with the rule that decided it.

use std::sync::Arc;

use mesh_core::flow::{Class, FlowKey, Flows, Sums, Verdict, Wire};

use super::world::{Agent, Client, World, service, swap};

/// Returns the flows that an agent has counted since the last call.
fn take_flows(agent: &Agent) -> Flows {
    let mut all = Flows::new();
    for (key, sums) in agent.handle.viewer().take_flows().into_iter().flatten() {
        all.entry(key).or_default().add(&sums);
    }
    all
}

/// Creates a mesh in which no flow has been counted yet.
async fn world_without_flows() -> World {
    let world = World::new().await;
    // The fixture probes its ports, which counts as a connection to db.
    while take_flows(&world.n2).is_empty() {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    // The greeting from db is counted as it passes.
    world.n1.handle.rests().await;
    world.n2.handle.rests().await;
    take_flows(&world.n2);
    world
}

/// Returns the only flow.
fn only_flow(flows: &Flows) -> (&FlowKey, &Sums) {
    assert_eq!(flows.len(), 1, "{flows:#?}");
    flows.first_key_value().map(|(key, sums)| (&**key, sums)).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callee_counts_flow_with_deciding_rule() {
    let world = world_without_flows().await;
    let mut client = Client::open(world.to_orders).await;
    for path in ["/items/17", "/items/18?secret=1", "/items/19"] {
        client.get(path).await.unwrap();
    }
    let (own, found) = (take_flows(&world.n1), take_flows(&world.n2));
    assert!(own.is_empty(), "the caller's agent counted too: {own:#?}");
    let want = FlowKey {
        src: "web".to_owned(),
        dst: "orders".to_owned(),
        method: "GET".to_owned(),
        template: "/items/*".to_owned(),
        verdict: Verdict::Allowed,
        rule: "allow.orders/callers".to_owned(),
        class: Class::Success,
        flags: String::new(),
        wire: Wire::Mtls,
    };
    let (key, sums) = only_flow(&found);
    assert_eq!((key, sums.calls, sums.latency.calls()), (&want, 3, 3));

    Client::open(world.batch_to_orders).await.get("/x").await.unwrap();
    let found = take_flows(&world.n2);
    let (key, sums) = only_flow(&found);
    assert_eq!((key.verdict, &*key.rule, &*key.flags), (Verdict::Denied, "default", "denied"));
    assert_eq!((&*key.src, key.class, sums.calls), ("batch", Class::Client, 1));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bytes_of_bodies_and_connections_are_counted_once() {
    let world = world_without_flows().await;
    let mut client = Client::open(world.to_orders).await;
    let sent = "x".repeat(200_000);
    let request =
        format!("POST /p HTTP/1.1\r\nHost: orders\r\nContent-Length: {}\r\n\r\n{sent}", sent.len());
    let (_, body) = client.ask(&request).await.unwrap();
    let (mut bytes, want) = ((0, 0), (200_000, body.len() as u64));
    // The caller can see the end of the body before the callee's agent has finished counting it.
    for _ in 0..200 {
        for sums in take_flows(&world.n2).values() {
            bytes = (bytes.0 + sums.sent, bytes.1 + sums.received);
        }
        if bytes == want {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    assert_eq!(bytes, want);

    let mut db = Client::open(world.to_db).await;
    assert_eq!(db.until("hello\n").await, "hello\n");
    db.send("ping").await;
    assert_eq!(db.until("ping").await, "ping");
    let found = take_flows(&world.n2);
    let (key, sums) = only_flow(&found);
    assert_eq!((&*key.dst, key.class, &*key.template), ("db", Class::Connection, ""));
    assert_eq!((sums.calls, sums.sent, sums.received), (1, 4, 10), "while it is open");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_counts_requests_that_reach_no_callee() {
    let world = world_without_flows().await;
    swap(&world.n1, |next| {
        Arc::make_mut(next.endpoints.get_mut(&service("orders")).unwrap()).endpoints.clear();
    });
    Client::open(world.to_orders).await.get("/a").await.unwrap();
    let found = take_flows(&world.n1);
    let (key, _) = only_flow(&found);
    assert_eq!((key.verdict, &*key.flags), (Verdict::Undecided, "no_endpoint"));
    assert_eq!((&*key.src, &*key.dst, key.wire), ("web", "orders", Wire::Nowhere));

    // An unknown caller is denied before any request is sent.
    let http = world.n1.handle.http().unwrap();
    Client::open(http).await.get("/").await.unwrap();
    let found = take_flows(&world.n1);
    let (key, _) = only_flow(&found);
    assert_eq!(
        (key.verdict, &*key.flags, &*key.src),
        (Verdict::Denied, "caller_no_service", "unknown")
    );
    assert!(take_flows(&world.n2).is_empty());

    // Within one host, a single agent is both sides.
    Client::open(world.to_local).await.get("/a").await.unwrap();
    let found = take_flows(&world.n1);
    let (key, sums) = only_flow(&found);
    assert_eq!((key.wire, sums.calls, &*key.dst), (Wire::Host, 1, "local"));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_that_reaches_no_application_is_counted_once() {
    let world = world_without_flows().await;
    // Nothing listens on this port.
    let gone = super::world::free_port().await;
    swap(&world.n2, |next| {
        for instance in next.hosted.values_mut() {
            Arc::make_mut(instance).address = gone;
        }
    });
    let (head, _) = Client::open(world.to_orders).await.get("/a").await.unwrap();
    assert!(head.contains("mesh-error: connect"), "{head}");
    assert!(Client::open(world.to_db).await.ends().await);
    let (own, other) = (take_flows(&world.n1), take_flows(&world.n2));
    assert!(other.is_empty(), "{other:#?}");
    let found: Vec<_> =
        own.iter().map(|(key, sums)| (&*key.dst, &*key.flags, sums.calls)).collect();
    assert_eq!(found, [("db", "connect", 1), ("orders", "connect", 1)]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_request_is_counted_as_failed() {
    let world = world_without_flows().await;
    // An application that accepts connections and never responds.
    let app = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    for (agent, id) in [(&world.n2, "orders-1"), (&world.n1, "local-1")] {
        swap(agent, |next| {
            let hosted = next.hosted.get_mut(id).unwrap();
            Arc::make_mut(hosted).address = app.local_addr().unwrap();
        });
    }
    // If one were closed, the callee's agent could see that before it learns that the caller has gone.
    let mut asked = Vec::new();
    for port in [world.to_orders, world.to_local] {
        let mut client = Client::open(port).await;
        client.send("GET / HTTP/1.1\r\nHost: orders\r\n\r\n").await;
        asked.push(app.accept().await.unwrap());
        drop(client);
        let mut found = Flows::new();
        super::world::until("its flow", || {
            found.append(&mut take_flows(&world.n1));
            !found.is_empty()
        })
        .await;
        let (key, sums) = only_flow(&found);
        assert_eq!((&*key.src, &*key.flags, sums.calls), ("web", "caller_gone", 1));
        assert_eq!(key.outcome(), mesh_core::flow::Outcome::Failed);
    }
    let want = "mesh_requests_total{side=\"inbound\",src=\"web\",dst=\"orders\",code=\"499\",flags=\"caller_gone\"} 1";
    super::world::until("the callee's side counts the request", || {
        let mut page = String::new();
        prometheus_client::encoding::text::encode(&mut page, &world.n2.registry).unwrap();
        page.contains(want)
    })
    .await;
    assert!(take_flows(&world.n2).is_empty(), "both sides count it");
    world.stop().await;
}
