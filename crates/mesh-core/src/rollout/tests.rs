//! Tests of gates and records, and seeded simulations of whole rollouts.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod connections;
mod generated;
mod history;
mod measure;
mod outcomes;
mod starts;

use super::RolloutAction::{Abort, Pause, Promote, PromoteFull, Retry};
use super::RolloutPhase::{Paused, Progressing, Promoted, RolledBack};
use super::*;
use crate::command::{Command, CommandKind, EndTrial1, Outcome};
use crate::compile;
use crate::policy::text;
use crate::state::ClusterState;
use crate::testing::{
    TestRng, World, admin, agent, file, files, name, operator, restore_cluster, server,
    with_confirmation,
};
use crate::time::UnixMillis;
use crate::trust::Principal;

const POLICY: &str = "[service.orders]\nprotocol = 'http'\nsubset.v1.meta.version = '1'\n\
                      subset.v2.meta.version = '2'\n[rollout.orders]\nfrom = 'v1'\nto = 'v2'\n";
const HEALTHY: Capacity = Capacity { stable: 1, canary: 1, is_growing: false };

fn cluster(keys: &str) -> ClusterState {
    let mut world = World::new();
    world.level(4);
    world.node("a", &["*"], 1);
    world.host("a", "one", "orders", &[("version", "1")]);
    world.host("a", "two", "orders", &[("version", "2")]);
    let mut state = ClusterState::from(world.state);
    write(&mut state, &format!("{POLICY}{keys}"));
    state
}

fn apply(state: &mut ClusterState, by: Principal, kind: CommandKind) -> bool {
    let command = Command { at: state.clock, by, kind };
    !matches!(state.apply(state.revision.index + 1, &command), Outcome::Rejected(_))
}

fn write(state: &mut ClusterState, policy: &str) {
    assert!(apply(state, admin(), files(vec![file("p", policy)], &[])));
}

fn record(state: &ClusterState) -> RolloutRecord {
    RolloutRecord::clone(state.rollouts().get("orders").unwrap())
}

fn action(state: &ClusterState, action: RolloutAction) -> CommandKind {
    CommandKind::ChangeRollout1(Box::new(RolloutChange1::Act {
        service: name("orders"),
        action: Some(action),
        expected: Some(record(state).modified),
        reason: String::new(),
        counts: None,
    }))
}

fn act(state: &mut ClusterState, what: RolloutAction) {
    let kind = action(state, what);
    assert!(apply(state, admin(), kind), "{what:?}");
}

#[test]
fn gates_parse_and_print() {
    for text in ["errors < 1%", "errors < 0.0001%", "p99 < 300ms", "p99.9 < 2s", "p50 < 1ms"] {
        assert_eq!(name::<Gate>(&text.replace(' ', "")).to_string(), text);
    }
    for text in [
        "",
        "errors < 0%",
        "errors < 100%",
        "errors < 1",
        "errors > 1%",
        "p100 < 1s",
        "p0 < 1s",
        "p99 < 0ms",
        "p99 < 1%",
    ] {
        assert!(text.parse::<Gate>().is_err(), "{text}");
    }
}

#[test]
fn invalid_tables_are_rejected() {
    let with = |keys| format!("{POLICY}{keys}");
    for (policy, message) in [
        (with("steps = ['5%', '5%', '100%']"), "more than \"5%\""),
        (with("steps = ['0%', '100%']"), "more than \"0%\""),
        (with("steps = ['0.001%', '100%']"), "two decimals"),
        (with("steps = ['50%']"), "do not end with"),
        (with("approve = ['30%']"), "one of the steps"),
        (with("gates = ['fast']"), "errors < 1%"),
        (POLICY.replace("to = 'v2'", "to = 'v1'"), "other than from"),
        (POLICY.replace("to = 'v2'", "to = 'v3'"), "not declared"),
        (POLICY.replace("version = '2'", "track = 'canary'"), "both subsets"),
    ] {
        let errors = text::parse("p", &policy).map_or_else(|all| all, |one| text::check(&[one]));
        assert!(errors.iter().any(|one| one.message.contains(message)), "{message}: {errors:?}");
    }
}

