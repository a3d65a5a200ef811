//! Outbound byte streams: TCP connections and upgraded HTTP connections.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::resource::Bandwidth;
use mesh_core::snapshot::ProxySnapshot;
use mesh_http::Transport;
use tokio::io::AsyncReadExt;
use tokio::time::Instant;
use tokio::time::timeout;

use super::connect::{self, EstablishedStream};
use super::fault::inject_connection_fault;
use super::instance::Destination;
use super::{CallerIdentity, caller_name};
use crate::connection::close_signal::CloseSignal;
use crate::error::RequestError;
use crate::exchanges::{Closer, ExchangeLabels, TurnTimer};
use crate::state::model::RouteTable;
use crate::tcp;
use crate::tcp::patience::{CONNECT_MAX, UNANSWERED_AFTER, has_closed};
use crate::tcp::throttle::ThrottledIo;
pub(crate) use crate::tcp::tunnel::{UpgradedStream, UpstreamStream};
use crate::tcp::{RelayedBytes, StreamEnd, StreamTimeouts};
use crate::telemetry::flags::RequestFlags;
use crate::telemetry::flow::Flow;
use crate::telemetry::metrics::{RequestRecord, Side};
use crate::upstream::endpoints::InFlight;
use crate::worker::Worker;

/// How long a refused connection stays open while its client sends nothing.
const REFUSAL_DELAY_MAX: Duration = Duration::from_millis(200);

/// Relays an upgraded connection from `src`. It counts as in flight until it ends.
pub(super) async fn relay_upgraded(
    worker: &Arc<Worker>, caller: impl Transport,
    (upgraded, in_flight): (Box<UpgradedStream>, Option<Box<InFlight>>), src: String,
    close: &CloseSignal,
) {
    let started_at = Instant::now();
    let UpgradedStream { stream, service, timeouts, bandwidth, permit: _permit, turns } = *upgraded;
    let _open = worker.recorder.count_open_stream(Side::Outbound, &src, service.as_str());
    // Unless the relay finishes, the caller gets a reset.
    caller.abort();
    let (ended, copied) = match bandwidth {
        None => relay(worker, caller, (stream, turns), (timeouts, close)).await,
        Some(rate) => {
            Box::pin(relay(
                worker,
                ThrottledIo::new(caller, rate),
                (stream, turns),
                (timeouts, close),
            ))
            .await
        }
    };
    if let Some(gate) = in_flight.as_deref().and_then(InFlight::gate) {
        gate.count_stream_end(started_at.elapsed(), ended == StreamEnd::Broken, None);
    }
    worker.recorder.observe(&RequestRecord {
        duration: started_at.elapsed(),
        bytes: RelayedBytes::sizes(copied),
        cut: ended.cut(),
        ..RequestRecord::new(Side::Outbound, (&src, service.as_str()), ended.as_str())
    });
}

/// Serves one TCP connection to `destination`, or resets it if it is rejected.
pub(super) async fn serve(
    worker: &Arc<Worker>, mut caller: impl Transport, source: Result<CallerIdentity, RequestError>,
    destination: (Destination, bool),
    routes: Result<(Arc<ProxySnapshot>, Arc<RouteTable>), RequestError>, close: &CloseSignal,
) {
    // Unless the relay finishes, the caller gets a reset.
    caller.abort();
    let again = destination.0.neighbor.map(|_| Box::new((source.clone(), destination.0.clone())));
    let end = &mut caller;
    let has_left = move || has_closed(end);
    // Boxed, so that this state is freed once relaying starts.
    let mut dialed = Box::pin(dial(worker, source, destination, routes, (has_left, close))).await;
    if let Some(call) = again {
        dialed = Box::pin(redial_for_sender(worker, &mut caller, *call, dialed, close)).await;
    }
    serve_dialed(worker, caller, dialed, close).await;
}

