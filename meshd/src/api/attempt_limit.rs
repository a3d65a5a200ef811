//! Per-minute API rate limits on join token guesses and on certificate issuance.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Instant;

use mesh_net::fair_pool::FairPool;
use mesh_net::peer::network;
use mesh_sys::sync::Unpoisoned;

use super::caller_key::CallerKey;
use super::error::{Failure, FailureKind};

const GUESSES_MAX: usize = 10;
const GUESSES_TOTAL_MAX: usize = 100;
const SIGN_INS_MAX: usize = 600;
pub(super) const ISSUES_MAX: usize = 60;
pub(super) const ANONYMOUS_WATCHES_MAX: usize = 256;

/// The API rate limits of one server. State kind: *ephemeral*.
#[derive(Debug)]
pub(crate) struct Budgets {
    started_at: Instant,
    guesses: Mutex<MinuteCounters<IpAddr>>,
    issues: Mutex<MinuteCounters<String>>,
    sign_ins: Mutex<MinuteCounters<String>>,
    /// Limits blocking queries from unauthenticated clients, so that they cannot use up the slots
    /// of all clients. When it is full, the client that has the most gives one up.
    pub(super) anonymous_watches: FairPool<CallerKey>,
}

impl Budgets {
    pub(crate) fn new() -> Self {
        Self {
            started_at: Instant::now(),
            guesses: Mutex::new(MinuteCounters::new(GUESSES_MAX, GUESSES_TOTAL_MAX)),
            issues: Mutex::new(MinuteCounters::new(ISSUES_MAX, usize::MAX)),
            sign_ins: Mutex::new(MinuteCounters::new(SIGN_INS_MAX, usize::MAX)),
            anonymous_watches: FairPool::new("anonymous blocking queries", ANONYMOUS_WATCHES_MAX),
        }
    }

    /// Counts an attempt from `address` with a secret that is not known to be correct. The attempt
    /// is counted before it runs, because concurrent attempts would otherwise all pass.
    /// `refund_guess` undoes the count.
    ///
    /// # Errors
    /// 429 after ten failed attempts from one address, or a hundred in total, within a minute.
    pub(super) fn take_guess(&self, address: IpAddr) -> Result<(), Failure> {
        let (now, mut guesses) = (self.minute(), self.guesses.lock().unpoisoned());
        guesses.roll(now);
        let address = network(address);
        if !guesses.is_below_limit(&address, 0) || guesses.total >= guesses.total_max {
            return Err(self.retry_next_minute(too_many_attempts()));
        }
        guesses.count(address);
        Ok(())
    }

    /// Refunds an attempt from `address` that turned out not to be a guess.
    pub(super) fn refund_guess(&self, address: IpAddr) {
        let (now, mut guesses) = (self.minute(), self.guesses.lock().unpoisoned());
        guesses.roll(now);
        guesses.uncount(&network(address));
    }

    /// Checks that a client at `address` with a correct secret may use it. Guesses from other
    /// addresses do not lock it out.
    ///
    /// # Errors
    /// 429 after ten failed attempts from this address within a minute.
    pub(super) fn check_not_locked_out(&self, address: IpAddr) -> Result<(), Failure> {
        let (now, mut guesses) = (self.minute(), self.guesses.lock().unpoisoned());
        guesses.roll(now);
        match guesses.is_below_limit(&network(address), 0) {
            true => Ok(()),
            false => Err(self.retry_next_minute(too_many_attempts())),
        }
    }

    /// Counts a certificate issued to `subject` (such as `node web-7`), which hosts `hosted` instances.
    ///
    /// # Errors
    /// 429 above sixty per minute plus one per instance, because a starting host needs all of its
    /// certificates at once.
    pub(super) fn take_issue(&self, subject: &str, hosted: usize) -> Result<(), Failure> {
        let (now, mut issues) = (self.minute(), self.issues.lock().unpoisoned());
        issues.roll(now);
        if !issues.is_below_limit(subject, hosted) {
            let max = ISSUES_MAX + hosted;
            let text = format!("{subject} asked for over {max} certificates in a minute");
            return Err(self.retry_next_minute(Failure::new(
                FailureKind::TooManyRequests,
                "too_many_certificates",
                text,
            )));
        }
        issues.count(subject.to_owned());
        Ok(())
    }

