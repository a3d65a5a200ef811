//! Whole rollouts of generated canaries, request by request.

use super::*;
use crate::evidence::AttemptOutcome::{
    Abandoned, ClientError, Dropped, GrpcStatus, Hanging, Reset, ServerError,
};
use crate::evidence::{InstanceReadings, Sample};
use crate::policy::RolloutOptions;
use crate::rollout_analysis::CanaryAnalysis;

const KEYS: &str = "steps = [10, 50, 100]\nevery = '60s'\n";
const REPORT_MS: u64 = 10_000;

#[derive(Clone, Copy, Debug)]
struct Request {
    at_ms: u64,
    is_canary: bool,
    /// The route, the caller and the instance. Higher numbers are rarer.
    labels: [u64; 3],
    /// How many the instance has served.
    number: u64,
    chance: f64,
}

/// How a request ends, and the factor on its usual time.
type Behavior = (Option<(AttemptOutcome, u8)>, f64);

#[derive(Clone, Copy, Debug)]
struct Traffic {
    rate: u64,
    /// None means TCP.
    routes: u64,
    /// Times vary by this factor in both directions.
    spread: f64,
}

pub(super) struct Simulation {
    pub(super) state: ClusterState,
    pub(super) record: RolloutRecord,
    pub(super) analysis: CanaryAnalysis,
    pub(super) now: u64,
    pub(super) message: String,
}

impl Simulation {
    pub(super) fn new(state: &ClusterState) -> Self {
        let (record, message) = (record(state), String::new());
        Self {
            state: state.clone(),
            analysis: CanaryAnalysis::new(&record, 0),
            record,
            now: 0,
            message,
        }
    }

    pub(super) fn report(&mut self, counts: Comparison, rows: Vec<SliceRow>) {
        self.now += REPORT_MS;
        let Self { state, record, analysis, now, .. } = self;
        let own = |row| SliceRow { service: "orders".to_owned(), run: record.run, ..row };
        let report = OutcomeReport {
            slices: rows.into_iter().map(own).collect(),
            ..OutcomeReport::default()
        };
        analysis.add_counts(
            record,
            &name("a"),
            &GateReport { id: record.run, counts, brake: None },
            *now,
        );
        analysis.add_outcomes(record, &name("a"), &report, *now);
        let next = analysis.decide(state, record, HEALTHY, *now);
        next.action.into_iter().for_each(|action| record.act(action, UnixMillis(0)).unwrap());
        self.message = next.message;
    }

    fn run(
        mut self, rng: &mut TestRng, traffic: Traffic, mut behave: impl FnMut(Request) -> Behavior,
    ) -> Self {
        self.record.act(Promote, UnixMillis(0)).unwrap();
        let mut served = [0; 3];
        while !self.record.phase.is_final() && self.now < 1_800_000 {
            let (mut counts, mut rows) = (Comparison::default(), Vec::new());
            for _ in 0..traffic.rate * REPORT_MS / 1000 {
                let mut uniform = || rng.below(1_000_000) as f64 / 1e6;
                let is_canary = uniform() * 1e6 < f64::from(u32::from(self.record.share()));
                let labels =
                    [traffic.routes, 8, 3].map(|count| (uniform().powi(3) * count as f64) as u64);
                let ([route, caller, instance], mut row) = (labels, SliceRow::default());
                let number = served[instance as usize];
                served[instance as usize] += u64::from(is_canary);
                let (outcome, factor) = behave(Request {
                    at_ms: self.now,
                    is_canary,
                    labels,
                    number,
                    chance: uniform(),
                });
                let usual_us = 20_000.0
                    * (1.0 + (route % 7) as f64 / 3.0)
                    * traffic.spread.powf(uniform() - uniform());
                row.is_warming_up =
                    is_canary && RolloutOptions::default().is_warming_up(self.now, number);
                let us =
                    (outcome.is_none() && !row.is_warming_up).then_some((usual_us * factor) as u64);
                us.into_iter().for_each(|us| row.sample.time.record(us));
                outcome.into_iter().for_each(|outcome| row.sample.record(outcome, 1));
                (row.sample.count, row.sample.connections) = (1, u64::from(traffic.routes == 0));
                row.route =
                    if traffic.routes == 0 { String::new() } else { format!("GET /r{route}") };
                (row.caller, row.canary) =
                    (format!("c{caller}"), is_canary.then(|| format!("a/i{instance}")));
                let attempt = Counts::of_attempt(
                    &self.record.spec.gates,
                    us.unwrap_or(0),
                    row.sample.failed() > 0,
                );
                if is_canary { &mut counts.canary } else { &mut counts.stable }.add(&attempt);
                rows.push(row);
            }
            self.report(counts, rows);
        }
        self
    }
}

