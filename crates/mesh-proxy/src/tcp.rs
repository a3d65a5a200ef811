//! Relays bytes in both directions until both sides have finished, a timeout expires, or the
//! connection must close.

mod abandoned;
mod half;
pub(crate) mod hints;
mod outside;
pub(crate) mod patience;
mod relay;
pub(crate) mod throttle;
pub(crate) mod tunnel;
mod urgent;

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

pub(crate) use half::{RelayEnd, unread_bytes};
use mesh_core::resource::Resilience;
use mesh_http::Transport;
use mesh_telemetry::access_log::ByteCounts;
use mesh_telemetry::flow_table::FlowCounters;
use relay::{Relay, RelayProgress};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep, timeout};

use crate::connection::close_signal::CloseSignal;
use crate::connection::cut::Cut;
use crate::exchanges::{Closer, TurnTimer};
use crate::state::meters::MeteredRequest;

/// The bytes relayed in each direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RelayedBytes {
    /// From the caller.
    pub(crate) sent: u64,
    /// To the caller.
    pub(crate) received: u64,
    /// Set if the end has dropped data, or may have: the bytes that this agent still held.
    pub(crate) dropped: Option<u64>,
}

impl RelayedBytes {
    /// Returns the byte counts for the access log. They are unknown if `copied` is `None`.
    pub(crate) fn sizes(copied: Option<Self>) -> ByteCounts {
        let (sent, received) =
            copied.map(|RelayedBytes { sent, received, .. }| (sent, received)).unzip();
        ByteCounts { sent, received }
    }
}

/// The timeouts of a connection, or of an exchange whose response has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamTimeouts {
    /// The maximum time without traffic in either direction.
    pub(crate) idle: Duration,
    /// The maximum total duration, or `None` for no limit.
    max_duration: Option<Duration>,
    /// Whether the idle timeout applies only once one side has closed its direction. The other
    /// side may otherwise hold such a connection forever.
    is_idle_unlimited: bool,
    /// Whether the callee is a host outside the mesh, whose silence the caller must notice.
    is_outside: bool,
}

impl StreamTimeouts {
    /// Reads the timeouts from `policy`. `default_idle` is the idle timeout if policy sets none.
    pub(crate) fn from_policy(policy: &Resilience, default_idle: Duration) -> Self {
        let idle = policy.idle_timeout_ms.map_or(default_idle, Duration::from_millis);
        let max_duration = policy.stream_timeout_ms.map(Duration::from_millis);
        Self { idle, max_duration, is_idle_unlimited: false, is_outside: false }
    }

    /// Like `from_policy`, for a byte stream. Unless it `is_from_gateway`, it may be idle for any
    /// time by default.
    pub(crate) fn of_stream(
        policy: &Resilience, default_idle: Duration, is_from_gateway: bool,
    ) -> Self {
        let is_idle_unlimited = policy.idle_timeout_ms.is_none() && !is_from_gateway;
        Self { is_idle_unlimited, ..Self::from_policy(policy, default_idle) }
    }

    /// Returns timeouts that end only a half-closed connection, after it has been `idle`.
    pub(crate) fn half_closed(idle: Duration, is_outside: bool) -> Self {
        Self { idle, max_duration: None, is_idle_unlimited: true, is_outside }
    }
}

impl From<Duration> for StreamTimeouts {
    fn from(idle: Duration) -> Self {
        Self { idle, max_duration: None, is_idle_unlimited: false, is_outside: false }
    }
}

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamEnd {
    /// Both sides finished normally.
    Done,
    /// One side reset the connection or failed.
    Broken,
    /// The idle timeout expired.
    Idle,
    /// The maximum duration was exceeded.
    MaxDuration,
    /// Policy or shutdown closed it.
    Closed(Cut),
    /// The other agent cut it, or the link failed.
    Lost(Cut),
}

impl StreamEnd {
    /// Returns why the mesh ended the connection, or `None` if an application did.
    pub(crate) fn cut(self) -> Option<Cut> {
        match self {
            Self::Done | Self::Broken => None,
            Self::Idle => Some(Cut::IdleTimeout),
            Self::MaxDuration => Some(Cut::StreamTimeout),
            Self::Closed(cut) | Self::Lost(cut) => Some(cut),
        }
    }

    /// Returns the stable name used in logs and metrics.
    pub(crate) fn as_str(&self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Broken | Self::Lost(_) => "broken",
            Self::Idle => "idle",
            Self::MaxDuration => "over",
            Self::Closed(_) => "closed",
        }
    }
}

