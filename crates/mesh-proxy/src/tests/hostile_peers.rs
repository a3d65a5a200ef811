//! Other agents are not trusted: whatever they send over a link is validated again.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use mesh_core::identity::server_name;
use mesh_core::policy::HttpMatch;
use mesh_core::resource::CompiledRule;
use mesh_http::message::name;
use mesh_link::{ALPN, Config, LinkClient, LinkError, RequestHead, Target, TcpOpen};
use mesh_net::tls::{Expected, client_config};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::paths::exact_path;
use super::world::{Client, World, service, swap};

/// Opens a link to service `name` on n2, as a hostile agent that holds a certificate of `web`.
pub(super) async fn hostile_link(world: &World, sni: &str, name: &str) -> LinkClient {
    let source = world.ca.source(&world.ca.service_id("web"));
    let expected = Expected::Id(world.ca.service_id(name));
    let config = client_config(Some(source), world.ca.trust(), expected, &[ALPN]).unwrap();
    let tcp = TcpStream::connect(world.n2.handle.inbound()).await.unwrap();
    let sni = ServerName::try_from(sni.to_owned()).unwrap();
    let tls = TlsConnector::from(config).connect(sni, tcp).await.unwrap();
    let (client, driver) = mesh_link::client(tls, Config::default());
    tokio::spawn(driver);
    client
}

pub(super) fn sni(world: &World, name: &str) -> String {
    server_name(&world.ca.trust_domain, &world.ca.datacenter, &service(name))
}

pub(super) fn head(method: &str, length: Option<&'static str>) -> RequestHead {
    let fields = length.map(|length| (name::CONTENT_LENGTH, length)).into_iter().collect();
    RequestHead {
        target: Target::default(),
        method: Method::from_bytes(method.as_bytes()).unwrap(),
        path: Some("/".to_owned()),
        authority: Some("orders".to_owned()),
        upgrade: String::new(),
        fields,
    }
}

pub(super) async fn status(
    link: &LinkClient, head: RequestHead, body: Option<&'static [u8]>,
) -> Result<u16, LinkError> {
    let (mut sink, answer) = link.open_http(&head, body.is_none())?;
    if let Some(body) = body {
        sink.send(Bytes::from_static(body)).await?;
        sink.finish()?;
    }
    let answer = tokio::time::timeout(Duration::from_secs(5), answer).await;
    Ok(answer.expect("timed out waiting for the response")?.0.status.as_u16())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_content_length_cannot_affect_next_request() {
    let world = World::new().await;
    let link = hostile_link(&world, &sni(&world, "orders"), "orders").await;
    assert_eq!(status(&link, head("POST", None), Some(b"x")).await, Ok(200));
    let cases: [(&str, Option<&'static [u8]>); 3] =
        [("no body", None), ("short", Some(b"abc")), ("long", Some(b"0123456789GET /evil"))];
    for (name, body) in cases {
        let lied = status(&link, head("POST", Some("10")), body).await;
        assert!(name == "long" || lied != Ok(200), "{name}: {lied:?}");
        for _ in 0..3 {
            let (head, body) = Client::open(world.to_orders).await.get("/good").await.unwrap();
            assert!(head.starts_with("HTTP/1.1 200"), "{name}: {head}");
            assert!(body.starts_with("orders\nGET /good HTTP/1.1\r\n"), "{name}: {body}");
        }
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callee_canonicalizes_request_itself() {
    let world = World::new().await;
    swap(&world.n2, |next| {
        let rules = &mut Arc::make_mut(next.access.get_mut("orders").unwrap()).rules;
        let http = vec![HttpMatch { methods: vec!["GET".parse().unwrap()], ..exact_path("/b") }];
        rules.insert(
            0,
            CompiledRule { id: "deny.orders/b".parse().unwrap(), http, ..rules[0].clone() },
        );
    });
    let link = hostile_link(&world, &sni(&world, "orders"), "orders").await;
    assert_eq!(status(&link, head("GET", None), None).await, Ok(200));
    for method in ["get", "CONNECT"] {
        assert_eq!(status(&link, head(method, None), None).await, Ok(400), "{method}");
    }
    for (path, want) in [("/a/../b", 403), ("/%62", 403), ("/a%2f../b", 400), ("*", 400)] {
        let head = RequestHead { path: Some(path.to_owned()), ..head("GET", None) };
        assert_eq!(status(&link, head, None).await, Ok(want), "{path}");
    }
    for host in [None, Some("a,b".to_owned())] {
        let head = RequestHead { authority: host, ..head("GET", None) };
        assert_eq!(status(&link, head, None).await, Ok(400));
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_only_accepts_its_own_protocol() {
    let world = World::new().await;
    let orders = hostile_link(&world, &sni(&world, "orders"), "orders").await;
    let stream = orders.open_tcp(TcpOpen::default()).unwrap();
    assert!(stream.connected().await.is_err(), "orders is HTTP");
    let db = hostile_link(&world, &sni(&world, "db"), "db").await;
    assert_eq!(status(&db, head("GET", None), None).await, Ok(502), "db is TCP");
    let other = Target { instance: "db-1".to_owned(), port: 0 };
    let refused = status(&orders, RequestHead { target: other, ..head("GET", None) }, None).await;
    assert!(refused.is_err(), "an instance of another service: {refused:?}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_name_of_another_datacenter_is_rejected() {
    let world = World::new().await;
    let dc2 = "dc2".parse().unwrap();
    let sni = server_name(&world.ca.trust_domain, &dc2, &service("orders"));
    let link = hostile_link(&world, &sni, "orders").await;
    assert!(status(&link, head("GET", None), None).await.is_err());
    world.stop().await;
}
