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

/// Connects to the application at `address`, and sends a PROXY header for the caller `announced`,
/// if set.
async fn connect(address: SocketAddr, announced: Option<&Peer>) -> Result<TcpStream, SendError> {
    let mut app = http1::connect(address).await?;
    if let Some(peer) = announced {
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
            Ok(taken) => match incoming.accept_tcp() {
                Ok(stream) => self.spawn_inbound_relay(taken, stream),
                Err(error) => tracing::debug!(%error, "stream ended before relaying started"),
            },
            Err(refusal) => incoming.responder.reset(refusal.link_code()),
        }
    }

    /// Authorizes a TCP connection and connects it to the application.
    pub(crate) async fn accept_inbound_tcp(
        self: &Arc<Self>, peer: &Peer, service: &ServiceName, target: &Target,
    ) -> Result<AppStream, RequestError> {
        let began = Instant::now();
        let check = AuthzCheck::Tcp { peer: Arc::clone(peer), service: service.clone() };
        let (registered, in_force) = self.register_and_load(check);
        let snapshot = &*in_force.snapshot;
        let taken = async {
            let access = snapshot.rules(service);
            let decision = self.authorize(access, peer, service, None)?;
            let place = resolve_target(snapshot, service, target)?;
            let standing = self.charge_rate_limits((snapshot, access), peer, None)?;
            let app = match place {
                LocalTarget::Here(instance) => {
                    registered.close.set_port(instance.address.port());
                    let announced = in_force.options.of(service).proxy_protocol.then_some(peer);
                    let app = connect(instance.address, announced).await;
                    app.map(AppConnection::Plain)
                        .map_err(|why| RequestError::from_send_error(APPLICATION, &why))
                }
                LocalTarget::Outside(outside, at) => {
                    Box::pin(self.dial_external(service, (outside, at))).await
                }
            };
            if app.is_err() && standing.is_some() {
                self.refund_rate_limits((snapshot, access), peer, None);
            }
            Ok((app?, decision.reason))
        };
        match taken.await {
            Ok((app, reason)) => {
                let is_outside = snapshot.outside(service).is_some();
                let reason = Some(&reason);
                let answered = InboundOutcome { status: None, refusal: None, reason, is_outside };
                let flow = Flow::inbound(peer, service.as_str(), None, &answered, snapshot);
                let weight = self.recorder.known.count_flow(&flow, began.elapsed());
                let by = (reason.map(Reason::id).unwrap_or_default(), Some(weight));
                let mut taken =
                    self.new_app_stream((Raw::new(app), began), registered, (peer, service), by);
                taken.passage = Some(flow.verdict_and_wire());
                Ok(taken)
            }
            Err(refusal) => {
                let refused = Some(&refusal);
                let answered = InboundOutcome {
                    status: None,
                    refusal: refused,
                    reason: None,
                    is_outside: false,
                };
                let flow = || Flow::inbound(peer, service.as_str(), None, &answered, snapshot);
                let flow = (!refusal.is_not_sent()).then(flow);
                self.recorder.observe(&RequestRecord {
                    refusal: Some(&refusal),
                    took: began.elapsed(),
                    flow,
                    ..RequestRecord::new(Side::Inbound, (&peer.name, service.as_str()), "refused")
                });
                Err(refusal)
            }
        }
    }

    /// Wraps a connection to `app` that `rule` allowed and that started at `began`. `weight` counts
    /// its bytes.
    pub(super) fn new_app_stream(
        &self, (app, began): (Raw<AppConnection>, Instant), registered: Registration,
        (peer, service): (&Peer, &ServiceName),
        (rule, weight): (String, Option<Arc<FlowCounters>>),
    ) -> AppStream {
        let (peer, dst) = (Arc::clone(peer), service.clone());
        let open = self.recorder.count_open_stream(Side::Inbound, &peer.name, service.as_str());
        AppStream { app, registered, began, rule, peer, dst, weight, passage: None, _open: open }
    }

    /// Sends the 101 response to the caller and starts relaying the upgraded connection. `body` is
    /// the data from the caller.
    pub(super) fn relay_upgraded(
        self: &Arc<Self>, mut responder: Responder, body: LinkBody, response: Response<AppStream>,
    ) {
        let Response { status, fields, body: taken } = response;
        let head = ResponseHead { status, fields };
        match responder.respond(&head, false) {
            Ok(sink) => self.spawn_inbound_relay(taken, LinkStream::new(sink, body)),
            Err(error) => tracing::debug!(%error, "stream ended before relaying started"),
        }
    }

    /// Runs `relay_inbound` in its own task, because the task that authorized the stream is large
    /// and the stream may be long-lived.
    fn spawn_inbound_relay(self: &Arc<Self>, taken: AppStream, mut caller: LinkStream) {
        let proxy = Arc::clone(self);
        self.spawn(async move {
            let ended = proxy.relay_inbound(taken, &mut caller).await;
            match ended {
                // No reset, so that the application's last bytes still arrive.
                tcp::StreamEnd::Done | tcp::StreamEnd::Broken => {}
                // The remaining data is not being read, or may no longer be delivered.
                tcp::StreamEnd::Idle | tcp::StreamEnd::Over | tcp::StreamEnd::Closed => {
                    caller.reset(Code::BROKEN);
                }
            }
        });
    }

    /// Relays between the caller and the application until the connection ends.
    pub(crate) fn relay_inbound<S>(
        self: &Arc<Self>, mut taken: AppStream, caller: &mut S,
    ) -> impl Future<Output = tcp::StreamEnd>
    where
        S: tcp::RelayEnd,
    {
        // This is not an `async fn`, because that would store its arguments twice.
        let close = taken.registered.close.clone();
        async move {
            // Capture all of `taken` until the end. Without its registration, a policy change could
            // not close the stream.
            let taken = &mut taken;
            let weight = taken.weight.take();
            let (copied, ended) =
                tcp::copy(caller, &mut taken.app, (INBOUND_IDLE_TIMEOUT.into(), weight), &close)
                    .await;
            if ended != tcp::StreamEnd::Done {
                taken.app.abort();
            }
            self.recorder.observe(&RequestRecord {
                rule: Some(&taken.rule),
                passage: taken.passage,
                took: taken.began.elapsed(),
                bytes: tcp::RelayedBytes::sizes(Some(copied)),
                ..RequestRecord::new(
                    Side::Inbound,
                    (&taken.peer.name, taken.dst.as_str()),
                    ended.as_str(),
                )
            });
            ended
        }
    }
}