/// Relays between `caller` and `callee`, with half-close, until both finish or a timeout expires.
/// Bytes are added to `flow_counters` as they pass.
pub(crate) fn copy<A: RelayEnd, B: RelayEnd>(
    caller: A, callee: B, settings: (StreamTimeouts, Option<Arc<FlowCounters>>),
    close: &CloseSignal,
) -> impl Future<Output = (RelayedBytes, StreamEnd)> {
    copy_metered(caller, callee, None, settings, close)
}

/// Like `copy`, and also adds the bytes to `usage`.
pub(crate) fn copy_metered<A, B>(
    caller: A, callee: B, usage: Option<Arc<MeteredRequest>>,
    (timeouts, flow_counters): (StreamTimeouts, Option<Arc<FlowCounters>>), close: &CloseSignal,
) -> impl Future<Output = (RelayedBytes, StreamEnd)>
where
    A: RelayEnd,
    B: RelayEnd,
{
    // This and the functions below are not `async fn`, because that would store their arguments
    // twice.
    let mut relay = Relay::new(caller, callee, timeouts.is_outside);
    (relay.usage, relay.flow_counters) = (usage, flow_counters);
    async move {
        let progress = RelayProgress::default();
        let RelayProgress { sent, received, is_half_closed } = &progress;
        let ended = tokio::select! {
            ended = relay.run(&progress) => ended,
            ended = wait_for_timeout((sent, received), is_half_closed, timeouts) => ended,
            () = close.closed() => StreamEnd::Closed(close.cut()),
        };
        (relay.finish(&progress, ended), ended)
    }
}

/// Wraps a transport to count its bytes, and returns it with the counter.
pub(crate) fn counted<T>(io: T) -> (CountedIo<T>, ActivityCounter) {
    let activity = ActivityCounter::default();
    (CountedIo { io, activity: activity.clone(), turns: None }, activity)
}

/// A transport that counts the bytes passing through it.
#[derive(Debug)]
pub(crate) struct CountedIo<T> {
    io: T,
    activity: ActivityCounter,
    /// Set if the transport is the caller of a TCP service.
    pub(crate) turns: Option<Box<TurnTimer>>,
}

impl<T> CountedIo<T> {
    pub(crate) fn note_close(&mut self, closer: Closer) {
        self.turns.iter_mut().for_each(|turns| turns.close(closer));
    }

    /// Notes a write that began with `first`.
    fn note_write(&mut self, wrote: &Poll<io::Result<usize>>, first: &[u8]) {
        match wrote {
            Poll::Ready(Ok(len)) => {
                self.activity.add(*len);
                self.turns.iter_mut().for_each(|turns| turns.received_from(first, *len));
            }
            Poll::Ready(Err(_)) => self.note_close(Closer::Caller),
            Poll::Pending => {}
        }
    }
}

/// Counts activity in either direction, as bytes or message parts.
#[derive(Clone, Debug, Default)]
pub(crate) struct ActivityCounter(Arc<ActivityState>);

#[derive(Debug, Default)]
struct ActivityState {
    count: ByteCount,
    /// When the request body finished.
    sent_at: OnceLock<Instant>,
    /// Whether the proxy is waiting for the client to send more of the request body.
    awaits_client: AtomicBool,
}

impl ActivityCounter {
    /// Adds to the count.
    pub(crate) fn add(&self, amount: usize) {
        self.0.count.add(amount);
    }

    /// Returns the count.
    pub(crate) fn get(&self) -> u64 {
        self.0.count.get()
    }

    /// Records that the request body has finished.
    pub(crate) fn mark_sent(&self) {
        self.0.sent_at.get_or_init(Instant::now);
    }

    /// Records whether the proxy is waiting for the client to send more of the request body.
    pub(crate) fn set_awaits_client(&self, awaits: bool) {
        self.0.awaits_client.store(awaits, Ordering::Relaxed);
    }

    pub(crate) fn awaits_client(&self) -> bool {
        self.0.awaits_client.load(Ordering::Relaxed)
    }

    /// Returns when the request body finished.
    pub(crate) fn sent_at(&self) -> Option<Instant> {
        self.0.sent_at.get().copied()
    }

    /// Completes after at least `idle`, and at most twice that, without activity.
    pub(crate) fn stalled(&self, idle: Duration) -> impl Future<Output = ()> {
        stalled(&self.0.count, &self.0.count, idle)
    }

