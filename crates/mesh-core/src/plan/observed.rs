//! Sums up what is known about some of a service's requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::api::RecordCoverage;
use crate::evidence::{AttemptOutcome, ConnectionPeaks, InstanceSamples, Sample};
use crate::flow::{Class, FlowKey, Flows, Latency, Outcome, Sums};
use crate::name::ServiceName;
use crate::policy::{Method, PathMatch};
use crate::recording::{ANY_METHOD, DAY_MS, History, RecordTarget};
use crate::state::ClusterState;

/// The characters with which the variable part of a recorded path, or of a flow's, can begin.
const VARIABLE: [char; 11] = ['*', '{', '[', '(', '.', '+', '?', '^', '$', '|', '\\'];

/// The methods that may be repeated (RFC 9110 §9.2.2).
const IDEMPOTENT: [&str; 6] = ["GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"];

/// The evidence by which settings are judged.
#[derive(Debug)]
pub struct Observations<'a> {
    /// Provides the secrets and the usage.
    pub(super) live: &'a ClusterState,
    pub(super) coverage: &'a RecordCoverage,
    pub(super) history: &'a History,
    /// By destination, each flow with its slot.
    flows: BTreeMap<&'a str, Vec<(Slot, &'a FlowKey, &'a Sums)>>,
    pub(super) instances: InstanceSamples,
    peaks: BTreeMap<ServiceName, ConnectionPeaks>,
}

/// The length in seconds and the position of a time slot.
type Slot = (u32, usize);

/// Selects requests.
#[derive(Clone, Debug)]
pub(super) struct Requests<'a> {
    /// Where they are recorded.
    pub(super) target: RecordTarget,
    /// Their destinations.
    pub(super) services: Vec<&'a ServiceName>,
    /// Their only caller.
    pub(super) caller: Option<&'a ServiceName>,
    /// They have all shapes of one of these lists.
    pub(super) shapes: Vec<Vec<Shape<'a>>>,
    /// They have none of these paths.
    pub(super) other_paths: Vec<&'a PathMatch>,
    /// Whether their destinations see other paths.
    pub(super) is_rewritten: bool,
    /// Whether only those count that must not be repeated.
    pub(super) is_unsafe: bool,
}

pub(super) type Shape<'a> = (&'a [Method], &'a PathMatch);

/// What is known about some requests. It may include others that look alike.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// The recorded requests that were allowed, by day.
    pub(super) days: BTreeMap<u64, u64>,
    pub(super) has_preflights: bool,
    /// The rest is about the last hour.
    pub(super) calls: u64,
    pub(super) failed: u64,
    pub(super) bytes: u64,
    /// Whether there are connections or upgrades, whose duration is not measured.
    pub(super) has_streams: bool,
    pub(super) has_upgrades: bool,
    /// Of all requests to the same services in the last day, if any were reported.
    pub(super) peaks: Option<ConnectionPeaks>,
    /// No request body was larger.
    pub(super) body_bytes_max: u64,
    /// Of the requests that succeeded.
    pub(super) latency: Latency,
    /// The same traffic at two resolutions.
    pub(super) slots: BTreeMap<Slot, SlotLoad>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SlotLoad {
    pub(super) calls: u64,
    /// At least the sum of their latencies.
    pub(super) busy_seconds: f64,
}

impl<'a> Observations<'a> {
    /// The length of the slots that cover the last hour.
    pub(super) const MINUTE: u32 = 60;

    /// Creates observations without flows.
    pub fn new(live: &'a ClusterState, history: &'a History, coverage: &'a RecordCoverage) -> Self {
        let (flows, instances, peaks) = Default::default();
        Self { live, coverage, history, flows, instances, peaks }
    }

    /// Adds what callers have observed of each instance.
    #[must_use]
    pub fn with_instances(self, instances: InstanceSamples) -> Self {
        Self { instances, ..self }
    }

    /// Adds the extremes of each service's connections.
    #[must_use]
    pub fn with_peaks(self, peaks: BTreeMap<ServiceName, ConnectionPeaks>) -> Self {
        Self { peaks, ..self }
    }

    /// Returns the services that have called `service` in the last hour.
    pub(super) fn callers_of(&self, service: &ServiceName) -> BTreeSet<ServiceName> {
        self.last_hour(service).filter_map(|(key, _)| key.src.parse().ok()).collect()
    }

    /// Returns how `service` has responded in the last hour, by method, path template and caller.
    pub(super) fn responses(&self, service: &ServiceName) -> BTreeMap<[String; 3], Sample> {
        let mut all = BTreeMap::<_, Sample>::new();
        for (key, sums) in self.last_hour(service) {
            let (outcome, bad) = match (key.outcome(), key.class) {
                (Outcome::Failed, _) => (AttemptOutcome::ServerError, sums.calls),
                (_, Class::Redirect) => (AttemptOutcome::Redirect, sums.calls),
                (_, Class::Client) => (AttemptOutcome::ClientError, sums.calls),
                (_, _) => (AttemptOutcome::ServerError, sums.failed.min(sums.calls)),
            };
            let sample =
                all.entry([&key.method, &key.template, &key.src].map(String::clone)).or_default();
            sample.record((outcome, 0), bad);
            sample.count = sample.count.saturating_add(sums.calls - bad);
            sample.time.add(&sums.latency);
        }
        all
    }

    fn last_hour(&self, service: &ServiceName) -> impl Iterator<Item = (&FlowKey, &Sums)> {
        let flows = self.flows.get(service.as_str()).into_iter().flatten();
        let passed = flows.filter(|(slot, key, _)| {
            slot.0 == Self::MINUTE && matches!(key.outcome(), Outcome::Done | Outcome::Failed)
        });
        passed.map(|(_, key, sums)| (*key, *sums))
    }

