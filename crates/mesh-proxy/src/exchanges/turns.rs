//! Times the turns of a TCP connection without parsing them: the wait from the caller's last byte to
//! the callee's first, or from the opening to a greeting. One-way protocols have odd waits, but an
//! edge is only compared with itself.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_core::evidence::AttemptOutcome;
use mesh_core::rollout::ConnectionEnd;

use super::backlog::Backlog;
use super::judged::HANGING;
use super::{Counts, Period, Series};
use crate::state::canaries::GateAttempt;

/// A connection that ends sooner was probably refused by the application.
const EARLY: Duration = Duration::from_secs(1);
/// A caller that closes sooner after its last bytes expects no reply, or only half-closes.
const GAVE_UP_AFTER: Duration = Duration::from_millis(250);
/// An older connection that its caller closes in silence is probably an idle one of a pool.
const POOLED_AFTER: Duration = Duration::from_secs(60);

/// After this many replies, a connection is taken for one on which the callee replies.
const REPLIES_MIN: u8 = 8;
/// A larger write is part of an upload, to which no reply is due yet.
const PIPELINED_BYTES_MAX: usize = 1024;
/// How a handshake record of TLS 1.2 and 1.3 begins.
const TLS_HANDSHAKE: [u8; 3] = [22, 3, 3];

/// Who ends a connection, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Closer {
    Caller,
    Callee,
    CalleeReset,
}

#[derive(Debug)]
pub(crate) struct TurnTimer(Turns);

#[derive(Debug)]
enum Turns {
    All(AllTurns),
    First(FirstTurn),
}

impl TurnTimer {
    pub(crate) fn open(series: Arc<Series>, gate: Option<Arc<GateAttempt>>) -> Box<Self> {
        Box::new(Self(Turns::All(AllTurns::open(series, gate))))
    }

    pub(super) fn upgraded(series: Arc<Series>, gate: Arc<GateAttempt>) -> Box<Self> {
        Box::new(Self(Turns::First(FirstTurn { series, gate: Some(gate), sent_at: None })))
    }

    /// Notes that the caller had connected `at` that time.
    pub(crate) fn set_accepted(&mut self, at: Instant) {
        if let Turns::All(all) = &mut self.0 {
            all.lead = all.opened_at.saturating_duration_since(at);
        }
    }

    /// Notes `bytes` from the caller.
    pub(crate) fn sent(&mut self, bytes: usize) {
        match &mut self.0 {
            Turns::All(all) => all.sent(bytes),
            Turns::First(first) => first.begin(),
        }
    }

    /// Like [`sent`](Self::sent), for `bytes` that may close a TLS session.
    pub(crate) fn sent_bytes(&mut self, bytes: &[u8]) {
        match &mut self.0 {
            Turns::All(all) if is_tls_alert(bytes) => all.alert(bytes.len(), Closer::Caller),
            _ => self.sent(bytes.len()),
        }
    }

    /// Notes `bytes` from the callee that begin with `first`.
    pub(crate) fn received_from(&mut self, first: &[u8], bytes: usize) {
        match &mut self.0 {
            Turns::All(all) if bytes == first.len() && is_tls_alert(first) => {
                all.alert(bytes, Closer::Callee);
            }
            Turns::All(all) => {
                all.is_in_handshake |= first.starts_with(&TLS_HANDSHAKE);
                all.received(bytes);
            }
            Turns::First(turn) => turn.end(),
        }
    }

    /// Notes that one side has closed. The first to do so decides the outcome.
    pub(crate) fn close(&mut self, closer: Closer) {
        if let Turns::All(all) = &mut self.0 {
            all.close(closer);
        }
    }
}

/// Returns whether `bytes` are one TLS record with an alert, such as `close_notify`. In TLS 1.3,
/// only its size tells an alert from data (RFC 8446, section 5.2).
fn is_tls_alert(bytes: &[u8]) -> bool {
    match *bytes {
        [21, 3, _, 0, size, ..] | [23, 3, 3, 0, size @ 19, ..] => {
            bytes.len() == 5 + usize::from(size)
        }
        _ => false,
    }
}

