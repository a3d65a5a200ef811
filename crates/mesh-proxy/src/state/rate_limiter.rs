//! [`Limiter`]: how often the services of this host were called, for their limits. All workers
//! count together.
//!
//! State kind: *ephemeral*. Limits that hold over the mesh are counted by the share that servers
//! gave this host; [`Limiter::report`] and [`Limiter::answered`] are the agent's side of
//! [`mesh_core::share`]. Until there is a share, the host takes an equal part by itself: all
//! together may let through more for a moment, but nobody is refused because a limit is new.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Instant;

use hashbrown::HashMap;
use mesh_core::api::HeldLimit;
use mesh_core::limits::{LIMITS_PER_REPORT_MAX, SHARE_LEASE_MS};
use mesh_core::quota::{Demand, WHOLE};
use mesh_core::resource::{CompiledLimit, LimitId, LimitScope, OnLoss};
use mesh_core::snapshot::ProxySnapshot;
use mesh_core::stream::{Demands1, Shares1};
use mesh_traffic::token_bucket::{Buckets, Empty, Pace};

/// After this a report that is not answered is made anew, in nanoseconds.
const REPORT_WAIT_NS: u64 = 2_000_000_000;

/// What is counted, by limit.
#[derive(Debug)]
pub struct Limiter {
    began: Instant,
    hasher: RandomState,
    counted: RwLock<HashMap<LimitId, Arc<Mutex<Counted>>>>,
    last: Mutex<LastReport>,
}

#[derive(Debug)]
struct Counted {
    buckets: Buckets,
    /// Since the last report.
    calls: u32,
    share: Option<Share>,
    /// From then on servers count as lost, unless one answers.
    lost_ns: u64,
}

/// A part of a limit over the mesh, and when its lease ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Share {
    part: u32,
    until_ns: u64,
}

#[derive(Debug, Default)]
struct LastReport {
    number: u64,
    sent_ns: u64,
    /// It is not answered yet.
    open: bool,
}

/// What holds of a limit on this host.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Part {
    Of(f64),
    Unlimited,
    Nothing,
}

/// A call that was counted.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Counts {
    /// As [`Limiter::key`] gave it.
    pub(crate) key: u64,
    /// How many more may come at once.
    pub(crate) left: f64,
    /// What the limit is here.
    pub(crate) pace: Pace,
}

impl Limiter {
    /// Nothing was counted yet. Reports are numbered from `generation` on, which rises with each
    /// process of the agent.
    pub fn new(generation: u64) -> Arc<Self> {
        // generations go by the clock in milliseconds: no process makes as many reports before the
        // next one, and the highest number is centuries away
        let last = LastReport { number: generation << 20, ..LastReport::default() };
        Arc::new(Self {
            began: Instant::now(),
            hasher: RandomState::new(),
            counted: RwLock::default(),
            last: Mutex::new(last),
        })
    }

    /// The key of calls that have all `parts` in common. Nobody outside can find two that meet.
    pub fn key(&self, parts: impl std::hash::Hash) -> u64 {
        self.hasher.hash_one(parts)
    }

    /// Counts a call with `key`; `hosts` says how many hosts run the service.
    ///
    /// # Errors
    /// [`Empty`]: the call is over the limit.
    pub fn take(
        &self, limit: &CompiledLimit, key: u64, hosts: impl Fn() -> usize,
    ) -> Result<Counts, Empty> {
        let now = self.now_ns();
        let counted = self.counted(&limit.id);
        let mut counted = lock(&counted);
        counted.calls = counted.calls.saturating_add(1);
        let whole = Pace { per_second: limit.rate.per_second(), burst: f64::from(limit.burst) };
        let pace = match part(limit.scope, counted.share, (now, counted.lost_ns), hosts) {
            Part::Of(part) => whole.part(part),
            Part::Unlimited => return Ok(Counts { key, left: whole.burst, pace: whole }),
            Part::Nothing => return Err(Empty { wait: 1.0 }),
        };
        let left = counted.buckets.take(key, pace, now)?;
        Ok(Counts { key, left, pace })
    }

    /// Takes a call back that went no further: another limit refused it, or nobody was there.
    pub(crate) fn give_back(&self, limit: &CompiledLimit, key: u64) {
        let counted = self.counted(&limit.id);
        let mut counted = lock(&counted);
        counted.calls = counted.calls.saturating_sub(1);
        counted.buckets.give_back(key);
    }

