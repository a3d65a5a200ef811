//! [`Rates`]: how often each caller may ask, and how many blocking queries may wait for it, so that
//! one that runs wild takes nothing from the others.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use mesh_core::limits::NODES_MAX;
use mesh_core::name::NodeName;
use mesh_core::trust::Principal;

use super::attempt_limit::canonical;
use super::error::{Failure, Kind};

/// Requests that one caller may make at once, and how often beyond that.
const REQUESTS_AT_ONCE: u32 = 2_000;
const REQUEST_EVERY: Duration = Duration::from_millis(2);
/// Callers whose requests are counted at once: more than there may be nodes and connections.
const CALLERS_MAX: usize = 65_536;
/// Services of names that were never used before, which one node may bring at once, and how often
/// beyond that: each takes an address for good.
const NAMES_AT_ONCE: u32 = 1_024;
const NAME_EVERY: Duration = Duration::from_secs(60);
/// Blocking queries of one caller.
pub(super) const WATCHES_EACH_MAX: usize = 256;
pub(super) const WATCH_RETRY_SECONDS: u64 = 5;

/// Who counts as one caller: a principal, or the network of somebody unknown.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Who {
    Known(String),
    Network(IpAddr),
}

impl Who {
    fn of(by: &Principal, address: IpAddr) -> Self {
        match by {
            Principal::Anonymous => Self::Network(canonical(address)),
            Principal::Server(_)
            | Principal::Node(_)
            | Principal::ExpiredNode(_)
            | Principal::Service(_) => Self::Known(by.to_string()),
            // whoever logs in by many names has no more than its token
            Principal::Token { id: token, .. } | Principal::Operator { token, .. } => {
                Self::Known(format!("token:{token}"))
            }
        }
    }
}

/// What every caller has asked of this server lately. State kind: *ephemeral*.
#[derive(Debug)]
pub(crate) struct Rates {
    begin: Instant,
    requests: Mutex<Requests>,
    names: Mutex<Names>,
    watches: Mutex<HashMap<Who, usize>>,
}

/// By caller: when its requests so far would be over if they came evenly (the generic cell rate
/// algorithm of ITU-T I.371). Who is not there has asked nothing for a while.
#[derive(Debug, Default)]
struct Requests {
    over: HashMap<Who, Duration>,
    /// How many callers there are before those of the past are forgotten.
    sweep_at: usize,
}

/// By node: when the new names that it brought would be over if they came evenly, as [`Requests`].
#[derive(Debug, Default)]
struct Names(HashMap<NodeName, Duration>);

impl Rates {
    pub(crate) fn new() -> Self {
        let (requests, names, watches) = Default::default();
        Self { begin: Instant::now(), requests, names, watches }
    }

    /// Counts a request of `by`, who calls from `address`.
    ///
    /// # Errors
    /// 429 with the time to wait, beyond [`REQUESTS_AT_ONCE`] and then one per [`REQUEST_EVERY`].
    pub(super) fn take_request(&self, by: &Principal, address: IpAddr) -> Result<(), Failure> {
        let now = self.begin.elapsed();
        lock(&self.requests).take(Who::of(by, address), now).map_err(|wait| {
            let text = format!("{by} asks too often: wait {} s", seconds(wait));
            Failure::new(Kind::TooMany, "too_many_requests", text).retry_after(seconds(wait))
        })
    }

    /// As if `by` had used up all that it may ask for `time` to come.
    #[cfg(test)]
    pub(super) fn exhaust(&self, by: &Principal, address: IpAddr, time: Duration) {
        let over = self.begin.elapsed() + REQUEST_EVERY * REQUESTS_AT_ONCE + time;
        lock(&self.requests).over.insert(Who::of(by, address), over);
    }

    /// Counts `count` services of new names that `node` registers.
    ///
    /// # Errors
    /// 409 with the time to wait, beyond [`NAMES_AT_ONCE`] and then one per [`NAME_EVERY`].
    pub(super) fn take_names(&self, node: &NodeName, count: u32) -> Result<(), Failure> {
        let now = self.begin.elapsed();
        lock(&self.names).take(node, count, now).map_err(|wait| {
            let text = format!(
                "node {node} registers {count} services of new names, after many others: wait {} s, \
                 or take names that were used before",
                seconds(wait)
            );
            Failure::new(Kind::Conflict, "too_many_names", text).retry_after(seconds(wait))
        })
    }