/// Times the first message of a WebSocket for a rollout. With later ones, one session would outweigh
/// all requests.
#[derive(Debug)]
struct FirstTurn {
    series: Arc<Series>,
    /// `None` once the turn has been counted.
    gate: Option<Arc<GateAttempt>>,
    sent_at: Option<Instant>,
}

impl FirstTurn {
    fn begin(&mut self) {
        if self.sent_at.is_none() {
            let now = *self.sent_at.insert(Instant::now());
            self.series
                .counts()
                .judged
                .iter_mut()
                .for_each(|judged| judged.begin_wait(now, self.gate.as_deref()));
        }
    }

    fn end(&mut self) {
        if let Some(sent_at) = self.sent_at
            && let Some(gate) = self.gate.take()
            && let Some(judged) = &mut self.series.counts().judged
        {
            judged.end_wait(sent_at);
            judged.end(None, Some(sent_at.elapsed()), Some(&gate));
        }
    }
}

impl Drop for FirstTurn {
    fn drop(&mut self) {
        self.end();
    }
}

/// Counts a connection as open until it is dropped.
#[derive(Debug)]
struct AllTurns {
    series: Arc<Series>,
    opened_at: Instant,
    /// The time that connecting took, which is part of the first wait.
    lead: Duration,
    /// Since when a reply is due. Pipelined requests do not move it, or they would hide a hang.
    wait: Option<(Period, Instant)>,
    /// The caller's first and last write since the last reply.
    asked_at: Instant,
    sent_at: Instant,
    /// When bytes last moved in either direction.
    active_at: Instant,
    /// When the callee last sent any.
    received_at: Option<Instant>,
    /// The end, if it came now.
    end: ConnectionEnd,
    /// The caller's writes since the last reply, and the most that came before any reply.
    unanswered: u64,
    unanswered_max: u64,
    backlog: Option<Box<Backlog>>,
    is_closing: bool,
    /// The caller has half-closed after its only message, or has given up waiting for a reply.
    awaits_reply: bool,
    /// Whose TLS alert has come first since the last data.
    alerter: Option<Closer>,
    /// The last reply is part of a TLS handshake, whose size says nothing about the conversation.
    is_in_handshake: bool,
    gate: Option<Arc<GateAttempt>>,
}

impl AllTurns {
    fn open(series: Arc<Series>, gate: Option<Arc<GateAttempt>>) -> Self {
        let mut counts = series.counts();
        counts.sample.connections += 1;
        counts.sample.open += 1;
        counts.past.get_or_insert_default().open();
        if gate.is_some() || counts.judged.is_some() {
            let judged = counts.judged.get_or_insert_default();
            judged.sample.connections += 1;
            judged.ends.open();
        }
        let began = counts.begin_wait();
        drop(counts);
        let (opened_at, lead) = (Instant::now(), Duration::ZERO);
        let wait = Some((began, opened_at));
        Self {
            series,
            opened_at,
            lead,
            wait,
            asked_at: opened_at,
            sent_at: opened_at,
            active_at: opened_at,
            received_at: None,
            end: ConnectionEnd::default(),
            unanswered: 0,
            unanswered_max: 0,
            backlog: None,
            is_closing: false,
            awaits_reply: false,
            alerter: None,
            is_in_handshake: false,
            gate,
        }
    }

    fn sent(&mut self, bytes: usize) {
        let mut counts = self.series.counts();
        counts.sample.sent += bytes as u64;
        let now = Instant::now();
        counts.note_pause(now - std::mem::replace(&mut self.active_at, now));
        self.sent_at = now;
        self.unanswered += 1;
        self.end.messages =
            self.end.messages.saturating_add(u8::from(self.end.unanswered_bytes == 0));
        self.alerter.take_if(|alerter| *alerter == Closer::Caller);
        self.end.unanswered_bytes = bytes as u64;
        if std::mem::take(&mut self.is_in_handshake) {
            self.end.received_bytes = 0;
        }
        if self.unanswered == 1 || bytes > PIPELINED_BYTES_MAX {
            self.asked_at = now;
        }
        if self.wait.is_some() && self.end.replies >= REPLIES_MIN && bytes <= PIPELINED_BYTES_MAX {
            counts.sample.pipelined += 1;
            if let Some(judged) = counts.judged.as_mut().filter(|_| self.has_stopped_replying()) {
                judged.end(Some((AttemptOutcome::Backlogged, 0)), None, self.gate.as_deref());
            }
            return;
        }
        if let Some(judged) = &mut counts.judged {
            self.gate.iter().filter(|_| self.wait.is_none()).for_each(|gate| gate.begin_exchange());
            judged.begin_wait(now, self.gate.as_deref());
        }
        end_wait(&mut counts, self.wait);
        self.wait = Some((counts.begin_wait(), now));
    }

