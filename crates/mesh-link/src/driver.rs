//! Runs a `Connection` on a transport, as one future per link that the caller owns.
//!
//! Handles modify the connection under a short lock and wake the driver, which performs the I/O.
//! The driver yields once before writing, so that everything queued in one turn of the event loop
//! goes out in one write.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use mesh_sys::sync::Unpoisoned;
use tokio::io::{AsyncBufRead, AsyncWrite};
use tokio::time::{Instant, Sleep};

use crate::connection::{Connection, Role};
use crate::error::LinkError;
use crate::limits::{
    CLOSE_TIMEOUT, IDLE_WAKE_INTERVAL, LINGER_BYTES_MAX, LINGER_READ_COST_MIN, READ_PER_TURN,
    WRITES_PER_TURN,
};
use crate::output::Slices;
use crate::round_trip::RoundTripTimer;
use crate::settings::Limits;
use crate::stall::{SendProgress, StallDetector};

/// The longest silence before a PING on a link that has streams and survives outages.
const BUSY_KEEPALIVE: Duration = Duration::from_secs(5);

/// The configuration of a link.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The link's limits.
    pub limits: Limits,
    /// The idle time after which a PING is sent. `None` disables keepalive.
    pub keepalive: Option<Duration>,
    /// How long the peer may stay silent after a PING. It is extended if the transport was full
    /// within the last `write_timeout`.
    pub pong_timeout: Duration,
    /// The timeout for the peer's SETTINGS.
    pub hello_timeout: Duration,
    /// How long the transport may accept no pending output, and how long closing may take.
    pub write_timeout: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            keepalive: Some(Duration::from_secs(20)),
            pong_timeout: Duration::from_secs(5),
            hello_timeout: Duration::from_secs(5),
            write_timeout: Duration::from_secs(30),
        }
    }
}

/// Creates the shared state of a link on `io`, and its driver.
pub(crate) fn start<IO>(io: IO, role: Role, config: Config) -> (Arc<SharedLink>, Driver<IO>) {
    let connection = Connection::new(role, config.limits);
    let state = Mutex::new(LockedState { connection, driver_waker: None });
    let shared = Arc::new(SharedLink { state, is_stalled: AtomicBool::new(false) });
    let driver = Driver {
        io,
        shared: Arc::clone(&shared),
        config,
        out: Slices::default(),
        yielded: false,
        read_paused: false,
        unflushed: false,
        closing: false,
        drained: false,
        discarded_bytes: None,
        outcome: Ok(()),
        timers: None,
        stall: None,
        round_trip: None,
    };
    (shared, driver)
}

/// The state shared by the handles and the driver.
#[derive(Debug)]
pub(crate) struct SharedLink {
    state: Mutex<LockedState>,
    is_stalled: AtomicBool,
}

#[derive(Debug)]
struct LockedState {
    connection: Connection,
    driver_waker: Option<Waker>,
}

impl SharedLink {
    /// Runs `work` on the connection and wakes the driver if there is output.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut Connection) -> T) -> T {
        let mut state = self.lock();
        let result = work(&mut state.connection);
        let due = state.connection.has_output() || state.connection.finished();
        if due && let Some(driver) = state.driver_waker.take() {
            driver.wake();
        }
        result
    }

    /// Returns whether the link is stalled. While it is, the end of that wakes the task of stream `id`.
    pub(crate) fn poll_stalled(&self, id: u32, cx: &Context<'_>) -> bool {
        let is_stalled = || self.is_stalled.load(Ordering::Relaxed);
        is_stalled() && self.with(|link| link.poll_failed(id, cx).is_pending() && is_stalled())
    }

    fn set_stalled(&self, is_stalled: bool, connection: &mut Connection) {
        if self.is_stalled.load(Ordering::Relaxed) != is_stalled {
            self.is_stalled.store(is_stalled, Ordering::Relaxed);
            connection.wake_raw_streams();
        }
    }

    /// Ignores poisoning, because the state is plain data and each step of the connection is
    /// self-contained.
    fn lock(&self) -> MutexGuard<'_, LockedState> {
        self.state.lock().unpoisoned()
    }
}

