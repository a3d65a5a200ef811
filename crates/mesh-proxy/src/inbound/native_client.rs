//! Serves mTLS clients without an agent, which speak HTTP/1.1 or HTTP/2 and hold a mesh
//! certificate. Their requests are validated like those of a local caller, and then pass the same
//! stages as requests from a link.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use mesh_core::name::{InstanceId, ServiceName};
use mesh_core::resource::EndpointState;
use mesh_core::snapshot::{Health, HostedInstance, ProxySnapshot};
use mesh_http::message::{Body, Request, Response, Target, name};
use mesh_http::{
    DetectedProtocol, Interim, NoInterim, RecvBody, Reject, Service, Transport, detect_protocol,
    http1, http2,
};
use mesh_link::ReadAhead;
use mesh_sys::sync::Unpoisoned;
use tokio::net::TcpStream;
use tokio::time::sleep;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;

use super::{InboundContext, InboundResponse, max_connection_age};
use crate::body::ProxyBody;
use crate::connection::close_signal::IDLE_CLOSE_GRACE;
use crate::connection::cut::Cut;
use crate::connection::peer::Peer;
use crate::connection::tracker::{AuthzCheck, Registration};
use crate::error::RequestError;
use crate::http::normalize::{Canonical, ValidatedTarget, validate_request};
use crate::http::{grpc, headers};
use crate::tcp;
use crate::tcp::tunnel::AppStream;
use crate::telemetry::metrics::{RequestRecord, Side};
use crate::upstream::binding::Binding;
use crate::worker::Worker;

/// The signals that shut down a connection gracefully.
pub(super) struct DrainSignals {
    /// Cancelled when the client should be told to reconnect.
    closing: CancellationToken,
    /// Cancelled when an idle HTTP/1.1 client should no longer be waited for.
    close_idle: CancellationToken,
}

impl DrainSignals {
    /// Creates signals that fire when the agent shuts down.
    pub(super) fn for_worker(worker: &Worker) -> Self {
        Self {
            closing: worker.shared.closing.child_token(),
            close_idle: worker.shared.close_idle.child_token(),
        }
    }

    /// Also fires the signals once `service` is drained on this host. Agents learn of a drain by
    /// other means. Never returns.
    async fn fire_when_drained(&self, worker: &Worker, service: &ServiceName) {
        let mut changed = worker.shared.config.changed();
        if is_drained(&worker.load(), service) {
            // A client that connects despite the drain is served first.
            sleep(IDLE_CLOSE_GRACE).await;
        }
        while !is_drained(&worker.load(), service) {
            if changed.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
        self.closing.cancel();
        sleep(IDLE_CLOSE_GRACE).await;
        self.close_idle.cancel();
        std::future::pending().await
    }
}

/// Returns whether a local instance of `service` has been drained, by this host or by a server, and
/// no other instance accepts new requests.
fn is_drained(snapshot: &ProxySnapshot, service: &ServiceName) -> bool {
    let endpoints = snapshot.endpoints.get(service).into_iter().flat_map(|of| &of.endpoints);
    let drained = endpoints
        .filter(|one| one.node == snapshot.host.node && one.state == EndpointState::Draining);
    let drained: BTreeSet<&InstanceId> = drained.map(|one| &one.instance).collect();
    let is_draining =
        |one: &Arc<HostedInstance>| one.health == Health::Draining || drained.contains(&one.id);
    let is_serving = |one: &Arc<HostedInstance>| one.health == Health::Passing && !is_draining(one);
    snapshot.instances_of(service).any(is_draining)
        && !snapshot.instances_of(service).any(is_serving)
}

/// Serves one connection until it closes, its peer is revoked, or either side's certificate
/// expires.
pub(crate) async fn serve(
    worker: Arc<Worker>, tls: TlsStream<ReadAhead<TcpStream>>, peer: Peer, service: ServiceName,
    registration: Registration,
) {
    registration.set_check(AuthzCheck::Link(Arc::clone(&peer)));
    // Check after registering, so that any later revocation closes the connection.
    if peer.is_revoked(&worker.shared.identities.trust()) {
        return;
    }
    let max_age = max_connection_age(&worker, &peer.identity, &service);
    let drain = DrainSignals::for_worker(&worker);
    let (binding, upgraded) = Default::default();
    let handler = NativeClient { worker: &worker, peer, service, drain: &drain, binding, upgraded };
    let serving = async {
        let Some(mut client) = serve_http(&worker, tls, &handler, &drain).await else { return };
        let app_stream = handler.upgraded.lock().unpoisoned().take();
        let Some(app_stream) = app_stream else { return };
        client.abort();
        if Box::pin(worker.relay_inbound(*app_stream, &mut client)).await == tcp::StreamEnd::Done {
            client.cancel_abort();
        }
    };
    let cut = tokio::select! {
        () = serving => return,
        () = registration.close.closed() => registration.close.cut(),
        () = sleep(max_age) => Cut::CertificateExpired,
        () = drain.fire_when_drained(&worker, &handler.service) => return,
    };
    let ends = (&*handler.peer.name, handler.service.as_str());
    worker.connections.cuts.record(Side::Inbound.as_str(), ends, cut, 1);
}

/// Serves HTTP/1.1 or HTTP/2 with `service` until the connection closes. Returns the connection if
/// it was upgraded.
pub(super) async fn serve_http<S: Service>(
    worker: &Arc<Worker>, tls: TlsStream<ReadAhead<TcpStream>>, service: &S, drain: &DrainSignals,
) -> Option<impl tcp::RelayEnd + Transport + use<S>> {
    let limits = &worker.shared.limits;
    let (tls, activity) = tcp::counted(tls);
    let serving = async {
        let config =
            http1::Config { rest: limits.rest, head: limits.head, places: &worker.future_cache };
        let sniffing = Box::pin(detect_protocol(tls, &config, &drain.close_idle));
        let (protocol, tls) = sniffing.await?;
        match protocol {
            DetectedProtocol::Http1 => {
                match http1::serve(tls, service, &config, &drain.close_idle).await {
                    http1::Outcome::Switched(client, _) => Some(client),
                    http1::Outcome::Ended(_) => None,
                }
            }
            DetectedProtocol::Http2 => {
                http2::serve(tls, service, &config, &drain.closing).await;
                None
            }
        }
    };
    tokio::select! {
        upgraded = serving => upgraded,
        () = activity.stalled(limits.idle) => None,
    }
}

/// Handles the requests of one connection from a client without an agent.
struct NativeClient<'a> {
    worker: &'a Arc<Worker>,
    peer: Peer,
    service: ServiceName,
    drain: &'a DrainSignals,
    binding: Binding,
    /// The application's end, once it has accepted an upgrade.
    upgraded: Mutex<Option<Box<AppStream>>>,
}

