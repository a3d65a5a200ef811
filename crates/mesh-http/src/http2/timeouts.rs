//! The timeouts of an HTTP/2 connection.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

use super::conn::H2State;
use super::error::H2ErrorCode;
use crate::limits::{DRAIN, RELEASE_MEMORY_AFTER, WINDOW_STALL, WRITE_STALL};

/// A connection's configurable timeouts.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnTimeouts {
    /// The idle timeout, while there are no streams.
    pub(super) rest: Duration,
    /// The timeout for completing a header block.
    pub(super) head: Duration,
}

/// Tracks when each timed condition began, and drives all timeouts with a single timer.
#[derive(Debug)]
pub(super) struct ConnTimers {
    timing: ConnTimeouts,
    timer: Option<Pin<Box<Sleep>>>,
    resting: Option<Instant>,
    head: Option<Instant>,
    /// When the transport stopped accepting pending output.
    stuck: Option<Instant>,
    draining: Option<Instant>,
    closing: Option<Instant>,
    /// When the streams were last checked for stalls.
    looked: Option<Instant>,
    /// When traffic stopped while spare memory was still held.
    quiet: Option<Instant>,
}

impl ConnTimers {
    pub(super) fn new(timing: ConnTimeouts) -> Self {
        Self {
            timing,
            timer: None,
            resting: None,
            head: None,
            stuck: None,
            draining: None,
            closing: None,
            looked: None,
            quiet: None,
        }
    }

    /// Starts draining the connection. Returns `false` if it was already draining.
    pub(super) fn drain(&mut self) -> bool {
        let news = self.draining.is_none();
        self.draining.get_or_insert_with(Instant::now);
        news
    }

    /// Records that the transport is not accepting writes.
    pub(super) fn mark_write_blocked(&mut self) {
        self.stuck.get_or_insert_with(Instant::now);
    }

    /// Records progress (a write, or discarded input), which restarts the write and close timeouts.
    pub(super) fn mark_progress(&mut self) {
        (self.stuck, self.closing) = (None, None);
    }

    /// Handles expired timeouts and arms the timer for the next one. Returns whether the caller
    /// should poll again. `cut` is the partial next frame.
    pub(super) fn poll(&mut self, state: &mut H2State, cut: &[u8], cx: &mut Context<'_>) -> bool {
        let now = Instant::now();
        track_since(&mut self.resting, state.has_no_streams(), now);
        track_since(&mut self.head, state.awaits_head(cut), now);
        track_since(&mut self.looked, !state.has_no_streams(), now);
        if state.take_moved() {
            self.quiet = None;
        }
        track_since(&mut self.quiet, state.holds_spare_memory(), now);
        let due = |since: Option<Instant>, wait| since.is_some_and(|since| now >= since + wait);
        if due(self.quiet, RELEASE_MEMORY_AFTER) {
            state.release_memory();
            self.quiet = None;
        }
        if due(self.stuck, WRITE_STALL) {
            state.peer_disconnected();
            return true;
        }
        if due(self.head, self.timing.head) {
            state.fail(H2ErrorCode::Calm, "timed out reading headers");
            return true;
        }
        if due(self.looked, WINDOW_STALL / 2) {
            self.looked = Some(now);
            state.end_stalled(now);
            return true;
        }
        let is_over = due(self.resting, self.timing.rest) || due(self.draining, DRAIN);
        if is_over && !state.is_going_away() {
            state.go_away();
            return true;
        }
        let draining = self.draining.filter(|_| !state.is_going_away());
        let next = [
            self.stuck.map(|since| since + WRITE_STALL),
            self.head.map(|since| since + self.timing.head),
            self.looked.map(|since| since + WINDOW_STALL / 2),
            self.resting.map(|since| since + self.timing.rest),
            self.quiet.map(|since| since + RELEASE_MEMORY_AFTER),
            draining.map(|since| since + DRAIN),
        ];
        let next = next.into_iter().flatten().min();
        next.is_some_and(|next| self.poll_until(next, cx).is_ready())
    }

    /// Ready once a closing connection has made no progress for `wait`.
    pub(super) fn poll_closing(&mut self, wait: Duration, cx: &mut Context<'_>) -> Poll<()> {
        let until = *self.closing.get_or_insert_with(Instant::now) + wait;
        while Instant::now() < until {
            ready!(self.poll_until(until, cx));
        }
        Poll::Ready(())
    }

    /// Polls the timer for `at`. Ready if the deadlines need rechecking.
    ///
    /// The timer is only ever moved earlier, because resetting it on every poll would cost more
    /// than an occasional spurious wakeup.
    fn poll_until(&mut self, at: Instant, cx: &mut Context<'_>) -> Poll<()> {
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(at)));
        if at < timer.deadline() || timer.is_elapsed() {
            timer.as_mut().reset(at);
        }
        timer.as_mut().poll(cx)
    }
}

fn track_since(since: &mut Option<Instant>, is: bool, now: Instant) {
    match (is, &since) {
        (false, Some(_)) => *since = None,
        (true, None) => *since = Some(now),
        (true, Some(_)) | (false, None) => {}
    }
}