pub(super) fn choose<T: Copy>(rng: &mut TestRng, all: &[T]) -> T {
    all[rng.below(all.len() as u64) as usize]
}

fn random_traffic(rng: &mut TestRng, routes: u64) -> Traffic {
    Traffic { rate: choose(rng, &[2, 4, 10, 30]), routes, spread: choose(rng, &[1.0, 2.0, 5.0]) }
}

#[test]
fn fault_in_a_slice_with_thirty_requests_is_never_promoted() {
    let protocols: [(u64, &[_]); 3] = [
        (10, &[(ServerError, 0), (ClientError, 0), (Hanging, 0), (Reset, 0)]),
        (5, &[(GrpcStatus, 13), (GrpcStatus, 5), (Abandoned, 0), (Reset, 0)]),
        (0, &[(Dropped, 0), (Abandoned, 0), (Hanging, 0)]),
    ];
    let (state, mut rolled_back) = (cluster(&format!("{KEYS}gates = ['errors < 50%']")), 0);
    for seed in 1..=200 {
        let rng = &mut TestRng(seed);
        let (routes, outcomes) = choose(rng, &protocols);
        let (traffic, outcome) = (random_traffic(rng, routes), Some(choose(rng, outcomes)));
        let (fault, share) = choose(
            rng,
            &[
                ((outcome, 1.0), 1.0),
                ((outcome, 1.0), 0.5),
                ((None, 3.0), 1.0),
                ((None, 50.0), 0.6),
            ],
        );
        let slice =
            choose(rng, &[None, Some((0, routes.saturating_sub(1))), Some((1, 7)), Some((2, 2))]);
        let (mut in_slice, mut compared) = (0, 0);
        let end = Simulation::new(&state).run(rng, traffic, |request| {
            let is_hit = request.is_canary
                && slice.is_none_or(|(label, value)| request.labels[label] == value);
            in_slice += u64::from(is_hit);
            compared = if request.is_canary { compared } else { in_slice };
            if is_hit && request.chance < share { fault } else { (None, 1.0) }
        });
        assert!(
            end.record.step < 3 || compared < 30,
            "{seed}: {traffic:?}, {share} {fault:?} of {compared} in {slice:?}"
        );
        rolled_back += u64::from(end.record.phase == RolledBack);
    }
    assert!(
        rolled_back > 150,
        "only {rolled_back} were rolled back, and not just held or too rare"
    );
}

#[test]
fn good_canaries_with_many_routes_and_a_warmup_are_promoted() {
    let state = cluster(&format!("{KEYS}gates = ['errors < 2%', 'p99 < 2s']"));
    let is_stopped = |seed: &u64| {
        let rng = &mut TestRng(*seed);
        let traffic = random_traffic(rng, if seed.is_multiple_of(4) { 3 } else { 100 });
        let end = Simulation::new(&state).run(rng, traffic, |request| match request.chance {
            _ if request.is_canary && request.number < 8 => (None, 200.0),
            ..0.002 => (Some((ServerError, 0)), 1.0),
            ..0.2 if request.labels[0] % 5 == 1 => (Some((ClientError, 0)), 1.0),
            // A dependency of both slows down.
            _ => (None, if (90_000..120_000).contains(&request.at_ms) { 5.0 } else { 1.0 }),
        });
        let is_stopped = end.record.phase != Promoted;
        is_stopped.then(|| println!("{seed}: {traffic:?} {}", end.message)).is_some()
    };
    assert!((1..=100).filter(is_stopped).count() <= 1);
}

