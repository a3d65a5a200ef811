//! Follows symptoms along the calls between services, to the services where they begin.
//!
//! A service is *affected*, and no cause, if something that it calls got worse no later than it
//! did, by enough to explain it. In doubt it is affected: a fault of its own shows once the other
//! is fixed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::evidence::{AttemptOutcome, Call, Change, Symptom};

/// What a symptom must affect of the exchanges, or of the time, that it is to explain.
const EXPLAINED_PART: f64 = 0.25;
/// A symptom that affects this much explains a trouble that began earlier too.
const WHOLE_PART: f64 = 0.6;
/// A callee's symptom can be seen this much later than its caller's.
const LAG_MS: u64 = 25_000;
/// Waits that have done no harm for this long explain none.
const HARMLESS_MS: u64 = 60_000;
/// A callee this slow, in microseconds, can make its caller fail.
const HARMFUL_US: u64 = 200_000;
/// A surge can overload a service if it adds this multiple of its whole usual load, and this many
/// exchanges per second.
const FLOOD_PART: f64 = 1.5;
const FLOOD_RATE_MIN: f64 = 2.0;
/// A surge that is this much older than the failures of its calls does not follow from them.
/// Below this many exchanges per second, it has not caused them either.
const SURGE_LEAD_MS: u64 = 10_000;
const LEAD_RATE_MIN: f64 = 20.0;
/// The most that retries after timeouts multiply a load by.
const RETRIES_MAX: f64 = 6.0;

/// The symptoms of a mesh, by the services that they are about and by their callers.
#[derive(Default)]
pub(super) struct SymptomGraph<'a> {
    inbound: BTreeMap<&'a str, Vec<&'a Symptom>>,
    outbound: BTreeMap<&'a str, Vec<&'a Symptom>>,
    callees: BTreeMap<&'a str, Vec<&'a str>>,
    /// The usual exchanges per second of all callers of each service.
    usual_rates: BTreeMap<&'a str, f64>,
}

/// The way from the symptoms of one service to their causes.
#[derive(Default)]
pub(super) struct Chain<'a> {
    /// The symptoms that nothing else explains.
    pub(super) roots: Vec<&'a Symptom>,
    /// The others, each of which a symptom further on explains.
    pub(super) links: Vec<&'a Symptom>,
}

impl<'a> Chain<'a> {
    /// Returns the links that lead to `root`, the nearest first.
    pub(super) fn links_to(&self, root: &Symptom) -> Vec<&'a Symptom> {
        let (mut found, mut services) = (Vec::new(), vec![root.dst.as_str(), &root.src]);
        let mut rest = self.links.clone();
        while let Some(at) = rest.iter().rposition(|link| services.contains(&link.dst.as_str())) {
            let link = rest.remove(at);
            services.push(&link.src);
            found.push(link);
        }
        found
    }
}

/// What the callers of one service suffer together.
struct Trouble {
    change: Change,
    since_ms: u64,
    rate: f64,
}

impl<'a> SymptomGraph<'a> {
    pub(super) fn new(symptoms: &'a [Symptom], calls: &'a [Call]) -> Self {
        let mut graph = Self::default();
        for call in calls {
            graph.callees.entry(&call.src).or_default().push(call.dst.as_str());
            *graph.usual_rates.entry(call.dst.as_str()).or_default() += call.usual_rate;
        }
        for symptom in symptoms {
            graph.inbound.entry(symptom.dst.as_str()).or_default().push(symptom);
            graph.outbound.entry(&symptom.src).or_default().push(symptom);
        }
        graph
    }