    /// How `limit` stands, for people.
    pub fn held(&self, limit: &CompiledLimit) -> HeldLimit {
        let counted = self.counted(&limit.id);
        let counted = lock(&counted);
        let share = counted.share.filter(|_| matches!(limit.scope, LimitScope::Mesh(_)));
        let now = self.now_ns();
        HeldLimit {
            id: limit.id.clone(),
            rate: limit.rate,
            share: share.map(|share| share.part),
            leased: limit.scope == LimitScope::Host || share.is_some_and(|s| now < s.until_ns),
            keys: counted.buckets.len() as u64,
        }
    }

    /// Forgets limits that `snapshot` does not have, and knows from now on those that it has.
    pub fn reconcile(&self, snapshot: &ProxySnapshot) {
        let has = |id: &LimitId| {
            let access = snapshot.rules(&id.service);
            access.is_some_and(|access| access.limits.iter().any(|limit| limit.id == *id))
        };
        let mut counted = self.counted.write().unwrap_or_else(PoisonError::into_inner);
        counted.retain(|id, _| has(id));
        drop(counted);
        // servers have been silent since then, not since the first call
        for limit in over_the_mesh(snapshot) {
            self.counted(&limit.id);
        }
    }

    /// A new stream: what was sent on the last one will not be answered.
    pub fn start(&self) {
        lock(&self.last).open = false;
    }

    /// What to tell a server of limits over the mesh; `None` if there are none here, or the last
    /// report is still under way.
    pub fn report(&self, snapshot: &ProxySnapshot) -> Option<Demands1> {
        let now = self.now_ns();
        let mut last = lock(&self.last);
        if last.open && now.saturating_sub(last.sent_ns) < REPORT_WAIT_NS {
            return None;
        }
        let limits: BTreeMap<LimitId, Demand> = over_the_mesh(snapshot)
            .take(LIMITS_PER_REPORT_MAX)
            .map(|limit| (limit.id.clone(), self.demand(&limit.id, now)))
            .collect();
        if limits.is_empty() {
            return None;
        }
        *last = LastReport { number: last.number + 1, sent_ns: now, open: true };
        Some(Demands1 { number: last.number, limits })
    }

    fn demand(&self, id: &LimitId, now_ns: u64) -> Demand {
        let counted = self.counted(id);
        let mut counted = lock(&counted);
        let share = counted.share.filter(|share| now_ns < share.until_ns);
        let share = share.map_or(0, |share| share.part);
        Demand { share, calls: std::mem::take(&mut counted.calls) }
    }

    /// Puts the shares in force that answer the last report. Others are void: the servers count on
    /// that (see [`mesh_core::share`]).
    pub fn answered(&self, answer: &Shares1) {
        let mut last = lock(&self.last);
        if !last.open || answer.number != last.number {
            return;
        }
        last.open = false;
        let now = self.now_ns();
        let until_ns = last.sent_ns.saturating_add(answer.lease_ms.saturating_mul(1_000_000));
        let counted = self.counted.read().unwrap_or_else(PoisonError::into_inner);
        for (id, counted) in counted.iter() {
            let mut counted = lock(counted);
            counted.lost_ns = counted.lost_ns.max(until_ns);
            // 0 is no share yet: others have to give theirs back first. They may have got what this
            // host had until its lease ended
            counted.share = match answer.shares.get(id).copied().filter(|part| *part > 0) {
                Some(part) => Some(Share { part, until_ns }),
                None => counted.share.filter(|share| now < share.until_ns),
            };
        }
    }

