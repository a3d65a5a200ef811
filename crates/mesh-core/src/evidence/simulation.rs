//! A seeded model of a healthy mesh, and of faults in it.
//!
//! Its edges have daily cycles, bursts, rare errors, pauses and deploys, and some are hourly jobs.

use std::f64::consts::TAU;

use super::{AttemptOutcome, Change, ExchangeReport, Monitor, Sample, Symptom};
use crate::flow::Latency;
use crate::time::UnixMillis;

const SLOT_MS: u64 = ExchangeReport::EVERY_MS;
const HOUR: u64 = 3_600_000 / SLOT_MS;
const DAY: u64 = 24 * HOUR;
const START_MS: u64 = 1_700_000_002_000;
/// Each route's share of the traffic, and its time relative to the edge's.
const ROUTES: [(&str, f64, f64); 3] =
    [("GET /a", 0.6, 1.0), ("GET /b", 0.3, 0.3), ("POST /c", 0.1, 5.0)];

const INSTANCES: usize = 3;

pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    pub(crate) fn below(&mut self, count: usize) -> usize {
        (self.unit() * count as f64) as usize
    }

    pub(crate) fn unit(&mut self) -> f64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((self.0 >> 11) as f64 + 0.5) / (1_u64 << 53) as f64
    }

    pub(crate) fn between(&mut self, low: f64, high: f64) -> f64 {
        low * (high / low).powf(self.unit())
    }

    pub(crate) fn normal(&mut self) -> f64 {
        (-2.0 * self.unit().ln()).sqrt() * (TAU * self.unit()).cos()
    }

    pub(crate) fn poisson(&mut self, mean: f64) -> u64 {
        if mean > 30.0 {
            return (mean + mean.sqrt() * self.normal()).round() as u64;
        }
        let mut time = 0.0;
        (0..)
            .find(|_| {
                time -= self.unit().ln();
                time > mean
            })
            .unwrap()
    }

    pub(crate) fn once_in(&mut self, slots: u64) -> bool {
        self.unit() * (slots as f64) < 1.0
    }
}

/// What multiplies an edge's rate and times, and adds to its errors.
#[derive(Clone, Copy)]
struct Disturbance {
    rate: f64,
    time: f64,
    errors: f64,
    /// The one instance or route that it concerns.
    instance: Option<usize>,
    route: Option<usize>,
}

const CALM: Disturbance =
    Disturbance { rate: 1.0, time: 1.0, errors: 0.0, instance: None, route: None };

struct Edge {
    rate: f64,
    median_us: f64,
    spread: f64,
    errors: f64,
    is_job: bool,
    /// What goes on, and until which slot.
    disturbance: (Disturbance, u64),
}

struct Model {
    random: Random,
    edges: Vec<Edge>,
    monitor: Monitor,
    slot: u64,
}

impl Model {
    fn new(seed: u64, edges: usize) -> Self {
        let mut random = Random::new(seed);
        let edge = |number| Edge {
            rate: random.between(0.05, 300.0),
            median_us: random.between(500.0, 300_000.0),
            spread: random.between(0.3, 1.0),
            errors: random.between(0.000_01, 0.01),
            is_job: number % 10 == 9,
            disturbance: (CALM, 0),
        };
        Self { edges: (0..edges).map(edge).collect(), random, monitor: Monitor::default(), slot: 0 }
    }

    /// Starts what happens in a healthy mesh: a burst, a pause of the application, or a deploy.
    fn disturb(&mut self) {
        let random = &mut self.random;
        for edge in self.edges.iter_mut().filter(|edge| edge.disturbance.1 <= self.slot) {
            let (disturbance, slots) = if random.once_in(HOUR / 2) {
                (
                    Disturbance { rate: random.between(2.0, 6.0), time: 1.5, ..CALM },
                    random.between(1.0, 7.0),
                )
            } else if random.once_in(HOUR) {
                (Disturbance { time: 10.0, ..CALM }, 1.0)
            } else if random.once_in(DAY / 2) {
                (
                    Disturbance { time: 4.0, errors: 0.3, instance: Some(0), ..CALM },
                    random.between(1.0, 3.0),
                )
            } else {
                (CALM, 0.0)
            };
            edge.disturbance = (disturbance, self.slot + slots as u64);
        }
    }