    /// Returns whether a callee that has replied for longer than a handshake takes is far behind its habit.
    fn has_stopped_replying(&self) -> bool {
        self.unanswered > 4 * self.unanswered_max
            && self.wait.is_some_and(|(_, since)| {
                (since - self.opened_at).min(self.sent_at - since) >= HANGING
            })
    }

    fn received(&mut self, bytes: usize) {
        let mut counts = self.series.counts();
        counts.sample.received += bytes as u64;
        let now = Instant::now();
        counts.note_pause(now - std::mem::replace(&mut self.active_at, now));
        (self.end.unanswered_bytes, self.alerter) = (0, None);
        self.end.received_bytes += bytes as u64;
        self.received_at = Some(now);
        let requests = std::mem::take(&mut self.unanswered);
        let is_late = (requests > 1 || self.backlog.is_some())
            && Backlog::is_late(&mut self.backlog, self.asked_at.elapsed(), requests, bytes as u64);
        if self.wait.is_some() {
            self.unanswered_max = self.unanswered_max.max(requests);
            self.end.replies = self.end.replies.saturating_add(1);
            end_wait(&mut counts, self.wait.take());
            let waited = now - self.sent_at;
            let outcome = is_late.then_some((AttemptOutcome::Backlogged, 0));
            counts.end(outcome, Some(waited + std::mem::take(&mut self.lead)));
            if let Some(judged) = &mut counts.judged {
                judged.end(outcome, Some(waited), self.gate.as_deref());
            }
        }
    }

    /// Notes a TLS alert `from` one side. For the end, an alert is a close and no message.
    fn alert(&mut self, bytes: usize, from: Closer) {
        let (mut end, first) = (self.end, self.alerter);
        if from == Closer::Caller {
            self.note_leaving();
            self.sent(bytes);
        } else {
            self.received(bytes);
        }
        end.replies = self.end.replies;
        (self.end, self.alerter) = (end, first.or((!self.is_closing).then_some(from)));
    }

    fn count_silence(&self, is_by_caller: bool) {
        let Some(silence) = self.received_at.map(|at| at.elapsed()) else { return };
        let Counts { past, judged, .. } = &mut *self.series.counts();
        past.iter_mut().for_each(|past| past.close(silence, is_by_caller));
        judged.iter_mut().for_each(|judged| judged.ends.close(silence, is_by_caller));
    }

    fn note_leaving(&mut self) {
        self.awaits_reply |= self.end.unanswered_bytes > 0
            && (self.end.messages == 1 || self.sent_at.elapsed() >= GAVE_UP_AFTER);
    }

    fn close(&mut self, closer: Closer) {
        if std::mem::replace(&mut self.is_closing, true) {
            return;
        }
        self.end.is_by_instance = closer != Closer::Caller;
        self.end.is_reset = closer == Closer::CalleeReset;
        self.note_leaving();
        self.count_silence(closer == Closer::Caller && self.opened_at.elapsed() < POOLED_AFTER);
        let is_early = self.opened_at.elapsed() < EARLY;
        let waited = self.wait.map(|_| self.sent_at.elapsed());
        let (outcome, time) = match (closer, waited) {
            (Closer::Caller, Some(waited)) if waited >= GAVE_UP_AFTER => {
                (AttemptOutcome::Abandoned, Some(waited))
            }
            (Closer::Caller, None) if is_early && self.end.replies > 0 => {
                (AttemptOutcome::ShortLived, None)
            }
            (Closer::Callee | Closer::CalleeReset, _) if is_early => {
                (AttemptOutcome::ClosedEarly, None)
            }
            (Closer::Callee, Some(_)) | (Closer::CalleeReset, _) => (AttemptOutcome::Dropped, None),
            (Closer::Caller | Closer::Callee, _) => return,
        };
        let mut counts = self.series.counts();
        end_wait(&mut counts, self.wait.take());
        counts.end(Some((outcome, 0)), time);
        // After a reply, chance decides which side closes first.
        let outcome = match (closer, is_early && self.end.replies > 0) {
            (Closer::Callee, true) => (AttemptOutcome::ShortLived, 0),
            (Closer::CalleeReset, true) => AttemptOutcome::RESET_AFTER_REPLY,
            _ => (outcome, 0),
        };
        if let Some(judged) = &mut counts.judged {
            judged.end(Some(outcome), time, self.gate.as_deref());
        }
    }
}