#[test]
fn printed_table_is_the_same_rollout() {
    let keys = "steps = ['0.5%', 100]\napprove = [100]\ngates = ['p99.9<1s']\nevery = '90s'";
    let mut state = cluster(keys);
    act(&mut state, Promote);
    write(&mut state, &text::print(&file("p", &format!("{POLICY}{keys}")).objects));
    assert_eq!(record(&state).shares().weight, 50);
}

#[test]
fn edits_restart_a_rollout_but_keep_a_promotion() {
    let (comment, edit) = (&format!("# note\n{POLICY}"), &format!("{POLICY}every = '1m'"));
    let release = &POLICY.replace("'2'", "'3'");
    for (action, policy, expected) in [
        (Promote, comment, (Progressing, 1)),
        (Promote, edit, (Progressing, 0)),
        (Pause, edit, (Paused, 0)),
        (Abort, comment, (RolledBack, 0)),
        (Abort, edit, (Progressing, 0)),
        (PromoteFull, edit, (Promoted, 5)),
        (PromoteFull, release, (Progressing, 0)),
    ] {
        let mut state = cluster("");
        act(&mut state, action);
        write(&mut state, policy);
        assert_eq!((record(&state).phase, record(&state).step), expected, "{action:?} {policy}");
        write(&mut state, "service.orders.protocol = 'http'");
        assert!(state.extensions.is_empty());
    }
}

#[test]
fn reverting_the_next_release_returns_to_the_promoted_one() {
    let next = POLICY.replace("'2'", "'3'").replace("'1'", "'2'");
    for (first, second, expected) in [
        (PromoteFull, Abort, Promoted),
        (PromoteFull, Promote, Promoted),
        (PromoteFull, PromoteFull, Progressing),
        (Promote, Abort, Progressing),
    ] {
        let mut state = cluster("");
        act(&mut state, first);
        write(&mut state, &next);
        act(&mut state, second);
        write(&mut state, POLICY);
        assert_eq!(record(&state).phase, expected, "{first:?}, {second:?}");
    }
}

#[test]
fn a_step_is_authorized_taken_once_and_restored() {
    let mut state = cluster("");
    let (step, version) = (action(&state, Promote), state.policy.version);
    let principals = [agent("a"), operator(&["web"]), operator(&["orders"]), server()];
    assert_eq!(
        principals.map(|by| apply(&mut state, by, step.clone())),
        [false, false, true, false]
    );
    assert_eq!(state.policy.version, version);
    let backup = state.clone();
    act(&mut state, Abort);
    assert!(apply(&mut state, admin(), restore_cluster(2, &backup)));
    assert_eq!(record(&state), record(&backup));
}

#[test]
fn weights_reach_the_routes_of_other_services() {
    let mut state = cluster(
        "steps = [25, 100]\n[service.shop]\nprotocol = 'http'\n[[service.shop.route]]\n\
         to = [{ weight = 1 }, { service = 'orders', subset = 'v1', weight = 1 }]",
    );
    act(&mut state, Promote);
    for (service, expected) in [("orders", &[75, 25][..]), ("shop", &[500_000, 375_000, 125_000])] {
        let service = name(service);
        let routes = compile::routes(&state.with_rollout_weights([&service]), &service).unwrap();
        let weights: Vec<u32> = routes.routes[0].backends.iter().map(|one| one.weight).collect();
        assert_eq!((&weights[..], routes.revision), (expected, state.revision));
    }
}

#[test]
fn weights_reach_site_routes_that_name_the_stable_subset() {
    let mut state = cluster(
        "[site.shop]\ngateway = 'edge'\nhosts = ['a.example']\ntls.secret = 'cert'\n\
         [[site.shop.route]]\nto = [{ service = 'orders', subset = 'v1' }]",
    );
    act(&mut state, Promote);
    let weighted = state.with_all_rollout_weights();
    let targets = &weighted.sites().next().unwrap().routes[0].to;
    assert_eq!(targets.iter().map(|target| target.weight).collect::<Vec<_>>(), [99, 1]);
}

