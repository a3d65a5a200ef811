//! Runs a `Connection` on a transport, as one future per link that the caller owns.
//!
//! Handles modify the connection under a short lock and wake the driver, which performs the I/O.
//! The driver yields once before writing, so that everything queued in one turn of the event loop
//! goes out in one write.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use tokio::io::{AsyncBufRead, AsyncWrite};
use tokio::time::{Instant, Sleep};

use crate::connection::{Connection, Role};
use crate::error::LinkError;
use crate::handle::{LinkClient, LinkServer};
use crate::limits::{
    CLOSE_TIMEOUT, IDLE_WAKE_INTERVAL, LINGER_BYTES_MAX, LINGER_READ_COST_MIN, Limits,
    READ_PER_TURN, WRITES_PER_TURN,
};
use crate::output::Slices;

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

/// Starts the client side of a link on `io`. Spawn the driver, which ends when the link does.
pub fn client<IO>(io: IO, config: Config) -> (LinkClient, Driver<IO>) {
    let (shared, driver) = start(io, Role::Client, config);
    (LinkClient::new(shared), driver)
}

/// Starts the server side of a link on `io`. Spawn the driver, which ends when the link does.
pub fn server<IO>(io: IO, config: Config) -> (LinkServer, Driver<IO>) {
    let (shared, driver) = start(io, Role::Server, config);
    (LinkServer::new(shared), driver)
}

fn start<IO>(io: IO, role: Role, config: Config) -> (Arc<SharedLink>, Driver<IO>) {
    let connection = Connection::new(role, config.limits);
    let state = Mutex::new(LockedState { connection, driver: None });
    let shared = Arc::new(SharedLink { state });
    let driver = Driver {
        io,
        shared: Arc::clone(&shared),
        config,
        out: Slices::default(),
        yielded: false,
        choked: false,
        unflushed: false,
        closing: false,
        retired: false,
        thrown: None,
        outcome: Ok(()),
        clock: None,
    };
    (shared, driver)
}

/// The state shared by the handles and the driver.
#[derive(Debug)]
pub struct SharedLink {
    state: Mutex<LockedState>,
}

#[derive(Debug)]
struct LockedState {
    connection: Connection,
    driver: Option<Waker>,
}

impl SharedLink {
    /// Runs `work` on the connection and wakes the driver if there is output.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut Connection) -> T) -> T {
        let mut state = self.lock();
        let result = work(&mut state.connection);
        let due = state.connection.has_output() || state.connection.finished();
        if due && let Some(driver) = state.driver.take() {
            driver.wake();
        }
        result
    }

    /// Ignores poisoning, because the state is plain data and each step of the connection is
    /// self-contained.
    fn lock(&self) -> MutexGuard<'_, LockedState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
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
    shared: Arc<SharedLink>,
    config: Config,
    out: Slices,
    yielded: bool,
    /// Reading is paused because too much output is pending.
    choked: bool,
    unflushed: bool,
    closing: bool,
    /// The link drained gracefully, with no streams in flight.
    retired: bool,
    /// Set once the sending side is shut down: the number of input bytes discarded since.
    thrown: Option<usize>,
    outcome: Result<(), LinkError>,
    clock: Option<LinkTimers>,
}

/// The deadlines of a link, driven by a single timer.
#[derive(Debug)]
struct LinkTimers {
    started: Instant,
    /// When the last byte was received.
    heard: Instant,
    /// When the outstanding PING was first noticed.
    asked: Option<Instant>,
    /// When the transport stopped accepting pending output.
    stuck: Option<Instant>,
    /// When the transport last accepted output after being full, which shows that the peer is
    /// reading.
    freed: Option<Instant>,
    closing: Option<Instant>,
    /// A PING was queued that the driver has not seen.
    pinged: bool,
    timer: Pin<Box<Sleep>>,
}

