//! Combines the gates, the comparison with stable and the deadlines into the leader's decision.
//! State kind: *ephemeral*. Times are monotonic milliseconds.

use std::collections::BTreeMap;

use crate::api::RolloutDetail;
use crate::catalog::{Health, Instance};
use crate::compile;
use crate::evidence::{AttemptOutcome, Sample};
use crate::name::{NodeName, SubsetName};
use crate::resource::Endpoint;
use crate::rollout::alone::{AloneTally, Calls};
use crate::rollout::history::selects;
use crate::rollout::judge::WINDOW_MS;
use crate::rollout::slice_verdict::{Certainty, Sides};
use crate::rollout::slices::{SliceTally, TIMED_MIN};
use crate::rollout::{
    Capacity, Comparison, GateReport, NextMove, OutcomeReport, OutcomeTally, OutcomeVerdict,
    Percent, Progress, RolloutAction, RolloutPhase, RolloutRecord, RunOutcomes, ServiceSignals,
    WEIGHT_MAX, WaitReason,
};
use crate::state::ClusterState;
use crate::tomltext::format_duration;

const START_TIMEOUT_MS_DEFAULT: u64 = 600_000;
/// A host's count of open connections holds this long.
const OPEN_MS: u64 = 5_000;
/// Connections are pooled if each new one comes with this many exchanges on stable.
const POOLED_TURNS: u64 = 10;
/// The counts for the gates arrive apart from the exchanges, and this much later at most.
const GATE_LAG_MS: u64 = 3_000;
/// After this long without a reply, waiting for more of them does not help.
const UNANSWERED_MS: u64 = 20_000;
const UNSEEN_MAX: usize = 100;

/// What the leader does next about a rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RolloutDecision {
    /// `None` while it waits.
    pub action: Option<RolloutAction>,
    /// The reason, or what it waits for.
    pub message: String,
    /// Whether only an approval is missing.
    pub needs_approval: bool,
    /// Whether it waits because the canary looks harmful.
    pub is_held: bool,
}

impl RolloutDecision {
    fn wait(message: String) -> Self {
        Self { action: None, message, needs_approval: false, is_held: false }
    }

    fn hold(message: String) -> Self {
        Self { is_held: true, ..Self::wait(message) }
    }

    fn act(action: RolloutAction, message: String) -> Self {
        Self { action: Some(action), ..Self::wait(message) }
    }
}

/// All that the leader knows of one run of a rollout.
#[derive(Clone, Debug)]
pub struct CanaryAnalysis {
    run: u64,
    progress: Progress,
    outcomes: OutcomeTally,
    slices: SliceTally,
    alone: AloneTally,
    /// All exchanges, also those that could not be compared.
    total: Sides,
    /// All attempts on the canary. A TCP connection that failed to open is no exchange.
    attempts: Sample,
    is_warming_up: bool,
    has_stable: bool,
    /// Since when the canary should have started.
    starting_since: Option<u64>,
    /// Since when only thin evidence has held back the step to 100%.
    ready_since: Option<u64>,
    /// By calling host, the time of its report and its TCP connections to stable and canary.
    open: BTreeMap<NodeName, (u64, [u64; 2])>,
    /// Since when the canary has had connections or failures, and no good exchange.
    unanswered_since: Option<u64>,
    /// Why the comparison has failed the canary, and since when.
    failure: Option<(String, u64)>,
    /// What the servers know besides the callers' counts. The leader keeps it up to date.
    pub signals: ServiceSignals,
}

impl CanaryAnalysis {
    /// Continues from `record` at `now`.
    pub fn new(record: &RolloutRecord, now: u64) -> Self {
        Self {
            run: record.run,
            progress: Progress::new(record, now),
            outcomes: OutcomeTally::default(),
            slices: SliceTally::default(),
            alone: AloneTally::default(),
            total: Sides::default(),
            attempts: Sample::default(),
            is_warming_up: false,
            has_stable: true,
            starting_since: None,
            ready_since: None,
            open: BTreeMap::new(),
            unanswered_since: None,
            failure: None,
            signals: ServiceSignals::default(),
        }
    }

