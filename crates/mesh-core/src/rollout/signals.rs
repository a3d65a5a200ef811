//! What speaks against a canary besides the responses that it gives: the service's own calls, the
//! canary's crashes, and harm that reaches stable too. Each may have a cause outside the release,
//! so it holds a rollout and never rolls one back.

use std::collections::BTreeMap;

use super::ROLLBACK_EVIDENCE;
use super::judge::STEP_EVIDENCE;
use super::slice_verdict::Sides;
use crate::evidence::{AttemptOutcome, InstanceReadings, Sample, evidence, excess_evidence};
use crate::name::{InstanceId, NodeName, ServiceName};
use crate::time::UnixMillis;

/// By how much a share of bad exchanges must exceed twice what it was before the rollout.
const MARGIN: f64 = 0.05;
/// One restart may be an operator's.
const RESTARTS_MIN: u32 = 2;
/// The reports with memory pressure that make half a minute.
const SHORT_REPORTS_MIN: u32 = 6;

/// The exchanges of one service in some period.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ServiceExchanges {
    /// Those that it has served.
    pub served: Sample,
    /// Its own calls, by callee. Those to names that are no service are under `unknown`.
    pub calls: BTreeMap<ServiceName, Sample>,
}

/// What the servers know of a service that has a rollout.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ServiceSignals {
    /// When the first step began.
    pub began_at: Option<UnixMillis>,
    /// Its exchanges before the first step.
    pub before: ServiceExchanges,
    /// Those of the last half minute, or since the first step.
    pub recent: ServiceExchanges,
    /// The readings since the first step that show a restart, a kill or a shortage of memory.
    pub troubles: Vec<(NodeName, InstanceReadings)>,
}

type IsBad = fn(AttemptOutcome, u8) -> bool;
type Instance<'a> = (&'a NodeName, &'a InstanceId);

impl ServiceSignals {
    /// Finds a callee whose calls fail more than before. Canary and stable call with one identity,
    /// so only the time tells their calls apart.
    pub(crate) fn failing_calls(&self) -> Option<String> {
        let is_bad = |outcome: AttemptOutcome, code| {
            outcome.is_failure(code) || outcome == AttemptOutcome::Denied
        };
        self.recent.calls.iter().find_map(|(callee, recent)| {
            let before = self.before.calls.get(callee).cloned().unwrap_or_default();
            if let Some(figures) = rise(recent, &before, is_bad) {
                return Some(match callee.as_str() {
                    "unknown" => format!("the service calls names that are no service: {figures}"),
                    _ => format!("the service's calls to {callee} fail or are denied: {figures}"),
                });
            }
            // A new callee may be one that usually responds with 404, such as a cache.
            let is_4xx = |outcome, _| outcome == AttemptOutcome::ClientError;
            let figures = rise(recent, &before, is_4xx).filter(|_| before.count > 0)?;
            Some(format!("the service's calls to {callee} get more 4xx responses: {figures}"))
        })
    }

    /// Finds an instance of the canary that crashes or lacks memory more than any other instance.
    pub(crate) fn crashes(&self, is_canary: impl Fn(Instance<'_>) -> bool) -> Option<String> {
        let mut all = BTreeMap::<Instance<'_>, [u32; 3]>::new();
        for (node, readings) in &self.troubles {
            let restarts = if readings.new_program.is_some() { 0 } else { readings.restarts };
            let more = [readings.oom_kills, restarts, u32::from(readings.is_short_of_memory())];
            let sums = all.entry((node, &readings.instance)).or_default();
            *sums = std::array::from_fn(|at| sums[at].saturating_add(more[at]));
        }
        let worst = |of_canary: bool, at: usize| {
            let side = all.iter().filter(|(instance, _)| is_canary(**instance) == of_canary);
            side.map(|(instance, counts)| (counts[at], *instance)).max()
        };
        [1, RESTARTS_MIN, SHORT_REPORTS_MIN].into_iter().enumerate().find_map(|(at, least)| {
            let (count, (node, instance)) = worst(true, at)?;
            let usual = worst(false, at).map_or(0, |(count, _)| count);
            (count >= least && count > usual.saturating_mul(2)).then(|| match at {
                0 => format!("instance {node}/{instance} was killed for memory ({count} in all)"),
                1 => format!("instance {node}/{instance} has restarted {count} times"),
                _ => format!("instance {node}/{instance} is short of memory"),
            })
        })
    }

    /// Says how stable has become worse since the rollout began, and whether the canary has too.
    pub(crate) fn stable_decline(&self, recent: &Sides) -> Option<(String, bool)> {
        let before = &self.before.served;
        let kinds: [(IsBad, &str); 2] = [
            (AttemptOutcome::is_failure, "failures"),
            (|outcome, _| outcome == AttemptOutcome::ClientError, "4xx responses"),
        ];
        kinds.into_iter().filter(|_| before.count > 0).find_map(|(is_bad, what)| {
            let figures = rise(&recent.stable, before, is_bad)?;
            let is_shared = rise(&recent.canary, before, is_bad).is_some();
            let who = if is_shared { "both versions have" } else { "stable has" };
            Some((format!("{who} more {what} since the rollout began: {figures}"), is_shared))
        })
    }
}

/// Returns the figures, if clearly more of `recent` are bad than of `before`.
fn rise(
    recent: &Sample, before: &Sample, is_bad: impl Fn(AttemptOutcome, u8) -> bool,
) -> Option<String> {
    let [bad, usual] = [recent, before].map(|side| side.count_where(&is_bad));
    has_risen((bad, recent.count), (usual, before.count), 0.0).then(|| {
        format!("{bad} of {}, and before the rollout {usual} of {}", recent.count, before.count)
    })
}

/// Returns whether `bad` of `of` are a clearly higher share than the usual one, and than `floor`.
pub(super) fn has_risen((bad, of): (u64, u64), (usual, usual_of): (u64, u64), floor: f64) -> bool {
    let share = usual as f64 / usual_of.max(1) as f64;
    let bound = (2.0 * share + MARGIN).min(share.midpoint(1.0)).max(floor);
    // What is new has no past to excuse it.
    let differs = usual_of == 0 || excess_evidence((bad, of), (usual, usual_of)) >= STEP_EVIDENCE;
    differs && bound < 1.0 && evidence(bad, of, bound) >= ROLLBACK_EVIDENCE
}