    /// Lets a slot pass, and returns the firm symptoms.
    fn step(&mut self) -> Vec<Symptom> {
        self.disturb();
        let (mut report, random, slot) = (ExchangeReport::default(), &mut self.random, self.slot);
        let load = 1.0 + 0.7 * (TAU * slot as f64 / DAY as f64).sin();
        for (number, edge) in self.edges.iter().enumerate() {
            let service = format!("service-{number}");
            for cell in 0..ROUTES.len() * INSTANCES {
                let (at, instance, (now, _)) =
                    (cell / INSTANCES, cell % INSTANCES, edge.disturbance);
                let (route, share, cost) = ROUTES[at];
                let share = share / INSTANCES as f64;
                let is_spared = now.instance.is_some_and(|it| it != instance)
                    || now.route.is_some_and(|it| it != at);
                let now = if is_spared { CALM } else { now };
                let is_resting = edge.is_job && slot % HOUR >= 24;
                let count = if is_resting {
                    0
                } else {
                    random.poisson(5.0 * edge.rate * share * load * now.rate)
                };
                let median_us = edge.median_us * cost * now.time * (0.7 + 0.3 * load);
                let sample =
                    sample(random, count, edge.errors + now.errors, (median_us, edge.spread));
                let (dst, id) =
                    (service.parse().unwrap(), format!("instance-{instance}").parse().unwrap());
                report.push_instance(dst, "host".parse().unwrap(), id, sample.clone());
                report.push_route(
                    "caller".to_owned(),
                    service.parse().unwrap(),
                    route.to_owned(),
                    sample,
                );
            }
        }
        let now = UnixMillis(START_MS + slot * SLOT_MS);
        self.monitor.add(&report, now);
        self.monitor.step(now);
        self.slot += 1;
        self.monitor.symptoms().all.into_iter().filter(|symptom| symptom.is_firm).collect()
    }
}

fn sample(random: &mut Random, count: u64, errors: f64, (median_us, spread): (f64, f64)) -> Sample {
    let (mut sample, mut buckets) = (Sample::default(), [0; Latency::BUCKETS]);
    let failed = random.poisson(count as f64 * errors).min(count);
    if failed > 0 {
        sample.record((AttemptOutcome::ServerError, 0), failed);
    }
    // Many requests come in groups that take the same time.
    let (good, group) = (count - failed, (count - failed).div_ceil(8).max(1));
    for first in (0..good).step_by(group as usize) {
        let (us, size) =
            ((median_us * (spread * random.normal()).exp()) as u64, group.min(good - first));
        buckets[Latency::bucket(us)] += size as u32;
        sample.time_us += us * size;
    }
    (sample.count, sample.time) = (count, Latency::of(&buckets));
    sample
}

/// Returns the symptoms with which the alarms began that a healthy mesh raises in so many `slots`.
fn false_alarms(seed: u64, edges: usize, slots: u64) -> Vec<String> {
    let (mut model, mut alarms, mut before) =
        (Model::new(seed, edges), Vec::new(), Vec::<Symptom>::new());
    for _ in 0..slots {
        let mut current = model.step();
        current.sort_by(|a, b| a.dst.cmp(&b.dst));
        current.dedup_by(|a, b| a.dst == b.dst);
        alarms.extend(
            current
                .iter()
                .filter(|new| before.iter().all(|old| old.dst != new.dst))
                .map(|new| format!("{new:?}")),
        );
        before = current;
    }
    alarms
}