/// Dials again while a container is down, if `caller` has written and closed. Its `connect` has
/// succeeded where a direct one would have failed, so it takes its data for delivered. Any other
/// caller learns of the failure by a reset.
async fn redial_for_sender(
    worker: &Arc<Worker>, caller: &mut impl Transport,
    (source, destination): (Result<CallerIdentity, RequestError>, Destination),
    mut dialed: Box<Dialed>, close: &CloseSignal,
) -> Box<Dialed> {
    let started_at = Instant::now();
    while let Err(
        RequestError::Connect(_) | RequestError::NoEndpoint(_) | RequestError::NotHosted(_),
    ) = dialed.connected
        && started_at.elapsed() < CONNECT_MAX
        && timeout(REFUSAL_DELAY_MAX.max(started_at.elapsed() / 8), close.closed()).await.is_err()
        && has_closed(caller)
        && tcp::unread_bytes(caller.plain_socket()) > 0
    {
        let routes = worker.wait_for_routes(&destination.service).await;
        let destination = (destination.clone(), false);
        dialed = dial(worker, source.clone(), destination, routes, (|| false, close)).await;
    }
    dialed
}

/// The outcome of connecting for a caller.
pub(super) struct Dialed {
    summary: StreamSummary,
    is_for_instance: bool,
    /// Whether the agent of an instance has refused the connection.
    met_refusal: bool,
    pub(super) connected:
        Result<(EstablishedStream, Option<Bandwidth>, StreamTimeouts), RequestError>,
}

/// What is recorded of a connection when it ends.
struct StreamSummary {
    started_at: Instant,
    src: String,
    service: ServiceName,
    flags: RequestFlags,
}

/// Routes a connection and connects to its upstream. `has_left` tells whether the caller has closed.
pub(super) async fn dial(
    worker: &Arc<Worker>, source: Result<CallerIdentity, RequestError>,
    (mut destination, is_from_gateway): (Destination, bool),
    routes: Result<(Arc<ProxySnapshot>, Arc<RouteTable>), RequestError>,
    (has_left, close): (impl FnMut() -> bool, &CloseSignal),
) -> Box<Dialed> {
    let started_at = Instant::now();
    if let Err(error) = &source {
        worker.report_refused_caller(error);
    }
    let src = caller_name(&source).to_owned();
    let (mut flags, mut met_refusal) = (RequestFlags::default(), false);
    let connected = async {
        let source = source?;
        let (snapshot, routes) = routes?;
        let bandwidth = match routes.fault {
            Some(_) => inject_connection_fault(worker, &source, &routes, &mut flags).await?,
            None => None,
        };
        let decision = if destination.instance.is_some() || destination.port != 0 {
            connect::TcpRouteDecision::without_route(worker, &destination, (snapshot, routes))
        } else {
            super::recording::record_connection(worker, &source, &routes);
            connect::route_tcp(worker, &destination.service, (snapshot, routes)).await?
        };
        let decision = decision.with_dialed(&mut destination);
        destination.service = decision.service.clone();
        let idle = worker.shared.limits.idle;
        let timeouts = StreamTimeouts::of_stream(decision.resilience(), idle, is_from_gateway);
        let connected = connect_patiently(worker, &source, &decision, has_left, close).await;
        met_refusal = decision.met_refusal.into_inner();
        Ok((connected?, bandwidth, timeouts))
    };
    let connected = connected.await;
    let Destination { service, instance, .. } = destination;
    let summary = StreamSummary { started_at, src, service, flags };
    Box::new(Dialed { summary, is_for_instance: instance.is_some(), met_refusal, connected })
}