/// Performs the I/O of one link. Resolves once the link has ended, with `Ok` if it drained or the
/// peer closed it with no stream open.
///
/// Dropping it ends the link and fails its streams with `LinkError::Dropped`.
#[derive(Debug)]
#[must_use = "a link does nothing until its driver is spawned"]
pub struct Driver<IO> {
    io: IO,
    pub(crate) shared: Arc<SharedLink>,
    config: Config,
    out: Slices,
    yielded: bool,
    /// Reading is paused because too much output is pending.
    read_paused: bool,
    unflushed: bool,
    closing: bool,
    /// The link drained gracefully, with no streams in flight.
    drained: bool,
    /// Set once the sending side is shut down: the number of input bytes discarded since.
    discarded_bytes: Option<usize>,
    outcome: Result<(), LinkError>,
    timers: Option<LinkTimers>,
    stall: Option<StallDetector<IO>>,
    round_trip: Option<RoundTripTimer>,
}

impl<IO> Driver<IO> {
    /// Lets established streams outlive an outage of up to `peer_timeout`, which is read while the
    /// outage lasts. The PING and write timeouts then only stall the link, and so does data that
    /// the transport cannot deliver.
    pub fn survive_outages(
        &mut self, send_progress: SendProgress<IO>,
        peer_timeout: impl Fn() -> Duration + Send + Sync + 'static,
    ) {
        self.stall = Some(StallDetector::new(send_progress, Box::new(peer_timeout)));
    }

    /// Gives each new stream a large window at once, which saves the round trips in which it would
    /// grow. It takes effect once the peer has announced minor version 2.
    pub fn grant_early_credit(&mut self) {
        self.shared.lock().connection.grant_early_credit();
    }

    /// Times the first round trips to the peer. If they are long, the link changes to
    /// [`Limits::long_distance`] and grants early credit.
    pub fn adapt_to_round_trip(&mut self) {
        self.round_trip = Some(RoundTripTimer::default());
    }

    /// Returns the transport.
    pub fn transport(&self) -> &IO {
        &self.io
    }
}

/// The deadlines of a link, driven by a single timer.
#[derive(Debug)]
struct LinkTimers {
    started_at: Instant,
    /// When the last byte was received.
    last_read_at: Instant,
    /// When the outstanding PING was first noticed.
    ping_sent_at: Option<Instant>,
    /// When the transport stopped accepting pending output.
    write_blocked_since: Option<Instant>,
    /// When the transport last accepted output after being full, which shows that the peer is
    /// reading.
    write_resumed_at: Option<Instant>,
    closing_since: Option<Instant>,
    /// A PING was queued that the driver has not seen.
    ping_queued: bool,
    timer: Pin<Box<Sleep>>,
}

impl<IO: AsyncBufRead + AsyncWrite + Unpin> Future for Driver<IO> {
    type Output = Result<(), LinkError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        if this.discarded_bytes.is_some() {
            return this.poll_linger(cx);
        }
        if !this.closing {
            this.poll_read(cx);
            if this.poll_turn(cx).is_pending() {
                return Poll::Pending;
            }
        }
        let wrote = this.poll_write(cx);
        if this.read_paused && !this.shared.lock().connection.is_choked() {
            this.read_paused = false;
            cx.waker().wake_by_ref();
        }
        if wrote.is_ready() && this.finished() {
            this.drained |= !this.closing;
            this.closing = true;
            match Pin::new(&mut this.io).poll_shutdown(cx) {
                Poll::Ready(Ok(())) if this.drained => return this.poll_linger(cx),
                Poll::Ready(Ok(()) | Err(_)) => return Poll::Ready(this.outcome.clone()),
                Poll::Pending => {}
            }
        }
        this.poll_clock(cx)
    }
}

impl<IO: AsyncBufRead + AsyncWrite + Unpin> Driver<IO> {
    /// Feeds available input to the connection, up to a limit per poll.
    fn poll_read(&mut self, cx: &mut Context<'_>) {
        let mut bytes_read = 0;
        while bytes_read < READ_PER_TURN {
            if self.shared.lock().connection.is_choked() {
                self.read_paused = true;
                return;
            }
            let consumed = match Pin::new(&mut self.io).poll_fill_buf(cx) {
                Poll::Pending => return,
                Poll::Ready(Ok([])) => return self.peer_left(),
                Poll::Ready(Ok(bytes)) => {
                    let now = Instant::now();
                    if let Some(timers) = &mut self.timers {
                        timers.last_read_at = now;
                    }
                    let connection = &mut self.shared.lock().connection;
                    let (len, result) = (bytes.len(), connection.input(now.into_std(), bytes));
                    bytes_read += len;
                    if let Some(stall) = &mut self.stall {
                        stall.note_read(now, connection);
                    }
                    self.round_trip.take_if(|timer| timer.step(now, connection));
                    result.map(|()| len)
                }
                Poll::Ready(Err(error)) => return self.fail(LinkError::Io(error.kind())),
            };
            match consumed {
                Ok(len) => Pin::new(&mut self.io).consume(len),
                Err(error) => {
                    self.outcome = Err(error);
                    self.closing = true;
                    return;
                }
            }
        }
        cx.waker().wake_by_ref();
    }

