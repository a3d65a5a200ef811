//! Follows each recorded request to the instances that it would reach, and compares what those have
//! done with what the request's present destinations do.

mod placement;

use std::collections::{BTreeMap, BTreeSet};

use placement::{Destination, Placer, Shares};

use super::Review;
use crate::api::{PlanFinding, PlanVerdict};
use crate::evidence::{AttemptOutcome, Bound, Measure, Sample, Tolerance, bounds};
use crate::flow::template;
use crate::name::ServiceName;
use crate::plan::decider::{Action, Decider};
use crate::plan::flip::{forwarded, possible_pairs};
use crate::plan::judge::{self, Judgement};
use crate::recording::{DecisionStage, RecordTarget, RequestKind, shape};
use crate::resource::ServiceRoutes;

/// A request that takes a second longer may exceed its caller's timeout.
const TOLERANCE: Tolerance = Tolerance {
    margin: 0.002,
    slow_margin: 0.1,
    slowdown: 3.0,
    slack_us: 1_000_000,
    failures_max: 1.0,
};
/// A plan is judged once, so it needs less evidence than a rollout.
const EVIDENCE: f64 = 2.0;
/// Smaller changes of a share come from rounding.
const SHARE_MIN: f64 = 1e-5;
const NOT_SERVED: &str = "which has not served that lately";

/// Requests of one kind that get other destinations.
struct Move {
    caller: String,
    /// The kind as its destinations see it, before and after.
    kinds: [RequestKind; 2],
    losing: Vec<Destination>,
    gaining: Vec<Destination>,
    /// Whether their route had a redirect or a fixed response.
    was_answered: bool,
    /// The timeout of their new route.
    timeout_ms: Option<u64>,
}

/// How a service has responded, by method, path template and caller.
struct Responses {
    routes: Option<ServiceRoutes>,
    samples: BTreeMap<[String; 3], Sample>,
}

struct MoveCheck<'a> {
    review: &'a Review<'a>,
    /// By method and path, where recorded requests have gone.
    reached: BTreeMap<String, BTreeSet<Destination>>,
    responses: BTreeMap<ServiceName, Responses>,
}

impl Review<'_> {
    /// Judges the requests of `target` that the second of `deciders` sends elsewhere than the first.
    pub(super) fn moves(&self, table: &str, target: &RecordTarget, deciders: &[Decider; 2]) {
        let is_site = matches!(target.stage, DecisionStage::Site(_));
        let [mut old, mut new] =
            [self.before, self.after].map(|state| Placer::new(state, self.seen.live, is_site));
        let keeps_subsets =
            deciders[0].destinations().into_iter().all(|to| old.endpoints(to) == new.endpoints(to));
        if keeps_subsets && deciders[0].is_equivalent(&deciders[1]) {
            return;
        }
        self.targets.borrow_mut().insert(target.clone());
        let mut check =
            MoveCheck { review: self, reached: BTreeMap::new(), responses: BTreeMap::new() };
        let mut moves = Vec::new();
        for (caller, kinds) in
            self.seen.history.get(target).into_iter().flat_map(|all| &all.callers)
        {
            let deciders = deciders.each_ref().map(|decider| decider.for_caller(caller));
            for (kind, _) in
                kinds.iter().filter(|(_, counts)| counts.last_seen >= self.seen.coverage.from)
            {
                let [before, after] = deciders.each_ref().map(|decider| decider.branches(kind));
                for (from, to) in possible_pairs(&before, &after) {
                    let (Action::Route(from_route), Action::Route(to_route)) =
                        (&from.action, &to.action)
                    else {
                        continue;
                    };
                    let kinds = [forwarded(from_route, kind), forwarded(to_route, kind)];
                    let shares = [
                        old.place(from_route, caller, &kinds[0]),
                        new.place(to_route, caller, &kinds[1]),
                    ];
                    // The record may not say whether a request met a condition.
                    if before.last().is_some_and(|last| last.effect.action == from.action) {
                        check
                            .reached
                            .entry(line(&kinds[0]))
                            .or_default()
                            .extend(shares[0].keys().cloned());
                    }
                    let (losing, gaining) =
                        (larger(&shares[0], &shares[1]), larger(&shares[1], &shares[0]));
                    moves.extend((!gaining.is_empty() && !from.action.fails()).then_some(Move {
                        caller: crate::plan::caller_name(self.before, caller),
                        kinds,
                        losing,
                        gaining,
                        was_answered: from_route.actions.answer.is_some(),
                        timeout_ms:
                            Some(to.timeout_ms).filter(|ms| *ms > 0 && !kind.is_connection()),
                    }));
                }
            }
        }
        for moved in &moves {
            for gaining in moved.gaining.chunk_by(|a, b| a.service == b.service) {
                if let Some((verdict, message)) = check.judge(moved, gaining) {
                    let (id, kind) =
                        (format!("{table}/to.{}", gaining[0].service), &moved.kinds[0]);
                    let finding = PlanFinding::new(id, verdict, message);
                    self.report(finding.narrowed(&kind.method, &kind.path));
                }
            }
        }
    }
}