/// Relays between `caller` and what was `dialed` for it, or resets it if that has failed.
pub(super) async fn serve_dialed(
    worker: &Arc<Worker>, caller: impl Transport, dialed: Box<Dialed>, close: &CloseSignal,
) {
    let Dialed { mut summary, is_for_instance, connected, .. } = *dialed;
    let (connected, bandwidth, timeouts) = match connected {
        Ok(connected) => connected,
        Err(error) => {
            summary.record(worker, Err(&error));
            let (mut caller, mut dropped) = (caller, 0);
            // The client of a member should try its next host as soon as possible.
            if !is_for_instance && !close.is_closed() {
                dropped = Box::pin(wait_until_connected(&mut caller)).await;
            }
            dropped += tcp::unread_bytes(caller.plain_socket());
            worker.report_dropped(&summary.src, &summary.service, dropped, &error);
            return;
        }
    };
    let EstablishedStream { stream, endpoint, fallback_service, .. } = connected;
    // Held until the connection ends.
    let (in_flight, _permit) = (connected.in_flight, connected.permit);
    let mut turns = connected.turns;
    turns.set_accepted(summary.started_at.into_std());
    let turns = Some(turns);
    summary.flags.add(connected.flags);
    summary.service = fallback_service.unwrap_or(summary.service);
    let open =
        worker.recorder.count_open_stream(Side::Outbound, &summary.src, summary.service.as_str());
    tracing::debug!(dst = %summary.service, endpoint, "relaying connection");
    let (ended, copied) = match bandwidth {
        None => relay(worker, caller, (stream, turns), (timeouts, close)).await,
        Some(rate) => {
            let throttled = ThrottledIo::new(caller, rate);
            Box::pin(relay(worker, throttled, (stream, turns), (timeouts, close))).await
        }
    };
    if let Some(gate) = in_flight.gate() {
        let received = Some(copied.is_none_or(|bytes| bytes.received > 0));
        gate.count_stream_end(summary.started_at.elapsed(), ended == StreamEnd::Broken, received);
    }
    drop(open);
    worker.report_undelivered((&summary.src, &summary.service), ended, copied.unwrap_or_default());
    summary.record(worker, Ok((ended, copied)));
}

impl Dialed {
    /// Returns whether it has failed without a response from the agent of any instance.
    pub(super) fn is_unanswered(&self) -> bool {
        matches!(self.connected, Err(RequestError::Connect(_))) && !self.met_refusal
    }

    /// Records a failure of which the caller learns by its `connect`.
    pub(super) fn record_refusal(&self, worker: &Worker) {
        if let Err(error) = &self.connected {
            self.summary.record(worker, Err(error));
        }
    }
}

/// Records that the caller has given up its `connect` to `service`, which began at `started_at`.
pub(super) fn record_abandoned(
    worker: &Worker, source: &Result<CallerIdentity, RequestError>, service: &ServiceName,
    started_at: Instant,
) {
    let (src, flags) = (caller_name(source).to_owned(), RequestFlags::default());
    let summary = StreamSummary { started_at, src, service: service.clone(), flags };
    summary.record(worker, Err(&RequestError::Connect(format!("{service} (too slow)"))));
}

impl StreamSummary {
    fn record(
        &self, worker: &Worker, outcome: Result<(StreamEnd, Option<RelayedBytes>), &RequestError>,
    ) {
        let ends = (self.src.as_str(), self.service.as_str());
        // The callee's agent has already counted what its rules rejected, unless it is a peer's.
        let is_of_peer = worker.load().is_import(&self.service);
        let flow = match outcome {
            Err(error) => {
                let labels = ExchangeLabels::of_connection(ends.0, ends.1);
                worker.recorder.exchanges.count_error(labels, error);
                (is_of_peer || !error.is_counted_by_callee())
                    .then(|| Flow::outbound(ends, None, None, Some(error)))
            }
            Ok(_) => is_of_peer.then(|| Flow::outbound(ends, None, None, None).over_link()),
        };
        let (ended, copied) = outcome.ok().unzip();
        let record = RequestRecord {
            error: outcome.err(),
            duration: self.started_at.elapsed(),
            bytes: RelayedBytes::sizes(copied.flatten()),
            flow,
            cut: ended.and_then(StreamEnd::cut),
            ..RequestRecord::new(
                Side::Outbound,
                ends,
                ended.map_or("refused", |ended| ended.as_str()),
            )
        };
        worker.recorder.observe_with_flags(&record, self.flags);
    }
}