/// `MESH_SIMULATED_DAYS=7` runs 200 edges for a week, which takes half an hour with `--release`.
#[test]
fn healthy_mesh_raises_no_alarm() {
    let alarms = match option_env!("MESH_SIMULATED_DAYS") {
        Some(days) => false_alarms(2, 200, days.parse::<u64>().unwrap() * DAY),
        None => false_alarms(1, 10, 2 * HOUR),
    };
    assert!(alarms.is_empty(), "{} alarms: {alarms:#?}", alarms.len());
}

#[test]
fn each_fault_is_found_within_a_minute_and_ends_within_two() {
    type IsExpected = fn(&Symptom) -> bool;
    let faults: [(Disturbance, IsExpected); 6] = [
        (Disturbance { errors: 0.15, ..CALM }, |it| {
            it.outcome() == Some(AttemptOutcome::ServerError)
        }),
        (Disturbance { errors: 1.0, instance: Some(1), ..CALM }, |it| {
            it.instance.as_ref().is_some_and(|(_, id)| id.as_str() == "instance-1")
        }),
        (Disturbance { errors: 1.0, route: Some(2), ..CALM }, |it| {
            it.route.as_deref() == Some("POST /c")
        }),
        (Disturbance { time: 15.0, ..CALM }, |it| matches!(it.change, Change::Slow { .. })),
        (Disturbance { rate: 60.0, ..CALM }, |it| matches!(it.change, Change::Surge { .. })),
        (Disturbance { rate: 0.0, ..CALM }, |it| it.change == Change::Silent),
    ];
    for (seed, (number, (fault, is_expected))) in
        (0..4).flat_map(|seed| faults.iter().enumerate().map(move |it| (seed, it)))
    {
        let mut model = Model::new(seed, 1);
        (model.edges[0].rate, model.edges[0].median_us) = (20.0, 30_000.0);
        assert!((0..HOUR / 4).all(|_| model.step().is_empty()), "seed {seed}");
        model.edges[0].disturbance = (*fault, u64::MAX);
        let mut is_found = || model.step().iter().any(is_expected);
        assert!((0..12).any(|_| is_found()), "fault {number}, seed {seed}");
        // It does not become what is usual.
        assert!((0..100).filter(|_| is_found()).count() >= 90, "fault {number}, seed {seed}");
        model.edges[0].disturbance = (CALM, 0);
        assert!((0..24).any(|_| model.step().is_empty()), "fault {number}, seed {seed}");
    }
}

/// Returns the symptoms after each of `phases`: a run of slots with the same `count`, `failed` and
/// time.
fn after_phases(route: &str, phases: &[(u64, u64, u64, u64)]) -> Vec<Vec<Symptom>> {
    let (mut monitor, mut now) = (Monitor::default(), UnixMillis(START_MS));
    let play = |&(slots, count, failed, us): &(u64, u64, u64, u64)| {
        let (mut sample, mut report) = (
            sample(&mut Random(1), count - failed, 0.0, (us as f64, 0.0)),
            ExchangeReport::default(),
        );
        sample.record((AttemptOutcome::ServerError, 0), failed);
        report.push_route("web".to_owned(), "db".parse().unwrap(), route.to_owned(), sample);
        for _ in 0..slots {
            now = now.plus(SLOT_MS);
            monitor.add(&report, now);
            monitor.step(now);
        }
        monitor.symptoms().all
    };
    phases.iter().map(play).collect()
}

#[test]
fn second_incident_has_its_own_start_and_figures() {
    for (pause, failed) in [(12, 15), (5, 5)] {
        let (good, bad) = (|slots| (slots, 15, 0, 5_000), |failed| (6, 15, failed, 5_000));
        let found = after_phases("GET /", &[good(12), bad(15), good(pause), bad(failed)]);
        let ([first], [second]) = (&*found[1], &*found[3]) else { panic!("{found:#?}") };
        assert_eq!(second.since, first.since.plus((6 + pause) * SLOT_MS));
        assert_eq!((second.is_firm, second.rate), (true, failed as f64 / 5.0));
    }
}

