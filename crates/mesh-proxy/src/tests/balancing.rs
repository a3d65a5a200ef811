//! Load balancing across several instances, through two agents.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::policy::{Balance, Balancer, HashKey, Origin, RouteMatch};
use mesh_core::resource::{Backend, CompiledRoute, ServiceEndpoints};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::world::*;

/// Gives service `name` on n2 one instance for each entry of `all`. After the entry's delay, each
/// responds with the entry's prefix and its own number.
async fn spawn_instances(
    world: &World, name: &str, all: &[(Duration, &'static str)],
) -> JoinSet<()> {
    let (mut apps, mut addresses) = (JoinSet::new(), Vec::new());
    for (number, (wait, head)) in all.iter().copied().enumerate() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        addresses.push(listener.local_addr().unwrap());
        apps.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(reply_with(stream, wait, format!("{head}{number}")));
            }
        });
    }
    let id = |number: usize| format!("{name}-{}", number + 1).parse().unwrap();
    swap(&world.n2, |next| {
        let first = next.hosted.get(&id(0)).unwrap().clone();
        for (number, address) in addresses.iter().enumerate() {
            let mut instance = (*first).clone();
            (instance.id, instance.address) = (id(number), *address);
            next.hosted.insert(instance.id.clone(), Arc::new(instance));
        }
    });
    change_endpoints(world, name, |of| {
        let first = of.endpoints[0].clone();
        of.endpoints.clear();
        for number in 0..all.len() {
            let mut endpoint = first.clone();
            endpoint.instance = id(number);
            endpoint.subsets = vec![format!("v{number}").parse().unwrap()];
            of.endpoints.push(endpoint);
        }
    });
    apps
}

/// Sends `text` after every read, or immediately if it is not HTTP.
async fn reply_with(mut stream: TcpStream, wait: Duration, text: String) {
    let mut buffer = [0; 4096];
    while !text.starts_with("HTTP") || matches!(stream.read(&mut buffer).await, Ok(1..)) {
        tokio::time::sleep(wait).await;
        if stream.write_all(text.as_bytes()).await.is_err() || !text.starts_with("HTTP") {
            return;
        }
    }
}

const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n";
const RETRY_LATER: &str =
    "HTTP/1.1 429 Too Many Requests\r\nretry-after: 50\r\ncontent-length: 1\r\n\r\n";

fn change_endpoints(world: &World, name: &str, change: impl FnOnce(&mut ServiceEndpoints)) {
    swap(&world.n1, |next| {
        change(Arc::make_mut(next.endpoints.get_mut(&service(name)).unwrap()));
    });
}