/// Connects, and keeps trying where a direct connection would: while the application's backlog is full,
/// and after any timeout if the caller has written and left.
async fn connect_patiently(
    worker: &Arc<Worker>, source: &CallerIdentity, decision: &connect::TcpRouteDecision,
    mut has_closed: impl FnMut() -> bool, close: &CloseSignal,
) -> Result<EstablishedStream, RequestError> {
    const PAUSE: Duration = Duration::from_millis(200);
    let (started_at, mut has_left) = (Instant::now(), None);
    loop {
        let error = match connect::connect(worker, source, decision).await {
            Err(error @ (RequestError::Connect(_) | RequestError::NoEndpoint(_))) => error,
            connected => return connected,
        };
        let waited = started_at.elapsed();
        // A caller that closes later has given up.
        let has_left = *has_left.get_or_insert_with(|| waited >= UNANSWERED_AFTER && has_closed());
        let is_busy = decision.met_full_backlog.swap(false, std::sync::atomic::Ordering::Relaxed);
        if !(is_busy || has_left)
            || waited >= CONNECT_MAX
            || timeout(PAUSE, close.closed()).await.is_ok()
        {
            return Err(error);
        }
    }
}

/// Waits until `caller` has sent something, or has had time to, and returns the bytes read. An
/// earlier reset would sometimes fail its `connect`, which scripts that wait for a port take for a
/// closed one.
async fn wait_until_connected(caller: &mut impl Transport) -> u64 {
    matches!(timeout(REFUSAL_DELAY_MAX, caller.read_u8()).await, Ok(Ok(_))).into()
}

fn relay<T: Transport>(
    worker: &Arc<Worker>, caller: T, (carried, turns): (UpstreamStream, Option<Box<TurnTimer>>),
    (timeouts, close): (StreamTimeouts, &CloseSignal),
) -> impl Future<Output = (StreamEnd, Option<RelayedBytes>)> {
    // This is not an `async fn`, because that would store its arguments twice.
    let (mut caller, activity) = tcp::counted(caller);
    caller.turns = turns;
    async move {
        let (copied, ended) = match carried {
            // The inbound side counts the bytes.
            UpstreamStream::Local(app_stream) => tokio::select! {
                // Boxed, so that connections to other hosts do not carry this future's state.
                ended = Box::pin(worker.relay_inbound(*app_stream, &mut caller)) => (None, ended),
                () = close.closed() => (None, StreamEnd::Closed(close.cut())),
                ended = activity.timed_out(timeouts) => (None, ended),
            },
            UpstreamStream::Remote(mut stream) => {
                let (copied, ended) =
                    tcp::copy(&mut caller, &mut stream, (timeouts, None), close).await;
                if let Some(cut) = ended.cut() {
                    stream.reset(cut.code());
                }
                (Some(copied), ended)
            }
        };
        match ended {
            StreamEnd::Done => caller.cancel_abort(),
            // If the caller had failed, it would have closed first.
            StreamEnd::Broken | StreamEnd::Lost(_) => caller.note_close(Closer::CalleeReset),
            StreamEnd::Idle | StreamEnd::MaxDuration | StreamEnd::Closed(_) => {}
        }
        (ended, copied)
    }
}

#[cfg(test)]
mod tests {
    use mesh_http::http1::Raw;
    use mesh_link::LinkStream;

    use super::*;

    fn size<A, B, C, F>(_carry: impl Fn(A, B, C) -> F) -> usize {
        size_of::<F>()
    }

    fn size_of_five<A, B, C, D, E, F>(_carry: impl Fn(A, B, C, D, E) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn upgraded_connection_state_stays_small() {
        type Caller = Raw<tcp::CountedIo<tokio::net::TcpStream>>;
        // This is what each hop holds for an idle connection. It must include no buffer and no
        // per-request state.
        type Far = (Box<UpgradedStream>, Option<Box<InFlight>>);
        let there =
            size_of_five::<&Arc<Worker>, Caller, Far, String, &CloseSignal, _>(relay_upgraded);
        let here =
            size::<&Arc<Worker>, tcp::tunnel::AppStream, &mut LinkStream, _>(Worker::relay_inbound);
        println!("measured: {there} bytes at the caller's agent, {here} at the callee's");
        assert!(there <= 2 << 10, "at the caller's agent it takes {there} bytes");
        assert!(here <= 2 << 10, "at the callee's agent it takes {here} bytes");
    }
}
