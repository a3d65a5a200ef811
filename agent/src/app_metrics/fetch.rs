//! Fetches an application's metrics with a size-limited GET. Redirects are not followed.

use bytes::Bytes;
use http::{Request, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use super::ScrapeTarget;

/// Maximum size of one application's metrics, in bytes.
const PAGE_BYTES_MAX: usize = 2 << 20;
const HEAD_BYTES_MAX: usize = 64 << 10;

/// Returns the response body of `target`. The caller applies the timeout.
///
/// Cancel safe: the connection closes when the future is dropped.
pub(super) async fn get(target: &ScrapeTarget) -> Result<String, String> {
    let ScrapeTarget { address, socket, network, path, .. } = target;
    // The query may hold a token.
    let shown = path.split('?').next().unwrap_or_default();
    let failed = |error: &dyn std::fmt::Display| format!("cannot scrape {address}{shown}: {error}");
    let stream = match (socket, network) {
        (Some(socket), _) => mesh_net::local_app::connect_unix(socket).await,
        (None, Some(key)) => mesh_proxy::container_sockets::connect(key, address.port()).await,
        (None, None) => TcpStream::connect(address).await,
    };
    let stream = stream.map_err(|error| failed(&error))?;
    let client = http1::Builder::new().max_buf_size(HEAD_BYTES_MAX).handshake(TokioIo::new(stream));
    let (mut sender, connection) = client.await.map_err(|error| failed(&error))?;
    let request = Request::get(path)
        .header(header::HOST, address.to_string())
        .header(header::ACCEPT, "text/plain;version=0.0.4,application/openmetrics-text;q=0.5")
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .map_err(|error| failed(&error))?;
    let exchange = async {
        let response = sender.send_request(request).await.map_err(|error| failed(&error))?;
        if !response.status().is_success() {
            return Err(failed(&response.status()));
        }
        let body = Limited::new(response.into_body(), PAGE_BYTES_MAX).collect().await;
        let body = body.map_err(|error| failed(&error))?.to_bytes();
        String::from_utf8(body.into()).map_err(|error| failed(&error))
    };
    tokio::pin!(exchange);
    // The connection closes once the response is read. Both futures are polled here, so that
    // neither outlives the other.
    tokio::select! {
        page = &mut exchange => page,
        ended = connection => match ended {
            Ok(()) => exchange.await,
            Err(error) => Err(failed(&error)),
        },
    }
}