impl Drop for AllTurns {
    fn drop(&mut self) {
        let mut counts = self.series.counts();
        end_wait(&mut counts, self.wait);
        counts.sample.open -= 1;
        let mut end = self.end;
        end.is_by_instance |= self.awaits_reply || self.alerter == Some(Closer::Callee);
        counts.past.iter_mut().for_each(|past| past.record(end));
        // No TCP exchange has this outcome, so the sessions' ends are counted apart.
        let admits = |gate: &GateAttempt| gate.admits(Some(AttemptOutcome::Unknown), None);
        if let Some(judged) = &mut counts.judged
            && (!end.is_by_instance || self.gate.as_deref().is_none_or(admits))
        {
            judged.ends.record(end);
        }
    }
}

fn end_wait(counts: &mut Counts, wait: Option<(Period, Instant)>) {
    if let Some((period, began)) = wait {
        counts.end_wait(period);
        counts.judged.iter_mut().for_each(|judged| judged.end_wait(began));
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::rollout::ConnectionEnds;

    use super::*;
    use crate::exchanges::{ExchangeLabels, ExchangeTable, PAST_PERIODS_MAX};

    #[test]
    fn callee_has_stopped_replying_only_if_it_used_to_keep_up() {
        for (replied_for, batch, expected) in [(30, 1, true), (1, 1, false), (30, 50, false)] {
            let series =
                ExchangeTable::default().series(ExchangeLabels::of_connection("web", "db"));
            let mut turns = AllTurns::open(series, None);
            for _ in 0..20 {
                (0..batch).for_each(|_| turns.sent(30));
                turns.received(5);
            }
            (0..50).for_each(|_| turns.sent(30));
            let since = turns.opened_at + Duration::from_secs(replied_for);
            turns.wait = turns.wait.map(|(period, _)| (period, since));
            turns.sent_at = since + HANGING;
            assert_eq!(
                turns.has_stopped_replying(),
                expected,
                "{replied_for} s, {batch} at a time"
            );
        }
    }

    #[test]
    fn end_is_judged_by_the_messages_and_outlasts_idle_periods() {
        use AttemptOutcome::{Abandoned, ClosedEarly, ShortLived};
        let (short, early) = (Some((ShortLived, 0)), Some((ClosedEarly, 0)));
        // The caller writes (>) or closes (c), and the callee writes (<), closes (x) or resets (r).
        // The caller waits (w) or sends a TLS alert (a), or the callee does (A).
        // Then the outcome, the messages, the replies, the unanswered bytes and who has ended it.
        for (events, outcome, messages, replies, unanswered, is_by_instance) in [
            ("<>x", short, 1, 1, 5, true),
            ("<x>", short, 1, 1, 5, true),
            ("<><>x", short, 2, 2, 5, true),
            ("><<>>x", short, 2, 1, 5, true),
            ("><>cx", None, 2, 1, 5, false),
            ("><x", short, 1, 1, 0, true),
            ("><cx", short, 1, 1, 0, false),
            (">c<x", None, 1, 1, 0, true),
            (">cx", None, 1, 0, 5, true),
            ("><>wc", Some((Abandoned, 0)), 2, 1, 5, true),
            ("><>Aac", None, 2, 2, 5, true),
            ("><>Ax", short, 2, 2, 5, true),
            ("><aAc", short, 1, 2, 0, false),
            ("><>wac", None, 2, 1, 5, true),
            (">x", early, 1, 0, 5, true),
            (">r", early, 1, 0, 5, true),
            ("><r", Some(AttemptOutcome::RESET_AFTER_REPLY), 1, 1, 0, true),
        ] {
            let table = ExchangeTable::default();
            let series = || table.series(ExchangeLabels::of_connection("web", "db"));
            series().counts().judged.get_or_insert_default();
            let mut turns = AllTurns::open(series(), None);
            turns.opened_at += Duration::from_secs(60);
            for event in events.chars() {
                match event {
                    '>' => turns.sent(5),
                    '<' => turns.received(7),
                    'c' => turns.close(Closer::Caller),
                    'a' => turns.alert(24, Closer::Caller),
                    'A' => turns.alert(24, Closer::Callee),
                    'w' => {}
                    'x' => turns.close(Closer::Callee),
                    _ => turns.close(Closer::CalleeReset),
                }
                turns.received_at = turns.received_at.map(|_| turns.opened_at);
                let long_ago = Instant::now().checked_sub(GAVE_UP_AFTER).unwrap();
                turns.sent_at = if event == 'w' { long_ago } else { turns.opened_at };
            }
            drop(turns);
            let (mut end, mut expected) = (ConnectionEnd::default(), ConnectionEnds::default());
            (end.messages, end.replies, end.unanswered_bytes) = (messages, replies, unanswered);
            (end.is_by_instance, end.is_reset) = (is_by_instance, events.contains('r'));
            end.received_bytes = 7 * events.matches('<').count() as u64;
            expected.open();
            expected.record(end);
            let judged = series().counts().judged.take().unwrap();
            let outcomes = judged.sample.outcomes.iter().map(|it| (it.outcome, it.code));
            assert_eq!(Vec::from_iter(outcomes), Vec::from_iter(outcome), "{events}");
            assert_eq!(judged.ends, expected, "{events}");
            (0..PAST_PERIODS_MAX).for_each(|_| drop(table.take()));
            assert_eq!(series().counts().past.as_deref(), Some(&expected), "{events}");
            table.take();
            assert_eq!(series().counts().past, None, "{events}");
        }
    }

    #[test]
    fn silence_is_counted_before_a_hung_callee_closes() {
        let series = ExchangeTable::default().series(ExchangeLabels::of_connection("web", "db"));
        let (mut turns, silence) = (AllTurns::open(series.clone(), None), Duration::from_secs(2));
        turns.received(5);
        turns.received_at = Instant::now().checked_sub(silence);
        turns.close(Closer::Caller);
        let mut expected = ConnectionEnds::default();
        expected.open();
        expected.close(silence, true);
        assert_eq!(series.counts().past.as_deref(), Some(&expected));
    }

    #[test]
    fn tls_handshake_does_not_count_as_received() {
        let series = ExchangeTable::default().series(ExchangeLabels::of_connection("web", "db"));
        let mut timer = TurnTimer::open(series, None);
        for (first, bytes) in [(TLS_HANDSHAKE, 5_000), ([23, 3, 3], 300), ([23, 3, 3], 40)] {
            timer.sent(100);
            timer.received_from(&first, bytes);
        }
        assert!(matches!(&timer.0, Turns::All(all) if all.end.received_bytes == 340));
    }

    #[test]
    fn only_a_whole_record_of_an_alert_is_one() {
        let record = |kind, size: u8| [vec![kind, 3, 3, 0, size], vec![0; size.into()]].concat();
        assert!([record(21, 2), record(21, 26), record(23, 19)].iter().all(|it| is_tls_alert(it)));
        let others = [record(23, 20), record(22, 19), record(23, 19).repeat(2), vec![21, 3]];
        assert!(!others.iter().any(|it| is_tls_alert(it)));
    }

    #[test]
    fn pipelined_requests_keep_waiting_but_uploads_and_one_way_streams_do_not() {
        for (replies, bytes, waiting) in [(20, 30, 1), (20, 16_384, 0), (2, 30, 0)] {
            let table = ExchangeTable::default();
            let series = table.series(ExchangeLabels::of_connection("web", "db"));
            let mut timer = TurnTimer::open(series, None);
            for _ in 0..replies {
                timer.sent(30);
                timer.received_from(b"hello", 5);
            }
            timer.sent(bytes);
            table.take();
            timer.sent(bytes);
            assert_eq!(table.take()[0].1.waiting, waiting, "{replies} replies, {bytes} bytes");
        }
    }
}
