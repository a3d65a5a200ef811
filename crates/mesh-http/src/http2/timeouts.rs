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
    pub(super) idle: Duration,
    /// The timeout for completing a header block.
    pub(super) head: Duration,
}

/// Tracks when each timed condition began, and drives all timeouts with a single timer.
#[derive(Debug)]
pub(super) struct ConnTimers {
    timeouts: ConnTimeouts,
    timer: Option<Pin<Box<Sleep>>>,
    idle_since: Option<Instant>,
    head_started_at: Option<Instant>,
    /// When the transport stopped accepting pending output.
    write_blocked_since: Option<Instant>,
    draining_since: Option<Instant>,
    closing_since: Option<Instant>,
    /// When the streams were last checked for stalls.
    stall_checked_at: Option<Instant>,
    /// When traffic stopped while spare memory was still held.
    quiet_since: Option<Instant>,
}

impl ConnTimers {
    pub(super) fn new(timeouts: ConnTimeouts) -> Self {
        Self {
            timeouts,
            timer: None,
            idle_since: None,
            head_started_at: None,
            write_blocked_since: None,
            draining_since: None,
            closing_since: None,
            stall_checked_at: None,
            quiet_since: None,
        }
    }

    /// Starts draining the connection. Returns `false` if it was already draining.
    pub(super) fn drain(&mut self) -> bool {
        let is_first = self.draining_since.is_none();
        self.draining_since.get_or_insert_with(Instant::now);
        is_first
    }

    /// Records that the transport is not accepting writes.
    pub(super) fn mark_write_blocked(&mut self) {
        self.write_blocked_since.get_or_insert_with(Instant::now);
    }

    /// Records progress (a write, or discarded input), which restarts the write and close timeouts.
    pub(super) fn mark_progress(&mut self) {
        (self.write_blocked_since, self.closing_since) = (None, None);
    }

    /// Handles expired timeouts and arms the timer for the next one. Returns whether the caller
    /// should poll again. `partial_frame` is the partial next frame.
    pub(super) fn poll(
        &mut self, state: &mut H2State, partial_frame: &[u8], cx: &mut Context<'_>,
    ) -> bool {
        let now = Instant::now();
        track_since(&mut self.idle_since, state.has_no_streams(), now);
        track_since(&mut self.head_started_at, state.awaits_head(partial_frame), now);
        track_since(&mut self.stall_checked_at, !state.has_no_streams(), now);
        if state.take_moved() {
            self.quiet_since = None;
        }
        track_since(&mut self.quiet_since, state.holds_spare_memory(), now);
        let due = |since: Option<Instant>, wait| since.is_some_and(|since| now >= since + wait);
        if due(self.quiet_since, RELEASE_MEMORY_AFTER) {
            state.release_memory();
            self.quiet_since = None;
        }
        if due(self.write_blocked_since, WRITE_STALL) {
            state.peer_disconnected();
            return true;
        }
        if due(self.head_started_at, self.timeouts.head) {
            state.fail(H2ErrorCode::EnhanceYourCalm, "timed out reading headers");
            return true;
        }
        if due(self.stall_checked_at, WINDOW_STALL / 2) {
            self.stall_checked_at = Some(now);
            state.end_stalled(now);
            return true;
        }
        let should_close =
            due(self.idle_since, self.timeouts.idle) || due(self.draining_since, DRAIN);
        if should_close && !state.is_going_away() {
            state.go_away();
            return true;
        }
        let draining_since = self.draining_since.filter(|_| !state.is_going_away());
        let next = [
            self.write_blocked_since.map(|since| since + WRITE_STALL),
            self.head_started_at.map(|since| since + self.timeouts.head),
            self.stall_checked_at.map(|since| since + WINDOW_STALL / 2),
            self.idle_since.map(|since| since + self.timeouts.idle),
            self.quiet_since.map(|since| since + RELEASE_MEMORY_AFTER),
            draining_since.map(|since| since + DRAIN),
        ];
        let next = next.into_iter().flatten().min();
        next.is_some_and(|next| self.poll_until(next, cx).is_ready())
    }

    /// Ready once a closing connection has made no progress for `wait`.
    pub(super) fn poll_closing(&mut self, wait: Duration, cx: &mut Context<'_>) -> Poll<()> {
        let deadline = *self.closing_since.get_or_insert_with(Instant::now) + wait;
        while Instant::now() < deadline {
            ready!(self.poll_until(deadline, cx));
        }
        Poll::Ready(())
    }

    /// Polls the timer for `deadline`. Ready if the deadlines need rechecking.
    ///
    /// The timer is only ever moved earlier, because resetting it on every poll would cost more
    /// than an occasional spurious wakeup.
    fn poll_until(&mut self, deadline: Instant, cx: &mut Context<'_>) -> Poll<()> {
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        if deadline < timer.deadline() || timer.is_elapsed() {
            timer.as_mut().reset(deadline);
        }
        timer.as_mut().poll(cx)
    }
}

fn track_since(since: &mut Option<Instant>, condition: bool, now: Instant) {
    match (condition, &since) {
        (false, Some(_)) => *since = None,
        (true, None) => *since = Some(now),
        (true, Some(_)) | (false, None) => {}
    }
}
