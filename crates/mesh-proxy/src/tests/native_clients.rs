//! Clients that have a mesh certificate but no agent, using hyper over rustls.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode, Version};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh_core::identity::server_name;
use mesh_core::snapshot::Health;
use mesh_core::trust::{Revocation, Revoked};
use mesh_net::testing::dns_name;
use mesh_net::tls::{Expected, client_config};
use mesh_traffic::overload::AdmissionLevel;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::world::{World, hosted, service, swap};
use crate::upstream::pool::UNACKNOWLEDGED_MAX;

/// Connects to service `name` on n2 with a certificate of `who`.
async fn connect(
    world: &World, who: &str, name: &str, alpn: &[&[u8]],
) -> std::io::Result<TlsStream<TcpStream>> {
    let source = world.ca.source(&world.ca.service_id(who));
    let expected = Expected::Id(world.ca.service_id(name));
    let config = client_config(Some(source), world.ca.trust(), expected, alpn).unwrap();
    let tcp = TcpStream::connect(world.n2.handle.inbound()).await.unwrap();
    let sni = server_name(&world.ca.trust_domain, &world.ca.datacenter, &service(name));
    TlsConnector::from(config).connect(ServerName::try_from(sni).unwrap(), tcp).await
}

fn get(path: &str, version: Version) -> Request<Full<Bytes>> {
    let target = match version {
        Version::HTTP_2 => format!("https://orders.mesh{path}"),
        _ => path.to_owned(),
    };
    let request = Request::get(target).header("x-mesh-caller", "forged");
    let request = match version {
        Version::HTTP_2 => request,
        _ => request.header("host", "orders.mesh"),
    };
    request.body(Full::default()).unwrap()
}

