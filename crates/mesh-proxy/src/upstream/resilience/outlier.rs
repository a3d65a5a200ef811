//! How one endpoint fares, as all workers see it.

use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use mesh_core::resource::Outlier;
use mesh_traffic::outlier::{Fault, Record, Seen, Standing};
use mesh_traffic::retry::Outcome;
use tokio::sync::Notify;

/// What was seen of an endpoint, and what follows from it.
#[derive(Debug, Default)]
pub(super) struct Watched {
    /// One of the constants below.
    standing: AtomicU8,
    /// What came of its trial: one of the constants below.
    trial: AtomicU8,
    // in a row
    server_errors: AtomicU32,
    gateway_errors: AtomicU32,
    unanswered: AtomicU32,
    /// Answers that began well and broke off ...
    cut: AtomicU32,
    /// ... or ended with a status of gRPC that says they failed.
    failed: AtomicU32,
    // since the keeper last looked
    calls: AtomicU32,
    good: AtomicU32,
    spoiled: AtomicU32,
    /// Of the keeper alone.
    record: Mutex<Record>,
}

/// It takes calls.
const IN: u8 = 0;
/// It takes none.
const OUT: u8 = 1;
/// It takes one.
const TRIAL: u8 = 2;

/// Nothing is known of its trial.
const OPEN: u8 = 0;
const PASSED: u8 = 1;
const FAILED: u8 = 2;

impl Watched {
    pub(super) fn is_out(&self) -> bool {
        self.standing.load(Ordering::Relaxed) == OUT
    }

    /// Until when, by the clock of its guards, and for what.
    pub(super) fn out(&self) -> Option<(u64, Option<Fault>)> {
        let record = *self.record.lock().unwrap_or_else(PoisonError::into_inner);
        match record.standing() {
            Standing::Out { until_ms } => Some((until_ms, record.fault())),
            Standing::In | Standing::Trial { .. } => None,
        }
    }

    /// What was seen since the last time.
    pub(super) fn take(&self) -> (Record, Seen) {
        let seen = Seen {
            server_errors: self
                .server_errors
                .load(Ordering::Relaxed)
                .max(self.failed.load(Ordering::Relaxed)),
            gateway_errors: self.gateway_errors.load(Ordering::Relaxed),
            // half an answer is none
            unanswered: self
                .unanswered
                .load(Ordering::Relaxed)
                .max(self.cut.load(Ordering::Relaxed)),
            calls: self.calls.swap(0, Ordering::Relaxed),
            good: self.good.swap(0, Ordering::Relaxed),
            spoiled: self.spoiled.swap(0, Ordering::Relaxed),
            trial: match self.trial.swap(OPEN, Ordering::Relaxed) {
                PASSED => Some(true),
                FAILED => Some(false),
                _ => None,
            },
        };
        (*self.record.lock().unwrap_or_else(PoisonError::into_inner), seen)
    }

    /// Puts `next` in force; says whether the endpoint takes no calls from now on.
    pub(super) fn put(&self, next: Record) -> bool {
        let mut record = self.record.lock().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::replace(&mut *record, next).standing();
        if before == next.standing() {
            return false;
        }
        // what brought it here counts no more
        self.forget();
        self.ended_well();
        let (standing, ejected) = match next.standing() {
            Standing::In => (IN, false),
            Standing::Out { .. } => (OUT, true),
            Standing::Trial { .. } => (TRIAL, false),
        };
        self.standing.store(standing, Ordering::Relaxed);
        ejected
    }

    /// An answer began well.
    fn forget(&self) {
        clear(&[&self.server_errors, &self.gateway_errors, &self.unanswered]);
    }

    /// An answer ended well.
    fn ended_well(&self) {
        clear(&[&self.cut, &self.failed]);
    }
}

/// Sets to 0 what is not: what many read should not be written for nothing.
fn clear(counts: &[&AtomicU32]) {
    let counts = counts.iter().filter(|count| count.load(Ordering::Relaxed) != 0);
    counts.for_each(|count| count.store(0, Ordering::Relaxed));
}

/// A call to an endpoint that is watched.
#[derive(Debug)]
pub(crate) struct Attempt {
    watched: Arc<Watched>,
    policy: Outlier,
    /// Whether the endpoint is judged by this one call.
    is_trial: bool,
    seen: Arc<Notify>,
}

