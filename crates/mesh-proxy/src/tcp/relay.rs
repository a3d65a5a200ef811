//! The state of one relayed connection.
//!
//! The agent has acknowledged all that it has read. That data therefore goes before a reset, for as
//! long as its receiver takes it.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use mesh_link::LinkError;
use mesh_telemetry::flow_table::FlowCounters;
use rustix::net::sockopt::set_socket_linger;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use super::abandoned::AbandonWatch;
use super::half::RelayHalf;
use super::outside::OutsideWatch;
use super::urgent::UrgentWatch;
use super::{ByteCount, RelayEnd, RelayedBytes, StreamEnd};
use crate::connection::cut::Cut;
use crate::state::meters::MeteredRequest;

/// How long a receiver may take nothing before a reset goes ahead of its data. It may itself be
/// waiting to be read.
const FLUSH_PATIENCE: Duration = Duration::from_secs(10);
const FLUSH_PAUSE_MAX: Duration = Duration::from_millis(100);

/// The activity of a relay, which its timeouts watch.
#[derive(Debug, Default)]
pub(super) struct RelayProgress {
    pub(super) sent: ByteCount,
    pub(super) received: ByteCount,
    pub(super) is_half_closed: AtomicBool,
}

pub(super) struct Relay<A, B> {
    caller: A,
    callee: B,
    forward: RelayHalf,
    backward: RelayHalf,
    pub(super) usage: Option<Arc<MeteredRequest>>,
    pub(super) flow_counters: Option<Arc<FlowCounters>>,
    /// The bytes sent and received that those two have.
    reported: [u64; 2],
    is_forward_first: bool,
    is_silent: bool,
    /// Whether a reset has gone ahead of data.
    has_given_up: bool,
    urgent: UrgentWatch,
    abandon: AbandonWatch,
    outside: Option<OutsideWatch>,
}

struct Failure {
    is_forward: bool,
    error: io::Error,
}

impl<A: RelayEnd, B: RelayEnd> Relay<A, B> {
    /// `is_outside` tells whether `callee` is a host outside the mesh.
    pub(super) fn new(caller: A, callee: B, is_outside: bool) -> Self {
        Self {
            caller,
            callee,
            forward: RelayHalf::new(),
            backward: RelayHalf::new(),
            usage: None,
            flow_counters: None,
            reported: [0; 2],
            is_forward_first: false,
            is_silent: false,
            has_given_up: false,
            urgent: UrgentWatch::default(),
            abandon: AbandonWatch::default(),
            outside: is_outside.then(OutsideWatch::new),
        }
    }

