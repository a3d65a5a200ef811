//! Path handling, end to end. Routing, access rules and the log see the canonical form, and the
//! application sees that or the original. The cases come from the table of `mesh_core::path`.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex};

use mesh_core::path::Spellings;
use mesh_core::policy::{HttpMatch, Mode, Origin, PathMatch, Protocol, RouteMatch, Source};
use mesh_core::resource::{Backend, CompiledRoute, CompiledRule, ServiceEndpoints};
use mesh_core::snapshot::ProxySnapshot;
use mesh_telemetry::access_log::AccessLog;
use mesh_telemetry::access_log::testing::{CapturedLine, CapturedLog};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::recorder::{RecordedRequest, Recorder};
use super::world::{
    Agent, Client, World, access, endpoint, free_port, hosted, routes, service, swap,
};
use crate::config::LocalCallers;

const PATHS: &str = include_str!("../../../mesh-core/src/path/tests/paths.txt");

/// Parses a table of `mesh_core::path` into inputs and their canonical forms, if any.
pub(super) fn rows(table: &'static str) -> impl Iterator<Item = (String, Option<&'static str>)> {
    let lines = table.lines().filter(|line| !line.is_empty() && !line.starts_with("# "));
    lines.map(|line| {
        let (input, want) = line.split_once(" => ").expect("INPUT => WANT");
        let pictured = |c: char| match u32::from(c) {
            0x2421 => '\x7f',
            code @ 0x2400..=0x2420 => char::from_u32(code - 0x2400).unwrap(),
            _ => c,
        };
        (input.chars().map(pictured).collect(), Some(want).filter(|want| *want != "refused"))
    })
}

/// A fixture with two services that `web` calls, one remote and one local. Each sits behind a
/// route-only service, and everything logged about them is captured.
pub(super) struct RequestProbe {
    pub(super) world: World,
    /// The name, port and application of each service.
    ways: [(String, SocketAddr, Recorder); 2],
}

impl RequestProbe {
    /// `name` makes the service names unique among concurrently running tests.
    pub(super) async fn new(name: &str, local_callers: LocalCallers) -> Self {
        let world = World::with(local_callers).await;
        let (far, near) = (format!("far-{name}"), format!("near-{name}"));
        let ports = [free_port().await, free_port().await];
        let apps = [Recorder::start().await, Recorder::start().await];
        for (agent, name) in [(&world.n2, &far), (&world.n1, &near)] {
            agent.identities.put(&service(name), world.ca.svid(&world.ca.service_id(name)));
        }
        change_snapshot(&world.n2, |next| {
            hosted(next, &far, apps[0].address, &[]);
            access(&world.ca, next, &far, Protocol::Http, &[]);
        });
        change_snapshot(&world.n1, |next| {
            hosted(next, &near, apps[1].address, &[]);
            access(&world.ca, next, &near, Protocol::Http, &[]);
            for (name, node, agent) in [(&far, "n2", &world.n2), (&near, "n1", &world.n1)] {
                routes(&world.ca, next, name, Protocol::Http);
                endpoint(next, name, node, agent.handle.inbound());
                let via = service(&format!("via-{name}"));
                routes(&world.ca, next, via.as_str(), Protocol::Http);
                let (service, revision) = (via.clone(), next.revision);
                let endpoints = Vec::new();
                let none = ServiceEndpoints { service, revision, endpoints, address: None };
                next.endpoints.insert(via, Arc::new(none));
            }
            let vias = [format!("via-{far}"), format!("via-{near}")];
            let ports = [(vias[0].as_str(), ports[0]), (vias[1].as_str(), ports[1])];
            hosted(next, "web", SocketAddr::from(([127, 0, 0, 1], 9)), &ports);
        });
        for port in ports {
            let listens = async { while TcpStream::connect(port).await.is_err() {} };
            let within = std::time::Duration::from_secs(5);
            tokio::time::timeout(within, listens).await.expect("the port is bound");
        }
        let [first, second] = apps;
        let witness = Self { world, ways: [(far, ports[0], first), (near, ports[1], second)] };
        witness.route(&PathMatch::Any);
        witness
    }

