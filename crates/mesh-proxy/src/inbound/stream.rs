//! Inbound byte streams: TCP connections and upgraded HTTP connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::access::Reason;
use mesh_core::name::ServiceName;
use mesh_http::http1::{Raw, SendError};
use mesh_http::message::Response;
use mesh_http::{Transport, http1};
use mesh_link::{Code, Incoming, LinkBody, LinkStream, Responder, ResponseHead, Target};
use mesh_telemetry::flow_table::FlowCounters;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::metering::UsageSubject;
use super::target::{LocalTarget, resolve_target};
use super::{APPLICATION, proxy_protocol};
use crate::connection::peer::Peer;
use crate::connection::tracker::{AuthzCheck, Registration};
use crate::error::RequestError;
use crate::tcp;
use crate::tcp::tunnel::AppStream;
use crate::telemetry::flow::{Flow, InboundOutcome};
use crate::telemetry::metrics::{RequestRecord, Side};
use crate::upstream::external::AppConnection;
use crate::worker::Worker;

/// The idle timeout of a connection on the inbound side. It exceeds any that policy allows on the
/// caller's side, so the caller's agent closes first.
pub(crate) const INBOUND_IDLE_TIMEOUT: Duration = Duration::from_secs(25 * 3600);

/// Connects to the application at `address`, and sends a PROXY header for the caller `proxy_header_peer`,
/// if set.
async fn connect(
    address: SocketAddr, proxy_header_peer: Option<&Peer>,
) -> Result<TcpStream, SendError> {
    let mut app = http1::connect(address).await?;
    if let Some(peer) = proxy_header_peer {
        let failed = |source| SendError::Connect { address, source };
        // A caller on this host has the address of the agent's own connection.
        let source = peer.address.map_or_else(|| app.local_addr(), Ok).map_err(failed)?;
        app.write_all(&proxy_protocol::header(source, address, &peer.uri)).await.map_err(failed)?;
    }
    Ok(app)
}

impl Worker {
    pub(super) async fn serve_tcp(
        self: &Arc<Self>, mut incoming: Incoming, peer: &Peer, service: &ServiceName,
    ) {
        let target = incoming.open.target().clone();
        match self.accept_inbound_tcp(peer, service, &target).await {
            Ok(app_stream) => match incoming.accept_tcp() {
                Ok(stream) => self.spawn_inbound_relay(app_stream, stream),
                Err(error) => tracing::debug!(%error, "stream ended before relaying started"),
            },
            Err(refusal) => incoming.responder.reset(refusal.link_code()),
        }
    }

    /// Authorizes a TCP connection and connects it to the application.
    pub(crate) async fn accept_inbound_tcp(
        self: &Arc<Self>, peer: &Peer, service: &ServiceName, target: &Target,
    ) -> Result<AppStream, RequestError> {
        let started_at = Instant::now();
        let check = AuthzCheck::Tcp { peer: Arc::clone(peer), service: service.clone() };
        let (registration, config) = self.register_and_load(check);
        let snapshot = &*config.snapshot;
        let app_stream = async {
            let access = snapshot.rules(service);
            let decision = self.authorize(access, peer, service, None, Ok(()))?;
            let destination = resolve_target(snapshot, service, target)?;
            let rate_limit = self.charge_rate_limits((snapshot, access), peer, None)?;
            let usage = config.options.of(service).metering.as_ref().map(|metering| {
                UsageSubject { metering, snapshot, service, peer, http: None, is_retry: false }
                    .admit(self)
            });
            let usage = usage.transpose()?;
            let app = match destination {
                LocalTarget::Instance(instance) => {
                    let address = match self.shared.config.pools().get(&instance.id) {
                        None => instance.address,
                        Some(gate) => {
                            Box::pin(super::pool_gate::pass(gate, instance, &registration)).await?
                        }
                    };
                    registration.close.set_port(address.port());
                    let proxy_header_peer =
                        config.options.of(service).proxy_protocol.then_some(peer);
                    let app = connect(address, proxy_header_peer).await;
                    app.map(AppConnection::Plain)
                        .map_err(|cause| RequestError::from_send_error(APPLICATION, &cause))
                }
                LocalTarget::External(external, address_name) => {
                    Box::pin(self.dial_external(service, (external, address_name))).await
                }
            };
            if app.is_err() && rate_limit.is_some() {
                self.refund_rate_limits((snapshot, access), peer, None);
            }
            Ok((app?, decision.reason, usage))
        };
        match app_stream.await {
            Ok((app, reason, usage)) => {
                let is_external = snapshot.outside(service).is_some();
                let reason = Some(&reason);
                let outcome = InboundOutcome { status: None, error: None, reason, is_external };
                let flow = Flow::inbound(peer, service.as_str(), None, &outcome, snapshot);
                let flow_counters = self.recorder.cache.count_flow(&flow, started_at.elapsed());
                let accounting = (reason.map(Reason::id).unwrap_or_default(), Some(flow_counters));
                let mut app_stream = self.new_app_stream(
                    (Raw::new(app), started_at),
                    registration,
                    (peer, service),
                    accounting,
                );
                app_stream.usage = usage.map(|usage| usage.into_stream("tcp"));
                app_stream.verdict_and_wire = Some(flow.verdict_and_wire());
                Ok(app_stream)
            }
            Err(error) => {
                let refused = Some(&error);
                let outcome = InboundOutcome {
                    status: None,
                    error: refused,
                    reason: None,
                    is_external: false,
                };
                let flow = || Flow::inbound(peer, service.as_str(), None, &outcome, snapshot);
                let flow = (!error.is_not_sent()).then(flow);
                self.recorder.observe(&RequestRecord {
                    error: Some(&error),
                    duration: started_at.elapsed(),
                    flow,
                    ..RequestRecord::new(Side::Inbound, (&peer.name, service.as_str()), "refused")
                });
                Err(error)
            }
        }
    }