    fn peer_left(&mut self) {
        let idle = self.shared.lock().connection.active() == 0;
        self.fail(LinkError::PeerGone);
        if idle {
            self.outcome = Ok(());
        }
    }

    fn fail(&mut self, error: LinkError) {
        self.shared.lock().connection.end(error.clone());
        self.outcome = Err(error);
        self.closing = true;
    }

    /// Yields once, so that other tasks can add their frames before the write.
    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.shared.lock();
        match &state.driver_waker {
            Some(waker) if waker.will_wake(cx.waker()) => {}
            _ => state.driver_waker = Some(cx.waker().clone()),
        }
        if state.connection.has_output() && !self.yielded && !self.closing {
            self.yielded = true;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.yielded = false;
        Poll::Ready(())
    }

    /// Writes and flushes all pending output.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        for _ in 0..WRITES_PER_TURN {
            if self.out.is_empty() {
                self.shared.lock().connection.output(&mut self.out);
            }
            if self.out.is_empty() {
                self.out.settle();
                return self.poll_flush(cx);
            }
            let (slices, count) = self.out.first();
            let slices = slices.get(..count).unwrap_or_default();
            match Pin::new(&mut self.io).poll_write_vectored(cx, slices) {
                Poll::Pending => return self.mark_write_blocked(),
                Poll::Ready(Ok(0)) => return self.write_failed(std::io::ErrorKind::WriteZero),
                Poll::Ready(Ok(len)) => self.out.advance(len),
                Poll::Ready(Err(error)) => return self.write_failed(error.kind()),
            }
            self.unflushed = true;
            self.stall.iter_mut().for_each(StallDetector::note_write);
            self.mark_write_progress();
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.unflushed {
            match Pin::new(&mut self.io).poll_flush(cx) {
                Poll::Pending => return self.mark_write_blocked(),
                Poll::Ready(Ok(())) => self.unflushed = false,
                Poll::Ready(Err(error)) => return self.write_failed(error.kind()),
            }
        }
        self.mark_write_progress();
        Poll::Ready(())
    }

    /// Handles a write error by discarding the pending output.
    fn write_failed(&mut self, kind: std::io::ErrorKind) -> Poll<()> {
        if !self.closing {
            self.fail(LinkError::Io(kind));
        }
        self.shared.lock().connection.output(&mut self.out);
        self.out = Slices::default();
        self.unflushed = false;
        Poll::Ready(())
    }

    fn mark_write_blocked(&mut self) -> Poll<()> {
        if let Some(timers) = &mut self.timers {
            timers.write_blocked_since.get_or_insert_with(Instant::now);
        }
        Poll::Pending
    }

    /// Records that the transport accepted output.
    fn mark_write_progress(&mut self) {
        if let Some(timers) = &mut self.timers
            && timers.write_blocked_since.take().is_some()
        {
            timers.write_resumed_at = Some(Instant::now());
        }
    }

    fn finished(&self) -> bool {
        self.closing || self.shared.lock().connection.finished()
    }

    /// Discards further input, mostly credit for what the peer is reading, until the peer closes
    /// too. On a closed socket the kernel would respond with a reset and drop the unsent end of the
    /// last bodies.
    fn poll_linger(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), LinkError>> {
        let discarded_bytes = self.discarded_bytes.get_or_insert(0);
        while *discarded_bytes
            < LINGER_BYTES_MAX.max(2 * self.config.limits.connection_window as usize)
        {
            let len = match Pin::new(&mut self.io).poll_fill_buf(cx) {
                Poll::Pending => return self.poll_clock(cx),
                Poll::Ready(Ok([]) | Err(_)) => break,
                Poll::Ready(Ok(bytes)) => bytes.len(),
            };
            Pin::new(&mut self.io).consume(len);
            *discarded_bytes += len.max(LINGER_READ_COST_MIN);
            if let Some(timers) = &mut self.timers {
                timers.closing_since = None;
            }
        }
        Poll::Ready(self.outcome.clone())
    }

    /// Checks the deadlines and waits for the next.
    fn poll_clock(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), LinkError>> {
        let (shared, config, closing) = (&self.shared, &self.config, self.closing);
        let timers = self.timers.get_or_insert_with(LinkTimers::new);
        loop {
            let now = Instant::now();
            let next = {
                let connection = &mut shared.lock().connection;
                let mut config = *config;
                if self.stall.is_some() && connection.active() > 0 {
                    config.keepalive = config.keepalive.map(|idle| idle.min(BUSY_KEEPALIVE));
                }
                let next = timers.check(now, &config, connection, closing);
                match &mut self.stall {
                    Some(stall) if !closing && connection.greeted() => {
                        let next = stall.check(now, next, &self.io, connection);
                        shared.set_stalled(stall.is_stalled(), connection);
                        timers.ping_queued |= std::mem::take(&mut stall.has_queued);
                        next
                    }
                    Some(_) | None => next,
                }
            };
            match next {
                Ok(next) => {
                    if next < timers.timer.deadline() || timers.timer.is_elapsed() {
                        timers.timer.as_mut().reset(next);
                    }
                    if std::mem::take(&mut timers.ping_queued) {
                        if self.out.is_empty() {
                            self.out = Slices::default(); // An idle link holds no buffer.
                        }
                        cx.waker().wake_by_ref();
                    }
                    ready!(timers.timer.as_mut().poll(cx));
                }
                Err(_) if closing => return Poll::Ready(self.outcome.clone()),
                Err(error) => {
                    self.fail(error);
                    cx.waker().wake_by_ref(); // Poll again to send the GOAWAY and close.
                    return Poll::Pending;
                }
            }
        }
    }
}