/// Sends a GET over HTTP/2 or HTTP/1.1, and returns the status and body.
async fn send_get(tls: TlsStream<TcpStream>, path: &str, version: Version) -> (StatusCode, String) {
    let io = TokioIo::new(tls);
    let answer = if version == Version::HTTP_2 {
        let (mut client, driver) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
        let driver = tokio::spawn(driver);
        let answer = client.send_request(get(path, version)).await.unwrap();
        let answer = answer.map(BodyExt::collect);
        let (parts, body) = answer.into_parts();
        let body = body.await.unwrap().to_bytes();
        driver.abort();
        (parts, body)
    } else {
        let (mut client, driver) = http1::handshake(io).await.unwrap();
        let driver = tokio::spawn(driver);
        let answer = client.send_request(get(path, version)).await.unwrap();
        let (parts, body) = answer.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        driver.abort();
        (parts, body)
    };
    (answer.0.status, String::from_utf8(answer.1.to_vec()).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn native_clients_pass_the_inbound_stages() {
    let world = World::new().await;
    let cases: [(&[&[u8]], Version); 3] =
        [(&[b"h2"], Version::HTTP_2), (&[b"http/1.1"], Version::HTTP_11), (&[], Version::HTTP_11)];
    for (alpn, version) in cases {
        let tls = connect(&world, "web", "orders", alpn).await.unwrap();
        let (status, body) = send_get(tls, "/a/./b?x=1", version).await;
        assert_eq!(status, StatusCode::OK, "{version:?}");
        assert!(body.starts_with("orders\nGET /a/./b?x=1 HTTP/1.1\r\n"), "{version:?}: {body}");
        assert!(body.contains("/svc/web") && !body.contains("forged"), "{version:?}: {body}");
        let tls = connect(&world, "batch", "orders", alpn).await.unwrap();
        let (status, body) = send_get(tls, "/", version).await;
        assert_eq!(status, StatusCode::FORBIDDEN, "{version:?}: {body}");
        // A TCP service accepts no HTTP.
        let tls = connect(&world, "web", "db", alpn).await.unwrap();
        assert_eq!(send_get(tls, "/", version).await.0, StatusCode::BAD_GATEWAY, "{version:?}");
    }
    // HTTP/1.0 needs no Host, because the connection is for one service.
    let mut tls = connect(&world, "web", "orders", &[]).await.unwrap();
    tls.write_all(b"GET /a HTTP/1.0\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    tls.read_to_string(&mut answer).await.unwrap();
    assert!(answer.contains(" 200 ") && answer.contains("orders\nGET /a "), "{answer}");
    let refused = connect(&world, "web", "orders", &[b"mesh/2"]).await;
    assert!(refused.is_err(), "an unknown protocol ends the handshake");
    world.stop().await;
}

/// Builds a config that verifies n2 as Prometheus does: by CA and DNS name, without SPIFFE.
fn dns_name_client_config(world: &World, who: &str, alpn: &[&[u8]]) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    for root in &world.ca.bundle().roots {
        roots.add(root.0.clone().into()).unwrap();
    }
    let leaf = world.ca.leaf(&world.ca.service_id(who), |_| {});
    let chain = CertificateDer::pem_slice_iter(leaf.chain_pem.as_bytes()).map(Result::unwrap);
    let key = PrivatePkcs8KeyDer::from(leaf.key_der.to_vec()).into();
    let mut config = ClientConfig::builder_with_provider(mesh_net::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain.collect(), key)
        .unwrap();
    config.alpn_protocols = alpn.iter().map(|one| one.to_vec()).collect();
    config
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_prometheus_can_read_agent_metrics() {
    let world = World::new().await;
    let node = world.ca.leaf(&world.ca.node_id("n2"), |params| {
        params.subject_alt_names.push(dns_name("mesh"));
    });
    world.n2.identities.node().swap(node.svid());
    let open = async |who: &str, alpn: &[&[u8]]| {
        let tcp = TcpStream::connect(world.n2.handle.inbound()).await.unwrap();
        let config = dns_name_client_config(&world, who, alpn);
        let name = ServerName::try_from("mesh").unwrap();
        TlsConnector::from(Arc::new(config)).connect(name, tcp).await.unwrap()
    };
    let cases = [
        ("prometheus", "/metrics", StatusCode::OK, "for "),
        ("prometheus", "/status", StatusCode::NOT_FOUND, "expected GET /metrics"),
        ("web", "/metrics", StatusCode::FORBIDDEN, "web may not read metrics"),
    ];
    for (who, path, want, says) in cases {
        for (alpn, version) in [
            (&[b"h2".as_slice(), b"http/1.1"], Version::HTTP_2),
            (&[b"http/1.1", b"http/1.0"], Version::HTTP_11),
        ] {
            let (status, body) = send_get(open(who, alpn).await, path, version).await;
            assert_eq!(status, want, "{who} {path} {version:?}: {body}");
            assert!(body.starts_with(says), "{who} {path} {version:?}: {body}");
        }
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn native_client_gets_503_from_overloaded_agent() {
    let world = World::new().await;
    let ends = tokio::time::Instant::now() + Duration::from_secs(20);
    loop {
        let tls = connect(&world, "web", "orders", &[]).await.unwrap();
        // This only lasts until the overload monitor's next check, hence the loop.
        world.n2.handle.workers[0].shared.overload.set_level(AdmissionLevel::Nothing);
        let (status, body) = send_get(tls, "/", Version::HTTP_11).await;
        if status == StatusCode::SERVICE_UNAVAILABLE {
            assert!(body.contains("overloaded"), "{body}");
            break;
        }
        assert!(tokio::time::Instant::now() < ends, "{status}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_native_client_is_disconnected() {
    let world = World::new().await;
    let tls = connect(&world, "web", "orders", &[b"h2"]).await.unwrap();
    let (mut client, driver) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(tls)).await.unwrap();
    let driver = tokio::spawn(driver);
    assert!(client.send_request(get("/", Version::HTTP_2)).await.is_ok());
    let mut bundle = world.ca.bundle();
    let what = Revoked::Identity(world.ca.service_id("web"));
    let reason = "stolen".to_owned();
    bundle.revoked.push(Revocation { what, at: mesh_net::clock::now(), reason });
    world.n2.identities.trust().update(&bundle).unwrap();
    // Open connections are re-checked when the snapshot changes.
    world.deny("db");
    let ended = tokio::time::timeout(Duration::from_secs(5), driver).await;
    assert!(ended.is_ok(), "its connection is closed");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn native_clients_of_drained_service_are_closed_gracefully() {
    let world = World::new().await;
    let open = async |alpn: &[&[u8]]| connect(&world, "web", "orders", alpn).await.unwrap();
    let io = TokioIo::new(open(&[b"h2"]).await);
    let (mut by_h2, h2_driver) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
    let h2_driver = tokio::spawn(h2_driver);
    let (mut by_h1, h1_driver) = http1::handshake(TokioIo::new(open(&[]).await)).await.unwrap();
    let h1_driver = tokio::spawn(h1_driver);
    assert!(by_h2.send_request(get("/", Version::HTTP_2)).await.unwrap().status().is_success());
    let answer = by_h1.send_request(get("/", Version::HTTP_11)).await.unwrap();
    assert_eq!(answer.headers().get("connection"), None);
    answer.into_body().collect().await.unwrap();
    let (mut resting, driver) = http1::handshake(TokioIo::new(open(&[]).await)).await.unwrap();
    let resting_driver = tokio::spawn(driver);
    let answer = resting.send_request(get("/", Version::HTTP_11)).await.unwrap();
    answer.into_body().collect().await.unwrap();
    swap(&world.n2, |next| {
        let here = next.hosted.values_mut().filter(|one| one.service == service("orders"));
        here.for_each(|one| Arc::make_mut(one).health = Health::Draining);
    });
    // A client that keeps sending gets a response with `Connection: close`.
    loop {
        let answer = by_h1.send_request(get("/", Version::HTTP_11)).await.unwrap();
        assert_eq!(answer.status(), StatusCode::OK);
        let last = answer.headers().get("connection").cloned();
        answer.into_body().collect().await.unwrap();
        if let Some(last) = last {
            assert_eq!(last, "close");
            break;
        }
    }
    for driver in [h2_driver, h1_driver, resting_driver] {
        let ended = tokio::time::timeout(Duration::from_secs(10), driver).await;
        assert!(ended.unwrap().unwrap().is_ok(), "a connection ended with an error");
    }
    // A client that connects despite the drain is served.
    for (alpn, version) in [(&[b"h2".as_slice()][..], Version::HTTP_2), (&[], Version::HTTP_11)] {
        assert_eq!(send_get(open(alpn).await, "/", version).await.0, StatusCode::OK, "{version:?}");
    }
    world.stop().await;
}

/// More than the buffers of a socket pair can hold.
const LARGE_BODY_BYTES: usize = 64 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn native_client_may_pause_longer_than_an_agent() {
    let world = World::new().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let serving = tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut head = [0; 4096];
            if let Ok(1..) = stream.read(&mut head).await {
                let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {LARGE_BODY_BYTES}\r\n\r\n");
                stream.write_all(head.as_bytes()).await.unwrap();
                let _cut_off = stream.write_all(&vec![b'x'; LARGE_BODY_BYTES]).await;
            }
        }
    });
    swap(&world.n2, |next| hosted(next, "orders", address, &[]));
    let mut tls = connect(&world, "web", "orders", &[]).await.unwrap();
    tls.write_all(b"GET / HTTP/1.1\r\nHost: orders\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut first = [0; 1024];
    assert!(tls.read(&mut first).await.unwrap() > 0);
    tokio::time::sleep(UNACKNOWLEDGED_MAX + Duration::from_secs(2)).await;
    let mut rest = Vec::new();
    let read = tls.read_to_end(&mut rest).await;
    assert!(
        read.is_ok() && rest.len() >= LARGE_BODY_BYTES - first.len(),
        "{read:?}: {} bytes",
        rest.len()
    );
    serving.abort();
    world.stop().await;
}