impl MoveCheck<'_> {
    /// Judges the part of `moved` that goes to `gaining`, which belong to one service.
    fn judge(&mut self, moved: &Move, gaining: &[Destination]) -> Judgement {
        let (service, request) = (&gaining.first()?.service, line(&moved.kinds[1]));
        let sources = BTreeSet::from_iter(moved.losing.iter().map(|from| &from.service));
        let mut usual = Sample::default();
        sources
            .iter()
            .for_each(|from| usual.add(&self.responses(from, &moved.kinds[0], &moved.caller)));
        if usual.count > 0 && !has_success(&usual) {
            return None;
        }
        let report = |to: &dyn std::fmt::Display, found: Judgement| {
            found.map(|(verdict, why)| (verdict, format!("{request} would move to {to}, {why}")))
        };
        let (first, kind) = (gaining.first()?, &moved.kinds[1]);
        let of_service = self.responses(service, kind, &moved.caller);
        // An instance's counts include its other routes.
        let is_of_request = |measure: Measure| match measure {
            Measure::Outcome(AttemptOutcome::Abandoned | AttemptOutcome::GrpcStatus, _) => true,
            _ => kind.is_connection() || measure.count(&of_service).0 > 0,
        };
        // A service's counts include the responses that the mesh has given in its place.
        if sources.contains(service) || moved.was_answered {
            let reached = self.reached.get(&request);
            if let Some(stranger) =
                gaining.iter().find(|to| reached.is_none_or(|all| !all.contains(to)))
            {
                return report(stranger, judge::unknown(NOT_SERVED));
            }
        } else if let found @ Some(_) = compare(&of_service, &usual, moved.timeout_ms, |_| true) {
            return report(service, found);
        }
        first.instance.as_ref()?;
        report(
            first,
            compare(
                &self.served_by(gaining),
                &self.served_by(&moved.losing),
                moved.timeout_ms,
                is_of_request,
            ),
        )
    }

    /// Returns how `service` has responded to `kind` from `caller`, or else from anyone.
    fn responses(&mut self, service: &ServiceName, kind: &RequestKind, caller: &str) -> Sample {
        let Review { before, seen, .. } = self.review;
        let load =
            || Responses { routes: before.routes(service), samples: seen.responses(service) };
        let Responses { routes, samples } =
            self.responses.entry(service.clone()).or_insert_with(load);
        let mut path = String::new();
        template(&kind.path.replace(shape::ID, "1234"), routes.as_ref(), &mut path);
        let key = |caller: &str| [&kind.method, path.as_str(), caller].map(str::to_owned);
        samples.get(&key(caller)).cloned().unwrap_or_else(|| {
            let mut sum = Sample::default();
            samples.range(key("")..key("~")).for_each(|(_, sample)| sum.add(sample));
            sum
        })
    }

    fn served_by(&self, destinations: &[Destination]) -> Sample {
        let mut sum = Sample::default();
        for Destination { service, instance } in destinations {
            let key = instance.clone().map(|(node, instance)| (service.clone(), node, instance));
            key.and_then(|key| self.review.seen.instances.get(&key))
                .into_iter()
                .for_each(|own| sum.add(own));
        }
        sum
    }
}

/// Judges a destination that has done `sample`, by the measures that `is_relevant` accepts.
fn compare(
    sample: &Sample, reference: &Sample, timeout_ms: Option<u64>,
    is_relevant: impl Fn(Measure) -> bool,
) -> Judgement {
    if sample.count == 0 {
        return judge::unknown(NOT_SERVED);
    }
    if !has_success(sample) {
        return Some((
            PlanVerdict::Breaks,
            format!("which has failed or rejected all of {}", sample.count),
        ));
    }
    let is_worse = |bound: &Bound| is_relevant(bound.measure) && bound.evidence(sample) >= EVIDENCE;
    let late = timeout_ms.map(|ms| Measure::Slower(ms.saturating_mul(1000))).map(|measure| {
        let (usual, of) = measure.count(reference);
        Bound { measure, share: 2.0 * usual as f64 / of.max(1) as f64 + TOLERANCE.margin }
    });
    let mut all = bounds(sample, reference, TOLERANCE)
        .into_iter()
        .chain(late.filter(|late| late.share < 1.0));
    let measure = all.find(is_worse)?.measure;
    let [(bad, count), (usual, usual_count)] = [sample, reference].map(|side| measure.count(side));
    let what = measure.describe();
    Some((
        PlanVerdict::MayBreak,
        format!("where {bad} of {count} {what}, against {usual} of {usual_count}"),
    ))
}

/// Returns the destinations that have a larger share in `shares` than in `other`.
fn larger(shares: &Shares, other: &Shares) -> Vec<Destination> {
    let larger =
        shares.iter().filter(|(to, share)| *share - other.get(to).unwrap_or(&0.0) > SHARE_MIN);
    larger.map(|(to, _)| to.clone()).collect()
}

fn has_success(sample: &Sample) -> bool {
    sample.count
        > sample.count_where(|outcome, code| {
            outcome.is_failure(code)
                || matches!(outcome, AttemptOutcome::ClientError | AttemptOutcome::Abandoned)
        })
}

fn line(kind: &RequestKind) -> String {
    if kind.is_connection() {
        "TCP traffic".to_owned()
    } else {
        format!("{} {}", kind.method, kind.path)
    }
}
