//! Times one attempt of an HTTP or gRPC request, to the last byte of its response.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_core::evidence::AttemptOutcome;
use mesh_core::rollout::BodyCounts;
use mesh_http::message::Fields;

use super::{Period, Series, TurnTimer};
use crate::state::canaries::GateAttempt;

/// A larger or longer response is a download or a stream, and is timed to its first bytes.
const WHOLE_BYTES_MAX: u64 = 1 << 20;
const WHOLE_TIME_MAX: Duration = Duration::from_secs(60);

/// Counts an attempt when it is dropped. Unless it has ended by then, its caller has given up.
#[derive(Debug)]
pub(crate) struct RequestTimer {
    series: Arc<Series>,
    /// `None` if the time depends on the caller, or says nothing about the service.
    started_at: Option<Instant>,
    /// Set until the first bytes of the response body.
    wait: Option<Period>,
    first_bytes_after: Option<Duration>,
    /// When the latest part arrived, of a body that comes in several.
    part_at: Option<Instant>,
    received: u64,
    outcome: Option<(AttemptOutcome, u8)>,
    is_stream: bool,
    /// Whether it has ended, or may be cancelled without any fault.
    may_end: bool,
    split: Option<Box<SplitRequest>>,
}

/// A request that a rollout has split.
#[derive(Debug)]
struct SplitRequest {
    gate: Arc<GateAttempt>,
    sent_at: Instant,
    head_after: Option<Duration>,
    status: u16,
    redirect: Option<(AttemptOutcome, u8)>,
    media_type: usize,
    is_encoded: bool,
}

impl RequestTimer {
    /// Starts an attempt that policy has `delayed`. Another attempt may overtake one that `is_hedged`.
    pub(crate) fn start(
        series: Arc<Series>, delayed: Duration, is_hedged: bool, gate: Option<Arc<GateAttempt>>,
    ) -> Self {
        let split = gate.map(|gate| {
            let sent_at = Instant::now();
            series.counts().judged.get_or_insert_default().begin_wait(sent_at, Some(&gate));
            Box::new(SplitRequest {
                gate,
                sent_at,
                head_after: None,
                status: 0,
                redirect: None,
                media_type: 0,
                is_encoded: false,
            })
        });
        let wait = Some(series.counts().begin_wait());
        Self {
            series,
            started_at: Instant::now().checked_sub(delayed),
            wait,
            first_bytes_after: None,
            part_at: None,
            received: 0,
            outcome: None,
            is_stream: false,
            may_end: is_hedged,
            split,
        }
    }

    /// Stops timing it.
    pub(crate) fn ignore_time(&mut self) {
        self.started_at = None;
        self.stop_hanging();
        self.stop_waiting();
    }

    /// Notes the response's headers.
    pub(crate) fn observe_head(&mut self, status: u16, fields: &Fields) {
        let kind = fields.get("content-type").unwrap_or_default();
        if let Some(split) = &mut self.split {
            (split.status, split.media_type) = (status, BodyCounts::type_of(kind));
            split.is_encoded = fields.contains("content-encoding");
            let location = fields.get("location").map(String::from_utf8_lossy);
            split.redirect = location.map(|location| AttemptOutcome::redirect_to(&location));
            split.head_after = self.started_at.map(|at| at.elapsed());
        }
        self.is_stream =
            kind.starts_with(b"application/grpc") || kind.starts_with(b"text/event-stream");
    }

    /// Returns a timer for the connection that this request has upgraded, if a rollout has split it.
    pub(crate) fn first_turn(&self) -> Option<Box<TurnTimer>> {
        Some(TurnTimer::upgraded(self.series.clone(), self.split.as_ref()?.gate.clone()))
    }

    pub(crate) fn observe_data(&mut self, bytes: usize, is_end: bool) {
        self.received += bytes as u64;
        if self.split.is_some() && (self.is_stream || self.received > WHOLE_BYTES_MAX) {
            self.stop_hanging();
        }
        let is_whole = is_end && self.received <= WHOLE_BYTES_MAX;
        if !is_end || self.part_at.is_some() {
            let now = Instant::now();
            let pause = self.part_at.replace(now).or(self.started_at).map(|at| now - at);
            if let Some(pause) = pause.filter(|pause| pause.as_secs() > 0) {
                self.series.counts().note_pause(pause);
            }
        }
        if self.wait.is_some() && !is_whole {
            self.first_bytes_after = self.started_at.map(|at| at.elapsed());
            self.stop_waiting();
        }
    }

    /// Notes how it ends. The first outcome counts.
    pub(crate) fn set_outcome(&mut self, outcome: Option<(AttemptOutcome, u8)>) {
        self.outcome = self.outcome.or(outcome);
    }

    pub(crate) fn finish(mut self) {
        self.may_end = true;
    }

    /// For a rollout, a response also hangs if it stops halfway.
    fn stop_hanging(&self) {
        if let Some(split) = &self.split
            && let Some(judged) = &mut self.series.counts().judged
        {
            judged.end_wait(split.sent_at);
        }
    }

    fn stop_waiting(&mut self) {
        if let Some(began) = self.wait.take() {
            self.series.counts().end_wait(began);
        }
    }
}

impl Drop for RequestTimer {
    fn drop(&mut self) {
        use AttemptOutcome::{Abandoned, NoResponse};
        let elapsed = self.started_at.map(|at| at.elapsed());
        let is_long =
            self.is_stream || self.received > WHOLE_BYTES_MAX || elapsed > Some(WHOLE_TIME_MAX);
        let first_bytes_after = self.first_bytes_after.filter(|_| is_long);
        // A caller ends a stream by leaving.
        let is_abandoned = !self.may_end && first_bytes_after.is_none() && elapsed.is_some();
        let outcome = self.outcome.or(is_abandoned.then_some((Abandoned, 0)));
        // Errors are often quick, and would hide a slowdown.
        let is_timed = matches!(outcome, None | Some((NoResponse | Abandoned, _)));
        let mut counts = self.series.counts();
        self.wait.into_iter().for_each(|began| counts.end_wait(began));
        counts.sample.received += self.received;
        counts.note_pause(self.part_at.map(|at| at.elapsed()).or(elapsed).unwrap_or_default());
        let time = first_bytes_after.or(elapsed).filter(|_| is_timed);
        counts.end(outcome, time);
        if let (Some(split), Some(judged)) = (&self.split, &mut counts.judged) {
            judged.end_wait(split.sent_at);
            let exact = outcome.map(|outcome| match (outcome.0, split.status) {
                (AttemptOutcome::ClientError, status @ 400..500) => {
                    (outcome.0, (status - 399) as u8)
                }
                (AttemptOutcome::Redirect, _) => split.redirect.unwrap_or(outcome),
                _ => outcome,
            });
            let is_empty = self.received == 0 && (200..300).contains(&split.status);
            let exact = exact.or(is_empty.then_some((AttemptOutcome::NoContent, 0)));
            judged.end(exact, time, Some(&split.gate));
            if exact.is_none() && self.may_end && self.received > 0 {
                judged.bodies.record(self.received, split.media_type, split.is_encoded);
            }
            if is_long && outcome.is_none() && elapsed.is_some() {
                judged.end_stream(elapsed.filter(|_| self.may_end), &split.gate);
            }
            if let Some((whole, head)) = time.zip(split.head_after) {
                split.gate.count_body(whole.saturating_sub(head));
            }
        }
    }
}