fn balance(world: &World, name: &str, by: Balancer) {
    swap(&world.n1, |next| {
        let routes = Arc::make_mut(next.routes.get_mut(&service(name)).unwrap());
        routes.balance = Balance { by, ..Balance::default() };
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_instance_gets_under_a_tenth_of_its_share() {
    let world = World::new().await;
    let (fast, slow) = (Duration::from_millis(1), Duration::from_millis(800));
    let _apps = spawn_instances(&world, "orders", &[(fast, OK), (fast, OK), (slow, OK)]).await;
    let mut client = Client::open(world.to_orders).await;
    let mut to_slow = 0;
    for call in 0..330 {
        let (_, body) = client.get("/").await.unwrap();
        // The first few requests measure the latencies.
        to_slow += u32::from(call >= 30 && body == "2");
    }
    assert!(to_slow < 10, "{to_slow} of 300 calls");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn instance_that_sends_retry_after_is_avoided() {
    let world = World::new().await;
    let _apps =
        spawn_instances(&world, "orders", &[(Duration::ZERO, OK), (Duration::ZERO, RETRY_LATER)])
            .await;
    balance(&world, "orders", Balancer::RoundRobin);
    let mut client = Client::open(world.to_orders).await;
    let mut refused = 0;
    for _ in 0..20 {
        let (head, _) = client.get("/").await.unwrap();
        refused += u32::from(head.starts_with("HTTP/1.1 429"));
    }
    assert_eq!(refused, 1, "of 20 calls on one connection");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_stays_with_its_instance() {
    let world = World::new().await;
    let _apps = spawn_instances(&world, "orders", &[(Duration::ZERO, OK); 4]).await;
    let ttl_ms = Some(60_000);
    let key = HashKey::Cookie { name: "sid".to_owned(), ttl_ms };
    balance(&world, "orders", Balancer::Maglev(key));
    let mut sessions = Vec::new();
    for _ in 0..12 {
        let (head, body) = Client::open(world.to_orders).await.get("/").await.unwrap();
        let cookie = head.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap();
        assert!(cookie.ends_with("; Path=/; HttpOnly; SameSite=Lax; Max-Age=60"), "{cookie}");
        sessions.push((cookie.split(';').next().unwrap().to_owned(), body));
    }
    assert!(sessions.iter().any(|(_, body)| *body != sessions[0].1), "{sessions:?}");
    let again = async |cookie: &str| {
        let request = format!("GET / HTTP/1.1\r\nHost: orders\r\nCookie: a=b; {cookie}\r\n\r\n");
        let (head, body) = Client::open(world.to_orders).await.ask(&request).await.unwrap();
        assert!(!head.contains("set-cookie"), "{head}");
        body
    };
    for (cookie, body) in &sessions {
        assert_eq!(again(cookie).await, *body, "another connection, the same instance");
    }
    // When one instance drains, its sessions move and the others stay.
    change_endpoints(&world, "orders", |of| {
        of.endpoints[0].state = mesh_core::resource::EndpointState::Draining;
    });
    for (cookie, body) in &sessions {
        let now = again(cookie).await;
        assert!(if body == "0" { now != "0" } else { now == *body }, "{body} became {now}");
    }
    world.stop().await;
}

/// Splits the traffic to `name` between its first two instances, each of which is its own subset.
fn split(world: &World, name: &str, weights: [u32; 2]) {
    let backend = |(at, weight): (usize, &u32)| Backend {
        service: service(name),
        id: world.ca.service_id(name),
        subset: Some(format!("v{at}").parse().unwrap()),
        weight: *weight,
    };
    let route = CompiledRoute {
        index: 0,
        matches: RouteMatch::default(),
        backends: weights.iter().enumerate().map(backend).collect(),
        timeout_ms: 5_000,
        resilience: Default::default(),
        steering: Default::default(),
        origin: Origin::default(),
    };
    swap(&world.n1, |next| {
        Arc::make_mut(next.routes.get_mut(&service(name)).unwrap()).routes = vec![route];
    });
}

/// Counts how many of 10,000 requests from concurrent clients each instance of orders gets.
async fn distribute_requests(world: &World) -> [u32; 2] {
    let mut clients = JoinSet::new();
    for _ in 0..8 {
        let address = world.to_orders;
        clients.spawn(async move {
            let (mut client, mut seen) = (Client::open(address).await, [0, 0]);
            for _ in 0..1_250 {
                let (_, body) = client.get("/").await.unwrap();
                seen[body.parse::<usize>().unwrap()] += 1;
            }
            seen
        });
    }
    let seen = clients.join_all().await;
    [0, 1].map(|at| seen.iter().map(|seen| seen[at]).sum())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_follow_weights() {
    let world = World::new().await;
    let _apps = spawn_instances(&world, "orders", &[(Duration::ZERO, OK); 2]).await;
    change_endpoints(&world, "orders", |of| of.endpoints[1].weight = 900);
    let within = |[_, second]: [u32; 2]| (8_900..=9_100).contains(&second);
    for by in [Balancer::RoundRobin, Balancer::Random] {
        balance(&world, "orders", by.clone());
        let seen = distribute_requests(&world).await;
        assert!(within(seen), "instances of 100 and 900, {by:?}: {seen:?}");
    }
    split(&world, "orders", [10, 90]);
    let seen = distribute_requests(&world).await;
    assert!(within(seen), "versions of 10 and 90: {seen:?}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_stays_with_its_version() {
    let world = World::new().await;
    let _apps = spawn_instances(&world, "orders", &[(Duration::ZERO, OK); 2]).await;
    let key = HashKey::Cookie { name: "sid".to_owned(), ttl_ms: None };
    balance(&world, "orders", Balancer::Maglev(key));
    split(&world, "orders", [50, 50]);
    let mut versions = std::collections::BTreeSet::new();
    for _ in 0..12 {
        let mut client = Client::open(world.to_orders).await;
        let (head, first) = client.get("/").await.unwrap();
        let cookie = head.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap();
        let cookie = cookie.split(';').next().unwrap();
        for _ in 0..6 {
            let request = format!("GET / HTTP/1.1\r\nHost: orders\r\nCookie: {cookie}\r\n\r\n");
            assert_eq!(client.ask(&request).await.unwrap().1, first, "{cookie}");
        }
        versions.insert(first);
    }
    assert_eq!(versions.len(), 2, "all sessions have the same version");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_are_split_by_weight() {
    const CONNECTIONS: u32 = 1_000;
    let world = World::new().await;
    let _apps = spawn_instances(&world, "db", &[(Duration::ZERO, "db-"); 2]).await;
    let split = |weights: [u32; 2]| split(&world, "db", weights);
    let greetings = async || {
        let mut to_second = 0;
        for _ in 0..CONNECTIONS {
            let mut said = String::new();
            let mut stream = TcpStream::connect(world.to_db).await.unwrap();
            stream.read_to_string(&mut said).await.unwrap();
            assert!(said.starts_with("db-"), "{said:?}");
            to_second += u32::from(said == "db-1");
        }
        to_second
    };
    split([1, 0]);
    assert_eq!(greetings().await, 0);
    split([0, 1]);
    assert_eq!(greetings().await, CONNECTIONS);
    for (weights, want) in [([1, 1], CONNECTIONS / 2), ([19, 1], CONNECTIONS / 20)] {
        split(weights);
        let got = greetings().await;
        assert!(got.abs_diff(want) <= CONNECTIONS / 100, "{weights:?}: {got} of {CONNECTIONS}");
    }
    world.stop().await;
}