    fn counted(&self, id: &LimitId) -> Arc<Mutex<Counted>> {
        let known = self.counted.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(counted) = known.get(id) {
            return Arc::clone(counted);
        }
        drop(known);
        let mut known = self.counted.write().unwrap_or_else(PoisonError::into_inner);
        let lost_ns = self.now_ns().saturating_add(SHARE_LEASE_MS * 1_000_000);
        let new = Counted { buckets: Buckets::default(), calls: 0, share: None, lost_ns };
        Arc::clone(known.entry(id.clone()).or_insert_with(|| Arc::new(Mutex::new(new))))
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

/// The limits of `snapshot` that servers divide.
fn over_the_mesh(snapshot: &ProxySnapshot) -> impl Iterator<Item = &CompiledLimit> {
    let all = snapshot.all_rules().flat_map(|access| &access.limits);
    all.filter(|limit| matches!(limit.scope, LimitScope::Mesh(_)))
}

/// What part of a limit holds here; servers are lost from `lost_ns` on. Pure.
fn part(
    scope: LimitScope, share: Option<Share>, (now_ns, lost_ns): (u64, u64),
    hosts: impl Fn() -> usize,
) -> Part {
    let LimitScope::Mesh(on_loss) = scope else { return Part::Of(1.0) };
    // who only waits for a share has lost nobody
    let on_loss = if now_ns < lost_ns { OnLoss::Share } else { on_loss };
    let of = |share: Share| Part::Of(f64::from(share.part) / f64::from(WHOLE));
    match (share, on_loss) {
        (Some(share), _) if now_ns < share.until_ns => of(share),
        (_, OnLoss::Open) => Part::Unlimited,
        (_, OnLoss::Closed) => Part::Nothing,
        (Some(share), OnLoss::Share) => of(share),
        // it never had one: no more than each would have if calls came evenly
        (None, OnLoss::Share) => Part::Of(1.0 / hosts().max(1) as f64),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// How many calls with `key` pass at once, on one of four hosts.
    fn passing(limiter: &Limiter, limit: &CompiledLimit, key: u64) -> usize {
        (0..50).take_while(|_| limiter.take(limit, key, || 4).is_ok()).count()
    }

    #[test]
    fn the_part_that_holds_follows_the_lease() {
        use OnLoss::{Closed, Open, Share as Last};
        let share = Some(Share { part: 250_000, until_ns: 100 });
        let ended = Some(Share { part: 250_000, until_ns: 50 });
        let cases = [
            (LimitScope::Host, None, 0, Part::Of(1.0)),
            (LimitScope::Mesh(Last), share, 99, Part::Of(0.25)),
            (LimitScope::Mesh(Open), share, 99, Part::Of(0.25)),
            (LimitScope::Mesh(Closed), share, 99, Part::Of(0.25)),
            (LimitScope::Mesh(Last), share, 100, Part::Of(0.25)),
            (LimitScope::Mesh(Open), share, 100, Part::Unlimited),
            (LimitScope::Mesh(Closed), share, 100, Part::Nothing),
            (LimitScope::Mesh(Open), ended, 99, Part::Of(0.25)),
            (LimitScope::Mesh(Closed), ended, 99, Part::Of(0.25)),
            (LimitScope::Mesh(Last), None, 99, Part::Of(0.5)),
            (LimitScope::Mesh(Open), None, 99, Part::Of(0.5)),
            (LimitScope::Mesh(Closed), None, 99, Part::Of(0.5)),
            (LimitScope::Mesh(Last), None, 100, Part::Of(0.5)),
            (LimitScope::Mesh(Open), None, 100, Part::Unlimited),
            (LimitScope::Mesh(Closed), None, 100, Part::Nothing),
        ];
        for (scope, share, now, want) in cases {
            let got = part(scope, share, (now, 100), || 2);
            assert_eq!(got, want, "{scope:?} {share:?} at {now}");
        }
    }

    #[test]
    fn only_the_answer_to_the_last_report_counts() {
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
        limiter.answered(&answer(first.number, WHOLE));
        assert_eq!(passing(&limiter, &shared, 2), 2, "a later report is under way");
        limiter.answered(&answer(second.number, 0));
        assert_eq!(passing(&limiter, &shared, 3), 2, "others have not given back yet");
        let third = limiter.report(&snapshot).unwrap();
        limiter.answered(&answer(third.number, WHOLE / 2));
        assert_eq!(passing(&limiter, &shared, 4), 5, "half of the burst");
        limiter.answered(&answer(third.number, WHOLE));
        let fourth = limiter.report(&snapshot).unwrap();
        assert_eq!(fourth.limits[&shared.id], Demand { share: WHOLE / 2, calls: 6 });
    }

    #[test]
    fn a_share_whose_lease_ended_is_void_once_servers_give_none() {
        let shared = limit("api", LimitScope::Mesh(OnLoss::Closed));
        let snapshot = snapshot(vec![shared.clone()]);
        let none = BTreeMap::new();
        for answered in [none.clone(), BTreeMap::from([(shared.id.clone(), 0)])] {
            let limiter = Limiter::new(1);
            let answer = |lease_ms, shares| {
                let number = limiter.report(&snapshot).unwrap().number;
                limiter.answered(&Shares1 { number, lease_ms, shares });
            };
            answer(0, BTreeMap::from([(shared.id.clone(), WHOLE)]));
            assert_eq!(passing(&limiter, &shared, 1), 10, "servers are not lost yet");
            answer(60_000, answered);
            assert_eq!(passing(&limiter, &shared, 2), 2, "a quarter of the burst");
            answer(60_000, BTreeMap::from([(shared.id.clone(), WHOLE)]));
            answer(60_000, none.clone());
            assert_eq!(passing(&limiter, &shared, 3), 10, "its lease has not ended");
        }
    }

    #[test]
    fn who_has_no_limit_over_the_mesh_reports_nothing() {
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