#[test]
fn queue_that_runs_empty_is_not_slow_but_a_database_is() {
    for route in ["", "GET /poll"] {
        let phases = |usual_us| [(20, 15, 0, usual_us), (20, 1, 0, 5_000_000)];
        let is_slow = |usual_us| !after_phases(route, &phases(usual_us))[1].is_empty();
        assert_eq!([330_000, 3_000].map(is_slow), [false, true], "{route}");
    }
}

/// Plays `phases` of slots, in which each caller of `db` has a sample. Returns the firm changes.
fn firm_changes(route: &str, phases: &[(u64, &[Sample])]) -> Vec<Change> {
    let (mut monitor, mut now) = (Monitor::default(), UnixMillis(START_MS));
    for (slots, samples) in phases {
        let mut report = ExchangeReport::default();
        for (caller, sample) in samples.iter().enumerate() {
            let db = "db".parse().unwrap();
            report.push_route(format!("caller-{caller}"), db, route.to_owned(), sample.clone());
        }
        for _ in 0..*slots {
            now = now.plus(SLOT_MS);
            monitor.add(&report, now);
            monitor.step(now);
        }
    }
    let firm = monitor.symptoms().all.into_iter().filter(|symptom| symptom.is_firm);
    firm.map(|symptom| symptom.change).collect()
}

fn turns(count: u64, us: f64) -> Sample {
    Sample { received: 100 * count, ..sample(&mut Random(1), count, 0.0, (us, 0.0)) }
}

#[test]
fn database_that_hangs_is_found_but_an_idle_connection_is_not() {
    let (busy, waiting) = (|| turns(100, 900.0), || Sample { waiting: 1, ..Sample::default() });
    let hangs = |phases: &[(u64, &[Sample])]| match firm_changes("", phases)[..] {
        [] => false,
        [Change::Stuck { .. }, ..] => true,
        ref other => panic!("{other:?}"),
    };
    assert!(hangs(&[(12, &[busy()]), (8, &[waiting()])]));
    assert!(hangs(&[(12, &[busy(), busy()]), (8, &[waiting(), waiting()])]));
    assert!(!hangs(&[(12, &[busy(), busy()]), (8, &[waiting()])]), "a producer is idle");
    let with_notices = Sample { pipelined: 10, ..busy() };
    assert!(!hangs(&[(12, &[with_notices]), (8, &[waiting()])]), "some messages need no reply");
    let (run, pause) = ([busy()], [waiting()]);
    assert!(!hangs(&[(12, &run), (2, &pause), (12, &run), (8, &pause)]), "it has waited before");
}

#[test]
fn rejected_logins_are_found_but_a_caller_without_a_pool_is_not() {
    for (turns_each, is_found) in [(2, true), (20, false)] {
        let mut short = Sample { connections: 5, ..turns(5 * turns_each, 900.0) };
        short.record((AttemptOutcome::ShortLived, 0), 5);
        let found = firm_changes("", &[(12, &[turns(100, 900.0)]), (12, &[short])]);
        assert_eq!(!found.is_empty(), is_found, "{found:?}");
    }
}

#[test]
fn caller_that_gives_up_sooner_is_told_from_a_callee_that_hangs() {
    for (usual_us, is_impatient) in [(400_000.0, true), (5_000.0, false)] {
        let mut given_up = Sample { count: 0, ..turns(20, 150_000.0) };
        given_up.record((AttemptOutcome::Abandoned, 0), 20);
        let found = firm_changes("GET /", &[(12, &[turns(20, usual_us)]), (8, &[given_up])]);
        let kinds = Vec::from_iter(found.iter().map(|it| matches!(it, Change::Impatient { .. })));
        assert_eq!(kinds, [is_impatient], "{found:?}");
    }
}