impl<IO: AsyncBufRead + AsyncWrite + Unpin> Future for Driver<IO> {
    type Output = Result<(), LinkError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        if this.thrown.is_some() {
            return this.poll_linger(cx);
        }
        if !this.closing {
            this.poll_read(cx);
            if this.poll_turn(cx).is_pending() {
                return Poll::Pending;
            }
        }
        let wrote = this.poll_write(cx);
        if this.choked && !this.shared.lock().connection.is_choked() {
            this.choked = false;
            cx.waker().wake_by_ref();
        }
        if wrote.is_ready() && this.finished() {
            this.retired |= !this.closing;
            this.closing = true;
            match Pin::new(&mut this.io).poll_shutdown(cx) {
                Poll::Ready(Ok(())) if this.retired => return this.poll_linger(cx),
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
        let mut taken = 0;
        while taken < READ_PER_TURN {
            if self.shared.lock().connection.is_choked() {
                self.choked = true;
                return;
            }
            let took = match Pin::new(&mut self.io).poll_fill_buf(cx) {
                Poll::Pending => return,
                Poll::Ready(Ok([])) => return self.peer_left(),
                Poll::Ready(Ok(bytes)) => {
                    let now = Instant::now();
                    if let Some(clock) = &mut self.clock {
                        clock.heard = now;
                    }
                    let connection = &mut self.shared.lock().connection;
                    let (len, taking) = (bytes.len(), connection.input(now.into_std(), bytes));
                    taken += len;
                    taking.map(|()| len)
                }
                Poll::Ready(Err(error)) => return self.fail(LinkError::Io(error.kind())),
            };
            match took {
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
        match &state.driver {
            Some(waker) if waker.will_wake(cx.waker()) => {}
            _ => state.driver = Some(cx.waker().clone()),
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
        if let Some(clock) = &mut self.clock {
            clock.stuck.get_or_insert_with(Instant::now);
        }
        Poll::Pending
    }

    /// Records that the transport accepted output.
    fn mark_write_progress(&mut self) {
        if let Some(clock) = &mut self.clock
            && clock.stuck.take().is_some()
        {
            clock.freed = Some(Instant::now());
        }
    }

    fn finished(&self) -> bool {
        self.closing || self.shared.lock().connection.finished()
    }

    /// Discards further input, mostly credit for what the peer is reading, until the peer closes
    /// too. On a closed socket the kernel would respond with a reset and drop the unsent end of the
    /// last bodies.
    fn poll_linger(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), LinkError>> {
        let thrown = self.thrown.get_or_insert(0);
        while *thrown < LINGER_BYTES_MAX {
            let len = match Pin::new(&mut self.io).poll_fill_buf(cx) {
                Poll::Pending => return self.poll_clock(cx),
                Poll::Ready(Ok([]) | Err(_)) => break,
                Poll::Ready(Ok(bytes)) => bytes.len(),
            };
            Pin::new(&mut self.io).consume(len);
            *thrown += len.max(LINGER_READ_COST_MIN);
            if let Some(clock) = &mut self.clock {
                clock.closing = None;
            }
        }
        Poll::Ready(self.outcome.clone())
    }

    /// Checks the deadlines and waits for the next.
    fn poll_clock(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), LinkError>> {
        let (shared, config, closing) = (&self.shared, &self.config, self.closing);
        let clock = self.clock.get_or_insert_with(LinkTimers::new);
        loop {
            let now = Instant::now();
            let next = {
                let connection = &mut shared.lock().connection;
                clock.check(now, config, connection, closing)
            };
            match next {
                Ok(next) => {
                    if next < clock.timer.deadline() || clock.timer.is_elapsed() {
                        clock.timer.as_mut().reset(next);
                    }
                    if std::mem::take(&mut clock.pinged) {
                        if self.out.is_empty() {
                            self.out = Slices::default(); // An idle link holds no buffer.
                        }
                        cx.waker().wake_by_ref();
                    }
                    ready!(clock.timer.as_mut().poll(cx));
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
            started: now,
            heard: now,
            asked: None,
            stuck: None,
            freed: None,
            closing: None,
            pinged: false,
            timer,
        }
    }

    /// Checks the deadlines, sends a PING if one is due, and returns the time of the next check.
    fn check(
        &mut self, now: Instant, config: &Config, connection: &mut Connection, closing: bool,
    ) -> Result<Instant, LinkError> {
        if closing {
            let since = *self.closing.get_or_insert(now);
            return check_deadline(now, since + config.write_timeout.min(CLOSE_TIMEOUT), "close");
        }
        let mut next = now + IDLE_WAKE_INTERVAL;
        if !connection.greeted() {
            next = next.min(check_deadline(now, self.started + config.hello_timeout, "hello")?);
        }
        if let Some(stuck) = self.stuck {
            next = next.min(check_deadline(now, stuck + config.write_timeout, "write")?);
        }
        if let Some(keepalive) = config.keepalive.filter(|_| connection.greeted()) {
            if now >= self.heard + keepalive && !connection.awaits_pong() {
                connection.rest();
                connection.ping();
                self.pinged = true;
            }
            next = next.min((self.heard + keepalive).max(now + config.pong_timeout / 4));
        }
        if connection.awaits_pong() {
            let asked = *self.asked.get_or_insert(now);
            let mut pong = asked.max(self.heard) + config.pong_timeout;
            if let Some(freed) = self.freed {
                // On a slow path the PING takes long, because it is queued behind all earlier data.
                pong = pong.max(freed + config.write_timeout);
            }
            next = next.min(check_deadline(now, pong, "pong")?);
        } else {
            self.asked = None;
        }
        Ok(next)
    }
}

fn check_deadline(now: Instant, at: Instant, what: &'static str) -> Result<Instant, LinkError> {
    if now >= at { Err(LinkError::TooSlow(what)) } else { Ok(at) }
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
        self.shared.lock().connection.end(LinkError::Dropped);
    }
}
