//! Per-caller limits on request rate and on waiting blocking queries, so that one runaway caller
//! cannot starve the others.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use mesh_core::limits::NODES_MAX;
use mesh_core::name::NodeName;
use mesh_core::trust::Principal;
use mesh_sys::sync::Unpoisoned;

use super::body_budget::BodyBudget;
use super::caller_key::CallerKey;
use super::error::{Failure, FailureKind};

/// The request burst allowed per caller, and the interval between requests beyond that.
const REQUESTS_AT_ONCE: u32 = 2_000;
const REQUEST_EVERY: Duration = Duration::from_millis(2);
/// The number of callers that the rate limiter tracks, which exceeds the limits on nodes and
/// connections.
const CALLERS_MAX: usize = 65_536;
/// The burst of never-used service names that one node may register, and the interval beyond that.
/// Each name takes an address permanently.
const NAMES_AT_ONCE: u32 = 1_024;
const NAME_EVERY: Duration = Duration::from_secs(60);
/// The maximum number of blocking queries per caller.
pub(super) const WATCHES_EACH_MAX: usize = 256;
pub(super) const WATCH_RETRY_SECONDS: u64 = 5;

/// The recent API usage of every caller on this server. State kind: *ephemeral*.
#[derive(Debug)]
pub(crate) struct CallerRateLimits {
    started_at: Instant,
    requests: Mutex<RequestRateLimiter>,
    names: Mutex<NewNameRateLimiter>,
    watches: Mutex<HashMap<CallerKey, usize>>,
    pub(super) bodies: BodyBudget,
    pub(super) kv_bodies: BodyBudget,
}

/// The theoretical arrival time per caller, as in the generic cell rate algorithm (ITU-T I.371). A
/// caller without an entry has made no recent requests.
#[derive(Debug, Default)]
struct RequestRateLimiter {
    arrival_times: HashMap<CallerKey, Duration>,
    /// The number of entries at which idle callers are swept.
    sweep_at: usize,
}

/// The theoretical arrival time per node for registering new service names. Works like
/// `RequestRateLimiter`.
#[derive(Debug, Default)]
struct NewNameRateLimiter(HashMap<NodeName, Duration>);

impl CallerRateLimits {
    pub(crate) fn new() -> Self {
        let (requests, names, watches, bodies, kv_bodies) = Default::default();
        Self { started_at: Instant::now(), requests, names, watches, bodies, kv_bodies }
    }

    /// Counts a request from `principal` at `address`.
    ///
    /// # Errors
    /// 429 with a retry delay, above a burst of `REQUESTS_AT_ONCE` and then one per
    /// `REQUEST_EVERY`.
    pub(super) fn take_request(
        &self, principal: &Principal, address: IpAddr,
    ) -> Result<(), Failure> {
        let now = self.started_at.elapsed();
        self.requests.lock().unpoisoned().take(CallerKey::of(principal, address), now).map_err(
            |wait| {
                let text =
                    format!("{principal} is sending too many requests: wait {} s", seconds(wait));
                Failure::new(FailureKind::TooManyRequests, "too_many_requests", text)
                    .retry_after(seconds(wait))
            },
        )
    }

    /// Acts as if `principal` had used up its request allowance for the next `duration`.
    #[cfg(test)]
    pub(super) fn exhaust(&self, principal: &Principal, address: IpAddr, duration: Duration) {
        let arrival_time = self.started_at.elapsed() + REQUEST_EVERY * REQUESTS_AT_ONCE + duration;
        self.requests
            .lock()
            .unpoisoned()
            .arrival_times
            .insert(CallerKey::of(principal, address), arrival_time);
    }

    /// Counts `count` new service names that `node` registers.
    ///
    /// # Errors
    /// 409 with a retry delay, above a burst of `NAMES_AT_ONCE` and then one per `NAME_EVERY`.
    pub(super) fn take_names(&self, node: &NodeName, count: u32) -> Result<(), Failure> {
        let now = self.started_at.elapsed();
        self.names.lock().unpoisoned().take(node, count, now).map_err(|wait| {
            let text = format!(
                "node {node} is registering new service names too fast ({count} in this request): wait {} s, or reuse existing names",
                seconds(wait)
            );
            Failure::new(FailureKind::Conflict, "too_many_names", text).retry_after(seconds(wait))
        })
    }