#[test]
fn policy_gates_belong_to_the_owner_and_end_with_the_trial() {
    let mut state = cluster("");
    let change = files(vec![file("web", "service.web.protocol = 'http'")], &[]);
    assert!(apply(&mut state, admin(), with_confirmation(change, 60_000)));
    let version = state.policy.version;
    let gates = GateSet { id: version, gates: vec![name("errors < 1%")] };
    let gate = CommandKind::ChangeRollout1(Box::new(RolloutChange1::GateTrial(gates)));
    assert!(!apply(&mut state, operator(&["orders"]), gate.clone()));
    assert!(apply(&mut state, operator(&["web"]), gate));
    assert_eq!(state.trial_gates().unwrap().services, [name("web")].into());
    assert!(apply(&mut state, admin(), CommandKind::EndTrial1(EndTrial1 { version, keep: true })));
    assert_eq!(state.trial_gates(), None);
    let late = RolloutChange1::FailTrial { version, reason: String::new() };
    assert!(!apply(&mut state, server(), CommandKind::ChangeRollout1(Box::new(late))));
}

fn counts(requests: u64, bad: u64) -> Counts {
    Counts { requests, latency_us: 0, bad: [bad; Gate::COUNT_MAX] }
}

#[test]
fn proof_of_one_percent_takes_299_good_requests() {
    let gate = name("errors < 1%");
    for (requests, expected) in [(0, Some((gate, 299))), (298, Some((gate, 1))), (299, None)] {
        let total = Comparison { canary: counts(requests, 0), ..Comparison::default() };
        assert_eq!(Tally::new(total, 0).shortfall(&[gate]), expected);
    }
}

#[test]
fn gate_that_both_subsets_fail_does_not_erase_the_evidence_for_another() {
    let (gates, mut tally) = ([name("errors < 1%"), name("p99 < 1ms")], Tally::default());
    let slow = |has_failed| Counts::of_attempt(&gates, 5_000, has_failed);
    for minute in 0..5 {
        tally.add(&gates, &Comparison { stable: slow(false), canary: slow(true) }, minute * 60_000);
    }
    assert!(matches!(tally.judge(&gates, ROLLBACK_EVIDENCE), GateVerdict::Failed(_)));
}

#[test]
fn brake_remembers_a_shared_outage_for_one_window() {
    let (gates, mut tally) = ([name("errors < 1%")], Tally::default());
    let windows = [(0, counts(9, 9)), (60_000, counts(0, 0)), (120_000, counts(9, 0))];
    let brakes = windows.map(|(now, stable)| {
        tally.add(&gates, &Comparison { stable, canary: counts(5, 5) }, now);
        matches!(tally.judge(&gates, BRAKE_EVIDENCE), GateVerdict::Failed(_))
    });
    assert_eq!(brakes, [false, false, true]);
}

#[test]
fn rollback_needs_a_stable_instance_and_counts_of_this_run() {
    let mut state = cluster("");
    act(&mut state, Promote);
    let first = record(&state);
    let mut progress = Progress::new(&first, 0);
    let dead = Capacity { canary: 0, ..HEALTHY };
    assert!(matches!(progress.decide(&first, dead, 9_999), NextMove::Wait(_)));
    assert!(matches!(progress.decide(&first, dead, 10_000), NextMove::RollBack(_)));

    let counts = Comparison { canary: counts(u64::MAX, u64::MAX), ..Comparison::default() };
    let report = GateReport { id: first.run, counts, brake: None };
    (0..2).for_each(|_| progress.add(&first, &name("a"), &report, 10_000));
    let waiting = NextMove::Wait(WaitReason::Instance(name("v1")));
    assert_eq!(progress.decide(&first, Capacity { stable: 0, ..HEALTHY }, 10_000), waiting);
    assert!(matches!(progress.decide(&first, HEALTHY, 10_000), NextMove::RollBack(_)));

    [Abort, Retry, Promote].into_iter().for_each(|action| act(&mut state, action));
    let second = record(&state);
    progress.add(&second, &name("a"), &report, 10_000);
    assert_eq!(progress.counts(), &Comparison::default());
    assert!(!progress.has_stalled(&second, 3_900_000) && progress.has_stalled(&second, 3_910_000));
}

/// The end of a simulated rollout.
#[derive(Debug)]
struct SimulatedRun {
    phase: RolloutPhase,
    step: usize,
    seconds: u64,
    failures: u64,
}