/// Returns how many of the `seeds` release an unchanged build in over twice the planned time.
fn late_unchanged_builds(seeds: std::ops::Range<u64>) -> usize {
    const PLANNED_MS: u64 = 3 * 120_000;
    let state = cluster(&KEYS.replace("60s", "120s"));
    let is_late = |seed: &u64| {
        let rng = &mut TestRng(*seed + 1);
        let routes = choose(rng, &[1, 5, 30, 120, 500]);
        let traffic = Traffic { rate: choose(rng, &[5, 10, 30]), ..random_traffic(rng, routes) };
        let errors = choose(rng, &[0.0, 0.002, 0.006, 0.009, 0.011, 0.015, 0.02, 0.03]);
        let end = Simulation::new(&state).run(rng, traffic, |request| {
            ((request.chance < errors).then_some((ServerError, 0)), 1.0)
        });
        let is_late = end.record.phase != Promoted || end.now > 2 * PLANNED_MS;
        is_late.then(|| println!("{seed}: {traffic:?} {errors} {} {}", end.now, end.message));
        is_late
    };
    seeds.filter(is_late).count()
}

#[test]
fn sample_of_unchanged_builds_is_promoted_in_time() {
    assert_eq!(late_unchanged_builds(0..12), 0);
}

#[test]
fn unchanged_builds_are_promoted_within_twice_the_planned_time() {
    let late = late_unchanged_builds(100..500);
    println!("{late} of 400 were late");
    assert!(late <= 4);
}

#[test]
fn drained_canary_is_not_rolled_back_for_its_absence() {
    let (mut state, absent) = (cluster(KEYS), Capacity { canary: 0, ..HEALTHY });
    act(&mut state, Promote);
    let mut drained = state.clone();
    let node = std::sync::Arc::make_mut(drained.core_mut().nodes.get_mut("a").unwrap());
    node.drained = Some(Default::default());
    for (state, expected) in [(state, Some(Abort)), (drained, None)] {
        let (record, mut analysis) = (record(&state), CanaryAnalysis::new(&record(&state), 0));
        assert_eq!(analysis.decide(&state, &record, absent, 60_000).action, expected);
    }
}

#[test]
fn failures_to_connect_wait_for_the_counts_of_the_gates() {
    let mut state = cluster(KEYS);
    act(&mut state, Promote);
    let record = record(&state);
    let mut totals = RunOutcomes { run: record.run, ..RunOutcomes::default() };
    (totals.stable.attempts, totals.canary.attempts) = (60, 6);
    totals.canary.record((AttemptOutcome::NoResponse, 0), 6);
    let report = OutcomeReport { rollouts: [(name("orders"), totals)].into(), slices: Vec::new() };
    let mut analysis = CanaryAnalysis::new(&record, 0);
    analysis.add_outcomes(&record, &name("a"), &report, 0);
    assert_eq!(analysis.decide(&state, &record, HEALTHY, 0).action, None);
    // The gates' report may be lost.
    assert_eq!(analysis.clone().decide(&state, &record, HEALTHY, 3_000).action, Some(Abort));
    let counts = Comparison { stable: counts(60, 0), canary: counts(6, 6) };
    analysis.add_counts(
        &record,
        &name("a"),
        &GateReport { id: record.run, counts, brake: None },
        1,
    );
    let decision = analysis.decide(&state, &record, HEALTHY, 1);
    assert_eq!(decision.action, Some(Abort));
    assert_eq!(decision.message, "6 of 6 requests failed, expected errors < 1%");
}