    /// Relays until both directions have ended, or one has failed.
    pub(super) async fn run(&mut self, progress: &RelayProgress) -> StreamEnd {
        let copied = poll_fn(|cx| self.poll_copy(cx, progress)).await;
        self.set_silent(false);
        let Err(Failure { is_forward, error }) = copied else { return StreamEnd::Done };
        // Boxed, because most connections never need its timers.
        Box::pin(self.flush(!is_forward, progress)).await;
        tracing::debug!(%error, "one side of the connection failed");
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<LinkError>());
        cause.and_then(Cut::of_link_error).map_or(StreamEnd::Broken, StreamEnd::Lost)
    }

    /// Returns the bytes of a connection that has `ended`.
    pub(super) fn finish(&mut self, progress: &RelayProgress, ended: StreamEnd) -> RelayedBytes {
        let ([sent, received], is_cut) = (self.report_bytes(progress), ended.cut().is_some());
        let Self { caller, callee, forward, backward, .. } = self;
        // The kernel can deliver the rest of a complete request after the agent has gone.
        let is_left_to_kernel = ended.cut() == Some(Cut::AgentStopped)
            && forward.is_done()
            && callee.unsent() > 0
            && callee.socket().is_some_and(|socket| set_socket_linger(socket, None).is_ok());
        let dropped = if is_cut || self.has_given_up {
            let of_caller = if is_left_to_kernel { 0 } else { forward.held_bytes(caller, callee) };
            Some(of_caller + backward.held_bytes(callee, caller))
        } else {
            // A caller that resets its connection knows that it misses the rest of the response.
            (ended == StreamEnd::Broken).then(|| forward.held_bytes(caller, callee))
        };
        // A caller that has closed does not notice the reset. The other agent may hold its data.
        let has_left = is_cut && sent > 0 && self.forward.is_done();
        let is_unnoticed = has_left && self.caller.socket().is_some();
        RelayedBytes { sent, received, dropped: dropped.filter(|held| *held > 0 || is_unnoticed) }
    }

    fn poll_copy(
        &mut self, cx: &mut Context<'_>, progress: &RelayProgress,
    ) -> Poll<Result<(), Failure>> {
        let Self { caller, callee, forward, backward, is_forward_first, .. } = self;
        // Alternate the order, or a direction that always has data would starve the other.
        *is_forward_first = !*is_forward_first;
        let mut is_done = true;
        for is_forward in [*is_forward_first, !*is_forward_first] {
            let polled = match is_forward {
                true => forward.poll(cx, caller, callee, &progress.sent),
                false => backward.poll(cx, callee, caller, &progress.received),
            };
            match polled {
                Poll::Ready(Err(error)) => return Poll::Ready(Err(Failure { is_forward, error })),
                Poll::Ready(Ok(())) => progress.is_half_closed.store(true, Ordering::Relaxed),
                Poll::Pending => is_done = false,
            }
        }
        // An application must not hear from a host that has been cut off.
        let is_cut_off = self.outside.as_mut().is_some_and(|watch| watch.poll(cx, callee));
        let is_silent = is_cut_off || caller.poll_stalled(cx) || callee.poll_stalled(cx);
        self.set_silent(is_silent);
        let [sent, received] = self.report_bytes(progress);
        if is_done || self.forward.is_done() && self.abandon.poll(cx, &self.caller, &self.callee) {
            return Poll::Ready(Ok(()));
        }
        let sockets = [self.caller.socket(), self.callee.socket()];
        self.urgent.poll(cx, sent.wrapping_add(received), sockets);
        Poll::Pending
    }

    /// Delivers what a failed connection still has: the data that has arrived in the direction that
    /// has not failed, which may explain the failure, and all that waits to be sent.
    async fn flush(&mut self, is_forward: bool, progress: &RelayProgress) {
        // Reads rely on the event loop's last readiness report, which may predate that data.
        yield_now().await;
        let Self { caller, callee, forward, backward, .. } = self;
        let (mut pause, mut is_drained) = (Duration::from_millis(1), false);
        let (mut before, mut moved_at) = ([0; 4], Instant::now());
        while moved_at.elapsed() < FLUSH_PATIENCE {
            let drain = poll_fn(|cx| match is_forward {
                true => forward.poll_drain(cx, caller, callee, &progress.sent),
                false => backward.poll_drain(cx, callee, caller, &progress.received),
            });
            match is_drained {
                true => sleep(pause).await,
                false => is_drained = timeout(pause, drain).await.is_ok(),
            }
            if is_drained && !caller.is_delivering() && !callee.is_delivering() {
                return;
            }
            let now =
                [progress.sent.get(), progress.received.get(), caller.unsent(), callee.unsent()];
            if std::mem::replace(&mut before, now) != now {
                moved_at = Instant::now();
            }
            pause = FLUSH_PAUSE_MAX.min(2 * pause);
        }
        self.has_given_up = true;
    }

    fn set_silent(&mut self, is_silent: bool) {
        if std::mem::replace(&mut self.is_silent, is_silent) != is_silent {
            self.caller.silence(is_silent);
            self.callee.silence(is_silent);
        }
    }

    /// Adds the new bytes to the counters, and returns all that were sent and received.
    fn report_bytes(&mut self, progress: &RelayProgress) -> [u64; 2] {
        let now = [progress.sent.get(), progress.received.get()];
        let before = std::mem::replace(&mut self.reported, now);
        let (sent, received) = (now[0] - before[0], now[1] - before[1]);
        if let Some(flow_counters) = &self.flow_counters {
            flow_counters.add(sent, received);
        }
        if let Some(usage) = &self.usage {
            usage.add_request_bytes(sent);
            usage.add_response_bytes(received);
        }
        now
    }
}
