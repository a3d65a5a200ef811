//! Serves the agent's metrics to Prometheus over mTLS. Prometheus verifies the node's certificate
//! by name and presents a certificate of its own.

use std::sync::Arc;

use http::{Method, StatusCode};
use mesh_core::identity::SpiffeId;
use mesh_core::snapshot::HostIdentity;
use mesh_core::trust::{Permission, Principal, permits};
use mesh_http::message::{Request, Response, name};
use mesh_http::{RecvBody, Reject, Service};
use mesh_link::ReadAhead;
use mesh_net::metrics::MetricsResponse;
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use super::native_client;
use crate::body::ProxyBody;
use crate::connection::peer::Peer;
use crate::connection::tracker::{AuthzCheck, Registration};
use crate::error::RequestError;
use crate::telemetry::exposition::MetricsRenderer;
use crate::upstream::pool;
use crate::worker::Worker;

/// Serves one connection until it closes, its peer is revoked, or either side's certificate
/// expires.
pub(crate) async fn serve(
    proxy: Arc<Worker>, tls: TlsStream<ReadAhead<TcpStream>>, peer: Peer, registered: Registration,
) {
    registered.set_check(AuthzCheck::Link(Arc::clone(&peer)));
    // Check after registering, so that any later revocation closes the connection.
    if proxy.shared.identities.trust().is_revoked(&peer.identity) {
        return;
    }
    let own_end = proxy.shared.identities.node().current().not_after;
    let life = pool::remaining(own_end.min(peer.identity.not_after));
    let own = MetricsEndpoint {
        proxy: &proxy,
        reads: may_read_metrics(&proxy.load().host, peer.id()),
        peer,
    };
    let leaving = native_client::DrainSignals::for_worker(&proxy);
    tokio::select! {
        _ = native_client::serve_http(&proxy, tls, &own, &leaving) => {}
        () = registered.close.closed() => {}
        () = tokio::time::sleep(life) => {}
    }
}

/// Returns whether `caller` may read the metrics of `host`. The servers apply the same rule.
fn may_read_metrics(host: &HostIdentity, caller: &SpiffeId) -> bool {
    let here = caller.as_service().filter(|(dc, _)| **dc == host.datacenter);
    here.is_some_and(|(_, service)| {
        permits(&Principal::Service(service.clone()), Permission::Metrics)
    })
}

/// Handles the requests of one metrics connection.
struct MetricsEndpoint<'a> {
    proxy: &'a Arc<Worker>,
    peer: Peer,
    /// Whether the peer may read metrics.
    reads: bool,
}

impl Service for MetricsEndpoint<'_> {
    type Body = ProxyBody;

    async fn call(&self, request: Request<RecvBody>) -> Response<ProxyBody> {
        if !self.reads {
            let why =
                format!("{} may not read metrics, expected the service prometheus", self.peer.name);
            return text_response(StatusCode::FORBIDDEN, why);
        }
        if request.method != Method::GET || request.target.parts().0 != "/metrics" {
            return text_response(StatusCode::NOT_FOUND, "expected GET /metrics".to_owned());
        }
        let accept = request.fields.get(name::ACCEPT).unwrap_or_default();
        let accept = String::from_utf8_lossy(accept).into_owned();
        let MetricsRenderer { make, turns } = self.proxy.shared.metrics_renderer.clone();
        // The permit moves to the blocking thread, which keeps running if the client disconnects.
        let turn = turns.acquire_owned().await;
        let making = move || {
            let _turn = turn;
            make(&accept)
        };
        // Render on a blocking thread, so that this worker's requests are not delayed.
        match tokio::task::spawn_blocking(making).await {
            Ok(Ok(MetricsResponse { kind, body })) => {
                let mut response = Response::new(StatusCode::OK, ProxyBody::from_bytes(body));
                response.fields.set(name::CONTENT_TYPE, kind.as_bytes());
                response
            }
            Ok(Err(why)) => text_response(StatusCode::INTERNAL_SERVER_ERROR, why.to_string()),
            Err(why) => text_response(StatusCode::INTERNAL_SERVER_ERROR, why.to_string()),
        }
    }

    fn refuse(&self, reject: &Reject) -> Response<ProxyBody> {
        RequestError::Rejected(reject.clone()).response()
    }

    fn refuse_called(&self, reject: &Reject) -> Response<ProxyBody> {
        self.refuse(reject)
    }
}

fn text_response(status: StatusCode, why: String) -> Response<ProxyBody> {
    let mut response = Response::new(status, ProxyBody::from_bytes(why + "\n"));
    response.fields.set(name::CONTENT_TYPE, b"text/plain; charset=utf-8");
    response
}