    /// Starts over if `record` is of another run.
    pub fn follow(&mut self, record: &RolloutRecord, now: u64) -> &mut Self {
        if self.run != record.run {
            *self = Self::new(record, now);
        }
        self
    }

    /// Returns the counts for the gates.
    pub fn counts(&self) -> &Comparison {
        self.progress.counts()
    }

    /// Returns whether the step is long overdue, and the record does not say so yet.
    pub fn has_stalled(&self, record: &RolloutRecord, now: u64) -> bool {
        self.progress.has_stalled(record, now)
    }

    /// Adds what the host `from` has counted for the gates.
    pub fn add_counts(
        &mut self, record: &RolloutRecord, from: &NodeName, report: &GateReport, now: u64,
    ) {
        self.progress.add(record, from, report, now);
    }

    /// Adds what the `report` of the host `from` says about this run.
    pub fn add_outcomes(
        &mut self, record: &RolloutRecord, from: &NodeName, report: &OutcomeReport, now: u64,
    ) {
        let (service, weight) = (&record.spec.service, record.shares().weight);
        let rows = report.slices.iter().filter(|row| row.service == service.as_str());
        let rows = Vec::from_iter(rows.filter(|row| row.run == record.run && row.is_sound()));
        let mut sums = Sides::default();
        for row in &rows {
            if row.canary.is_some() { &mut sums.canary } else { &mut sums.stable }.add(&row.sample);
        }
        if self.total.canary.time.calls() == 0 && rows.iter().any(|row| row.is_warming_up) {
            self.is_warming_up = true;
            self.progress.restart_step(record, now);
        }
        if sums.canary.count > sums.canary.count_where(|_, _| true) {
            self.unanswered_since = None;
        } else if sums.canary.count > 0 || sums.canary.open > 0 {
            self.unanswered_since.get_or_insert(now);
        }
        let earlier_turns = self.further_turns();
        self.total.stable.add(&sums.stable);
        self.total.canary.add(&sums.canary);
        self.is_warming_up &= self.total.canary.time.calls() == 0;
        self.progress.add_turns(record, self.further_turns().saturating_sub(earlier_turns), now);
        self.open.insert(from.clone(), (now, [sums.stable.open, sums.canary.open]));
        let totals = report.rollouts.get(service).filter(|totals| totals.run == record.run);
        let RunOutcomes { stable, canary, .. } = totals.cloned().unwrap_or_default();
        let [stable, canary] = [(false, stable), (true, canary)].map(|(is_canary, side)| {
            Calls::new(rows.iter().copied().filter(|row| row.canary.is_some() == is_canary), side)
        });
        self.attempts.add(&canary.attempts);
        if self.has_stable && record.is_judged() && weight < WEIGHT_MAX {
            self.slices.add(&rows, weight, now);
            totals.into_iter().for_each(|counts| self.outcomes.add(record, counts, now));
            self.alone.add_stable(&stable);
        } else if record.is_judged() {
            self.alone.remember(from, &rows);
            self.alone.add_canary(&canary, now);
        }
    }

    /// Returns what a rollout's status has no field for.
    pub fn detail(&self) -> RolloutDetail {
        let mut unseen = self.slices.unseen();
        unseen.truncate(UNSEEN_MAX);
        let [stable_connections, canary_connections] = self.open_connections();
        RolloutDetail { unseen, stable_connections, canary_connections, ..RolloutDetail::default() }
    }

    /// Returns the share that the canary really gets, out of `WEIGHT_MAX`.
    pub fn real_weight(&self, state: &ClusterState, record: &RolloutRecord) -> u32 {
        if state.usable_instances(&record.spec.service, &record.spec.to) == 0 {
            0
        } else if has_only_canary(state, record) {
            WEIGHT_MAX
        } else if self.is_pooled() && !record.phase.is_final() {
            let [stable, canary] = self.open_connections().map(|count| count as f64);
            // A hung instance does not close what its callers have left.
            let canary = if self.has_only_failed() { 0.0 } else { canary };
            (f64::from(WEIGHT_MAX) * canary / (stable + canary)) as u32
        } else {
            record.shares().weight
        }
    }

