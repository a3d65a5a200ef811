//! Sends hand-built requests over TLS, with any certificate and any body.

use std::sync::Arc;

use axum::http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use mesh_net::tls::{Expected, SvidSource, client_config, roots_from_pem};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::world::TestServer;

/// The credentials that a caller presents.
#[derive(Clone, Default)]
pub(super) struct TestCredentials {
    pub(super) identity: Option<Arc<SvidSource>>,
    pub(super) token: Option<String>,
}

/// Sends one request on a new connection and returns the status, headers and body of the response.
pub(super) async fn raw_request(
    world: &TestServer, shown: &TestCredentials, method: &str, path: &str, body: &'static str,
) -> (StatusCode, HeaderMap, Vec<u8>) {
    let roots = roots_from_pem(&world.ca_pem).unwrap();
    let (trust, expected) = (Arc::clone(world.server.node.trust()), Expected::Roots(roots));
    let config = client_config(shown.identity.clone(), trust, expected, &[b"http/1.1"]).unwrap();
    let stream = TcpStream::connect(&world.address).await.unwrap();
    // Otherwise the request waits 40 ms for the acknowledgment of the handshake's last message.
    stream.set_nodelay(true).unwrap();
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let stream = TlsConnector::from(config).connect(name, stream).await.unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
    let mut request = Request::builder().method(method).uri(path).header(header::HOST, "meshd");
    if let Some(token) = &shown.token {
        request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
    }
    let request = request.body(Full::new(bytes::Bytes::from_static(body.as_bytes()))).unwrap();
    let answer = async {
        let response: Response<_> = sender.send_request(request).await.unwrap();
        let (head, body) = response.into_parts();
        (head.status, head.headers, body.collect().await.unwrap().to_bytes().to_vec())
    };
    tokio::pin!(answer);
    tokio::select! {
        answered = &mut answer => answered,
        ended = connection => {
            ended.unwrap();
            answer.await
        }
    }
}
