//! The `http` check. It connects only to the check's own address and port, also after a redirect.

use std::net::SocketAddr;

use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use mesh_net::registry_client::Url;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::health::WARNING_MARK;
use crate::health::probe::{BODY_BYTES_MAX, cannot_connect, connect, tls};
use crate::registry::Check;

const HEAD_BYTES_MAX: usize = 64 << 10;
/// The limit of Go's client, which Consul uses.
const REDIRECTS_MAX: usize = 10;

struct ProbeResponse {
    status: StatusCode,
    location: Option<String>,
    output: String,
}

/// Requests `path` from `address`. A 2xx status passes. The caller applies the timeout.
///
/// Cancel safe: the connection closes when the future is dropped.
pub(super) async fn get(address: SocketAddr, path: &str, check: &Check) -> Result<String, String> {
    let host = check.headers.get("host").cloned().unwrap_or_else(|| address.to_string());
    let (mut path, mut check) = (path.to_owned(), check.clone());
    for _ in 0..REDIRECTS_MAX {
        let ProbeResponse { status, location, output } =
            request(address, (&host, &path), &check).await?;
        if status == StatusCode::TOO_MANY_REQUESTS && check.allows_warning {
            return Ok(format!("{WARNING_MARK} {output}"));
        }
        let is_followed = check.follows_redirects && status.is_redirection();
        let Some(location) = location.filter(|_| is_followed) else {
            return if status.is_success() { Ok(output) } else { Err(output) };
        };
        // The application has responded. Whether the other server does says nothing about it.
        let Some(next) = path_on_same_server((&host, &path), check.tls, &location) else {
            return Ok(format!(
                "{}: the redirect to another server was not followed",
                reason(status)
            ));
        };
        path = next;
        let keeps_method = matches!(status.as_u16(), 307 | 308);
        if !keeps_method && check.method.as_deref() != Some("HEAD") {
            check.switch_to_get();
        }
    }
    Err(format!("stopped after {REDIRECTS_MAX} redirects"))
}

/// Returns the path and query that `location` refers to, if it has the request's origin.
fn path_on_same_server((host, path): (&str, &str), is_tls: bool, location: &str) -> Option<String> {
    let scheme = if is_tls { "https" } else { "http" };
    let base = Url::parse(&format!("{scheme}://{host}{path}")).ok()?;
    let next = base.join(location).ok().filter(|next| next.origin() == base.origin())?;
    let query = next.query().map(|query| format!("?{query}")).unwrap_or_default();
    Some(format!("{}{query}", next.path()))
}

async fn request(
    address: SocketAddr, (host, path): (&str, &str), check: &Check,
) -> Result<ProbeResponse, String> {
    let mut headers = check.headers.clone();
    headers.remove("host");
    headers.entry("user-agent".to_owned()).or_insert_with(|| "mesh-agent".to_owned());
    let request = Request::builder().method(check.method.as_deref().unwrap_or("GET")).uri(path);
    let request = request.header("host", host).header("connection", "close");
    let request = headers
        .into_iter()
        .fold(request, |request, (name, value)| request.header(name, value))
        .body(Full::from(check.body.clone().unwrap_or_default()))
        .map_err(|error| format!("cannot build a request for {path}: {error}"))?;
    let stream =
        connect(address, check).await.map_err(|error| cannot_connect(address, check, &error))?;
    if !check.tls {
        return send(stream, address, request).await;
    }
    let stream = tls::handshake(stream, host, address)
        .await
        .map_err(|error| format!("TLS handshake with {address} failed: {error}"))?;
    send(stream, address, request).await
}

async fn send<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    stream: S, address: SocketAddr, request: Request<Full<Bytes>>,
) -> Result<ProbeResponse, String> {
    let (mut sender, connection) = http1::Builder::new()
        .max_buf_size(HEAD_BYTES_MAX)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(|error| format!("HTTP handshake with {address} failed: {error}"))?;
    let exchange = async {
        let response = sender.send_request(request).await;
        let response = response.map_err(|error| format!("no response from {address}: {error}"))?;
        Ok(read_response(response).await)
    };
    tokio::pin!(exchange);
    // The connection closes once the response is read. Both futures are polled here, so that
    // neither outlives the probe.
    tokio::select! {
        outcome = &mut exchange => outcome,
        // A response counts even if the connection then fails, as it does when a TLS server closes
        // it without close_notify.
        _ = connection => exchange.await,
    }
}

async fn read_response(response: http::Response<Incoming>) -> ProbeResponse {
    let (status, location) = (response.status(), response.headers().get(header::LOCATION));
    let location = location.and_then(|value| value.to_str().ok()).map(str::to_owned);
    // The body is only used as output. An oversized or truncated one does not change the result.
    let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await;
    let text = body.map(|body| String::from_utf8_lossy(&body.to_bytes()).into_owned());
    let text = text.unwrap_or_default();
    let output = format!("{}: {}", reason(status), text.trim());
    let output = output.trim_end_matches([':', ' ']).to_owned();
    ProbeResponse { status, location, output }
}

fn reason(status: StatusCode) -> String {
    format!("HTTP {status}")
}
