//! External services. The caller's agent authorizes and counts requests, verifies the host, and
//! reveals nothing about the mesh.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_core::resource::{Circuit, ExternalHost, ExternalService, ExternalTls, Protocol};
use mesh_net::testing::{TestCa, dns_name};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;

use super::http2_requests;
use super::rate_limits::limit;
use super::world::{Client, World, access, service, swap};
use crate::state::config_store::WANTED_MAX;

/// Creates a TLS acceptor for `api.example.com` that offers the ALPN `protocols`.
fn acceptor(ca: &TestCa, protocols: &[&[u8]]) -> TlsAcceptor {
    let leaf = ca.leaf(&ca.service_id("any"), |params| {
        params.subject_alt_names.push(dns_name("api.example.com"));
    });
    let chain = CertificateDer::pem_slice_iter(leaf.chain_pem.as_bytes());
    let key = PrivateKeyDer::try_from(leaf.key_der).unwrap();
    let mut config = ServerConfig::builder_with_provider(mesh_net::tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain.map(Result::unwrap).collect(), key)
        .unwrap();
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    TlsAcceptor::from(Arc::new(config))
}

/// Starts an HTTPS server that echoes each request's headers.
async fn https_server(ca: &TestCa, tasks: &mut JoinSet<()>) -> SocketAddr {
    let acceptor = acceptor(ca, &[]);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tasks.spawn(async move {
        let mut connections = 0;
        while let Ok((stream, _)) = listener.accept().await {
            connections += 1;
            // A client that does not trust the certificate aborts the handshake.
            let Ok(mut tls) = acceptor.accept(stream).await else { continue };
            let mut seen = Vec::new();
            let mut buffer = [0; 4096];
            while let Ok(len @ 1..) = tls.read(&mut buffer).await {
                seen.extend_from_slice(&buffer[..len]);
                if seen.ends_with(b"\r\n\r\n") {
                    let text = format!("{connections}\n{}", String::from_utf8_lossy(&seen));
                    let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", text.len());
                    tls.write_all(format!("{head}{text}").as_bytes()).await.unwrap();
                    seen.clear();
                }
            }
        }
    });
    address
}