    /// Decides what to do at `now` about a rollout that has not ended.
    pub fn decide(
        &mut self, state: &ClusterState, record: &RolloutRecord, mut capacity: Capacity, now: u64,
    ) -> RolloutDecision {
        self.has_stable = capacity.stable > 0;
        self.open.retain(|_, (at, _)| now.saturating_sub(*at) < OPEN_MS);
        let drained = drained_side(state, record, capacity);
        if drained.is_some() {
            self.starting_since = None;
            self.progress.excuse_absence(now);
        }
        if let Some(reason) = self.missed_start(state, record, capacity, now) {
            return RolloutDecision::act(RolloutAction::Abort, reason);
        }
        // A hotfix gets all requests anyway, so the gates should see them.
        let is_hotfix = !self.has_stable && has_only_canary(state, record);
        capacity.stable += usize::from(is_hotfix && record.step == 0);
        self.progress.skips_idle_steps = self.is_pooled() && !self.has_only_failed();
        let next = self.progress.decide(record, capacity, now);
        let mut decision = self.compare(record, next, now);
        if decision.action != Some(RolloutAction::Abort) {
            decision = self.heed_signals(state, record, decision);
            if let Some(subset) = drained {
                let text = format!("paused while all instances of {subset} are drained");
                decision = RolloutDecision::wait(text);
            }
        }
        if let (Some(RolloutAction::Abort), [_, open @ (1..)]) =
            (decision.action, self.open_connections())
        {
            decision.message +=
                &format!("; {} keeps {} until you stop it", record.spec.to, connections(open));
        }
        if is_hotfix && decision.action.is_none() {
            let (service, stable, canary) =
                (&record.spec.service, &record.spec.from, &record.spec.to);
            decision.message += &format!(
                "; {stable} is down, so {canary} gets all traffic until it returns, or for good after `mesh rollout promote {service} --full`"
            );
        }
        decision
    }

    /// Lets what the callers' counts do not show hold back the `decision`, or add to its message.
    fn heed_signals(
        &self, state: &ClusterState, record: &RolloutRecord, mut decision: RolloutDecision,
    ) -> RolloutDecision {
        if record.step == 0 {
            return decision;
        }
        let crashes = self.signals.crashes(|(node, id)| {
            let mut all = state.instances(&record.spec.service);
            all.find(|instance| (&instance.node, &instance.spec.id) == (node, id))
                .is_some_and(|instance| selects(&record.canary_meta, &instance.spec))
        });
        let recent = self.slices.recent().filter(|_| record.share() < Percent::ALL);
        let decline = recent.and_then(|recent| self.signals.stable_decline(recent));
        let shared = decline.clone().and_then(|(text, is_shared)| is_shared.then_some(text));
        match crashes.or_else(|| self.signals.failing_calls()).or(shared) {
            Some(reason) if decision.action.is_some() || decision.needs_approval => {
                let hint = override_hint(record);
                return RolloutDecision::hold(format!("holding, because {reason}; {hint}"));
            }
            // If only stable suffers, as from the canary's migration, going on ends the harm.
            reason => {
                let remark = reason.or(decline.map(|(text, _)| text));
                decision.message.extend(remark.map(|text| format!("; {text}")));
            }
        }
        decision
    }