    /// Takes back what was counted for a registration that came to nothing.
    pub(super) fn return_names(&self, node: &NodeName, count: u32) {
        lock(&self.names).put_back(node, count);
    }

    /// Room for a blocking query of `by`, until what is returned is dropped.
    ///
    /// # Errors
    /// 429 while [`WATCHES_EACH_MAX`] of its queries wait.
    pub(super) fn watch(&self, by: &Principal, address: IpAddr) -> Result<Watching<'_>, Failure> {
        let who = Who::of(by, address);
        let mut watches = lock(&self.watches);
        let count = watches.entry(who.clone()).or_default();
        if *count >= WATCHES_EACH_MAX {
            let text = format!("{by} has {WATCHES_EACH_MAX} blocking queries waiting already");
            let failure = Failure::new(Kind::TooMany, "too_many_watches", text);
            return Err(failure.retry_after(WATCH_RETRY_SECONDS));
        }
        *count += 1;
        Ok(Watching { rates: self, who })
    }
}

impl Requests {
    /// How long `who` has to wait, if it may not ask at `now`.
    fn take(&mut self, who: Who, now: Duration) -> Result<(), Duration> {
        if self.over.len() >= self.sweep_at {
            self.over.retain(|_, over| *over > now);
            self.sweep_at = (2 * self.over.len()).clamp(1024, CALLERS_MAX);
        }
        let known = self.over.get(&who).copied();
        if known.is_none() && self.over.len() >= CALLERS_MAX {
            return Err(REQUEST_EVERY);
        }
        let over = known.unwrap_or(now).max(now) + REQUEST_EVERY;
        let ahead = REQUEST_EVERY * REQUESTS_AT_ONCE;
        if over > now + ahead {
            return Err(over - now - ahead);
        }
        self.over.insert(who, over);
        Ok(())
    }
}

impl Names {
    /// How long `node` has to wait, if it may not bring `count` at `now`.
    fn take(&mut self, node: &NodeName, count: u32, now: Duration) -> Result<(), Duration> {
        if count == 0 {
            return Ok(());
        }
        if self.0.len() >= NODES_MAX {
            self.0.retain(|_, over| *over > now);
        }
        let over = self.0.get(node).copied().unwrap_or(now).max(now) + NAME_EVERY * count;
        let ahead = NAME_EVERY * NAMES_AT_ONCE;
        if over > now + ahead {
            return Err(over - now - ahead);
        }
        self.0.insert(node.clone(), over);
        Ok(())
    }

    fn put_back(&mut self, node: &NodeName, count: u32) {
        if let Some(over) = self.0.get_mut(node) {
            *over = over.saturating_sub(NAME_EVERY * count);
        }
    }
}

/// A blocking query that waits.
#[derive(Debug)]
pub(super) struct Watching<'a> {
    rates: &'a Rates,
    who: Who,
}

impl Drop for Watching<'_> {
    fn drop(&mut self) {
        let mut watches = lock(&self.rates.watches);
        if let Some(count) = watches.get_mut(&self.who) {
            *count -= 1;
            if *count == 0 {
                watches.remove(&self.who);
            }
        }
    }
}

