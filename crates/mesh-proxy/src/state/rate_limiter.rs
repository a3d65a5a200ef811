//! The host-wide rate limiter for this host's services. All workers share its counters.
//!
//! State kind: *ephemeral*. A global limit is enforced with the quota that the servers lease to
//! this host, and `report` and `apply_quotas` are the agent's side of that protocol. Until it has a
//! quota, the host assumes an equal share. The hosts together may briefly exceed the limit, but no
//! request is rejected because a limit is new.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Instant;

use hashbrown::HashMap;
use mesh_core::api::RateLimitState;
use mesh_core::limits::{LIMITS_PER_REPORT_MAX, SHARE_LEASE_MS};
use mesh_core::quota::{Demand, WHOLE};
use mesh_core::resource::{CompiledLimit, LimitId, LimitScope, OnLoss};
use mesh_core::snapshot::ProxySnapshot;
use mesh_core::stream::{Demands1, Shares1};
use mesh_sys::sync::Unpoisoned;
use mesh_traffic::token_bucket::{BucketConfig, BucketEmpty, Buckets};

/// How long to wait for the response to a report before sending another, in nanoseconds.
const REPORT_WAIT_NS: u64 = 2_000_000_000;

/// The counters of all rate limits on this host.
#[derive(Debug)]
pub struct Limiter {
    started_at: Instant,
    hasher: RandomState,
    states: RwLock<HashMap<LimitId, Arc<Mutex<LimitState>>>>,
    last_report: Mutex<LastReport>,
}

#[derive(Debug)]
struct LimitState {
    buckets: Buckets,
    /// The number of requests since the last report.
    requests: u32,
    quota: Option<LeasedQuota>,
    /// The time after which the servers count as unreachable, unless one responds.
    unreachable_at_ns: u64,
}

/// This host's quota of a global limit, and when its lease expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LeasedQuota {
    part: u32,
    until_ns: u64,
}

#[derive(Debug, Default)]
struct LastReport {
    number: u64,
    sent_ns: u64,
    /// Whether the report is still waiting for a response.
    pending: bool,
}

/// The fraction of a limit that applies on this host.
#[derive(Clone, Copy, Debug, PartialEq)]
enum LocalQuota {
    Fraction(f64),
    Unlimited,
    Denied,
}

/// The result of counting an allowed request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LimitGrant {
    /// The bucket key, from `Limiter::key`.
    pub(crate) key: u64,
    /// The remaining burst capacity.
    pub(crate) remaining: f64,
    /// The effective rate and burst on this host.
    pub(crate) bucket_config: BucketConfig,
}

impl Limiter {
    /// Creates an empty limiter. Report numbers are derived from `generation`, which increases with
    /// each agent process.
    pub fn new(generation: u64) -> Arc<Self> {
        // Generations follow the clock in milliseconds. No process sends 2^20 reports per
        // millisecond of its lifetime, and overflow is centuries away.
        let last = LastReport { number: generation << 20, ..LastReport::default() };
        Arc::new(Self {
            started_at: Instant::now(),
            hasher: RandomState::new(),
            states: RwLock::default(),
            last_report: Mutex::new(last),
        })
    }

    /// Returns the bucket key for requests with the same `parts`. The hash is keyed, so clients
    /// cannot construct collisions.
    pub fn key(&self, parts: impl std::hash::Hash) -> u64 {
        self.hasher.hash_one(parts)
    }

    /// Counts a request with `key`. `hosts` returns the number of hosts that run the service.
    ///
    /// # Errors
    /// Fails if the request exceeds the limit.
    pub fn take(
        &self, limit: &CompiledLimit, key: u64, hosts: impl Fn() -> usize,
    ) -> Result<LimitGrant, BucketEmpty> {
        let now = self.now_ns();
        let state = self.state_for(&limit.id);
        let mut state = state.lock().unpoisoned();
        state.requests = state.requests.saturating_add(1);
        let full =
            BucketConfig { per_second: limit.rate.per_second(), burst: f64::from(limit.burst) };
        let bucket_config =
            match local_quota(limit.scope, state.quota, (now, state.unreachable_at_ns), hosts) {
                LocalQuota::Fraction(part) => full.part(part),
                LocalQuota::Unlimited => {
                    return Ok(LimitGrant { key, remaining: full.burst, bucket_config: full });
                }
                LocalQuota::Denied => return Err(BucketEmpty { wait: 1.0 }),
            };
        let remaining = state.buckets.take(key, bucket_config, now)?;
        Ok(LimitGrant { key, remaining, bucket_config })
    }

