//! Detects a link that makes no progress, and decides what survives that.
//!
//! A stalled link takes no new streams, and fails those that were opened around the time it
//! stalled, so that they are retried elsewhere. Established streams wait for the peer timeout, as a
//! direct TCP connection would wait for the network to return.
//!
//! TCP's acknowledgments reveal an outage soonest, but a relay on the path may send them. Only what
//! the peer itself sends counts as progress.

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

use crate::connection::Connection;
use crate::error::LinkError;

/// How often the transport is checked while it has unacknowledged data.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The time without an acknowledgment after which a link is stalled. It is noticed up to one
/// `PROBE_INTERVAL` later.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(4);

/// How long a link may receive without sending anything. The peer's PING may be queued behind data.
const UNANSWERED_MAX: Duration = Duration::from_secs(2);

/// A transport that delivers this much in one `PROBE_INTERVAL`, and has more, is working off a backlog.
const BACKLOG_BYTES_MIN: u64 = 4 << 10;

/// Returns the bytes that the peer's transport has acknowledged so far, and whether more are
/// outstanding. `None` if that is unknown.
pub type SendProgress<IO> = fn(&IO) -> Option<(u64, bool)>;

/// Watches the progress of one link.
pub(crate) struct StallDetector<IO> {
    send_progress: SendProgress<IO>,
    peer_timeout: Box<dyn Fn() -> Duration + Send + Sync>,
    /// Set while written data may be unacknowledged.
    next_probe_at: Option<Instant>,
    acknowledged_bytes: u64,
    unacknowledged_since: Option<Instant>,
    stalled_since: Option<Instant>,
    /// The highest stream ID at the last probe.
    probed_id: u32,
    /// The highest stream ID that was opened well before the link last made progress.
    established_id: u32,
    /// Whether anything has arrived since the last probe.
    has_heard: bool,
    /// When the first input after the last output arrived.
    unanswered_since: Option<Instant>,
    /// Until when a missing PONG is put down to a backlog. Older peers are silent while they receive.
    backlog_until: Option<Instant>,
    /// Whether a check has queued a frame that the driver has not seen.
    pub(crate) has_queued: bool,
}

impl<IO> StallDetector<IO> {
    pub(crate) fn new(
        send_progress: SendProgress<IO>, peer_timeout: Box<dyn Fn() -> Duration + Send + Sync>,
    ) -> Self {
        Self {
            send_progress,
            peer_timeout,
            next_probe_at: None,
            acknowledged_bytes: 0,
            unacknowledged_since: None,
            stalled_since: None,
            probed_id: 0,
            established_id: 0,
            has_heard: false,
            unanswered_since: None,
            backlog_until: None,
            has_queued: false,
        }
    }

    /// Records that the transport was given data.
    pub(crate) fn note_write(&mut self) {
        self.next_probe_at.get_or_insert_with(|| Instant::now() + PROBE_INTERVAL);
        self.unanswered_since = None;
    }

    /// Records that input has arrived.
    pub(crate) fn note_read(&mut self, now: Instant, connection: &mut Connection) {
        self.has_heard = true;
        if now >= *self.unanswered_since.get_or_insert(now) + UNANSWERED_MAX {
            connection.acknowledge();
        }
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled_since.is_some()
    }

    /// Takes the result of the link's other `deadlines`, and returns the time of the next check.
    ///
    /// # Errors
    /// Fails once a stalled link has no streams left, or the peer timeout has passed.
    pub(crate) fn check(
        &mut self, now: Instant, deadlines: Result<Instant, LinkError>, io: &IO,
        connection: &mut Connection,
    ) -> Result<Instant, LinkError> {
        if self.next_probe_at.is_some_and(|at| now >= at) {
            self.probe(now, io, connection);
        }
        let has_backlog = self.backlog_until.is_some_and(|until| now < until);
        let deadlines = deadlines.or_else(|cause| match has_backlog {
            true => Ok(now + PROBE_INTERVAL),
            false => Err(cause),
        });
        let is_stuck = self.unacknowledged_since.is_some_and(|at| now >= at + UNACKNOWLEDGED_MAX);
        let cause = match deadlines {
            Ok(next) if !is_stuck => {
                self.stalled_since = None;
                return Ok(self.next_probe_at.map_or(next, |at| at.min(next)));
            }
            Ok(_) => LinkError::TooSlow("acknowledgment"),
            Err(cause) => cause,
        };
        if self.stalled_since.is_none() {
            connection.abandon_new_streams(self.established_id, &cause);
        }
        let stalled_for = now - *self.stalled_since.get_or_insert(now);
        let silent_for = stalled_for + UNACKNOWLEDGED_MAX;
        if connection.active() == 0 || silent_for >= (self.peer_timeout)() {
            return Err(cause);
        }
        Ok(self.next_probe_at.unwrap_or(now + PROBE_INTERVAL))
    }

    fn probe(&mut self, now: Instant, io: &IO, connection: &mut Connection) {
        let (acknowledged, is_outstanding) = (self.send_progress)(io).unwrap_or_default();
        let delivered = acknowledged.saturating_sub(self.acknowledged_bytes);
        let has_heard = std::mem::take(&mut self.has_heard);
        if is_outstanding && delivered == 0 {
            self.unacknowledged_since.get_or_insert(now - PROBE_INTERVAL);
        } else {
            self.unacknowledged_since = None;
            if has_heard {
                self.established_id = self.probed_id;
            }
        }
        if is_outstanding && delivered >= BACKLOG_BYTES_MIN {
            self.backlog_until = Some(now + UNACKNOWLEDGED_MAX);
        }
        (self.acknowledged_bytes, self.probed_id) = (acknowledged, connection.last_opened_id());
        let is_in_doubt = connection.awaits_response_above(self.established_id);
        if is_in_doubt && !has_heard && !connection.awaits_pong() {
            connection.ping();
            self.has_queued = true;
        }
        self.next_probe_at = (is_outstanding || is_in_doubt).then(|| now + PROBE_INTERVAL);
    }
}

impl<IO> fmt::Debug for StallDetector<IO> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StallDetector").field("since", &self.stalled_since).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