    /// Routes the requests that `path` matches, and no others.
    pub(super) fn route(&self, path: &PathMatch) {
        change_snapshot(&self.world.n1, |next| {
            for (name, ..) in &self.ways {
                let via = service(&format!("via-{name}"));
                let backend = Backend {
                    service: service(name),
                    id: self.world.ca.service_id(name),
                    subset: None,
                    weight: 1,
                };
                let matches = RouteMatch { path: path.clone(), ..RouteMatch::default() };
                let route = CompiledRoute {
                    index: 0,
                    matches,
                    backends: vec![backend],
                    timeout_ms: 5_000,
                    resilience: Default::default(),
                    steering: Default::default(),
                    origin: origin(),
                };
                Arc::make_mut(next.routes.get_mut(&via).unwrap()).routes = vec![route];
            }
        });
    }

    /// Sets the rules of both services. Each rule is `allow` or `deny`, a source, and HTTP matches.
    pub(super) fn set_rules(&self, rules: &[(&str, Source, &[HttpMatch])]) {
        for (agent, (name, ..)) in [&self.world.n2, &self.world.n1].into_iter().zip(&self.ways) {
            change_snapshot(agent, |next| {
                let compiled =
                    rules.iter().enumerate().map(|(at, (kind, from, http))| CompiledRule {
                        id: format!("{kind}.{name}/rule-{at}").parse().unwrap(),
                        from: vec![from.clone()],
                        http: http.to_vec(),
                        mode: Mode::Enforce,
                        origin: origin(),
                        version: 1,
                    });
                let of = Arc::make_mut(next.access.get_mut(&service(name)).unwrap());
                of.rules = compiled.collect();
            });
        }
    }

    /// Sends `bytes` to both services on new connections, and checks that the results agree.
    /// Returns the first status, what the application saw, and what was logged.
    pub(super) async fn send_raw(&self, bytes: &[u8]) -> ProbeResult {
        let mut both = Vec::new();
        for (name, port, app) in &self.ways {
            let status = send(*port, bytes).await;
            let lines = take_lines("dst", name);
            let paths = lines.into_iter().map(|line| (line["side"].clone(), line["path"].clone()));
            both.push(ProbeResult { status, seen: app.take(), logged: paths.collect() });
        }
        let [mut first, second]: [ProbeResult; 2] = both.try_into().expect("two ways");
        let text = String::from_utf8_lossy(bytes);
        assert_eq!((first.status, &first.seen), (second.status, &second.seen), "near: {text:?}");
        match first.status {
            // Which side first notices an invalid body varies.
            400 => first.logged.extend(second.logged),
            _ => assert_eq!(first.logged, second.logged, "near: {text:?}"),
        }
        first
    }