    /// Wraps a connection to `app` that `rule` allowed and that started at `started_at`. `flow_counters` counts
    /// its bytes.
    pub(super) fn new_app_stream(
        &self, (app, started_at): (Raw<AppConnection>, Instant), registration: Registration,
        (peer, service): (&Peer, &ServiceName),
        (rule, flow_counters): (String, Option<Arc<FlowCounters>>),
    ) -> AppStream {
        let (peer, dst) = (Arc::clone(peer), service.clone());
        let open = self.recorder.count_open_stream(Side::Inbound, &peer.name, service.as_str());
        AppStream {
            app,
            registration,
            started_at,
            rule,
            peer,
            dst,
            flow_counters,
            verdict_and_wire: None,
            usage: None,
            _open: open,
        }
    }

    /// Sends the 101 response to the caller and starts relaying the upgraded connection. `body` is
    /// the data from the caller.
    pub(super) fn relay_upgraded(
        self: &Arc<Self>, mut responder: Responder, body: LinkBody, response: Response<AppStream>,
    ) {
        let Response { status, fields, body: app_stream } = response;
        let head = ResponseHead { status, fields };
        match responder.respond(&head, false) {
            Ok(sink) => self.spawn_inbound_relay(app_stream, LinkStream::new(sink, body)),
            Err(error) => tracing::debug!(%error, "stream ended before relaying started"),
        }
    }

    /// Runs `relay_inbound` in its own task, because the task that authorized the stream is large
    /// and the stream may be long-lived.
    fn spawn_inbound_relay(self: &Arc<Self>, app_stream: AppStream, mut caller: LinkStream) {
        let worker = Arc::clone(self);
        self.spawn(async move {
            let ended = worker.relay_inbound(app_stream, &mut caller).await;
            match ended {
                // No reset, so that the application's last bytes still arrive.
                tcp::StreamEnd::Done | tcp::StreamEnd::Broken => {}
                // The remaining data is not being read, or may no longer be delivered.
                tcp::StreamEnd::Idle | tcp::StreamEnd::MaxDuration | tcp::StreamEnd::Closed => {
                    caller.reset(Code::BROKEN);
                }
            }
        });
    }

    /// Relays between the caller and the application until the connection ends.
    pub(crate) fn relay_inbound<S>(
        self: &Arc<Self>, mut app_stream: AppStream, caller: &mut S,
    ) -> impl Future<Output = tcp::StreamEnd>
    where
        S: tcp::RelayEnd,
    {
        // This is not an `async fn`, because that would store its arguments twice.
        let close = app_stream.registration.close.clone();
        async move {
            // Capture all of `app_stream` until the end. Without its registration, a policy change could
            // not close the stream.
            let app_stream = &mut app_stream;
            let flow_counters = app_stream.flow_counters.take();
            let (copied, ended) = tcp::copy_metered(
                caller,
                &mut app_stream.app,
                app_stream.usage.take(),
                (INBOUND_IDLE_TIMEOUT.into(), flow_counters),
                &close,
            )
            .await;
            if ended != tcp::StreamEnd::Done {
                app_stream.app.abort();
            }
            self.recorder.observe(&RequestRecord {
                rule: Some(&app_stream.rule),
                verdict_and_wire: app_stream.verdict_and_wire,
                duration: app_stream.started_at.elapsed(),
                bytes: tcp::RelayedBytes::sizes(Some(copied)),
                ..RequestRecord::new(
                    Side::Inbound,
                    (&app_stream.peer.name, app_stream.dst.as_str()),
                    ended.as_str(),
                )
            });
            ended
        }
    }
}