/// Draws from a binomial distribution, by skipping from one success to the next.
fn binomial(rng: &mut TestRng, trials: u64, chance: f64) -> u64 {
    if chance > 0.5 {
        return trials - binomial(rng, trials, 1.0 - chance);
    }
    let (mut position, mut hits) = (0.0, 0);
    loop {
        let uniform = (rng.below(1 << 30) as f64 + 0.5) / f64::from(1 << 30);
        position += (uniform.ln() / (-chance).ln_1p()).ceil();
        if position > trials as f64 {
            return hits;
        }
        hits += 1;
    }
}

/// Runs the default rollout with a report every second, for up to three hours. `errors` returns the
/// error rates of stable and canary at a second.
fn simulate(runs: u64, rate: u64, errors: impl Fn(u64) -> (f64, f64)) -> Vec<SimulatedRun> {
    let (start, node, rng) = (record(&cluster("")), name("a"), &mut TestRng(rate + 1));
    let run = |_| {
        let (mut record, mut progress) = (start.clone(), Progress::new(&start, 0));
        let (mut seconds, mut failures) = (0, 0);
        while !record.phase.is_final() && seconds < 3 * 3_600 {
            let share = u64::from(u32::from(record.share()));
            let to_canary = (rate * share + rng.below(1_000_000)) / 1_000_000;
            let mut side = |requests, chance| counts(requests, binomial(rng, requests, chance));
            let stable = side(rate - to_canary, errors(seconds).0);
            let canary = side(to_canary, errors(seconds).1);
            (seconds, failures) = (seconds + 1, failures + canary.bad[0]);
            let report =
                GateReport { id: record.run, counts: Comparison { stable, canary }, brake: None };
            progress.add(&record, &node, &report, seconds * 1000);
            match progress.decide(&record, HEALTHY, seconds * 1000) {
                NextMove::Wait(_) => {}
                NextMove::Advance => record.act(Promote, UnixMillis(0)).unwrap(),
                NextMove::RollBack(_) => record.act(Abort, UnixMillis(0)).unwrap(),
            }
        }
        SimulatedRun { phase: record.phase, step: record.step, seconds, failures }
    };
    (0..runs).map(run).collect()
}

fn ended(runs: &[SimulatedRun], phase: RolloutPhase) -> u64 {
    runs.iter().filter(|run| run.phase == phase).count() as u64
}

fn check_good_canaries(count: u64) {
    for rate in [2, 20, 500] {
        let runs = simulate(count, rate, |_| (0.005, 0.005));
        let (promoted, rolled_back) = (ended(&runs, Promoted), ended(&runs, RolledBack));
        println!("{rate}/s: {promoted} of {count} promoted, {rolled_back} rolled back");
        assert!(rolled_back * 1000 < count && promoted * 100 > count * 95);
    }
}

#[test]
fn canaries_at_half_the_bound_are_not_rolled_back() {
    check_good_canaries(400);
}

#[test]
fn failing_canary_is_rolled_back_within_seconds_at_any_step() {
    for from in [0, 650, 1_190, 1_400] {
        for run in simulate(50, 500, |at| (0.0, if at < from { 0.0 } else { 0.5 })) {
            assert!(run.phase == RolledBack && run.seconds <= from + 15, "{from}: {run:?}");
            assert!(run.failures <= (from * 500 / 100).max(100), "{from}: {run:?}");
        }
    }
}

#[test]
fn canary_at_twice_the_bound_or_far_worse_than_stable_is_rolled_back() {
    for errors in [(0.0, 0.02), (0.05, 0.5)] {
        assert_eq!(ended(&simulate(50, 500, |_| errors), RolledBack), 50, "{errors:?}");
    }
}

#[test]
fn outage_of_both_subsets_only_delays_the_rollout() {
    for (outage, rate) in [(100..400, 0.2), (880..890, 1.0), (1_000..1_100, 0.05)] {
        let errors = |at| if outage.contains(&at) { (rate, rate) } else { (0.0, 0.0) };
        assert_eq!(ended(&simulate(30, 500, errors), Promoted), 30, "{outage:?}");
    }
}

#[test]
fn no_step_is_taken_during_an_outage_of_both_subsets() {
    for run in simulate(3, 500, |_| (0.2, 0.2)) {
        assert_eq!((run.phase, run.step), (Progressing, 1));
    }
}

#[test]
fn rollout_without_traffic_stays_at_the_first_step() {
    let run = &simulate(1, 0, |_| (0.0, 0.0))[0];
    assert_eq!((run.phase, run.step), (Progressing, 1));
}