    pub(super) async fn stop(self) {
        self.world.stop().await;
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct ProbeResult {
    pub(super) status: u16,
    pub(super) seen: Vec<RecordedRequest>,
    /// The side and path of each log line about the service.
    pub(super) logged: Vec<(String, String)>,
}

pub(super) fn exact_path(path: &str) -> HttpMatch {
    HttpMatch { path: PathMatch::exact(path).unwrap(), ..HttpMatch::default() }
}

fn origin() -> Origin {
    Origin { file: "test.toml".to_owned(), line: 1 }
}

pub(super) fn change_snapshot(agent: &Agent, edit: impl FnOnce(&mut ProxySnapshot)) {
    let mut next = (*agent.live.load()).clone();
    next.revision.index += 1;
    edit(&mut next);
    assert!(agent.live.publish(next));
}

/// Sends `bytes`, returns the status of the first response, and closes the connection.
async fn send(port: SocketAddr, bytes: &[u8]) -> u16 {
    let exchange = async {
        let mut stream = TcpStream::connect(port).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        let (mut seen, mut buffer) = (Vec::new(), [0; 4096]);
        // Read the body too, or a complete response would be logged as aborted.
        while !seen.ends_with(b"ok") && !seen.ends_with(b"\n") {
            match stream.read(&mut buffer).await {
                Ok(len @ 1..) => seen.extend_from_slice(&buffer[..len]),
                Ok(0) | Err(_) => break,
            }
        }
        let text = String::from_utf8(seen).unwrap();
        text.get(9..12).and_then(|status| status.parse().ok()).unwrap_or_default()
    };
    let within = std::time::Duration::from_secs(5);
    let answered = tokio::time::timeout(within, exchange).await;
    answered.unwrap_or_else(|_| panic!("no response to {:?}", String::from_utf8_lossy(bytes)))
}

/// The access log shared by all tests. It keeps services named `far-*` or `near-*`, and paths that
/// match `/told-*`.
static LOG: LazyLock<CapturedLog> =
    LazyLock::new(|| CapturedLog::new("dst = \"far-*\" or dst = \"near-*\" or path = \"/told-*\""));

static LINES: Mutex<Vec<CapturedLine>> = Mutex::new(Vec::new());

pub(super) fn access_log() -> Arc<AccessLog> {
    LOG.log()
}

/// Takes the lines of the access log whose `attribute` is `value`.
pub(super) fn take_lines(attribute: &str, value: &str) -> Vec<CapturedLine> {
    let mut all = LINES.lock().unwrap();
    all.extend(LOG.take());
    let is_of = |line: &CapturedLine| line.get(attribute).is_some_and(|found| found == value);
    let (of, rest) = all.drain(..).partition(is_of);
    *all = rest;
    of
}

/// Returns the log lines expected for one completed request: the callee's, then the caller's.
pub(super) fn expected_lines(path: &str) -> Vec<(String, String)> {
    ["inbound", "outbound"].map(|side| (side.to_owned(), path.to_owned())).to_vec()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unusual_spellings_only_reach_services_that_allow_them() {
    let world = World::new().await;
    let ask = async |path: &str| Client::open(world.to_orders).await.get(path).await.unwrap();
    swap(&world.n2, |next| {
        let below = HttpMatch { path: PathMatch::prefix("/").unwrap(), ..HttpMatch::default() };
        Arc::make_mut(next.access.get_mut(&service("orders")).unwrap()).rules[0].http = vec![below];
    });
    assert!(ask("/q/%2f/x").await.0.starts_with("HTTP/1.1 400"));
    let takes = Spellings { slash: true, ..Spellings::NONE };
    // The caller's agent gets the change first, while the callee's agent still rejects the path.
    swap(&world.n1, |next| {
        Arc::make_mut(next.routes.get_mut(&service("orders")).unwrap()).path_allows = takes;
    });
    assert!(ask("/q/%2f/x").await.0.starts_with("HTTP/1.1 400"));
    swap(&world.n2, |next| {
        Arc::make_mut(next.access.get_mut(&service("orders")).unwrap()).path_allows = takes;
    });
    let (head, body) = ask("/q/%2f/x").await;
    assert!(head.starts_with("HTTP/1.1 200") && body.contains("GET /q/%2F/x HTTP/1.1"), "{body}");
    for path in ["/q;x", "/q%2f../x", "/q%5cx"] {
        assert!(ask(path).await.0.starts_with("HTTP/1.1 400"), "{path}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routing_rules_and_log_see_the_canonical_path() {
    let witness = RequestProbe::new("paths", LocalCallers::Deny).await;
    let (mut good, mut bad) = (0, 0);
    // Everything after `?` is the query.
    for (path, want) in rows(PATHS).filter(|(path, _)| !path.contains('?')) {
        let request = format!("GET {path} HTTP/1.1\r\nHost: orders\r\n\r\n");
        let Some(want) = want else {
            witness.set_rules(&[("allow", Source::Any, &[])]);
            witness.route(&PathMatch::prefix("/").unwrap());
            // The text after a space is parsed as the HTTP version.
            let status = if path.contains(' ') { 505 } else { 400 };
            let refused = ProbeResult { status, seen: Vec::new(), logged: Vec::new() };
            assert_eq!(witness.send_raw(request.as_bytes()).await, refused, "{path:?}");
            bad += 1;
            continue;
        };
        // Only a route and an allow rule for exactly the canonical path are in place.
        witness.route(&PathMatch::exact(want).unwrap());
        witness.set_rules(&[("allow", Source::Any, &[exact_path(want)])]);
        let judged = witness.send_raw(request.as_bytes()).await;
        assert_eq!((judged.status, judged.seen.len()), (200, 1), "{path:?}: {judged:?}");
        let seen = judged.seen[0].line.split(' ').nth(1).unwrap();
        assert!(
            seen == want || (seen == path && !path.contains("//") && !path.contains("/./")),
            "{path:?}: {seen}"
        );
        assert_eq!(judged.logged, expected_lines(want), "{path:?}");
        // A deny rule for the canonical path stops the request.
        witness
            .set_rules(&[("allow", Source::Any, &[]), ("deny", Source::Any, &[exact_path(want)])]);
        let judged = witness.send_raw(request.as_bytes()).await;
        assert_eq!((judged.status, judged.seen.len()), (403, 0), "{path:?}");
        assert_eq!(judged.logged, expected_lines(want), "{path:?}");
        good += 1;
    }
    assert!(good >= 100 && bad >= 150, "{good} and {bad} rows");
    witness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn query_is_forwarded_unchanged_and_is_not_part_of_the_path() {
    let witness = RequestProbe::new("queries", LocalCallers::Deny).await;
    witness.route(&PathMatch::exact("/a").unwrap());
    witness.set_rules(&[("allow", Source::Any, &[exact_path("/a")])]);
    for query in ["", "b", "b=c&d=%2f%2e%2e", "/../../b", "?", "a?b", ";x=y", "%", "%zz", "a+b%2b"]
    {
        for path in ["/a", "//a", "/x/../a", "/%61"] {
            let request = format!("GET {path}?{query} HTTP/1.1\r\nHost: orders\r\n\r\n");
            let judged = witness.send_raw(request.as_bytes()).await;
            assert_eq!((judged.status, judged.seen.len()), (200, 1), "{path}?{query}");
            assert_eq!(judged.seen[0].line, format!("GET /a?{query} HTTP/1.1"), "{path}?{query}");
            assert_eq!(judged.logged, expected_lines("/a"), "{path}?{query}");
        }
    }
    for target in ["/b?/a", "/a/?", "/a%3f", "/?a", "/a%3fb?"] {
        let request = format!("GET {target} HTTP/1.1\r\nHost: orders\r\n\r\n");
        let judged = witness.send_raw(request.as_bytes()).await;
        assert_eq!((judged.status, judged.seen.len()), (503, 0), "no route takes {target}");
    }
    for target in ["?", "?/a", "/a?\\#", "/a?b#c", "/a?b\tc", "/a?\u{0}"] {
        let request = format!("GET {target} HTTP/1.1\r\nHost: orders\r\n\r\n");
        let judged = witness.send_raw(request.as_bytes()).await;
        assert_eq!((judged.status, judged.seen.len()), (400, 0), "{target:?}");
    }
    witness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_byte_below_a_denied_prefix_is_denied() {
    let witness = RequestProbe::new("bytes", LocalCallers::Deny).await;
    let below = HttpMatch { path: PathMatch::prefix("/admin").unwrap(), ..HttpMatch::default() };
    witness.set_rules(&[("allow", Source::Any, &[]), ("deny", Source::Any, &[below])]);
    for byte in 0..=u8::MAX {
        for target in [
            [b"/admin/".as_slice(), &[byte], b"x"].concat(),
            format!("/admin/%{byte:02x}x").into_bytes(),
            format!("/x/../admin/%{byte:02X}").into_bytes(),
        ] {
            let request = [b"GET ", &target[..], b" HTTP/1.1\r\nHost: orders\r\n\r\n"].concat();
            let judged = witness.send_raw(&request).await;
            let text = String::from_utf8_lossy(&target);
            assert!(matches!(judged.status, 400 | 403 | 505), "{text}: {judged:?}");
            assert_eq!(judged.seen, [], "{text}");
        }
    }
    witness.stop().await;
}
