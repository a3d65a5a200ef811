//! Turns a replay into findings, which can be accepted one by one.

use std::collections::{BTreeMap, BTreeSet};

use super::observed::Observations;
use crate::api::{FlipImpact, PlanFinding, PlanVerdict, RecordCoverage, Replay, RequestFlip};
use crate::evidence::{AttemptOutcome, Sample};
use crate::flow::template;
use crate::name::ServiceName;
use crate::recording::{DecisionStage, RecordTarget, shape};

/// A gap of up to this many milliseconds never changes the verdict, however short the record is.
const TOLERATED_GAP_MS: u64 = 600_000;
/// So many refusals without a success stand for the earlier requests of their kind.
const REFUSALS_MIN: u64 = 10;

/// Stops counting requests as failures of `replay` if the application refuses them anyway, as it
/// does those of scanners.
pub fn excuse_refused(replay: &mut Replay, seen: &Observations<'_>) {
    let mut responses = BTreeMap::new();
    for flip in replay.flips.iter_mut().filter(|flip| flip.impact == FlipImpact::Breaks) {
        let Some(count) = refusals(flip, seen, &mut responses) else { continue };
        flip.impact = FlipImpact::Reroutes;
        flip.before += &format!(", and got a 4xx response in all {count} cases of the last hour");
        for summary in replay.targets.iter_mut().filter(|summary| summary.target == flip.target) {
            let is_definite = flip.depends_on.is_empty();
            let total = if is_definite { &mut summary.breaks } else { &mut summary.may_break };
            *total = total.saturating_sub(flip.requests);
            summary.other_flips += flip.requests;
        }
    }
    replay.flips.sort_by_key(|flip| (flip.impact, !flip.depends_on.is_empty()));
}

/// Returns the number of responses to requests like those of `flip`, if all were 4xx.
fn refusals(
    flip: &RequestFlip, seen: &Observations<'_>,
    responses: &mut BTreeMap<ServiceName, BTreeMap<[String; 3], Sample>>,
) -> Option<u64> {
    if flip.method.is_empty() || flip.path.contains(shape::REST) {
        return None;
    }
    let (mut sum, state) = (Sample::default(), seen.live);
    for service in unchanged_destinations(&flip.target, seen)? {
        let mut path = String::new();
        template(&flip.path.replace(shape::ID, "1234"), state.routes(service).as_ref(), &mut path);
        let all = responses.entry(service.clone()).or_insert_with(|| seen.responses(service));
        let key = |caller: &str| [&flip.method, path.as_str(), caller].map(str::to_owned);
        all.range(key("")..key("~")).for_each(|(_, sample)| sum.add(sample));
    }
    let refused = sum.count_where(|outcome, _| outcome == AttemptOutcome::ClientError);
    (refused == sum.count && refused >= flip.requests.clamp(1, REFUSALS_MIN)).then_some(refused)
}

/// Returns the services that answer the requests of `target`, unless a route rewrites any.
fn unchanged_destinations<'a>(
    target: &'a RecordTarget, seen: &Observations<'a>,
) -> Option<BTreeSet<&'a ServiceName>> {
    let (routes, default) = match &target.stage {
        DecisionStage::Access => (&[][..], Some(&target.service)),
        DecisionStage::Route => {
            (&*seen.live.service_policy(&target.service)?.routes, Some(&target.service))
        }
        DecisionStage::Site(name) => {
            let site = seen.live.sites().find(|site| site.name == *name)?;
            (&*site.routes, site.to.as_ref())
        }
    };
    let others = routes.iter().flat_map(|route| route.destinations());
    let is_plain = routes.iter().all(|route| route.steering.rewrite.is_none());
    is_plain.then(|| default.into_iter().chain(others).collect())
}

/// Returns `findings` as a client before 0.1.4 accepts them: the worst of each group, with its ID.
pub fn grouped_findings(mut findings: Vec<PlanFinding>) -> Vec<PlanFinding> {
    let mut ids = BTreeSet::new();
    findings.sort_by_key(|finding| finding.verdict);
    findings.retain_mut(|finding| {
        finding.id = finding.group.take().unwrap_or(finding.id.clone());
        ids.insert(finding.id.clone())
    });
    findings
}

/// Returns a finding for each caller, method and path whose requests would or may fail, and one for
/// each decision that takes access away from requests that are not listed or not on record.
pub fn replay_findings(replay: &Replay, coverage: &RecordCoverage) -> Vec<PlanFinding> {
    let gap_ms_max = (coverage.to.since(coverage.from) / 2).max(TOLERATED_GAP_MS);
    let lacks_host = coverage.gaps.iter().any(|gap| gap.silent || gap.missing_ms > gap_ms_max);
    let mut listed: BTreeMap<&RecordTarget, BTreeMap<[&str; 3], [u64; 2]>> = BTreeMap::new();
    for flip in replay.flips.iter().filter(|flip| flip.impact == FlipImpact::Breaks) {
        let request = [&flip.caller, &flip.method, &flip.path].map(String::as_str);
        let counts = listed.entry(&flip.target).or_default().entry(request).or_default();
        counts[usize::from(!flip.depends_on.is_empty())] += flip.requests;
    }
    let mut findings = Vec::new();
    for summary in &replay.targets {
        let RecordTarget { service, stage } = &summary.target;
        let id = match stage {
            DecisionStage::Access => format!("access/{service}"),
            DecisionStage::Route => format!("route/{service}"),
            DecisionStage::Site(site) => format!("site/{site}"),
        };
        let mut rest = [summary.breaks, summary.may_break];
        for ([caller, method, path], counts) in listed.get(&summary.target).into_iter().flatten() {
            rest = [0, 1].map(|at| rest[at].saturating_sub(counts[at]));
            let finding = failing(format!("{id}/{caller}"), *counts);
            findings.extend(finding.map(|finding| finding.narrowed(method, path)));
        }
        let is_unknown = summary.restricts && (summary.requests == 0 || lacks_host);
        findings.extend(failing(id.clone(), rest).or_else(|| {
            let message = "the change restricts requests that are not on record".to_owned();
            is_unknown.then(|| PlanFinding::new(id, PlanVerdict::Unknown, message))
        }));
    }
    findings
}

fn failing(id: String, counts: [u64; 2]) -> Option<PlanFinding> {
    let (verdict, message) = match counts {
        [0, 0] => return None,
        [0, may] => (PlanVerdict::MayBreak, format!("{may} of the recorded requests may fail")),
        [breaks, _] => {
            (PlanVerdict::Breaks, format!("{breaks} of the recorded requests would fail"))
        }
    };
    Some(PlanFinding::new(id, verdict, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{RecordGap, TargetReplay};
    use crate::recording::DAY_MS;
    use crate::testing::{START, name};

    #[test]
    fn a_restriction_is_unknown_if_a_host_missed_most_of_the_period() {
        let target = RecordTarget { service: name("orders"), stage: DecisionStage::Access };
        let target = TargetReplay { requests: 1, ..TargetReplay::new(target, true) };
        let replay = Replay { targets: vec![target], ..Replay::default() };
        for (days, expected) in [(1, None), (34, Some(PlanVerdict::Unknown))] {
            let gaps =
                vec![RecordGap { node: name("a"), missing_ms: days * DAY_MS, silent: false }];
            let coverage = RecordCoverage { from: START, to: START.plus(35 * DAY_MS), gaps };
            assert_eq!(replay_findings(&replay, &coverage).pop().map(|one| one.verdict), expected);
        }
    }
}