#[test]
fn canary_with_all_traffic_is_compared_with_the_past() {
    use AttemptOutcome::{ClosedEarly, NoResponse, ShortLived};
    let sample = |outcome, bad: u64| {
        let mut sample = Sample { count: 400 - bad, ..Sample::default() };
        sample.record((outcome, 0), bad);
        (0..20).for_each(|_| sample.time.record(1_000));
        sample
    };
    let phase = |outcome, bad, past: Option<u64>| {
        let mut state = cluster("steps = [100]\nevery = '1s'\ngates = ['p99 < 1s']");
        act(&mut state, Promote);
        let (mut record, from) = (record(&state), name("a"));
        let mut analysis = CanaryAnalysis::new(&record, 0);
        analysis.signals.before.served = past.map(|bad| sample(outcome, bad)).unwrap_or_default();
        let mut report = OutcomeReport::default();
        if matches!(outcome, NoResponse | Reset) {
            let mut totals = RunOutcomes { run: record.run, ..RunOutcomes::default() };
            totals.canary =
                SubsetOutcomes { attempts: 400, outcomes: sample(outcome, bad).outcomes };
            report.rollouts.insert(name("orders"), totals);
        } else {
            let mut row = SliceRow { run: record.run, ..SliceRow::default() };
            (row.service, row.caller) = ("orders".to_owned(), "web".to_owned());
            (row.canary, row.sample) = (Some("a/two".to_owned()), sample(outcome, bad));
            row.sample.connections = 400;
            report.slices.push(row);
        }
        let counts = Comparison { canary: counts(400, 0), ..Comparison::default() };
        analysis.add_counts(&record, &from, &GateReport { id: record.run, counts, brake: None }, 0);
        analysis.add_outcomes(&record, &from, &report, 0);
        let next = analysis.decide(&state, &record, HEALTHY, 10_000);
        assert_eq!(next.is_held, next.action.is_none(), "{}", next.message);
        next.action.into_iter().for_each(|action| record.act(action, UnixMillis(0)).unwrap());
        record.phase
    };
    let kinds = [
        (&[NoResponse, ServerError][..], [RolledBack, RolledBack, Promoted]),
        (&[ClosedEarly, Dropped, Abandoned, Hanging], [RolledBack, Progressing, Promoted]),
        (&[ClientError, ShortLived], [Promoted; 3]),
    ];
    for (outcomes, expected) in kinds {
        for outcome in outcomes {
            let phases = [Some(0), None, Some(400)].map(|past| phase(*outcome, 400, past));
            assert_eq!(phases, expected, "{outcome:?}");
        }
    }
    assert_eq!([phase(Dropped, 120, Some(4)), phase(Dropped, 12, Some(0))], [RolledBack, Promoted]);
    assert_eq!([phase(ServerError, 80, None), phase(Abandoned, 80, None)], [Progressing, Promoted]);
    // The earlier closes may have followed replies, and nothing earlier counts resets of attempts.
    assert_eq!(phase(ClosedEarly, 80, Some(100)), RolledBack);
    // A long conversation may end with a last word.
    assert_eq!(phase(Dropped, 100, Some(100)), Promoted);
    assert_eq!(phase(Reset, 80, Some(80)), Progressing);
}

#[test]
fn apparent_difference_is_a_hold_once_the_last_step_has_waited_for_more() {
    let mut simulation = Simulation::new(&cluster("steps = [50, 100]\nevery = '10s'\n"));
    simulation.record.act(Promote, UnixMillis(0)).unwrap();
    simulation.report(Comparison::default(), Vec::new());
    let rows = [(None, 2_000, 0), (Some("a/two"), 36, 4)];
    let rows = rows.map(|(canary, good, bad)| connection(canary, good, bad, Dropped));
    simulation.report(Comparison { stable: counts(400, 0), canary: counts(400, 0) }, rows.to_vec());
    let Simulation { state, record, analysis, now, .. } = &mut simulation;
    for (later_ms, is_held) in [(0, false), (20_000, true)] {
        let next = analysis.decide(state, record, HEALTHY, *now + later_ms);
        assert_eq!((next.action, next.is_held), (None, is_held), "{}", next.message);
        assert!(next.message.starts_with("waiting for more evidence"), "{}", next.message);
    }
}