impl Drop for NativeClient<'_> {
    fn drop(&mut self) {
        if let Some(bound) = self.binding.take() {
            self.worker.release_bound_connections(
                (&self.peer.uri, Some(&self.peer)),
                bound.id,
                &self.service,
                &mesh_link::Target::default(),
            );
        }
    }
}

impl Service for NativeClient<'_> {
    type Body = ProxyBody;

    async fn call(&self, request: Request<RecvBody>) -> Response<ProxyBody> {
        self.call_with(request, &NoInterim).await
    }

    async fn call_with(
        &self, request: Request<RecvBody>, interim: &dyn Interim,
    ) -> Response<ProxyBody> {
        let is_grpc = grpc::is_grpc_request(&request);
        let is_shed = !self.worker.shared.overload.accepts_requests();
        let request =
            if is_shed { Err(RequestError::Shed) } else { self.normalize(request, interim) };
        let result = match request {
            Ok((request, canonical, upgrade)) => {
                let (peer, service, target) =
                    (&self.peer, &self.service, &mesh_link::Target::default());
                let context = InboundContext {
                    is_batched: false,
                    peer,
                    service,
                    target,
                    upgrade: &upgrade,
                    interim: &headers::FromApp(interim),
                    link: None,
                };
                self.worker.handle_inbound(&context, request, canonical).await
            }
            Err(error) => {
                self.record_rejected(&error);
                Err(error)
            }
        };
        let mut response = match result {
            Ok(InboundResponse::Http(response)) => response,
            Ok(InboundResponse::Upgraded(Response { status, mut fields, body })) => {
                *self.upgraded.lock().unpoisoned() = Some(Box::new(body));
                headers::switching_to_client(&mut fields, "");
                return Response { status, fields, body: ProxyBody::empty() };
            }
            Err(error) => error.response_to(is_grpc),
        };
        if is_shed || self.worker.shared.overload.is_closing() || self.drain.closing.is_cancelled()
        {
            // Closing connections reduces load, and lets the client reconnect to whichever instance
            // is available then.
            response.fields.set(name::CONNECTION, b"close");
        }
        response
    }

    fn max_header_bytes(&self) -> usize {
        self.worker
            .shared
            .config
            .read_service(&self.service, |settings| settings.max_header_bytes())
    }

    fn max_streams(&self) -> usize {
        self.worker.shared.config.read_service(&self.service, |settings| settings.max_streams())
    }

    fn preserves_header_case(&self) -> bool {
        self.worker
            .shared
            .config
            .read_service(&self.service, |settings| settings.preserve_header_case)
    }

    fn refuse(&self, reject: &Reject) -> Response<ProxyBody> {
        let error = RequestError::Rejected(reject.clone());
        self.record_rejected(&error);
        error.response()
    }

    fn refuse_called(&self, reject: &Reject) -> Response<ProxyBody> {
        // The request was already recorded when it ended.
        RequestError::Rejected(reject.clone()).response()
    }
}

impl NativeClient<'_> {
    /// Counts and logs a request that was rejected before authorization.
    fn record_rejected(&self, error: &RequestError) {
        self.worker.recorder.observe(&RequestRecord {
            error: Some(error),
            ..RequestRecord::new(
                Side::Inbound,
                (&self.peer.name, self.service.as_str()),
                error.status().as_str(),
            )
        });
    }

    /// Returns the request as an agent would send it, its canonical form, and the upgrade protocols
    /// that it offers.
    fn normalize(
        &self, mut request: Request<RecvBody>, interim: &dyn Interim,
    ) -> Result<(Request<ProxyBody>, Canonical, String), RequestError> {
        let ValidatedTarget { target, authority, canonical } =
            validate_request(&mut request, Some(&self.service))?;
        let Request { method, version, fields, body, .. } = &mut request;
        let upgrade = http1::offered_protocols(method, *version, fields, body.length())
            .map_err(RequestError::Rejected)?;
        headers::from_caller(fields);
        headers::pass_expectation(fields, *version, &upgrade, interim);
        self.binding.mark(fields, &self.worker.ids);
        fields.set(name::HOST, authority.as_bytes());
        request.target = Target::path(target);
        Ok((request.map(ProxyBody::from_caller), canonical, upgrade))
    }
}