    /// Refunds the names that were counted for a registration that failed.
    pub(super) fn refund_names(&self, node: &NodeName, count: u32) {
        self.names.lock().unpoisoned().refund(node, count);
    }

    /// Reserves a blocking query slot for `principal` until the returned permit is dropped.
    ///
    /// # Errors
    /// 429 while `WATCHES_EACH_MAX` of its queries are waiting.
    pub(super) fn acquire_watch(
        &self, principal: &Principal, address: IpAddr,
    ) -> Result<WatchPermit<'_>, Failure> {
        let caller = CallerKey::of(principal, address);
        let mut watches = self.watches.lock().unpoisoned();
        let count = watches.entry(caller.clone()).or_default();
        if *count >= WATCHES_EACH_MAX {
            let text =
                format!("{principal} has {WATCHES_EACH_MAX} blocking queries waiting already");
            let failure = Failure::new(FailureKind::TooManyRequests, "too_many_watches", text);
            return Err(failure.retry_after(WATCH_RETRY_SECONDS));
        }
        *count += 1;
        Ok(WatchPermit { limits: self, caller })
    }
}

impl RequestRateLimiter {
    /// Counts a request from `caller` at `now`, or returns how long it has to wait.
    fn take(&mut self, caller: CallerKey, now: Duration) -> Result<(), Duration> {
        if self.arrival_times.len() >= self.sweep_at {
            self.arrival_times.retain(|_, arrival_time| *arrival_time > now);
            self.sweep_at = (2 * self.arrival_times.len()).clamp(1024, CALLERS_MAX);
        }
        let previous = self.arrival_times.get(&caller).copied();
        if previous.is_none() && self.arrival_times.len() >= CALLERS_MAX {
            return Err(REQUEST_EVERY);
        }
        let arrival_time = previous.unwrap_or(now).max(now) + REQUEST_EVERY;
        let burst_window = REQUEST_EVERY * REQUESTS_AT_ONCE;
        if arrival_time > now + burst_window {
            return Err(arrival_time - now - burst_window);
        }
        self.arrival_times.insert(caller, arrival_time);
        Ok(())
    }
}

impl NewNameRateLimiter {
    /// Counts `count` new names from `node` at `now`, or returns how long it has to wait.
    fn take(&mut self, node: &NodeName, count: u32, now: Duration) -> Result<(), Duration> {
        if count == 0 {
            return Ok(());
        }
        if self.0.len() >= NODES_MAX {
            self.0.retain(|_, arrival_time| *arrival_time > now);
        }
        let arrival_time = self.0.get(node).copied().unwrap_or(now).max(now) + NAME_EVERY * count;
        let burst_window = NAME_EVERY * NAMES_AT_ONCE;
        if arrival_time > now + burst_window {
            return Err(arrival_time - now - burst_window);
        }
        self.0.insert(node.clone(), arrival_time);
        Ok(())
    }

    fn refund(&mut self, node: &NodeName, count: u32) {
        if let Some(arrival_time) = self.0.get_mut(node) {
            *arrival_time = arrival_time.saturating_sub(NAME_EVERY * count);
        }
    }
}

/// A permit for one waiting blocking query.
#[derive(Debug)]
pub(super) struct WatchPermit<'a> {
    limits: &'a CallerRateLimits,
    caller: CallerKey,
}

impl Drop for WatchPermit<'_> {
    fn drop(&mut self) {
        let mut watches = self.limits.watches.lock().unpoisoned();
        if let Some(count) = watches.get_mut(&self.caller) {
            *count -= 1;
            if *count == 0 {
                watches.remove(&self.caller);
            }
        }
    }
}