#[test]
fn estimate_of_the_wait_is_at_the_observed_rate() {
    let (mut simulation, mut estimate) = (Simulation::new(&cluster(KEYS)), None);
    let both = Comparison { stable: counts(1_000, 0), canary: counts(1_000, 9) };
    while simulation.record.step < 3 {
        simulation.report(both, Vec::new());
        let (message, served) = (&simulation.message, simulation.analysis.counts().canary.requests);
        let words = message.strip_prefix("waiting for traffic: about ");
        let more = words.and_then(|words| words.split(' ').next()?.parse::<u64>().ok());
        estimate = estimate.or(more.map(|more| served + more));
    }
    let served = simulation.analysis.counts().canary.requests;
    assert!(estimate.unwrap().abs_diff(served) <= 1_000, "{estimate:?}, {served}");
}

#[test]
fn failing_calls_crashes_and_shared_harm_hold_a_canary_that_answers_well() {
    let sample = |bad, outcome| {
        let mut sample = Sample { count: 200 - bad, ..Sample::default() };
        sample.record((outcome, 0), bad);
        sample
    };
    let calls = |before, recent| {
        let mut signals = ServiceSignals::default();
        signals.before.calls.insert(name("db"), sample(before, ServerError));
        signals.recent.calls.insert(name("db"), sample(recent, ServerError));
        signals
    };
    let mut wrong_path = calls(0, 0);
    wrong_path.recent.calls.insert(name("db"), sample(100, ClientError));
    let mut new_cache = wrong_path.clone();
    new_cache.before.calls.clear();
    let mut short_past = calls(0, 100);
    short_past.before.calls.values_mut().for_each(|sample| sample.count = 10);
    let troubles = |all: &[(&str, u32, u32)]| {
        let readings = all.iter().map(|(instance, restarts, kills)| {
            let mut readings = InstanceReadings::new(name("orders"), name(instance));
            (readings.restarts, readings.oom_kills) = (*restarts, *kills);
            (name("a"), readings)
        });
        ServiceSignals { troubles: readings.collect(), ..ServiceSignals::default() }
    };
    let served = |bad| {
        let mut signals = ServiceSignals::default();
        signals.before.served = sample(bad, ClientError);
        signals
    };
    // The signals, the shares of 4xx responses of stable and canary, and what holds the rollout.
    for (signals, missing, reason) in [
        (calls(0, 100), [0.0; 2], Some("calls to db fail")),
        (short_past, [0.0; 2], Some("before the rollout 0 of 10")),
        (calls(90, 100), [0.0; 2], None),
        (wrong_path, [0.0; 2], Some("calls to db get more 4xx responses")),
        (new_cache, [0.0; 2], None),
        (troubles(&[("two", 1, 1)]), [0.0; 2], Some("a/two was killed for memory")),
        (troubles(&[("two", 1, 0), ("two", 1, 0)]), [0.0; 2], Some("has restarted 2 times")),
        (troubles(&[("two", 1, 0), ("one", 5, 5)]), [0.0; 2], None),
        (troubles(&[("two", 3, 3), ("one", 2, 2)]), [0.0; 2], None),
        (served(0), [0.4; 2], Some("both versions have more 4xx responses")),
        (served(80), [0.4; 2], None),
        (served(0), [0.4, 0.0], None),
    ] {
        let mut simulation = Simulation::new(&cluster(KEYS));
        simulation.analysis.signals = signals;
        let traffic = Traffic { rate: 30, routes: 1, spread: 1.0 };
        let end = simulation.run(&mut TestRng(1), traffic, |request| {
            let is_missing = request.chance < missing[usize::from(request.is_canary)];
            (is_missing.then_some((ClientError, 0)), 1.0)
        });
        let phase = if reason.is_some() { Progressing } else { Promoted };
        assert_eq!(end.record.phase, phase, "{reason:?}: {}", end.message);
        assert!(end.message.contains(reason.unwrap_or_default()), "{}", end.message);
    }
}

