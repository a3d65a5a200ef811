//! Ordinary traffic that must work through two agents as it does without them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mesh_core::policy::{self, PolicyObject, Protocol};
use mesh_core::resource::{CompiledRule, ProxyOptions};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::hostile_peers::{head, hostile_link, sni, status};
use super::world::{Client, World, access, hosted, service, swap, until};

/// An application whose behavior depends on the path. It counts its open connections.
struct App {
    open: Arc<AtomicUsize>,
    _tasks: JoinSet<()>,
}

impl App {
    /// Replaces the applications of `orders` and `local` in `world`, and allows `web` and `batch`
    /// to call them.
    async fn start(world: &World) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        for (agent, name) in [(&world.n2, "orders"), (&world.n1, "local")] {
            swap(agent, |next| {
                hosted(next, name, address, &[]);
                access(&world.ca, next, name, Protocol::Http, &["web", "batch"]);
            });
        }
        let (open, mut tasks) = (Arc::new(AtomicUsize::new(0)), JoinSet::new());
        let counted = Arc::clone(&open);
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let open = Arc::clone(&counted);
                open.fetch_add(1, Ordering::SeqCst);
                connections.spawn(async move {
                    serve(BufReader::new(stream)).await;
                    open.fetch_sub(1, Ordering::SeqCst);
                });
            }
        });
        Self { open, _tasks: tasks }
    }
}

/// Reads up to and including an empty line.
async fn read_section(stream: &mut BufReader<TcpStream>, end: &str) -> Option<String> {
    let mut text = String::new();
    while !text.ends_with(end) {
        stream.read_line(&mut text).await.ok().filter(|len| *len > 0)?;
    }
    Some(text)
}

async fn serve(mut stream: BufReader<TcpStream>) -> Option<()> {
    let (mut user, port) = (String::new(), stream.get_ref().peer_addr().ok()?.port());
    loop {
        let head = read_section(&mut stream, "\r\n\r\n").await?;
        let lower = head.to_ascii_lowercase();
        let field =
            |name: &str| lower.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        if let Some(name) = field("authorization").and_then(|value| value.strip_prefix("ntlm ")) {
            user = name.to_owned();
        }
        let path = head.split(' ').nth(1)?;
        let early = match path {
            "/refuse" => {
                "HTTP/1.1 401 Who Are You\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
            }
            "/hints" => "HTTP/1.1 103 Early Hints\r\nlink: </a.css>\r\n\r\n",
            "/malformed" => "HTTP/1.1 200 OK\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\n",
            _ if field("expect").is_some() => "HTTP/1.1 100 Continue\r\n\r\n",
            _ => "",
        };
        stream.write_all(early.as_bytes()).await.ok()?;
        if matches!(path, "/refuse" | "/malformed") {
            return None;
        }
        let mut body = vec![0; field("content-length").map_or(0, |length| length.parse().unwrap())];
        stream.read_exact(&mut body).await.ok()?;
        if field("transfer-encoding").is_some() {
            body = read_section(&mut stream, "\r\n\r\n").await?.into_bytes();
        }
        if let Some(offered) = field("upgrade") {
            let chosen = offered.rsplit(", ").next()?;
            let head =
                format!("HTTP/1.1 101 Go\r\nconnection: upgrade\r\nupgrade: {chosen}\r\n\r\n");
            stream.write_all(&[head.as_bytes(), &body].concat()).await.ok()?;
            let (mut read, mut write) = tokio::io::split(stream);
            return tokio::io::copy(&mut read, &mut write).await.ok().map(drop);
        }
        let text = match path {
            "/user" => format!("{user}@{port}"),
            _ => format!("{head}{}<end>", String::from_utf8_lossy(&body)),
        };
        let response =
            format!("HTTP/1.1 200 OK\r\nX-App: 1\r\ncontent-length: {}\r\n\r\n{text}", text.len());
        stream.write_all(response.as_bytes()).await.ok()?;
    }
}

/// Applies the `settings` of `[service.NAME]` to both agents.
fn configure(world: &World, name: &str, settings: &str) {
    let protocol = if name == "db" { "tcp" } else { "http" };
    let file = policy::text::parse(
        "test.toml",
        &format!("[service.{name}]\nprotocol = '{protocol}'\n{settings}"),
    )
    .unwrap();
    let options = file.objects.into_iter().find_map(|object| match object {
        PolicyObject::Options(of) => Some(of.options),
        _ => None,
    });
    let options = Arc::new([(service(name), options.unwrap_or(ProxyOptions::DEFAULT))].into());
    [&world.n1, &world.n2].iter().for_each(|agent| agent.live.set_options(&options));
}

/// Adds a rule to `orders` that denies what `http` matches.
fn deny(world: &World, http: &str) {
    let file = policy::text::parse(
        "test.toml",
        &format!("[[deny.orders]]\nfrom = ['*']\nhttp = [{http}]"),
    )
    .unwrap();
    let Some(PolicyObject::Rule(rule)) = file.objects.into_iter().next() else { panic!("no rule") };
    let policy::Rule { id, from, http, mode, origin, .. } = rule;
    swap(&world.n2, |next| {
        let rules = &mut Arc::make_mut(next.access.get_mut("orders").unwrap()).rules;
        rules.insert(0, CompiledRule { id, from, http, mode, origin, version: 1 });
    });
}