/// Makes `name` an external service at `hosts` for callers on n1, and allows `web` to call it.
pub(super) fn make_external(
    world: &World, name: &str, hosts: &[SocketAddr], tls: Option<ExternalTls>,
) {
    swap(&world.n1, |snapshot| {
        let protocol = snapshot.routes[&service(name)].protocol.unwrap();
        access(&world.ca, snapshot, name, protocol, &["web"]);
        let rules = snapshot.access.remove(&service(name)).unwrap();
        let hosts = hosts.iter().map(|host| host.to_string().parse().unwrap()).collect();
        let access = Arc::unwrap_or_clone(rules);
        let outside = ExternalService { hosts, tls, connect_timeout_ms: 2_000, access };
        Arc::make_mut(snapshot.routes.get_mut(&service(name)).unwrap()).outside =
            Some(Box::new(outside));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_requests_are_authorized_verified_and_rate_limited() {
    let world = World::new().await;
    let (mut tasks, dir) = (JoinSet::new(), tempfile::tempdir().unwrap());
    let other = TestCa::new("other.example");
    let host = https_server(&other, &mut tasks).await;
    let file = |name: &str, ca: &TestCa| {
        let path = dir.path().join(name);
        std::fs::write(&path, ca.root_pem()).unwrap();
        Some(path.to_str().unwrap().to_owned())
    };
    let (right, wrong) = (file("right.pem", &other), file("wrong.pem", &world.ca));
    let name = |name: &str| Some(name.to_owned());
    for (case, tls, says) in [
        ("another CA", ExternalTls { name: name("api.example.com"), ca: wrong }, "certificate"),
        (
            "another name",
            ExternalTls { name: name("example.com"), ca: right.clone() },
            "certificate",
        ),
        ("no file", ExternalTls::default(), "/nowhere"),
    ] {
        make_external(&world, "orders", &[host], Some(tls));
        let (head, body) = Client::open(world.to_orders).await.get("/").await.unwrap();
        assert!(head.starts_with("HTTP/1.1 502") && body.contains(says), "{case}: {head} {body}");
    }
    let tls = ExternalTls { name: name("api.example.com"), ca: right };
    make_external(&world, "orders", &[host], Some(tls));
    let mut client = Client::open(world.to_orders).await;
    let first = client.get("/v1?a=b").await.unwrap().1;
    let (count, asked) = first.split_once('\n').unwrap();
    assert!(asked.starts_with("GET /v1?a=b HTTP/1.1\r\n"), "{asked}");
    assert!(asked.contains(&format!("host: api.example.com:{}\r\n", host.port())), "{asked}");
    assert!(!asked.contains("mesh"), "the external host sees mesh headers: {asked}");
    let second = client.get("/").await.unwrap().1;
    assert_eq!(second.split_once('\n').unwrap().0, count, "the connection is kept");

    let denied = Client::open(world.batch_to_orders).await.get("/").await.unwrap().0;
    assert!(denied.starts_with("HTTP/1.1 403"), "{denied}");
    swap(&world.n1, |snapshot| {
        let routes = Arc::make_mut(snapshot.routes.get_mut(&service("orders")).unwrap());
        routes.outside.as_mut().unwrap().access.limits.push(limit("orders", 1, &[]));
    });
    assert!(client.get("/").await.unwrap().0.starts_with("HTTP/1.1 200"));
    assert!(client.get("/").await.unwrap().0.starts_with("HTTP/1.1 429"));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_only_host_that_resolves_to_this_host_is_refused() {
    let world = World::new().await;
    let (mut tasks, dir) = (JoinSet::new(), tempfile::tempdir().unwrap());
    let other = TestCa::new("other.example");
    let address = https_server(&other, &mut tasks).await;
    let path = dir.path().join("ca.pem");
    std::fs::write(&path, other.root_pem()).unwrap();
    let ca = Some(path.to_str().unwrap().to_owned());
    let tls = ExternalTls { name: Some("api.example.com".to_owned()), ca };
    make_external(&world, "orders", &[address], Some(tls));
    let head = Client::open(world.to_orders).await.get("/").await.unwrap().0;
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    let host: ExternalHost = format!("localhost:{}", address.port()).parse().unwrap();
    swap(&world.n1, |snapshot| {
        let routes = Arc::make_mut(snapshot.routes.get_mut(&service("orders")).unwrap());
        routes.outside.as_mut().unwrap().hosts = vec![host.with_remote_only(true)];
    });
    let (head, body) = Client::open(world.to_orders).await.get("/").await.unwrap();
    assert!(
        head.starts_with("HTTP/1.1 502") && body.contains("local to this host"),
        "{head} {body}"
    );
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_service_can_use_grpc() {
    let world = World::new().await;
    let (mut tasks, dir) = (JoinSet::new(), tempfile::tempdir().unwrap());
    let other = TestCa::new("other.example");
    let old = https_server(&other, &mut tasks).await;
    let (acceptor, listener) = (acceptor(&other, &[b"h2"]), TcpListener::bind("127.0.0.1:0").await);
    let listener = listener.unwrap();
    let host = listener.local_addr().unwrap();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            let tls = acceptor.accept(stream).await.unwrap();
            connections.spawn(http2_requests::serve(tls));
        }
    });
    swap(&world.n1, |snapshot| {
        let routes = Arc::make_mut(snapshot.routes.get_mut(&service("orders")).unwrap());
        routes.protocol = Some(Protocol::Grpc);
    });
    let ca = dir.path().join("ca.pem");
    std::fs::write(&ca, other.root_pem()).unwrap();
    let ca = Some(ca.to_str().unwrap().to_owned());
    let tls = ExternalTls { name: Some("api.example.com".to_owned()), ca };
    make_external(&world, "orders", &[host], Some(tls.clone()));
    let mut client = http2_requests::client(world.to_orders, &mut tasks).await;
    let sent = bytes::Bytes::from_static(b"some message");
    let answer = client.send_request(http2_requests::grpc("/a.B/C", sent.clone())).await.unwrap();
    let seen = |name: &str| answer.headers().get(name).map(|value| value.to_str().unwrap());
    assert_eq!((seen("seen-te"), seen("seen-scheme")), (Some("trailers"), Some("https")));
    assert_eq!(seen("seen-caller"), None, "the external host sees mesh headers");
    let body = http_body_util::BodyExt::collect(answer.into_body()).await.unwrap();
    assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
    assert_eq!(body.to_bytes(), sent);
    make_external(&world, "orders", &[old], Some(tls));
    let refused = client.send_request(http2_requests::grpc("/a.B/C", sent)).await.unwrap();
    let said = |name: &str| refused.headers().get(name).unwrap().to_str().unwrap();
    assert_eq!(said("grpc-status"), "14");
    assert!(said("grpc-message").contains("does not speak HTTP/2"), "{refused:?}");
    drop(client);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_connection_closes_when_denied() {
    let world = World::new().await;
    assert_eq!(world.n1.live.load().routes[&service("db")].protocol, Some(Protocol::Tcp));
    make_external(&world, "db", &[world.db_app], None);
    swap(&world.n1, |snapshot| {
        let circuit = Circuit { max_connections: 1, max_pending: 0, ..Circuit::default() };
        let routes = Arc::make_mut(snapshot.routes.get_mut(&service("db")).unwrap());
        routes.resilience.circuit = Some(Box::new(circuit));
    });
    let mut greeting = [0; 6];
    // An earlier connection may still be closing.
    let mut stream = loop {
        let mut stream = TcpStream::connect(world.to_db).await.unwrap();
        if stream.read_exact(&mut greeting).await.is_ok() {
            break stream;
        }
    };
    assert_eq!(&greeting, b"hello\n");
    let mut second = TcpStream::connect(world.to_db).await.unwrap();
    assert!(second.read_exact(&mut greeting).await.is_err(), "the connection limit is reached");
    swap(&world.n1, |snapshot| {
        let routes = Arc::make_mut(snapshot.routes.get_mut(&service("db")).unwrap());
        routes.outside.as_mut().unwrap().access.rules.clear();
    });
    let ended = tokio::time::timeout(std::time::Duration::from_secs(5), stream.read(&mut greeting));
    assert!(matches!(ended.await, Ok(Ok(0) | Err(_))), "it is denied now");
    // An external service has no endpoints, but must not be evicted as unknown to make room for
    // other subscriptions.
    swap(&world.n1, |snapshot| {
        Arc::make_mut(snapshot.endpoints.get_mut(&service("db")).unwrap()).endpoints.clear();
    });
    assert!(world.n1.live.want(&service("db")));
    for number in 0..=WANTED_MAX {
        world.n1.live.want(&service(&format!("nobody-{number}")));
    }
    assert!(world.n1.live.wanted().contains(&service("db")));
    world.stop().await;
}