    /// Refunds a request that was not forwarded, because another limit rejected it or no instance
    /// was available.
    pub(crate) fn refund(&self, limit: &CompiledLimit, key: u64) {
        let state = self.state_for(&limit.id);
        let mut state = state.lock().unpoisoned();
        state.requests = state.requests.saturating_sub(1);
        state.buckets.give_back(key);
    }

    /// Returns the status of `limit` for display.
    pub(crate) fn limit_status(&self, limit: &CompiledLimit) -> RateLimitState {
        let state = self.state_for(&limit.id);
        let state = state.lock().unpoisoned();
        let share = state.quota.filter(|_| matches!(limit.scope, LimitScope::Mesh(_)));
        let now = self.now_ns();
        RateLimitState {
            id: limit.id.clone(),
            rate: limit.rate,
            share: share.map(|share| share.part),
            leased: limit.scope == LimitScope::Host || share.is_some_and(|s| now < s.until_ns),
            keys: state.buckets.len() as u64,
        }
    }

    /// Removes the limits that `snapshot` no longer has, and starts tracking its global limits.
    pub fn reconcile(&self, snapshot: &ProxySnapshot) {
        let has = |id: &LimitId| {
            let access = snapshot.rules(&id.service);
            access.is_some_and(|access| access.limits.iter().any(|limit| limit.id == *id))
        };
        let mut states = self.states.write().unpoisoned();
        states.retain(|id, _| has(id));
        drop(states);
        // Create the state now, so that the servers' silence is measured from here and not from the
        // first request.
        for limit in global_limits(snapshot) {
            self.state_for(&limit.id);
        }
    }

    /// Resets for a new stream, because a report sent on the previous one will get no response.
    pub fn start(&self) {
        self.last_report.lock().unpoisoned().pending = false;
    }

    /// Returns the demand report for global limits, or `None` if there are none or the last report
    /// is still in flight.
    pub fn report(&self, snapshot: &ProxySnapshot) -> Option<Demands1> {
        let now = self.now_ns();
        let mut last = self.last_report.lock().unpoisoned();
        if last.pending && now.saturating_sub(last.sent_ns) < REPORT_WAIT_NS {
            return None;
        }
        let limits: BTreeMap<LimitId, Demand> = global_limits(snapshot)
            .take(LIMITS_PER_REPORT_MAX)
            .map(|limit| (limit.id.clone(), self.demand(&limit.id, now)))
            .collect();
        if limits.is_empty() {
            return None;
        }
        *last = LastReport { number: last.number + 1, sent_ns: now, pending: true };
        Some(Demands1 { number: last.number, limits })
    }

    fn demand(&self, id: &LimitId, now_ns: u64) -> Demand {
        let state = self.state_for(id);
        let mut state = state.lock().unpoisoned();
        let share = state.quota.filter(|share| now_ns < share.until_ns);
        let share = share.map_or(0, |share| share.part);
        Demand { share, calls: std::mem::take(&mut state.requests) }
    }

    /// Applies the quotas in the response to the last report. Responses to earlier reports are
    /// ignored, which the servers' quota allocation relies on.
    pub fn apply_quotas(&self, response: &Shares1) {
        let mut last = self.last_report.lock().unpoisoned();
        if !last.pending || response.number != last.number {
            return;
        }
        last.pending = false;
        let now = self.now_ns();
        let until_ns = last.sent_ns.saturating_add(response.lease_ms.saturating_mul(1_000_000));
        let state = self.states.read().unpoisoned();
        for (id, state) in state.iter() {
            let mut state = state.lock().unpoisoned();
            state.unreachable_at_ns = state.unreachable_at_ns.max(until_ns);
            // 0 means no quota yet, because other hosts must release theirs first. Once this host's
            // lease has expired, its old quota may have gone to them.
            state.quota = match response.shares.get(id).copied().filter(|part| *part > 0) {
                Some(part) => Some(LeasedQuota { part, until_ns }),
                None => state.quota.filter(|share| now < share.until_ns),
            };
        }
    }