    /// Adds the flows of the last hour by minute, and of the last minutes by ten seconds.
    #[must_use]
    pub fn with_flows(mut self, minutes: &'a [Arc<Flows>], ten_seconds: &'a [Arc<Flows>]) -> Self {
        for (seconds, slots) in [(Self::MINUTE, minutes), (10, ten_seconds)] {
            for (index, flows) in slots.iter().enumerate() {
                for (key, sums) in flows.iter() {
                    self.flows.entry(&key.dst).or_default().push(((seconds, index), key, sums));
                }
            }
        }
        self
    }

    /// Returns whether all hosts report, and have recorded any request for `target`.
    pub(super) fn is_recorded(&self, target: &RecordTarget) -> bool {
        let callers = self.history.get(target).into_iter().flat_map(|one| one.callers.values());
        callers.flat_map(BTreeMap::values).any(|counts| counts.last_seen >= self.coverage.from)
            && self.coverage.gaps.iter().all(|gap| !gap.silent)
    }

    pub(super) fn traffic(&self, requests: &Requests<'_>) -> Traffic {
        let (mut traffic, first_day) = (Traffic::default(), self.coverage.from.0 / DAY_MS);
        let recorded = self.history.get(&requests.target);
        for (kind, counts) in recorded.into_iter().flat_map(|one| one.callers.values()).flatten() {
            if !kind.denied
                && counts.last_seen >= self.coverage.from
                && requests.may_include(&kind.method, &kind.path)
            {
                traffic.has_preflights |= ["OPTIONS", ANY_METHOD].contains(&&*kind.method);
                for (day, count) in counts.by_day().filter(|(day, _)| *day >= first_day) {
                    *traffic.days.entry(day).or_default() += count;
                }
            }
        }
        for peaks in requests.services.iter().filter_map(|service| self.peaks.get(*service)) {
            traffic.peaks.get_or_insert(*peaks).add(peaks);
        }
        let flows = requests.services.iter().filter_map(|service| self.flows.get(service.as_str()));
        for (slot, key, sums) in flows.flatten() {
            let path = if requests.is_rewritten { "" } else { &key.template };
            if matches!(key.outcome(), Outcome::Done | Outcome::Failed)
                && requests.caller.is_none_or(|caller| caller.as_str() == key.src)
                && requests.may_include(&key.method, path)
            {
                traffic.add(*slot, key, sums);
            }
        }
        traffic
    }
}

impl<'a> Requests<'a> {
    /// Selects all requests of `target` to `services`.
    pub(super) fn all(target: RecordTarget, services: Vec<&'a ServiceName>) -> Self {
        let (shapes, other_paths) = (vec![Vec::new()], Vec::new());
        Self {
            target,
            services,
            caller: None,
            shapes,
            other_paths,
            is_rewritten: false,
            is_unsafe: false,
        }
    }

    fn may_include(&self, method: &str, path: &str) -> bool {
        let is_known = !method.is_empty() && ![ANY_METHOD, crate::flow::OTHER].contains(&method);
        let may_have = |(methods, matcher): &Shape<'_>| {
            (!is_known || methods.is_empty() || methods.iter().any(|one| one.as_str() == method))
                && matches_template(matcher, path) != Some(false)
        };
        self.shapes.iter().any(|all| all.iter().all(may_have))
            && !(self.is_unsafe && IDEMPOTENT.contains(&method))
            && self.other_paths.iter().all(|other| matches_template(other, path) != Some(true))
    }
}

/// Returns whether `matcher` matches the paths that `template` stands for, if they agree.
fn matches_template(matcher: &PathMatch, template: &str) -> Option<bool> {
    let literal = template.split(VARIABLE).next().filter(|literal| literal.starts_with('/'))?;
    match matcher {
        _ if literal.len() == template.len() => Some(matcher.matches(template)),
        PathMatch::Any => Some(true),
        PathMatch::Regex(_) => None,
        PathMatch::Prefix(_) if matcher.matches(literal.rsplit_once('/')?.0) => Some(true),
        PathMatch::Exact(path) | PathMatch::Prefix(path) => {
            let is_near = path.starts_with(literal) || literal.starts_with(path.as_str());
            (!is_near).then_some(false)
        }
    }
}

impl Traffic {
    pub(super) fn recorded(&self) -> u64 {
        self.days.values().sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.recorded() == 0 && self.calls == 0
    }

    fn add(&mut self, slot: Slot, key: &FlowKey, sums: &Sums) {
        let load = self.slots.entry(slot).or_default();
        load.calls += sums.calls;
        for (range, count) in sums.latency.buckets() {
            // The last bucket has no end.
            load.busy_seconds += (range.end.min(2 * range.start + 64) * count) as f64 / 1e6;
        }
        if slot.0 != Observations::MINUTE {
            return;
        }
        self.calls += sums.calls;
        self.bytes = self.bytes.saturating_add(sums.sent).saturating_add(sums.received);
        self.body_bytes_max = self.body_bytes_max.max(sums.sent);
        self.has_upgrades |=
            matches!(key.class, Class::Connection | Class::Informational) && sums.calls > 0;
        self.has_streams |= key.class == Class::Connection && sums.calls > 0;
        if key.outcome() == Outcome::Failed {
            self.failed += sums.calls;
        } else {
            self.failed += sums.failed;
            self.latency.add(&sums.latency);
        }
    }
}