    /// Returns the symptoms of the calls to `service`.
    pub(super) fn of(&self, service: &str) -> impl Iterator<Item = &'a Symptom> + Clone {
        self.inbound.get(service).into_iter().flatten().copied()
    }

    /// Returns the symptoms of the calls from `caller`.
    pub(super) fn from(&self, caller: &str) -> impl Iterator<Item = &'a Symptom> + Clone {
        self.outbound.get(caller).into_iter().flatten().copied()
    }

    /// Follows `first` to its causes.
    pub(super) fn follow(&self, first: &'a Symptom) -> Chain<'a> {
        let (mut chain, mut seen) = (Chain::default(), BTreeSet::new());
        let mut next = VecDeque::from([first]);
        while let Some(symptom) = next.pop_front() {
            let reasons = self.reasons(symptom);
            if reasons.is_empty() {
                chain.roots.push(symptom);
                continue;
            }
            chain.links.push(symptom);
            if seen.insert(symptom.dst.as_str()) {
                next.extend(reasons);
            }
        }
        // In a cycle, each blames another. Where it began first and is worst, it is least likely
        // passed on.
        if chain.roots.is_empty() {
            let members = chain.links.iter().copied().skip(usize::from(chain.links.len() > 1));
            let order = |a: &&Symptom, b: &&Symptom| {
                (a.since.cmp(&b.since)).then(b.rate.total_cmp(&a.rate)).then(a.dst.cmp(&b.dst))
            };
            chain.roots.extend(members.min_by(order));
        }
        chain
    }

    /// Returns the symptoms that explain `symptom`.
    fn reasons(&self, symptom: &'a Symptom) -> Vec<&'a Symptom> {
        let service = symptom.dst.as_str();
        if let Change::Surge { .. } = symptom.change {
            // A caller that gets more requests, or has lost its cache, only passes the load on.
            let inbound =
                self.of(&symptom.src).filter(|other| matches!(other.change, Change::Surge { .. }));
            let lost =
                self.from(&symptom.src).filter(|it| it.mostly_fails() && it.dst != symptom.dst);
            return inbound.chain(lost).collect();
        }
        if !may_be_passed_on(symptom) {
            return Vec::new();
        }
        let trouble = self.trouble(symptom);
        let calls = self.from(service).filter(|call| call.dst != symptom.dst);
        let explaining = |trouble: &Trouble| {
            Vec::from_iter(calls.clone().filter(|call| self.explains(call, trouble)))
        };
        let mut reasons = explaining(&trouble);
        if reasons.is_empty() {
            // Several callees may explain it together, as when they share a database.
            let callees = BTreeSet::from_iter(
                calls.clone().filter(|call| call.is_harm()).map(|call| &call.dst),
            );
            reasons = explaining(&Trouble {
                rate: trouble.rate / callees.len().max(1) as f64,
                ..trouble
            });
        }
        if reasons.is_empty() && matches!(trouble.change, Change::Slow { share, .. } if share < 0.5)
        {
            // Its callees may each pass on too few delays for a symptom of their own.
            let callees = self.callees.get(service).into_iter().flatten();
            let further = callees.flat_map(|callee| self.from(callee));
            let further = further.filter(|call| call.is_firm && call.dst != symptom.dst);
            reasons.extend(
                further.filter(|call| call.outcome().is_none() && self.explains(call, &trouble)),
            );
        }
        let usual_rate = self.usual_rates.get(service).copied().unwrap_or(f64::MAX);
        let is_flood = |surge: &&Symptom| {
            let added = surge.rate - surge.usual_rate;
            matches!(surge.change, Change::Surge { .. })
                && (surge.is_firm || added >= (FLOOD_PART * usual_rate).max(FLOOD_RATE_MIN))
                && surge.since.0 <= trouble.since_ms + 5_000
                && !self.of(service).any(|other| is_retried(other, surge))
        };
        // A flood that makes the callee's own callees slow is found from those.
        if reasons.is_empty() { self.of(service).filter(is_flood).collect() } else { reasons }
    }

    /// Sums up what the callers of the service of `symptom` suffer. Errors matter more than
    /// slowness.
    fn trouble(&self, symptom: &'a Symptom) -> Trouble {
        let all = self.of(symptom.dst.as_str());
        let all = all.filter(|other| may_be_passed_on(other) && other.is_firm >= symptom.is_firm);
        let is_error = |other: &&Symptom| other.outcome().is_some();
        let has_errors = all.clone().any(|other| is_error(&other));
        let same = all.filter(|other| is_error(other) == has_errors);
        // Flows and exchanges may both show one edge, and an instance counts all edges again.
        let mut by_caller = BTreeMap::<&str, f64>::new();
        for other in same.clone() {
            let rate = by_caller.entry(&other.src).or_default();
            *rate = rate.max(other.rate);
        }
        let of_instances = by_caller.remove("").unwrap_or_default();
        let worst = same.max_by(|a, b| a.rate.total_cmp(&b.rate)).unwrap_or(symptom);
        Trouble {
            change: worst.change,
            since_ms: symptom.since.0,
            rate: by_caller.values().sum::<f64>().max(of_instances),
        }
    }

    /// Returns whether `call`, which a service makes, is bad enough to cause that service's
    /// `trouble`.
    fn explains(&self, call: &Symptom, trouble: &Trouble) -> bool {
        let on_edge = self.from(&call.src).filter(|other| other.dst == call.dst && other.is_harm());
        let mut starts = on_edge.map(|other| other.since.0).chain([call.since.0]);
        let is_later = starts.all(|since| since > trouble.since_ms + LAG_MS);
        let is_old_habit = !call.is_firm
            && call.outcome().is_none()
            && call.since.0 + HARMLESS_MS < trouble.since_ms;
        // After a pause, the callee's symptom gets a new start, but a quieter caller's does not.
        let is_whole = call.mostly_fails() || call.rate >= WHOLE_PART * trouble.rate;
        if is_later && !is_whole || is_old_habit {
            return false;
        }
        let enough = trouble.rate * EXPLAINED_PART;
        // A caller with a pool, a circuit breaker or a backoff makes few calls that fail.
        let is_needed = call.is_tcp || call.rate.max(call.usual_rate) >= enough;
        match (call.change, trouble.change) {
            (Change::Surge { .. } | Change::Silent, _) => false,
            (Change::Impatient { .. }, _) => call.rate >= enough,
            (
                Change::Outcomes { outcome: AttemptOutcome::Backlogged, .. },
                Change::Outcomes { outcome, .. },
            ) => call.mostly_fails() && outcome != AttemptOutcome::NoEndpoint,
            (Change::Stuck { .. }, _) => is_needed || call.usual_rate == 0.0,
            (
                Change::Outcomes { .. },
                Change::Outcomes { outcome: AttemptOutcome::NoEndpoint, .. },
            ) => call.mostly_fails(),
            (Change::Outcomes { .. }, _) => call.rate >= enough || call.mostly_fails() && is_needed,
            (Change::Slow { us, .. }, Change::Slow { us: own_us, .. }) => {
                call.rate * us as f64 >= enough * own_us as f64
                    || is_needed && us >= HARMFUL_US.max(own_us / 20)
            }
            (Change::Slow { us, .. }, _) => is_needed && us >= HARMFUL_US,
        }
    }
}

/// Returns whether `surge` may consist of the repetitions of calls that have `failed`.
fn is_retried(failed: &Symptom, surge: &Symptom) -> bool {
    // A caller that waits for each attempt repeats it only a few times.
    let is_too_large = failed.is_delay() && surge.rate > RETRIES_MAX * surge.usual_rate;
    failed.src == surge.src
        && failed.outcome().is_some()
        && failed.rate > surge.rate / 4.0
        && (failed.since.since(surge.since) <= SURGE_LEAD_MS || surge.rate < LEAD_RATE_MIN)
        && !is_too_large
}

/// Returns whether a service can cause `symptom` by passing on what its own callees do.
pub(super) fn may_be_passed_on(symptom: &Symptom) -> bool {
    use AttemptOutcome::{ConnectFailed, Denied, InjectedFault, Unknown, Unreachable};
    let is_own =
        |outcome| [ConnectFailed, Unreachable, Denied, InjectedFault, Unknown].contains(&outcome);
    symptom.is_harm() && !symptom.outcome().is_some_and(is_own)
}