    /// Counts a step of a sign-in by `who`, which is a network or a subject.
    ///
    /// # Errors
    /// 429 above 600 per minute.
    pub(super) fn take_sign_in(&self, who: String) -> Result<(), Failure> {
        let (now, mut sign_ins) = (self.minute(), self.sign_ins.lock().unpoisoned());
        sign_ins.roll(now);
        if !sign_ins.is_below_limit(&who, 0) {
            let text = format!("over {SIGN_INS_MAX} sign-ins in a minute: wait a minute");
            let failure = Failure::new(FailureKind::TooManyRequests, "too_many_attempts", text);
            return Err(self.retry_next_minute(failure));
        }
        sign_ins.count(who);
        Ok(())
    }

    /// Sets the retry delay of `failure` to the start of the next minute.
    fn retry_next_minute(&self, failure: Failure) -> Failure {
        failure.retry_after(60 - self.started_at.elapsed().as_secs() % 60)
    }

    fn minute(&self) -> u64 {
        self.started_at.elapsed().as_secs() / 60
    }
}

/// Per-key counters for a one-minute window. The number of keys is at most the number of counted
/// attempts.
#[derive(Debug)]
struct MinuteCounters<K> {
    minute: u64,
    counts: HashMap<K, usize>,
    total: usize,
    per_key_max: usize,
    total_max: usize,
}

impl<K: Eq + Hash> MinuteCounters<K> {
    fn new(per_key_max: usize, total_max: usize) -> Self {
        Self { minute: 0, counts: HashMap::new(), total: 0, per_key_max, total_max }
    }

    fn roll(&mut self, minute: u64) {
        if self.minute != minute {
            (self.minute, self.total) = (minute, 0);
            self.counts.clear();
        }
    }

    /// Returns whether `key` is below the per-key limit plus `extra`.
    fn is_below_limit<Q: Eq + Hash + ?Sized>(&self, key: &Q, extra: usize) -> bool
    where
        K: Borrow<Q>,
    {
        self.counts.get(key).copied().unwrap_or(0) < self.per_key_max + extra
    }

    fn count(&mut self, key: K) {
        *self.counts.entry(key).or_default() += 1;
        self.total += 1;
    }

    fn uncount(&mut self, key: &K) {
        if let Some(count) = self.counts.get_mut(key).filter(|count| **count > 0) {
            *count -= 1;
            self.total = self.total.saturating_sub(1);
        }
    }
}

fn too_many_attempts() -> Failure {
    let text = "too many failed attempts with join tokens: wait a minute";
    Failure::new(FailureKind::TooManyRequests, "too_many_attempts", text)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn guesses_are_limited_per_address_and_in_total() {
        let budgets = Budgets::new();
        let address = |last: u8| IpAddr::from([10, 0, 0, last]);
        // Guesses are counted when they start, so concurrent and sequential guesses have the same
        // limit.
        for attempt in 0..12 {
            assert_eq!(budgets.take_guess(address(0)).is_ok(), attempt < 10, "{attempt}");
        }
        budgets.refund_guess(address(0));
        assert!(budgets.take_guess(address(0)).is_ok());
        for other in 1..10 {
            (0..10).for_each(|_| budgets.take_guess(address(other)).unwrap());
        }
        assert!(budgets.take_guess(address(99)).is_err(), "over the total limit of 100");
        // Guesses from other addresses do not lock out a client with a valid token.
        assert!(budgets.check_not_locked_out(address(99)).is_ok());
        assert!(budgets.check_not_locked_out(address(1)).is_err());
        budgets.guesses.lock().unpoisoned().roll(7);
        assert!(budgets.guesses.lock().unpoisoned().is_below_limit(&address(0), 0));
    }

    #[test]
    fn certificate_limit_grows_with_hosted_instances() {
        let (budgets, node) = (Budgets::new(), "node web-7");
        for count in 0..200 {
            assert_eq!(budgets.take_issue(node, 100).is_ok(), count < 160, "{count}");
        }
    }

    #[test]
    fn addresses_of_one_host_share_a_key() {
        let pairs = [
            ("::ffff:10.0.0.1", "10.0.0.1", true),
            ("2001:db8::1", "2001:db8::ffff:1", true),
            ("2001:db8::1", "2001:db8:0:1::1", false),
        ];
        for (a, b, same) in pairs {
            let (a, b): (IpAddr, IpAddr) = (a.parse().unwrap(), b.parse().unwrap());
            assert_eq!(network(a) == network(b), same, "{a} {b}");
        }
    }
}