    /// Completes when a timeout expires. The idle timeout may take up to twice its duration to be
    /// detected.
    pub(crate) fn timed_out(&self, timeouts: StreamTimeouts) -> impl Future<Output = StreamEnd> {
        static UNKNOWN: AtomicBool = AtomicBool::new(false);
        wait_for_timeout((&self.0.count, &self.0.count), &UNKNOWN, timeouts)
    }
}

impl<T: Transport> Transport for CountedIo<T> {
    fn abort(&self) {
        self.io.abort();
    }

    fn plain_socket(&self) -> Option<&tokio::net::TcpStream> {
        self.io.plain_socket()
    }

    /// Only HTTP asks for it, whose timeouts need no exact count.
    fn lend_socket(&self) -> Option<&tokio::net::TcpStream> {
        self.io.lend_socket().inspect(|_| self.activity.add(1))
    }

    fn set_silent(&self, is_silent: bool) {
        self.io.set_silent(is_silent);
    }

    fn cancel_abort(&self) {
        self.io.cancel_abort();
    }

    fn cork(&self) {
        self.io.cork();
    }

    fn is_half_closed(&self) -> Option<bool> {
        self.io.is_half_closed()
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for CountedIo<T> {
    fn poll_read(
        self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        let read = Pin::new(&mut this.io).poll_read(cx, buf);
        let len = buf.filled().len() - before;
        this.activity.add(len);
        match &mut this.turns {
            Some(turns) if len > 0 => turns.sent_bytes(&buf.filled()[before..]),
            Some(turns) if read.is_ready() => turns.close(Closer::Caller),
            Some(_) | None => {}
        }
        read
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for CountedIo<T> {
    fn poll_write(
        self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let wrote = Pin::new(&mut this.io).poll_write(cx, buf);
        this.note_write(&wrote, buf);
        wrote
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.note_close(Closer::Callee);
        Pin::new(&mut this.io).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let wrote = Pin::new(&mut this.io).poll_write_vectored(cx, bufs);
        this.note_write(&wrote, bufs.first().map_or(&[], |first| first));
        wrote
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

/// A byte count. Only one task uses it, so a `Cell` would do if it did not have to be `Send`.
#[derive(Debug, Default)]
struct ByteCount(AtomicU64);

impl ByteCount {
    fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Completes when the idle timeout or the maximum duration expires.
async fn wait_for_timeout(
    (sent, received): (&ByteCount, &ByteCount), is_half_closed: &AtomicBool,
    timeouts: StreamTimeouts,
) -> StreamEnd {
    let stalled = async {
        loop {
            // The time before a half-close does not count.
            let is_limited = !timeouts.is_idle_unlimited || is_half_closed.load(Ordering::Relaxed);
            stalled(sent, received, timeouts.idle).await;
            if is_limited {
                return;
            }
        }
    };
    match timeouts.max_duration {
        None => stalled.await,
        Some(max_duration) => {
            return timeout(max_duration, stalled)
                .await
                .map_or(StreamEnd::MaxDuration, |()| StreamEnd::Idle);
        }
    }
    StreamEnd::Idle
}

/// Completes once there has been no traffic in either direction for `idle`.
fn stalled(sent: &ByteCount, received: &ByteCount, idle: Duration) -> impl Future<Output = ()> {
    let mut before = 0;
    async move {
        loop {
            sleep(idle).await;
            let now = sent.get().wrapping_add(received.get());
            if now == before {
                return;
            }
            before = now;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn half_close_is_carried_and_bytes_are_counted() {
        let (mut app, caller) = tokio::io::duplex(64);
        let (callee, mut server) = tokio::io::duplex(64);
        let close = CloseSignal::default();
        let copying =
            async { copy(caller, callee, (Duration::from_secs(5).into(), None), &close).await };
        let talking = async {
            app.write_all(b"ping").await.unwrap();
            app.shutdown().await.unwrap();
            let mut seen = Vec::new();
            server.read_to_end(&mut seen).await.unwrap();
            assert_eq!(seen, b"ping");
            server.write_all(b"pong!").await.unwrap();
            server.shutdown().await.unwrap();
            let mut answer = Vec::new();
            app.read_to_end(&mut answer).await.unwrap();
            assert_eq!(answer, b"pong!");
        };
        let ((copied, ended), ()) = tokio::join!(copying, talking);
        assert_eq!(copied, RelayedBytes { sent: 4, received: 5, dropped: None });
        assert_eq!(ended, StreamEnd::Done);
    }

    #[tokio::test]
    async fn server_data_before_reset_reaches_a_caller_that_keeps_sending() {
        for turns in 0..2 {
            let (mut app, caller) = tokio::io::duplex(1024);
            let (callee, mut server) = tokio::io::duplex(64);
            server.write_all(b"too large").await.unwrap();
            drop(server);
            for _ in 0..=turns {
                app.write_all(&[b'x'; 100]).await.unwrap();
            }
            let close = CloseSignal::default();
            let timeouts = (Duration::from_secs(5).into(), None);
            let (copied, ended) = copy(caller, callee, timeouts, &close).await;
            assert_eq!((copied.received, ended), (9, StreamEnd::Broken));
            let mut said = Vec::new();
            app.read_to_end(&mut said).await.unwrap();
            assert_eq!(said, b"too large");
        }
    }

    #[tokio::test]
    async fn closing_ends_an_open_connection() {
        let (_app, caller) = tokio::io::duplex(64);
        let (callee, _server) = tokio::io::duplex(64);
        let close = CloseSignal::default();
        close.close(Cut::Denied);
        let (_, ended) = copy(caller, callee, (Duration::from_secs(5).into(), None), &close).await;
        assert_eq!(ended, StreamEnd::Closed(Cut::Denied));
    }

    #[tokio::test(start_paused = true)]
    async fn idle_timeout_detects_stalls_but_not_slow_traffic() {
        let idle = Duration::from_secs(5);
        let (mut client, io) = tokio::io::duplex(64);
        let (mut io, activity) = counted(io);
        let dripping = async {
            for _ in 0..10 {
                sleep(idle * 4 / 5).await;
                client.write_u8(b'x').await.unwrap();
                io.read_u8().await.unwrap();
            }
        };
        tokio::select! {
            () = dripping => {}
            _ = activity.timed_out(idle.into()) => panic!("the connection was not idle"),
        }
        // A peer that does not read counts as idle, because a blocked write makes no progress.
        let writing = async { drop(io.write_all(&[0; 100]).await) };
        let began = Instant::now();
        tokio::select! {
            () = writing => panic!("the write should block"),
            _ = activity.timed_out(idle.into()) => {}
        }
        assert!(began.elapsed() <= idle * 2);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connection_times_out() {
        let (_app, caller) = tokio::io::duplex(64);
        let (callee, _server) = tokio::io::duplex(64);
        let close = CloseSignal::default();
        let (_, ended) = copy(caller, callee, (Duration::from_secs(5).into(), None), &close).await;
        assert_eq!(ended, StreamEnd::Idle);
    }

    #[tokio::test(start_paused = true)]
    async fn connection_between_services_idles_until_it_is_half_closed() {
        let ((mut app, caller), (callee, _server)) = (tokio::io::duplex(64), tokio::io::duplex(64));
        let (close, hour) = (CloseSignal::default(), Duration::from_secs(3600));
        let timeouts = StreamTimeouts::of_stream(&Resilience::default(), hour, false);
        let mut copying = std::pin::pin!(copy(caller, callee, (timeouts, None), &close));
        assert!(timeout(hour * 1000, &mut copying).await.is_err());
        app.shutdown().await.unwrap();
        assert_eq!(timeout(hour * 3, copying).await.unwrap().1, StreamEnd::Idle);
        assert_eq!(StreamTimeouts::of_stream(&Resilience::default(), hour, true), hour.into());
    }

    #[tokio::test(start_paused = true)]
    async fn active_connection_ends_at_maximum_duration() {
        let (mut app, caller) = tokio::io::duplex(64);
        let (callee, mut server) = tokio::io::duplex(64);
        let (close, began) = (CloseSignal::default(), Instant::now());
        let (idle, max_duration) = (Duration::from_secs(5), Some(Duration::from_secs(12)));
        let talking = async {
            loop {
                sleep(Duration::from_secs(1)).await;
                app.write_u8(b'x').await.unwrap();
                server.read_u8().await.unwrap();
            }
        };
        let (copied, ended) = tokio::select! {
            ended = copy(caller, callee, (StreamTimeouts { max_duration, ..idle.into() }, None), &close) => ended,
            () = talking => panic!("the loop never ends"),
        };
        assert_eq!((ended, began.elapsed().as_secs()), (StreamEnd::MaxDuration, 12));
        assert!((11..=12).contains(&copied.sent), "{copied:?}");
    }
}
