//! HTTP/2 client connections. The clients share the CPUs with the servers under test, so both
//! systems use the same client code.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Collected, Full};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::http::request::Builder;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::load::pick_round_robin;

/// Connections to one server.
#[derive(Clone)]
pub(super) struct Http2Connections {
    senders: Arc<[SendRequest<Full<Bytes>>]>,
    /// The connection driver tasks, which run until the last client is dropped.
    _drivers: Arc<JoinSet<()>>,
}

impl Http2Connections {
    pub(super) async fn over<T>(streams: Vec<T>) -> Self
    where
        T: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let (mut drivers, mut senders) = (JoinSet::new(), Vec::new());
        for stream in streams {
            let made = handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
            let (sender, connection) = made.expect("HTTP/2");
            drivers.spawn(async move { drop(connection.await) });
            senders.push(sender);
        }
        Self { senders: senders.into(), _drivers: Arc::new(drivers) }
    }

    /// Sends request number `count` of `client`. Returns the response body if the status is 200.
    pub(super) async fn send(
        &self, (client, count): (usize, usize), head: Builder, body: Vec<u8>,
    ) -> Result<Collected<Bytes>, String> {
        let request = head.body(Full::from(body)).map_err(|error| error.to_string())?;
        let mut sender = pick_round_robin(&self.senders, client, count).clone();
        let answer = sender.send_request(request).await.map_err(|error| error.to_string())?;
        let status = answer.status();
        let body = answer.into_body().collect().await.map_err(|error| error.to_string())?;
        if status == 200 { Ok(body) } else { Err(format!("{status}: {:?}", body.to_bytes())) }
    }
}

pub(super) async fn dial(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).await.expect("a server's port");
    stream.set_nodelay(true).expect("a socket");
    stream
}