#[test]
fn rollback_names_the_slice_and_both_figures() {
    let traffic = Traffic { rate: 30, routes: 10, spread: 2.0 };
    for (label, value, slice) in
        [(0, 9, "GET /r9: "), (1, 7, "caller c7: "), (2, 2, "instance a/i2: ")]
    {
        let end = Simulation::new(&cluster(KEYS)).run(&mut TestRng(1), traffic, |request| {
            ((request.is_canary && request.labels[label] == value).then_some((ClientError, 0)), 1.0)
        });
        assert!(
            end.message.starts_with(slice) && end.message.contains("and on stable 0 of"),
            "{}",
            end.message
        );
    }
}

#[test]
fn fix_may_be_slow_or_redirect_but_not_serve_what_stable_refuses() {
    let (traffic, to) = (Traffic { rate: 4, routes: 3, spread: 2.0 }, AttemptOutcome::redirect_to);
    for (stable, canary, phase) in [
        ((ServerError, 0), (None, 10.0), Promoted),
        ((ServerError, 0), (Some((AttemptOutcome::Redirect, 0)), 1.0), Promoted),
        ((ClientError, 5), (None, 10.0), Promoted),
        ((ClientError, 5), (Some((ClientError, 1)), 1.0), RolledBack),
        ((ClientError, 2), (None, 1.0), Progressing),
        ((AttemptOutcome::Redirect, 0), (None, 1.0), Progressing),
        (to("http://10.0.0.1:81/orders/17?a"), (Some(to("/orders/18#b")), 1.0), Promoted),
        (to("/orders/17"), (Some(to("/login?next=/orders/17")), 1.0), Progressing),
        (to("https://shop.test/"), (Some(to("https://staging.test/")), 1.0), Progressing),
        ((ServerError, 0), (Some((AttemptOutcome::NoContent, 0)), 1.0), Promoted),
    ] {
        let end = Simulation::new(&cluster(KEYS)).run(&mut TestRng(1), traffic, |request| {
            match (request.labels[0], request.is_canary) {
                (0, true) => canary,
                (0, false) => (Some(stable), 1.0),
                _ => (None, 1.0),
            }
        });
        assert_eq!(end.record.phase, phase, "{stable:?} {canary:?}: {}", end.message);
    }
}

#[test]
fn hold_outlasts_the_stable_subset() {
    let traffic = Traffic { rate: 4, routes: 3, spread: 2.0 };
    let mut held = Simulation::new(&cluster(KEYS)).run(&mut TestRng(1), traffic, |request| {
        ((!request.is_canary && request.labels[0] == 0).then_some((ClientError, 2)), 1.0)
    });
    let without_stable = Capacity { stable: 0, ..HEALTHY };
    let next = held.analysis.decide(&held.state, &held.record, without_stable, held.now);
    assert_eq!(next.action, None, "{}", next.message);
    assert!(next.message.starts_with("holding, because"), "{}", next.message);
}

#[test]
fn empty_responses_and_a_very_slow_tail_are_not_promoted() {
    let traffic = Traffic { rate: 4, routes: 1, spread: 2.0 };
    for (share, fault) in [(1.0, (Some((AttemptOutcome::NoContent, 0)), 1.0)), (0.1, (None, 200.0))]
    {
        let end = Simulation::new(&cluster(KEYS)).run(&mut TestRng(1), traffic, |request| {
            if request.is_canary && request.chance < share { fault } else { (None, 1.0) }
        });
        assert_ne!(end.record.phase, Promoted, "{fault:?}: {}", end.message);
    }
}