    fn state_for(&self, id: &LimitId) -> Arc<Mutex<LimitState>> {
        let states = self.states.read().unpoisoned();
        if let Some(state) = states.get(id) {
            return Arc::clone(state);
        }
        drop(states);
        let mut states = self.states.write().unpoisoned();
        let unreachable_at_ns = self.now_ns().saturating_add(SHARE_LEASE_MS * 1_000_000);
        let new =
            LimitState { buckets: Buckets::default(), requests: 0, quota: None, unreachable_at_ns };
        Arc::clone(states.entry(id.clone()).or_insert_with(|| Arc::new(Mutex::new(new))))
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

/// Returns the limits in `snapshot` that servers divide among hosts.
fn global_limits(snapshot: &ProxySnapshot) -> impl Iterator<Item = &CompiledLimit> {
    let all = snapshot.all_rules().flat_map(|access| &access.limits);
    all.filter(|limit| matches!(limit.scope, LimitScope::Mesh(_)))
}

/// Returns the fraction of a limit that applies here. The servers count as unreachable from
/// `unreachable_at_ns`. Pure.
fn local_quota(
    scope: LimitScope, quota: Option<LeasedQuota>, (now_ns, unreachable_at_ns): (u64, u64),
    hosts: impl Fn() -> usize,
) -> LocalQuota {
    let LimitScope::Mesh(on_loss) = scope else { return LocalQuota::Fraction(1.0) };
    // Merely waiting for a quota does not count as losing the servers.
    let on_loss = if now_ns < unreachable_at_ns { OnLoss::Share } else { on_loss };
    let fraction =
        |quota: LeasedQuota| LocalQuota::Fraction(f64::from(quota.part) / f64::from(WHOLE));
    match (quota, on_loss) {
        (Some(quota), _) if now_ns < quota.until_ns => fraction(quota),
        (_, OnLoss::Open) => LocalQuota::Unlimited,
        (_, OnLoss::Closed) => LocalQuota::Denied,
        (Some(quota), OnLoss::Share) => fraction(quota),
        // Without any quota so far, assume that requests are spread evenly over the hosts.
        (None, OnLoss::Share) => LocalQuota::Fraction(1.0 / hosts().max(1) as f64),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use mesh_core::resource::ServiceAccess;

    use super::*;
    use crate::testing::empty;

    fn limit(name: &str, scope: LimitScope) -> CompiledLimit {
        CompiledLimit {
            id: format!("limit.orders/{name}").parse().unwrap(),
            rate: "100/h".parse().unwrap(),
            burst: 10,
            scope,
            key: Vec::new(),
            http: Vec::new(),
            origin: Default::default(),
            version: 1,
        }
    }

    fn snapshot(limits: Vec<CompiledLimit>) -> ProxySnapshot {
        let mut snapshot = empty();
        let service: mesh_core::name::ServiceName = "orders".parse().unwrap();
        let access = ServiceAccess {
            service: service.clone(),
            id: snapshot.host.service_id(&service),
            revision: snapshot.revision,
            protocol: None,
            mode: Default::default(),
            version: 1,
            path_allows: Default::default(),
            rules: Vec::new(),
            limits,
        };
        snapshot.access.insert(service, Arc::new(access));
        snapshot
    }

    /// Returns how many requests with `key` pass in a burst, on one of four hosts.
    fn passing(limiter: &Limiter, limit: &CompiledLimit, key: u64) -> usize {
        (0..50).take_while(|_| limiter.take(limit, key, || 4).is_ok()).count()
    }

    #[test]
    fn local_quota_follows_lease() {
        use OnLoss::{Closed, Open, Share as Last};
        let share = Some(LeasedQuota { part: 250_000, until_ns: 100 });
        let ended = Some(LeasedQuota { part: 250_000, until_ns: 50 });
        let cases = [
            (LimitScope::Host, None, 0, LocalQuota::Fraction(1.0)),
            (LimitScope::Mesh(Last), share, 99, LocalQuota::Fraction(0.25)),
            (LimitScope::Mesh(Open), share, 99, LocalQuota::Fraction(0.25)),
            (LimitScope::Mesh(Closed), share, 99, LocalQuota::Fraction(0.25)),
            (LimitScope::Mesh(Last), share, 100, LocalQuota::Fraction(0.25)),
            (LimitScope::Mesh(Open), share, 100, LocalQuota::Unlimited),
            (LimitScope::Mesh(Closed), share, 100, LocalQuota::Denied),
            (LimitScope::Mesh(Open), ended, 99, LocalQuota::Fraction(0.25)),
            (LimitScope::Mesh(Closed), ended, 99, LocalQuota::Fraction(0.25)),
            (LimitScope::Mesh(Last), None, 99, LocalQuota::Fraction(0.5)),
            (LimitScope::Mesh(Open), None, 99, LocalQuota::Fraction(0.5)),
            (LimitScope::Mesh(Closed), None, 99, LocalQuota::Fraction(0.5)),
            (LimitScope::Mesh(Last), None, 100, LocalQuota::Fraction(0.5)),
            (LimitScope::Mesh(Open), None, 100, LocalQuota::Unlimited),
            (LimitScope::Mesh(Closed), None, 100, LocalQuota::Denied),
        ];
        for (scope, share, now, want) in cases {
            let got = local_quota(scope, share, (now, 100), || 2);
            assert_eq!(got, want, "{scope:?} {share:?} at {now}");
        }
    }

    #[test]
    fn only_response_to_last_report_is_applied() {
        let shared = limit("api", LimitScope::Mesh(OnLoss::Closed));
        let limiter = Limiter::new(3);
        let snapshot = snapshot(vec![shared.clone(), limit("own", LimitScope::Host)]);
        assert_eq!(passing(&limiter, &shared, 1), 2, "no share yet: a quarter of the burst");
        let first = limiter.report(&snapshot).unwrap();
        assert_eq!(first.number, (3 << 20) + 1);
        let demand = Demand { share: 0, calls: 3 };
        assert_eq!(first.limits, BTreeMap::from([(shared.id.clone(), demand)]));
        assert_eq!(limiter.report(&snapshot), None, "one at a time");
        limiter.start();
        let second = limiter.report(&snapshot).unwrap();
        let answer = |number, part| Shares1 {
            number,
            lease_ms: 60_000,
            shares: BTreeMap::from([(shared.id.clone(), part)]),
        };
        limiter.apply_quotas(&answer(first.number, WHOLE));
        assert_eq!(passing(&limiter, &shared, 2), 2, "a later report is in flight");
        limiter.apply_quotas(&answer(second.number, 0));
        assert_eq!(
            passing(&limiter, &shared, 3),
            2,
            "other hosts have not released their quota yet"
        );
        let third = limiter.report(&snapshot).unwrap();
        limiter.apply_quotas(&answer(third.number, WHOLE / 2));
        assert_eq!(passing(&limiter, &shared, 4), 5, "half of the burst");
        limiter.apply_quotas(&answer(third.number, WHOLE));
        let fourth = limiter.report(&snapshot).unwrap();
        assert_eq!(fourth.limits[&shared.id], Demand { share: WHOLE / 2, calls: 6 });
    }

    #[test]
    fn expired_quota_is_dropped_when_servers_grant_none() {
        let shared = limit("api", LimitScope::Mesh(OnLoss::Closed));
        let snapshot = snapshot(vec![shared.clone()]);
        let none = BTreeMap::new();
        for answered in [none.clone(), BTreeMap::from([(shared.id.clone(), 0)])] {
            let limiter = Limiter::new(1);
            let answer = |lease_ms, shares| {
                let number = limiter.report(&snapshot).unwrap().number;
                limiter.apply_quotas(&Shares1 { number, lease_ms, shares });
            };
            answer(0, BTreeMap::from([(shared.id.clone(), WHOLE)]));
            assert_eq!(passing(&limiter, &shared, 1), 10, "servers are not lost yet");
            answer(60_000, answered);
            assert_eq!(passing(&limiter, &shared, 2), 2, "a quarter of the burst");
            answer(60_000, BTreeMap::from([(shared.id.clone(), WHOLE)]));
            answer(60_000, none.clone());
            assert_eq!(passing(&limiter, &shared, 3), 10, "its lease has not expired");
        }
    }

    #[test]
    fn no_report_without_global_limits() {
        let limiter = Limiter::new(1);
        assert_eq!(limiter.report(&empty()), None);
        let own = limit("own", LimitScope::Host);
        assert_eq!(limiter.report(&snapshot(vec![own.clone()])), None);
        assert_eq!(passing(&limiter, &own, 0), 10);
        limiter.reconcile(&snapshot(vec![own.clone()]));
        assert_eq!(passing(&limiter, &own, 0), 0, "what was counted stays");
        limiter.reconcile(&empty());
        assert_eq!(passing(&limiter, &own, 0), 10, "the limit is a new one");
    }
}