/// Sends a GET with these `headers`, and returns the response's head and body.
async fn get(port: SocketAddr, target: &str, headers: &str) -> (String, String) {
    let request = format!("GET {target} HTTP/1.1\r\nHost: Orders.\r\n{headers}\r\n");
    Client::open(port).await.ask(&request).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authenticated_connection_is_never_shared() {
    let world = World::new().await;
    let _app = App::start(&world).await;
    for port in [world.to_orders, world.to_local] {
        let mut alice = Client::open(port).await;
        let login = "GET /user HTTP/1.1\r\nHost: orders\r\nAuthorization: NTLM alice\r\n\r\n";
        let (_, session) = alice.ask(login).await.unwrap();
        assert!(session.starts_with("alice@"), "{session}");
        for _ in 0..8 {
            for other in [port, world.batch_to_orders] {
                assert!(get(other, "/user", "").await.1.starts_with('@'));
            }
            assert_eq!(alice.get("/user").await.unwrap().1, session, "the login lasts");
        }
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bound_connection_closes_with_its_client() {
    let world = World::new().await;
    let app = App::start(&world).await;
    for port in [world.to_orders, world.to_local] {
        assert!(get(port, "/user", "Authorization: NTLM bob\r\n").await.1.starts_with("bob@"));
        until("the application's connection closes", || app.open.load(Ordering::SeqCst) == 0).await;
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ntlm_connection_without_id_is_used_once() {
    let world = World::new().await;
    let app = App::start(&world).await;
    // An agent of the previous release sends no client connection id.
    let link = hostile_link(&world, &sni(&world, "orders"), "orders").await;
    let mut login = head("GET", None);
    login.fields.set("authorization", b"NTLM alice");
    assert_eq!(status(&link, login, None).await, Ok(200));
    until("the application's connection closes", || app.open.load(Ordering::SeqCst) == 0).await;
    assert!(get(world.to_orders, "/user", "").await.1.starts_with('@'));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn identities_share_no_connection() {
    let world = World::new().await;
    let _app = App::start(&world).await;
    let mut used = [Vec::new(), Vec::new()];
    for _ in 0..8 {
        for (port, used) in [world.to_orders, world.batch_to_orders].into_iter().zip(&mut used) {
            used.push(get(port, "/user", "").await.1);
        }
    }
    assert!(!used[0].iter().any(|connection| used[1].contains(connection)), "{used:?}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn target_and_host_are_unchanged_unless_policy_matches_them() {
    let world = World::new().await;
    let _app = App::start(&world).await;
    for target in ["/a//b/./c", "/@scope%2fname?q=\"<>\"", "/k%3Dv+w;x", "/admin"] {
        for port in [world.to_orders, world.to_local] {
            let (_, seen) = get(port, target, "").await;
            assert!(
                seen.starts_with(&format!("GET {target} ")) && seen.contains("host: Orders.\r"),
                "{seen}"
            );
        }
    }
    deny(&world, "{ path_prefix = '/admin' }, { header = { host = 'secret' } }");
    let (_, seen) = get(world.to_orders, "/a//b", "").await;
    assert!(seen.starts_with("GET /a/b ") && seen.contains("host: orders\r"), "{seen}");
    assert!(get(world.to_orders, "/k%3dv", "").await.1.starts_with("GET /k%3dv "));
    for (target, status) in [("/x/../Admin/", "403"), ("/a%2fb", "400")] {
        assert!(get(world.to_orders, target, "").await.0.contains(status), "{target}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aliases_and_trailers_of_policy_headers_are_dropped() {
    let world = World::new().await;
    let _app = App::start(&world).await;
    let request = "POST / HTTP/1.1\r\nHost: orders\r\nX_Role: admin\r\nmy_key: 1\r\n\
                   Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\nX-Role: admin\r\nDigest: d\r\n\r\n";
    for (is_named, count) in [(false, 2), (true, 0)] {
        if is_named {
            deny(&world, "{ header = { x-role = 'admin' } }");
        }
        let (_, seen) = Client::open(world.to_orders).await.ask(request).await.unwrap();
        assert_eq!(seen.matches("admin").count(), count, "{seen}");
        assert!(seen.contains("my_key: 1") && seen.contains("digest: d"), "{seen}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_trusted_proxies_pass_forwarding_headers() {
    let world = World::new().await;
    let _app = App::start(&world).await;
    let headers = "X-Forwarded-For: 10.1.1.1\r\nX_Real_IP: 10.2.2.2\r\n";
    assert!(!get(world.to_orders, "/", headers).await.1.contains(": 10."));
    configure(&world, "orders", "trusted_proxies = ['web']");
    let (_, seen) = get(world.to_orders, "/", headers).await;
    assert!(seen.contains("x-forwarded-for: 10.1.1.1") && !seen.contains("10.2.2.2"), "{seen}");
    assert!(!get(world.batch_to_orders, "/", headers).await.1.contains(": 10."));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn case_and_the_size_of_headers_follow_the_settings() {
    let world = World::new().await;
    let _app = App::start(&world).await;
    let large = |count: usize| format!("Large: {}\r\n", "x".repeat(10_000)).repeat(count);
    let (head, seen) = get(world.to_orders, "/", &format!("SOAPAction: a\r\n{}", large(6))).await;
    assert!(head.contains("x-app: 1") && seen.contains("soapaction: a"), "{head}");
    assert!(get(world.to_orders, "/", &large(7)).await.0.starts_with("HTTP/1.1 431"));
    configure(&world, "orders", "preserve_header_case = true\nmax_header_size = '128KiB'");
    let (head, seen) = get(world.to_orders, "/", &format!("SOAPAction: a\r\n{}", large(12))).await;
    assert!(head.contains("X-App: 1") && seen.contains("SOAPAction: a"), "{head}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_application_answers_expect_and_sends_interim_responses() {
    let world = World::new().await;
    let _app = App::start(&world).await;
    let put = |path| {
        format!(
            "PUT {path} HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n"
        )
    };
    for port in [world.to_orders, world.to_local] {
        let (head, _) = Client::open(port).await.ask(&put("/refuse")).await.unwrap();
        assert!(head.starts_with("HTTP/1.1 401 Who Are You"), "{head}");
        let mut client = Client::open(port).await;
        client.send(&put("/")).await;
        assert_eq!(client.until("\r\n\r\n").await, "HTTP/1.1 100 Continue\r\n\r\n");
        assert!(client.ask("hi").await.unwrap().1.ends_with("hi<end>"));
        client.send("GET /hints HTTP/1.1\r\nHost: a\r\n\r\n").await;
        let seen = client.until("<end>").await;
        assert!(
            seen.starts_with("HTTP/1.1 103 Early Hints\r\nlink: </a.css>\r\n\r\nHTTP/1.1 200"),
            "{seen}"
        );
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_may_pause_for_longer_than_the_timeout() {
    let world = World::new().await;
    let _app = App::start(&world).await;
    let start = "PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nh";
    let mut client = Client::open(world.to_orders).await;
    client.send(start).await;
    // The timeout is 2 s.
    sleep(Duration::from_millis(4_500)).await;
    assert!(client.ask("i").await.unwrap().1.ends_with("hi<end>"));
    swap(&world.n1, |next| {
        Arc::make_mut(next.routes.get_mut("orders").unwrap()).resilience.idle_timeout_ms =
            Some(200);
    });
    let (head, reason) = client.ask(start).await.unwrap();
    assert!(head.starts_with("HTTP/1.1 408") && reason.contains("idle_timeout"), "{head} {reason}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn custom_upgrades_must_be_listed_when_http_rules_exist() {
    let world = World::new().await;
    let _app = App::start(&world).await;
    let request = "POST /attach HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: h2c, other, TCP\r\n\
                   Content-Length: 5\r\n\r\n<end>";
    let upgrade = async |port| {
        let mut client = Client::open(port).await;
        client.send(request).await;
        (client.until("<end>").await, client)
    };
    for port in [world.to_orders, world.to_local] {
        let (seen, mut client) = upgrade(port).await;
        assert!(seen.starts_with("HTTP/1.1 101 Go") && seen.contains("upgrade: tcp\r"), "{seen}");
        client.send("raw").await;
        assert_eq!(client.until("raw").await, "raw");
    }
    let (_, mut open) = upgrade(world.to_orders).await;
    deny(&world, "{ path = '/secret' }");
    assert!(open.ends().await, "a tunnel that policy no longer allows is closed");
    assert!(upgrade(world.to_orders).await.0.starts_with("HTTP/1.1 200"));
    configure(&world, "orders", "upgrades = ['other']");
    assert!(upgrade(world.to_orders).await.0.contains("upgrade: other\r"));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_response_is_reported_with_its_cause() {
    let world = World::new().await;
    let _app = App::start(&world).await;
    let (head, reason) = get(world.to_orders, "/malformed", "").await;
    assert!(head.starts_with("HTTP/1.1 502"), "{head}");
    assert!(
        reason.contains("rejected the response") && reason.contains("Content-Length"),
        "{reason}"
    );
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tcp_application_can_get_a_proxy_header() {
    let world = World::new().await;
    configure(&world, "db", "proxy_protocol = true");
    let mut client = Client::open(world.to_db).await;
    client.send("query").await;
    // The application greets, and then echoes.
    let seen = client.until("query").await;
    assert!(
        seen.starts_with("hello\n\r\n\r\n\0\r\nQUIT\n\x21\x11") && seen.ends_with("/svc/webquery"),
        "{seen:?}"
    );
    world.stop().await;
}