/// Rounds up to whole seconds, at least one.
fn seconds(wait: Duration) -> u64 {
    wait.as_secs() + 1
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::trust::Role;

    use super::*;

    fn node(name: &str) -> CallerKey {
        CallerKey::Principal(format!("node:{name}"))
    }

    #[test]
    fn requests_allow_a_burst_then_a_steady_rate() {
        let (mut requests, mut now) = (RequestRateLimiter::default(), Duration::from_secs(7));
        for count in 0..REQUESTS_AT_ONCE {
            assert_eq!(requests.take(node("a"), now), Ok(()), "{count}");
        }
        assert_eq!(requests.take(node("a"), now), Err(REQUEST_EVERY));
        assert_eq!(requests.take(node("b"), now), Ok(()), "other callers are unaffected");
        now += REQUEST_EVERY;
        assert_eq!(requests.take(node("a"), now), Ok(()));
        assert_eq!(requests.take(node("a"), now), Err(REQUEST_EVERY));
        // After an idle period the full burst is available again, but no more.
        now += Duration::from_secs(3600);
        let passed = (0..2 * REQUESTS_AT_ONCE).filter(|_| requests.take(node("a"), now).is_ok());
        assert_eq!(passed.count(), REQUESTS_AT_ONCE as usize);
    }

    #[test]
    fn idle_callers_are_swept_and_entries_are_bounded() {
        let (mut requests, now) = (RequestRateLimiter::default(), Duration::from_secs(1));
        for count in 0..CALLERS_MAX {
            assert_eq!(requests.take(node(&count.to_string()), now), Ok(()), "{count}");
        }
        assert!(requests.take(node("one-more"), now).is_err());
        assert_eq!(requests.take(node("0"), now), Ok(()), "known callers are still served");
        let later = now + Duration::from_secs(3600);
        assert_eq!(requests.take(node("one-more"), later), Ok(()));
        assert_eq!(requests.arrival_times.len(), 1);
    }

    #[test]
    fn new_names_allow_a_burst_then_a_steady_rate() {
        let (mut names, mut now) = (NewNameRateLimiter::default(), Duration::from_secs(7));
        let (a, b) = ("a".parse().unwrap(), "b".parse().unwrap());
        assert_eq!(names.take(&a, NAMES_AT_ONCE, now), Ok(()));
        assert_eq!(names.take(&a, 0, now), Ok(()), "names that are known cost nothing");
        assert_eq!(names.take(&a, 1, now), Err(NAME_EVERY));
        assert_eq!(names.take(&b, 1, now), Ok(()), "other nodes are unaffected");
        now += NAME_EVERY;
        assert_eq!(names.take(&a, 2, now), Err(NAME_EVERY));
        assert_eq!(names.take(&a, 1, now), Ok(()));
        names.refund(&a, 1);
        assert_eq!(names.take(&a, 1, now), Ok(()), "the refunded name is available again");
    }

    #[test]
    fn blocking_queries_are_counted_by_caller() {
        let limits = CallerRateLimits::new();
        let (principal, home) = (Principal::Node("web-7".parse().unwrap()), [10, 0, 0, 1].into());
        let mut all: Vec<_> = (0..WATCHES_EACH_MAX)
            .map(|_| limits.acquire_watch(&principal, home).unwrap())
            .collect();
        let refused = limits.acquire_watch(&principal, home).unwrap_err();
        assert_eq!(
            (refused.kind, refused.code),
            (FailureKind::TooManyRequests, "too_many_watches")
        );
        assert!(refused.retry_after.is_some());
        assert!(limits.acquire_watch(&Principal::Anonymous, home).is_ok());
        all.pop();
        assert!(limits.acquire_watch(&principal, home).is_ok());
        all.clear();
        assert!(limits.watches.lock().unpoisoned().is_empty());
    }

    #[test]
    fn token_and_its_logins_are_one_caller() {
        let (home, token) = ([10, 0, 0, 1].into(), "t".parse().unwrap());
        let by_token = Principal::Token { id: "t".parse().unwrap(), role: Role::Admin };
        let name = "alice".parse().unwrap();
        let alice = Principal::Operator { name, token, role: Role::Admin };
        assert_eq!(CallerKey::of(&alice, home), CallerKey::of(&by_token, home));
    }

    #[test]
    fn anonymous_callers_are_keyed_by_network() {
        let of =
            |principal: &Principal, text: &str| CallerKey::of(principal, text.parse().unwrap());
        let stranger = Principal::Anonymous;
        assert_eq!(of(&stranger, "2001:db8::1"), of(&stranger, "2001:db8::2"));
        assert_ne!(of(&stranger, "10.0.0.1"), of(&stranger, "10.0.0.2"));
        let node = Principal::Node("web-7".parse().unwrap());
        assert_eq!(of(&node, "10.0.0.1"), of(&node, "10.0.0.2"));
    }
}
