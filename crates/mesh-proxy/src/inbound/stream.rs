//! Inbound byte streams: TCP connections and upgraded HTTP connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::access::Reason;
use mesh_core::name::ServiceName;
use mesh_http::Transport;
use mesh_http::http1::{Raw, SendError};
use mesh_http::message::Response;
use mesh_link::{Code, Incoming, LinkBody, LinkStream, Responder, ResponseHead, Target};
use mesh_telemetry::access_log::LogValue;
use mesh_telemetry::flow_table::FlowCounters;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::dialer::{AppDialer, DialTarget};
use super::metering::{AdmittedUsage, UsageSubject};
use super::target::LocalTarget;
use super::{APPLICATION, Traffic, pool_gate, proxy_protocol};
use crate::connection::peer::{Peer, PeerTransport};
use crate::connection::tracker::{AuthzCheck, InstancePick, Registration};
use crate::error::RequestError;
use crate::http::headers;
use crate::state::model::ProxyConfig;
use crate::state::shares::Role;
use crate::tcp::hints::DialHints;
use crate::tcp::tunnel::AppStream;
use crate::tcp::{self, StreamTimeouts};
use crate::telemetry::flow::{Flow, InboundOutcome};
use crate::telemetry::metrics::{RequestRecord, Side};
use crate::upstream::external::AppConnection;
use crate::worker::Worker;

/// How long the inbound side waits for a response, or keeps an idle connection that is half-closed.
/// It exceeds any limit that policy allows on the caller's side, so the caller's agent closes first.
pub(crate) const INBOUND_IDLE_TIMEOUT: Duration = Duration::from_secs(25 * 3600);

/// Connects to the application, and sends a PROXY header for the caller `proxy_header_peer`, if set.
async fn connect(
    dialer: AppDialer, proxy_header_peer: Option<&Peer>,
) -> Result<TcpStream, SendError> {
    let address = dialer.address;
    let mut app = dialer.connect().await?;
    if let Some(peer) = proxy_header_peer {
        // A caller on this host has the address of the agent's own connection, if that has one.
        let own = || app.local_addr().unwrap_or(SocketAddr::new(address.ip(), 0));
        let header = proxy_protocol::header(peer.address.unwrap_or_else(own), address, &peer.uri);
        app.write_all(&header).await.map_err(|source| SendError::Connect { address, source })?;
    }
    Ok(app)
}

/// An inbound TCP connection, and the configuration that all of its checks use.
#[derive(Clone, Copy)]
struct InboundConnection<'a> {
    worker: &'a Arc<Worker>,
    config: &'a Arc<ProxyConfig>,
    registration: &'a Registration,
    peer: &'a Peer,
    service: &'a ServiceName,
    target: &'a Target,
    hints: DialHints,
}

struct AdmittedConnection {
    app: AppConnection,
    /// Why the rules allow it.
    reason: Reason,
    usage: Option<AdmittedUsage>,
}

impl InboundConnection<'_> {
    /// Evaluates the rules, charges the rate limits and quotas, and connects to the application.
    async fn open(&self, traffic: Traffic<'_>) -> Result<AdmittedConnection, RequestError> {
        let Self { worker, config, registration, peer, service, target, hints } = *self;
        let (snapshot, settings) = (&*config.snapshot, config.service(service));
        let limits = (snapshot, snapshot.rules(service));
        let decision = worker.authorize(settings, peer, service, traffic, Ok(()))?;
        let account = worker.shared.shares.host.account(Role::Callee, service.as_str());
        worker.seat_callee(account, &peer.name, settings, registration)?;
        let destination =
            worker.resolve_open_target((config, settings), service, target, hints.is_for_member)?;
        let rate_limit = worker.charge_rate_limits(limits, peer, None)?;
        let subject = settings.metering.as_ref().map(|metering| UsageSubject {
            metering,
            snapshot,
            service,
            peer,
            http: None,
            is_retry: false,
            request_id: None,
            secret_headers: &[],
        });
        let usage = subject.map(|subject| subject.admit(worker)).transpose()?;
        let app = match destination {
            LocalTarget::Instance(instance) => {
                let address = match worker.shared.config.pools().get(&instance.id) {
                    None => instance.address,
                    Some(gate) => Box::pin(pool_gate::pass(gate, instance, registration)).await?,
                };
                self.dial(DialTarget { instance, address, port: target.port }).await
            }
            LocalTarget::External(external, name) => {
                Box::pin(worker.dial_external(config, service, (external, name, hints), peer)).await
            }
        };
        if app.is_err() && rate_limit.is_some() {
            worker.refund_rate_limits(limits, peer, None);
        }
        Ok(AdmittedConnection { app: app?, reason: decision.reason.clone(), usage })
    }

    async fn dial(&self, dialed: DialTarget<'_>) -> Result<AppConnection, RequestError> {
        let (settings, hints) = (self.config.service(self.service), self.hints);
        let mut dialer = self.worker.app_dialer(dialed, Some(self.peer), settings)?;
        self.registration.close.set_port(dialer.counted_port);
        (dialer.source_port, dialer.is_by_address) = (hints.source_port, hints.is_for_member);
        dialer.neighbor =
            hints.neighbor.filter(|_| self.target.instance == dialed.instance.id.as_str());
        let app = connect(dialer, settings.proxy_protocol.then_some(self.peer)).await;
        app.map(AppConnection::Plain)
            .map_err(|cause| RequestError::from_send_error(APPLICATION, &cause))
    }

    fn record_refusal(&self, error: &RequestError, started_at: Instant) {
        let Self { worker, config, peer, service, .. } = *self;
        let outcome =
            InboundOutcome { status: None, error: Some(error), reason: None, is_external: false };
        let flow = || Flow::inbound(peer, service.as_str(), None, &outcome, &config.snapshot);
        worker.recorder.observe(&RequestRecord {
            error: Some(error),
            duration: started_at.elapsed(),
            flow: (!error.is_not_sent()).then(flow),
            ..RequestRecord::new(Side::Inbound, (&peer.name, service.as_str()), "refused")
        });
    }
}