    /// Lets the comparison with stable overrule the `next` move by the gates.
    fn compare(&mut self, record: &RolloutRecord, next: NextMove, now: u64) -> RolloutDecision {
        let of_totals = self.outcomes.judge(record).map(|verdict| match verdict {
            OutcomeVerdict::Doubtful(text) => (Certainty::Probable, text),
            OutcomeVerdict::Failed(text) => (Certainty::Clear, text),
        });
        let alone = self.alone.judge(&self.signals.before.served);
        let worst = alone
            .clone()
            .into_iter()
            .chain(of_totals)
            .chain(self.slices.judge())
            .max_by_key(|(certainty, _)| *certainty);
        let worst = match (&self.failure, worst) {
            (Some((reason, _)), _) if self.has_stable => Some((Certainty::Clear, reason.clone())),
            (_, worst) => worst,
        };
        let wait = match (next, &worst) {
            (NextMove::RollBack(reason), _) => {
                return RolloutDecision::act(RolloutAction::Abort, reason);
            }
            // A rollback to a subset without instances would fail every request.
            (_, Some((Certainty::Clear, reason))) if !self.has_stable => {
                return RolloutDecision::wait(format!(
                    "{}: {reason}",
                    WaitReason::Instance(record.spec.from.clone())
                ));
            }
            (_, Some((Certainty::Clear, reason))) => return self.roll_back(reason.clone(), now),
            _ if let Some((_, text)) = alone => {
                return RolloutDecision::hold(format!(
                    "holding, because {text}; {}",
                    choice(record)
                ));
            }
            (NextMove::Wait(approval @ WaitReason::Approval(_)), _) => Some(approval),
            (
                NextMove::Wait(WaitReason::Proof(..) | WaitReason::Requests(_)),
                Some((Certainty::Probable, text)),
            ) if self.total.canary.count_where(is_backlogged) > 0 => {
                return RolloutDecision::hold(doubt(record, text));
            }
            (NextMove::Wait(wait), _) => {
                return RolloutDecision::wait(self.explain(record, &wait, now));
            }
            (NextMove::Advance, _) => None,
        };
        match (self.objection(record, worst, now), wait) {
            (Some(objection), _) => objection,
            (None, Some(approval)) => RolloutDecision {
                needs_approval: true,
                ..RolloutDecision::wait(approval.to_string())
            },
            (None, None) => {
                RolloutDecision::act(RolloutAction::Promote, self.reason_to_advance(record))
            }
        }
    }

    /// Rolls back for `reason`, once the gates have seen the same failures. An operator's gate
    /// is then the reason, whichever report came first, and the status has its figures.
    fn roll_back(&mut self, reason: String, now: u64) -> RolloutDecision {
        let seen = self.progress.counts().canary.requests;
        let gates_lag = [&self.total.canary, &self.attempts]
            .iter()
            .any(|canary| canary.failed() > 0 && seen < canary.count);
        let (_, since) = self.failure.get_or_insert((reason.clone(), now));
        match gates_lag && now.saturating_sub(*since) < GATE_LAG_MS {
            true => RolloutDecision::wait(format!("about to roll back: {reason}")),
            false => RolloutDecision::act(RolloutAction::Abort, reason),
        }
    }

    /// Returns why a step that the gates allow must wait.
    fn objection(
        &mut self, record: &RolloutRecord, worst: Option<(Certainty, String)>, now: u64,
    ) -> Option<RolloutDecision> {
        let is_last = record.next_share() == Some(Percent::ALL);
        let [stable, canary] =
            [&self.total.stable, &self.total.canary].map(|side| side.time.calls());
        if canary < TIMED_MIN && (self.is_warming_up || is_last && stable >= TIMED_MIN) {
            let lacking = WaitReason::Requests(TIMED_MIN - canary);
            return Some(RolloutDecision::wait(self.explain(record, &lacking, now)));
        }
        // Without traffic to stable, nothing would settle a doubt.
        if record.share() == Percent::ALL {
            return None;
        }
        // A hold outlasts stable, but nothing less is worth waiting for then.
        if !self.has_stable {
            let (_, text) = worst.filter(|(certainty, _)| *certainty >= Certainty::Probable)?;
            let hint = override_hint(record);
            return Some(RolloutDecision::hold(format!("holding, because {text}; {hint}")));
        }
        let patience_ms = record.spec.every_ms.saturating_mul(2).min(10 * WINDOW_MS);
        let (left_ms, least) = match is_last {
            true => {
                let until = self.ready_since.get_or_insert(now).saturating_add(patience_ms);
                (until.saturating_sub(now), Certainty::Apparent)
            }
            false => (0, Certainty::Probable),
        };
        let is_patient = left_ms > 0;
        let hint = match worst {
            Some((certainty, text)) if certainty >= least => {
                // Further traffic often clears what is only apparent.
                let is_held = certainty >= Certainty::Probable || !is_patient;
                let wait = RolloutDecision::wait(doubt(record, &text));
                return Some(RolloutDecision { is_held, ..wait });
            }
            _ if !is_patient => return None,
            worst => worst.map(|(_, text)| text),
        };
        let unproven = || self.progress.unproven(record).map(|breach| breach.to_string());
        let (lacking, detail) = match hint.or_else(unproven) {
            Some(text) => ("evidence", text),
            None => ("traffic to the canary", self.slices.awaited(now)?),
        };
        let left = format_duration(left_ms.div_ceil(1000) * 1000);
        Some(RolloutDecision::wait(format!("waiting up to {left} for more {lacking}: {detail}")))
    }

