//! The `http` check: a GET on the instance's own address. Redirects are not followed.

use std::net::SocketAddr;

use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use crate::health::probe::BODY_BYTES_MAX;

const HEAD_BYTES_MAX: usize = 64 << 10;

/// Requests `path` from `address`. A 2xx status passes. The caller applies the timeout.
///
/// Cancel safe: the connection closes when the future is dropped.
pub(super) async fn get(address: SocketAddr, path: &str) -> Result<String, String> {
    let stream = TcpStream::connect(address)
        .await
        .map_err(|error| format!("cannot connect to {address}: {error}"))?;
    let (mut sender, connection) = http1::Builder::new()
        .max_buf_size(HEAD_BYTES_MAX)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(|error| format!("HTTP handshake with {address} failed: {error}"))?;
    let request = Request::get(path)
        .header(header::HOST, address.to_string())
        .header(header::USER_AGENT, "mesh-agent")
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .map_err(|error| format!("cannot build a request for {path}: {error}"))?;
    let exchange = async {
        let response = sender.send_request(request).await;
        let response = response.map_err(|error| format!("no response from {address}: {error}"))?;
        interpret_response(response).await
    };
    tokio::pin!(exchange);
    // The connection closes once the response is read. Both futures are polled here, so that
    // neither outlives the probe.
    tokio::select! {
        outcome = &mut exchange => outcome,
        ended = connection => match ended {
            Ok(()) => exchange.await,
            Err(error) => Err(format!("no response from {address}: {error}")),
        },
    }
}

async fn interpret_response(response: http::Response<Incoming>) -> Result<String, String> {
    let status = response.status();
    // The body is only used as output. An oversized or truncated one does not change the result.
    let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await;
    let text = body.map(|body| String::from_utf8_lossy(&body.to_bytes()).into_owned());
    let text = text.unwrap_or_default();
    let output = format!("{}: {}", reason(status), text.trim());
    let output = output.trim_end_matches([':', ' ']).to_owned();
    if status.is_success() { Ok(output) } else { Err(output) }
}

fn reason(status: StatusCode) -> String {
    format!("HTTP {status}")
}