impl Attempt {
    pub(super) fn new(watched: Arc<Watched>, policy: Outlier, seen: Arc<Notify>) -> Self {
        let relaxed = Ordering::Relaxed;
        let is_trial = watched.standing.compare_exchange(TRIAL, OUT, relaxed, relaxed).is_ok();
        Self { watched, policy, is_trial, seen }
    }

    /// The call's answer began, or none will. What is left of one that began well counts too.
    pub(crate) fn ended(self, outcome: Outcome) -> Option<Rest> {
        let rest = outcome.is_good().then(|| Rest(Some(Left::Judged(Arc::clone(&self.watched)))));
        self.count(outcome);
        rest
    }

    /// The call's answer began, and does not say yet whether the call went well. A trial passes by that:
    /// the first message of a stream may be long in coming.
    pub(crate) fn open(self) -> Option<Rest> {
        match self.is_trial {
            true => self.ended(GOOD),
            false => Some(Rest(Some(Left::Open(Box::new(self))))),
        }
    }

    fn count(self, outcome: Outcome) {
        let Self { watched, policy, is_trial, seen } = self;
        let good = outcome.is_good();
        if is_trial {
            watched.trial.store(if good { PASSED } else { FAILED }, Ordering::Relaxed);
            return seen.notify_one();
        }
        watched.calls.fetch_add(1, Ordering::Relaxed);
        if good {
            watched.good.fetch_add(1, Ordering::Relaxed);
            return watched.forget();
        }
        let reached = |count: &AtomicU32, limit: u32| {
            let now = count.fetch_add(1, Ordering::Relaxed).saturating_add(1);
            limit > 0 && now >= limit
        };
        let due = match outcome {
            Outcome::Unseen | Outcome::Crowded | Outcome::Broken | Outcome::TooSlow => {
                reached(&watched.unanswered, policy.consecutive_local)
            }
            Outcome::Answered(502..=504, _) | Outcome::Answered(_, Some(UNAVAILABLE)) => {
                let gateway = reached(&watched.gateway_errors, policy.consecutive_gateway);
                reached(&watched.server_errors, policy.consecutive_5xx) || gateway
            }
            Outcome::Answered(..) => {
                watched.gateway_errors.store(0, Ordering::Relaxed);
                reached(&watched.server_errors, policy.consecutive_5xx)
            }
        };
        if due {
            seen.notify_one();
        }
    }
}

/// The rest of an answer that began well. Dropped, it counts as whole: whoever leaves before its
/// end says nothing against the endpoint.
#[derive(Debug)]
pub(crate) struct Rest(Option<Left>);

#[derive(Debug)]
enum Left {
    /// Its first part says whether the call went well: a message of gRPC, or the status without one.
    Open(Box<Attempt>),
    /// It was counted as a good one.
    Judged(Arc<Watched>),
}

impl Rest {
    /// It was ended from here, and says nothing of the endpoint.
    pub(crate) fn forget(mut self) {
        self.0 = None;
    }

    /// A part of it passes, or it ends and `failed` so.
    pub(crate) fn see(&mut self, failed: Option<Outcome>) {
        match (&self.0, failed) {
            (Some(Left::Open(_)), _) | (Some(Left::Judged(_)), Some(_)) => {}
            (Some(Left::Judged(_)), None) | (None, _) => return,
        }
        match self.0.take() {
            Some(Left::Open(attempt)) => {
                *self = attempt.ended(failed.unwrap_or(GOOD)).unwrap_or(Self(None));
            }
            Some(Left::Judged(watched)) => {
                let kind = match failed {
                    Some(Outcome::Answered(..)) => &watched.failed,
                    Some(
                        Outcome::Unseen | Outcome::Crowded | Outcome::Broken | Outcome::TooSlow,
                    )
                    | None => &watched.cut,
                };
                kind.fetch_add(1, Ordering::Relaxed);
                // it was counted as a good one when it began
                watched.spoiled.fetch_add(1, Ordering::Relaxed);
            }
            None => {}
        }
    }
}

impl Drop for Rest {
    fn drop(&mut self) {
        match self.0.take() {
            Some(Left::Open(attempt)) => attempt.count(GOOD),
            Some(Left::Judged(watched)) => watched.ended_well(),
            None => {}
        }
    }
}

const GOOD: Outcome = Outcome::Answered(200, None);
/// The status of a gRPC call whose server is not there.
const UNAVAILABLE: u8 = 14;