    /// Says what the rollout waits for, and what will help if waiting does not.
    fn explain(&self, record: &RolloutRecord, wait: &WaitReason, now: u64) -> String {
        let (spec, [on_stable, on_canary]) = (&record.spec, self.open_connections());
        let unanswered_ms = self.unanswered_since.map_or(0, |since| now.saturating_sub(since));
        match wait {
            WaitReason::Proof(..) | WaitReason::Requests(_)
                if self.is_pooled() && self.has_only_failed() =>
            {
                format!(
                    "waiting cannot help: all {} exchanges with {} have failed, and callers keep their connections to {}; run `mesh rollout abort {}`",
                    self.total.canary.count, spec.to, spec.from, spec.service
                )
            }
            WaitReason::Proof(..) | WaitReason::Requests(_)
                if self.is_pooled() && on_canary == 0 =>
            {
                format!(
                    "waiting cannot help while callers keep their {} to {}: restart a caller or recycle its pool, or check the canary yourself and run `mesh rollout promote {} --full`",
                    connections(on_stable),
                    spec.from,
                    spec.service
                )
            }
            WaitReason::Proof(..) | WaitReason::Requests(_)
                if on_canary > 0 && unanswered_ms >= UNANSWERED_MS =>
            {
                format!(
                    "waiting may not help: {} has sent no reply on its {} for {} s; if it hangs, run `mesh rollout abort {service}`, and if its callers only send, check it yourself and run `mesh rollout promote {service} --full`",
                    spec.to,
                    connections(on_canary),
                    unanswered_ms / 1000,
                    service = spec.service
                )
            }
            WaitReason::Time(_) | WaitReason::Requests(_) if self.is_warming_up => {
                format!("{} is warming up: its failures count, but not yet its times", spec.to)
            }
            WaitReason::Proof(gate, _) => match self.progress.forecast(record, *gate) {
                Some((breach, Some(count))) => {
                    format!(
                        "waiting for traffic: about {count} more requests at this rate: {breach}"
                    )
                }
                Some((breach, None)) => {
                    format!("waiting cannot help at this rate: {breach}; {}", override_hint(record))
                }
                None => wait.to_string(),
            },
            WaitReason::Outage(_) => format!("{wait}; {}", override_hint(record)),
            _ => wait.to_string(),
        }
    }

    fn reason_to_advance(&self, record: &RolloutRecord) -> String {
        if record.step == 0 {
            return "the canary is healthy".to_owned();
        }
        let (mut reason, [on_stable, _]) = ("the gates passed".to_owned(), self.open_connections());
        if self.is_pooled() {
            if self.total.canary.count == 0 {
                "no new connection has reached the canary".clone_into(&mut reason);
            }
            reason += &format!("; {} still has {}", record.spec.from, connections(on_stable));
        }
        if let [first, others @ ..] = &*self.slices.unseen() {
            reason += &format!("; not compared: {first}");
            reason.extend((!others.is_empty()).then(|| format!(" and {} more", others.len())));
        }
        reason
    }