impl LinkTimers {
    fn new() -> Self {
        let now = Instant::now();
        let timer = Box::pin(tokio::time::sleep_until(now));
        Self {
            started_at: now,
            last_read_at: now,
            ping_sent_at: None,
            write_blocked_since: None,
            write_resumed_at: None,
            closing_since: None,
            ping_queued: false,
            timer,
        }
    }

    /// Checks the deadlines, sends a PING if one is due, and returns the time of the next check.
    fn check(
        &mut self, now: Instant, config: &Config, connection: &mut Connection, closing: bool,
    ) -> Result<Instant, LinkError> {
        if closing {
            let since = *self.closing_since.get_or_insert(now);
            return check_deadline(now, since + config.write_timeout.min(CLOSE_TIMEOUT), "close");
        }
        let mut next = now + IDLE_WAKE_INTERVAL;
        if !connection.greeted() {
            next = next.min(check_deadline(now, self.started_at + config.hello_timeout, "hello")?);
        }
        if let Some(write_blocked_since) = self.write_blocked_since {
            next =
                next.min(check_deadline(now, write_blocked_since + config.write_timeout, "write")?);
        }
        if let Some(keepalive) = config.keepalive.filter(|_| connection.greeted()) {
            if now >= self.last_read_at + keepalive && !connection.awaits_pong() {
                connection.rest();
                connection.ping();
                self.ping_queued = true;
            }
            next = next.min((self.last_read_at + keepalive).max(now + config.pong_timeout / 4));
        }
        if connection.awaits_pong() {
            let ping_sent_at = *self.ping_sent_at.get_or_insert(now);
            let mut pong_deadline = ping_sent_at.max(self.last_read_at) + config.pong_timeout;
            if let Some(write_resumed_at) = self.write_resumed_at {
                // On a slow path the PING takes long, because it is queued behind all earlier data.
                pong_deadline = pong_deadline.max(write_resumed_at + config.write_timeout);
            }
            next = next.min(check_deadline(now, pong_deadline, "pong")?);
        } else {
            self.ping_sent_at = None;
        }
        Ok(next)
    }
}

fn check_deadline(
    now: Instant, deadline: Instant, what: &'static str,
) -> Result<Instant, LinkError> {
    if now >= deadline { Err(LinkError::TooSlow(what)) } else { Ok(deadline) }
}

#[cfg(test)]
impl<IO> Driver<IO> {
    /// Returns the total capacity of the driver's and the connection's buffers.
    pub fn held(&self) -> usize {
        self.out.held() + self.shared.lock().connection.held()
    }
}

impl<IO> Drop for Driver<IO> {
    fn drop(&mut self) {
        let connection = &mut self.shared.lock().connection;
        connection.end(LinkError::Dropped);
        self.shared.set_stalled(false, connection);
    }
}