#[test]
fn canary_need_not_meet_a_gate_that_stable_fails_by_more() {
    for (errors, promoted) in [((0.03, 0.02), 20), ((0.5, 0.1), 20), ((0.03, 0.05), 0)] {
        assert_eq!(ended(&simulate(20, 20, |_| errors), Promoted), promoted, "{errors:?}");
    }
}

#[test]
fn pool_holds_back_only_the_last_step_until_one_connection_moves() {
    let mut simulation = Simulation::new(&cluster(KEYS));
    let pool = |canary: Option<&str>, open| {
        let mut row = SliceRow {
            caller: "web".to_owned(),
            canary: canary.map(str::to_owned),
            ..SliceRow::default()
        };
        (row.sample.count, row.sample.open) = (50, open);
        (0..50).for_each(|_| row.sample.time.record(900));
        row
    };
    (0..30).for_each(|_| simulation.report(Comparison::default(), vec![pool(None, 4)]));
    let Simulation { state, record, analysis, message, .. } = &simulation;
    assert!(message.starts_with("waiting cannot help"), "{message}");
    assert_eq!((record.step, analysis.real_weight(state, record)), (2, 0));
    assert_eq!(analysis.detail().unseen, ["caller web"]);
    (0..30)
        .find(|_| {
            simulation.report(Comparison::default(), vec![pool(None, 3), pool(Some("a/two"), 1)]);
            simulation.record.phase == Promoted
        })
        .unwrap();
}

/// Returns the row of one TCP connection that has had `good` turns, and `bad` ones with `outcome`.
fn connection(canary: Option<&str>, good: u64, bad: u64, outcome: AttemptOutcome) -> SliceRow {
    let canary = canary.map(str::to_owned);
    let mut row = SliceRow { caller: "web".to_owned(), canary, ..SliceRow::default() };
    (row.sample.count, row.sample.open) = (good, 1);
    (0..good).for_each(|_| row.sample.time.record(900));
    (0..bad).for_each(|_| row.sample.record((outcome, 0), 1));
    row
}

#[test]
fn canary_without_timely_replies_is_held_with_the_reason() {
    let backlogged = AttemptOutcome::Backlogged;
    for (bad, text) in [(500, "waited behind pipelined requests"), (0, "has sent no reply")] {
        let mut simulation = Simulation::new(&cluster(KEYS));
        for round in 0..30 {
            let canary = match round {
                0..2 => connection(Some("a/two"), 10, 0, backlogged),
                _ => connection(Some("a/two"), 0, bad, backlogged),
            };
            simulation
                .report(Comparison::default(), vec![connection(None, 500, 0, backlogged), canary]);
        }
        let Simulation { record, message, .. } = &simulation;
        assert!(record.phase == Progressing && record.step < 3, "{message}");
        assert!(message.contains(text) && message.contains("--full"), "{message}");
    }
}

#[test]
fn gate_is_the_reason_even_if_its_counts_arrive_last() {
    let mut simulation = Simulation::new(&cluster(KEYS));
    simulation.record.act(Promote, UnixMillis(0)).unwrap();
    let rows = [(None, 500, 0), (Some("a/two"), 0, 50)];
    let rows = rows.map(|(canary, good, bad)| connection(canary, good, bad, ServerError));
    simulation.report(Comparison::default(), rows.to_vec());
    assert_eq!(simulation.record.phase, Progressing, "{}", simulation.message);
    let (mut counts, gates) = (Comparison::default(), &simulation.record.spec.gates);
    (0..500).for_each(|_| counts.stable.add(&Counts::of_attempt(gates, 900, false)));
    (0..50).for_each(|_| counts.canary.add(&Counts::of_attempt(gates, 900, true)));
    simulation.report(counts, Vec::new());
    assert_eq!(simulation.record.phase, RolledBack);
    assert!(simulation.message.contains("errors < 1%"), "{}", simulation.message);
}