    /// Returns why the canary has failed, if it should have had a healthy instance by now.
    fn missed_start(
        &mut self, state: &ClusterState, record: &RolloutRecord, capacity: Capacity, now: u64,
    ) -> Option<String> {
        let service = &record.spec.service;
        let timeout_ms = state.rollout_keys(service).and_then(|keys| keys.start_timeout_ms);
        // A rollout may be declared long before its canary.
        let is_deployed = || {
            state.instances(service).any(|instance| selects(&record.canary_meta, &instance.spec))
        };
        let is_due = (record.phase, record.step, capacity.canary)
            == (RolloutPhase::Progressing, 0, 0)
            && (timeout_ms.is_some() || is_deployed());
        self.starting_since = is_due.then(|| self.starting_since.unwrap_or(now));
        let timeout_ms = timeout_ms.unwrap_or(START_TIMEOUT_MS_DEFAULT);
        (now.saturating_sub(self.starting_since?) >= timeout_ms).then(|| {
            format!(
                "{} did not start: it had no healthy instance within {}",
                record.spec.to,
                format_duration(timeout_ms)
            )
        })
    }

    /// Returns the canary's good TCP exchanges beyond one for each connection, which the gates count.
    fn further_turns(&self) -> u64 {
        let canary = &self.total.canary;
        let good = canary.count - canary.count_where(|_, _| true);
        if canary.open > 0 || canary.connections > 0 {
            good.saturating_sub(canary.connections)
        } else {
            0
        }
    }

    fn open_connections(&self) -> [u64; 2] {
        [0, 1]
            .map(|side| self.open.values().map(|(_, open)| open[side]).fold(0, u64::saturating_add))
    }

    fn has_only_failed(&self) -> bool {
        let canary = &self.total.canary;
        canary.count > 0 && canary.count_where(|_, _| true) == canary.count
    }

    fn is_pooled(&self) -> bool {
        let stable = &self.total.stable;
        self.open_connections()[0] > 0 && stable.count / POOLED_TURNS >= stable.connections
    }
}

fn is_backlogged(outcome: AttemptOutcome, _code: u8) -> bool {
    outcome == AttemptOutcome::Backlogged
}

fn doubt(record: &RolloutRecord, difference: &str) -> String {
    format!("waiting for more evidence: {difference}; {}", choice(record))
}

fn choice(record: &RolloutRecord) -> String {
    format!("run `mesh rollout abort {}`, or {}", record.spec.service, override_hint(record))
}

fn connections(count: u64) -> String {
    format!("{count} connection{}", if count == 1 { "" } else { "s" })
}

fn override_hint(record: &RolloutRecord) -> String {
    format!("if that is acceptable, run `mesh rollout promote {} --full`", record.spec.service)
}

/// Returns the side that has no usable instance because an operator has drained all of them.
fn drained_side<'a>(
    state: &ClusterState, record: &'a RolloutRecord, capacity: Capacity,
) -> Option<&'a SubsetName> {
    let spec = &record.spec;
    let is_drained = |instance: &Instance| {
        instance.spec.health == Health::Draining
            || state.nodes.get(&instance.node).is_some_and(|node| node.drained.is_some())
    };
    let lacks_stable = capacity.stable == 0 && record.share() < Percent::ALL;
    let sides = [(&spec.to, capacity.canary == 0), (&spec.from, lacks_stable)];
    sides.into_iter().filter(|(_, is_down)| *is_down).map(|(side, _)| side).find(|side| {
        let meta = state.meta_of(&spec.service, side);
        let all = state.instances(&spec.service);
        let mut own = all.filter(|instance| selects(&meta, &instance.spec)).peekable();
        own.peek().is_some() && own.all(|instance| is_drained(instance))
    })
}

/// Returns whether the service has usable instances, and all belong to the canary.
fn has_only_canary(state: &ClusterState, record: &RolloutRecord) -> bool {
    let endpoints = compile::endpoints(state, &record.spec.service).endpoints;
    let mut usable = endpoints.iter().filter(|endpoint| endpoint.state.usable()).peekable();
    usable.peek().is_some()
        && usable.all(|Endpoint { subsets, .. }| subsets.contains(&record.spec.to))
}