/// Whole seconds, at least one.
fn seconds(wait: Duration) -> u64 {
    wait.as_secs() + 1
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::trust::Role;

    use super::*;

    fn node(name: &str) -> Who {
        Who::Known(format!("node:{name}"))
    }

    #[test]
    fn a_caller_has_so_many_at_once_and_then_one_at_a_time() {
        let (mut requests, mut now) = (Requests::default(), Duration::from_secs(7));
        for count in 0..REQUESTS_AT_ONCE {
            assert_eq!(requests.take(node("a"), now), Ok(()), "{count}");
        }
        assert_eq!(requests.take(node("a"), now), Err(REQUEST_EVERY));
        assert_eq!(requests.take(node("b"), now), Ok(()), "another is not touched");
        now += REQUEST_EVERY;
        assert_eq!(requests.take(node("a"), now), Ok(()));
        assert_eq!(requests.take(node("a"), now), Err(REQUEST_EVERY));
        // whoever rests has all of it again, and no more
        now += Duration::from_secs(3600);
        let passed = (0..2 * REQUESTS_AT_ONCE).filter(|_| requests.take(node("a"), now).is_ok());
        assert_eq!(passed.count(), REQUESTS_AT_ONCE as usize);
    }

    #[test]
    fn callers_of_the_past_are_forgotten_and_their_number_is_bounded() {
        let (mut requests, now) = (Requests::default(), Duration::from_secs(1));
        for count in 0..CALLERS_MAX {
            assert_eq!(requests.take(node(&count.to_string()), now), Ok(()), "{count}");
        }
        assert!(requests.take(node("one-more"), now).is_err());
        assert_eq!(requests.take(node("0"), now), Ok(()), "who is known may go on");
        let later = now + Duration::from_secs(3600);
        assert_eq!(requests.take(node("one-more"), later), Ok(()));
        assert_eq!(requests.over.len(), 1);
    }

    #[test]
    fn a_node_brings_so_many_new_names_and_then_one_at_a_time() {
        let (mut names, mut now) = (Names::default(), Duration::from_secs(7));
        let (a, b) = ("a".parse().unwrap(), "b".parse().unwrap());
        assert_eq!(names.take(&a, NAMES_AT_ONCE, now), Ok(()));
        assert_eq!(names.take(&a, 0, now), Ok(()), "names that are known cost nothing");
        assert_eq!(names.take(&a, 1, now), Err(NAME_EVERY));
        assert_eq!(names.take(&b, 1, now), Ok(()), "another is not touched");
        now += NAME_EVERY;
        assert_eq!(names.take(&a, 2, now), Err(NAME_EVERY));
        assert_eq!(names.take(&a, 1, now), Ok(()));
        names.put_back(&a, 1);
        assert_eq!(names.take(&a, 1, now), Ok(()), "the other one came to nothing");
    }

    #[test]
    fn blocking_queries_are_counted_by_caller() {
        let rates = Rates::new();
        let (by, home) = (Principal::Node("web-7".parse().unwrap()), [10, 0, 0, 1].into());
        let mut all: Vec<_> =
            (0..WATCHES_EACH_MAX).map(|_| rates.watch(&by, home).unwrap()).collect();
        let refused = rates.watch(&by, home).unwrap_err();
        assert_eq!((refused.kind, refused.code), (Kind::TooMany, "too_many_watches"));
        assert!(refused.retry_after.is_some());
        assert!(rates.watch(&Principal::Anonymous, home).is_ok());
        all.pop();
        assert!(rates.watch(&by, home).is_ok());
        all.clear();
        assert!(lock(&rates.watches).is_empty());
    }

    #[test]
    fn a_token_and_all_who_logged_in_by_it_are_one_caller() {
        let (home, token) = ([10, 0, 0, 1].into(), "t".parse().unwrap());
        let by_token = Principal::Token { id: "t".parse().unwrap(), role: Role::Admin };
        let name = "alice".parse().unwrap();
        let alice = Principal::Operator { name, token, role: Role::Admin };
        assert_eq!(Who::of(&alice, home), Who::of(&by_token, home));
    }

    #[test]
    fn strangers_are_told_apart_by_their_network() {
        let of = |by: &Principal, text: &str| Who::of(by, text.parse().unwrap());
        let stranger = Principal::Anonymous;
        assert_eq!(of(&stranger, "2001:db8::1"), of(&stranger, "2001:db8::2"));
        assert_ne!(of(&stranger, "10.0.0.1"), of(&stranger, "10.0.0.2"));
        let node = Principal::Node("web-7".parse().unwrap());
        assert_eq!(of(&node, "10.0.0.1"), of(&node, "10.0.0.2"));
    }
}