impl Worker {
    pub(super) async fn serve_tcp(
        self: &Arc<Self>, mut incoming: Incoming, peer: &Peer, service: &ServiceName,
    ) {
        let (target, fields) = (incoming.open.target().clone(), incoming.open.fields());
        if fields.get(headers::PROBE) == Some(b"health") {
            let is_serving = self.is_serving(service, &target);
            return incoming.responder.reset(if is_serving {
                Code::DONE
            } else {
                Code::UNAVAILABLE
            });
        }
        if let Some(waits) = fields.get(headers::PROBE).map(|value| value == b"wait") {
            let is_open = tokio::select! {
                is_open = Box::pin(self.is_member_listening(Some(peer), (service, &target, None), waits)) => is_open,
                _ = incoming.responder.cancelled() => return,
            };
            return incoming.responder.reset(if is_open { Code::DONE } else { Code::UNAVAILABLE });
        }
        let hints = DialHints::of(fields);
        match self.accept_inbound_tcp(peer, service, (&target, hints)).await {
            Ok(app_stream) => match incoming.accept_tcp() {
                Ok(stream) => self.spawn_inbound_relay(app_stream, stream),
                Err(error) => tracing::debug!(%error, "stream ended before relaying started"),
            },
            Err(refusal) => incoming.responder.reset(refusal.link_code()),
        }
    }

    /// Authorizes a TCP connection and connects it to the application.
    pub(crate) async fn accept_inbound_tcp(
        self: &Arc<Self>, peer: &Peer, service: &ServiceName, (target, hints): (&Target, DialHints),
    ) -> Result<AppStream, RequestError> {
        let (started_at, is_for_member) = (Instant::now(), hints.is_for_member);
        let (traffic, pick) = match target.instance.parse() {
            _ if self.is_member_port(service, target) => {
                (Traffic::MemberPort, InstancePick::MemberPort)
            }
            Ok(instance) if !is_for_member => (Traffic::Tcp, InstancePick::Balanced(instance)),
            Ok(_) | Err(_) => (Traffic::Tcp, InstancePick::Dialed),
        };
        let check = AuthzCheck::Tcp { peer: Arc::clone(peer), service: service.clone(), pick };
        let (registration, config) = self.register_and_load(check);
        registration.close.set_by_address(is_for_member);
        let connection = InboundConnection {
            worker: self,
            config: &config,
            registration: &registration,
            peer,
            service,
            target,
            hints,
        };
        let AdmittedConnection { app, reason, usage } = match connection.open(traffic).await {
            Ok(admitted) => admitted,
            Err(error) => {
                connection.record_refusal(&error, started_at);
                return Err(error);
            }
        };
        let is_external = config.snapshot.outside(service).is_some();
        let outcome =
            InboundOutcome { status: None, error: None, reason: Some(&reason), is_external };
        let flow = Flow::inbound(peer, service.as_str(), None, &outcome, &config.snapshot);
        let flow_counters = self.recorder.cache.count_flow(&flow, started_at.elapsed());
        let (app, accounting) = ((Raw::new(app), started_at), (reason.id(), Some(flow_counters)));
        let mut app_stream = self.new_app_stream(app, registration, (peer, service), accounting);
        app_stream.usage = usage.map(|usage| usage.into_stream("tcp"));
        app_stream.verdict_and_wire = Some(flow.verdict_and_wire());
        Ok(app_stream)
    }

    /// Wraps a connection to `app` that `rule` allowed and that started at `started_at`. `flow_counters` counts
    /// its bytes.
    pub(super) fn new_app_stream(
        &self, (app, started_at): (Raw<AppConnection>, Instant), registration: Registration,
        (peer, service): (&Peer, &ServiceName),
        (rule, flow_counters): (String, Option<Arc<FlowCounters>>),
    ) -> AppStream {
        // Unless the relay finishes, the application gets a reset.
        app.abort();
        registration.close.mark_relayed();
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
            // Otherwise there is no reset yet, so that the application's last bytes still arrive.
            if let Some(cut) = ended.cut() {
                caller.reset(cut.code());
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
            let is_outside = app_stream.peer.transport == PeerTransport::Host
                && matches!(app_stream.verdict_and_wire, Some((_, mesh_core::flow::Wire::Outside)));
            let (copied, ended) = tcp::copy_metered(
                caller,
                &mut app_stream.app,
                app_stream.usage.take(),
                (StreamTimeouts::half_closed(INBOUND_IDLE_TIMEOUT, is_outside), flow_counters),
                &close,
            )
            .await;
            if ended == tcp::StreamEnd::Done {
                app_stream.app.cancel_abort();
            }
            self.report_undelivered((&app_stream.peer.name, &app_stream.dst), ended, copied);
            let host = app_stream.app.get_ref().host().map(ToString::to_string);
            self.recorder.observe(&RequestRecord {
                rule: Some(&app_stream.rule),
                upstream: host.as_ref().map(|host| -> &dyn LogValue { host }),
                // The outbound side reports it for a caller on this host.
                cut: ended.cut().filter(|_| app_stream.peer.transport != PeerTransport::Host),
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
