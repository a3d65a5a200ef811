//! Judges every changed setting that a replay does not cover.
//!
//! Invariant: each field of the policy is named in a pattern without `..` in this module or below
//! it, or in `widening`. A new field therefore does not compile until it is replayed, judged, marked
//! as harmless with a reason, or reported as unknown.

mod delays;
mod hosts;
mod limits;
mod moves;
mod peers;
mod repeats;
mod routes;
mod service;
mod site;
mod tables;

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use super::comparison::PolicyComparison;
use super::decider::Decider;
use super::judge::{self, Judgement};
use super::observed::{Observations, Requests, Traffic};
use crate::api::{PlanFinding, PlanVerdict};
use crate::name::ServiceName;
use crate::recording::{DecisionStage, RecordTarget};
use crate::state::ClusterState;

/// Returns the settings that would or may fail requests, or whose effect is unknown.
pub fn review(comparison: &PolicyComparison, seen: &Observations<'_>) -> Vec<PlanFinding> {
    run(comparison, seen).0
}

/// Also returns the targets whose requests were needed.
pub(super) fn run(
    comparison: &PolicyComparison, seen: &Observations<'_>,
) -> (Vec<PlanFinding>, BTreeSet<RecordTarget>) {
    let (PolicyComparison { before, after, services, .. }, (findings, targets)) =
        (comparison, Default::default());
    let review = Review { before, after, seen, findings, targets };
    for service in services {
        review.service(service);
        review.peers(service);
    }
    review.sites(services);
    review.tables();
    review.hosts();
    (review.findings.into_inner().into_values().collect(), review.targets.into_inner())
}

struct Review<'a> {
    before: &'a ClusterState,
    after: &'a ClusterState,
    seen: &'a Observations<'a>,
    /// The worst one for each ID.
    findings: RefCell<BTreeMap<String, PlanFinding>>,
    targets: RefCell<BTreeSet<RecordTarget>>,
}

/// Judges the keys of one table by the same requests.
struct TableCheck<'a> {
    review: &'a Review<'a>,
    table: String,
    requests: Requests<'a>,
    /// Whether the keys apply to all of `requests`.
    is_exact: bool,
    /// `None` if there are known to be no such requests.
    traffic: OnceCell<Option<Traffic>>,
}

impl Review<'_> {
    fn check<'a>(&'a self, table: String, requests: Requests<'a>) -> TableCheck<'a> {
        TableCheck { review: self, table, requests, is_exact: true, traffic: OnceCell::new() }
    }

    fn report(&self, finding: PlanFinding) {
        let mut findings = self.findings.borrow_mut();
        if findings.get(&finding.id).is_none_or(|known| finding.verdict < known.verdict) {
            findings.insert(finding.id.clone(), finding);
        }
    }

    /// Returns a check by all requests that reach `service`.
    fn check_service<'a>(&'a self, table: String, service: &'a ServiceName) -> TableCheck<'a> {
        let is_import = self.before.import(service).is_some();
        let stage = if is_import { DecisionStage::Route } else { DecisionStage::Access };
        let target = RecordTarget { service: service.clone(), stage };
        self.check(table, Requests::all(target, vec![service]))
    }

    /// Returns whether anything runs that could take the requests of `target`.
    fn is_served(&self, RecordTarget { service, stage }: &RecordTarget) -> bool {
        let mut instances = self.before.instances(service).peekable();
        let only_calls = instances.peek().is_some()
            && instances.all(|one| one.spec.is_client_only() && !one.spec.is_pool());
        super::is_deployed(self.before, service)
            && (!only_calls || matches!(stage, DecisionStage::Site(_)))
    }

    fn traffic(&self, requests: &Requests<'_>) -> Option<Traffic> {
        let (target, traffic) = (&requests.target, self.seen.traffic(requests));
        self.targets.borrow_mut().insert(target.clone());
        let is_closed = |service: &&ServiceName| {
            self.before.import(service).is_none()
                && Decider::for_access(self.before, service).is_some_and(|rules| !rules.may_pass())
        };
        let is_unused = !requests.services.is_empty() && requests.services.iter().all(is_closed)
            || traffic.is_empty() && (self.seen.is_recorded(target) || !self.is_served(target));
        (!is_unused).then_some(traffic)
    }
}

impl TableCheck<'_> {
    /// Has `judge` decide about `key`, if its change `is_risky`.
    fn judge(&self, key: &str, is_risky: bool, judge: impl FnOnce(&Traffic) -> Judgement) {
        let traffic = || self.traffic.get_or_init(|| self.review.traffic(&self.requests)).as_ref();
        let Some((verdict, message)) = is_risky.then(traffic).flatten().and_then(judge) else {
            return;
        };
        let verdict = if self.is_exact { verdict } else { verdict.max(PlanVerdict::MayBreak) };
        self.review.report(PlanFinding::new(format!("{}/{key}", self.table), verdict, message));
    }

    /// Reports that the effect of `key` is unknown, if its change `is_risky`.
    fn unknown(&self, key: &str, is_risky: bool, why: &str) {
        self.judge(key, is_risky, |_| judge::unknown(why));
    }
}

/// Returns whether `new` lacks an item of `old`.
fn loses<T: PartialEq>(old: &[T], new: &[T]) -> bool {
    old.iter().any(|one| !new.contains(one))
}
