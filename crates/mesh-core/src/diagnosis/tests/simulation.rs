//! Generated incidents: faults of every kind in generated fleets, amid changes that do no harm.

mod fleet;

use std::collections::{BTreeMap, BTreeSet};
use std::f64::consts::TAU;

use fleet::{Defect, Fleet, SLOT_MS, host_name, service_name};

use crate::api::{Incident, Severity};
use crate::evidence::simulation::Random;
use crate::evidence::{AttemptOutcome, Monitor};

const MINUTE: u64 = 60_000 / SLOT_MS;
const HOUR: u64 = 60 * MINUTE;
pub(super) const DAY: u64 = 24 * HOUR;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Errors,
    Slowness,
    Refusals,
    BadInstance,
    CrashLoop,
    DeadHost,
    StarvedHost,
    BrokenHost,
    LossyPath,
    RefusingStore,
    OwnRelease,
    CalleeRelease,
    CallerRelease,
    Policy,
    Flood,
}

const FAULTS: [Fault; 15] = [
    Fault::Errors,
    Fault::Slowness,
    Fault::Refusals,
    Fault::BadInstance,
    Fault::CrashLoop,
    Fault::DeadHost,
    Fault::StarvedHost,
    Fault::BrokenHost,
    Fault::LossyPath,
    Fault::RefusingStore,
    Fault::OwnRelease,
    Fault::CalleeRelease,
    Fault::CallerRelease,
    Fault::Policy,
    Fault::Flood,
];

/// What a fault's incident may be about, and a word that it must contain.
#[derive(Debug)]
struct Truth {
    subjects: Vec<String>,
    word: String,
}

fn failing(outcome: AttemptOutcome, share: f64) -> Defect {
    Defect { share, outcome: Some((outcome, 0)), delay_us: 0.0 }
}

fn delayed(random: &mut Random) -> Defect {
    Defect { share: 1.0, outcome: None, delay_us: random.between(5e5, 1.5e6) }
}

/// Starts `fault` at `service` or one of its hosts, if that is possible and callers would notice.
fn inject(fleet: &mut Fleet, fault: Fault, service: usize) -> Option<Truth> {
    let callers = fleet.callers(service);
    let &(caller, edge) = callers.get(fleet.random.below(callers.len()))?;
    let errors = failing(AttemptOutcome::ServerError, fleet.random.between(0.3, 1.0));
    let (slowness, is_labelled) = (delayed(&mut fleet.random), fleet.random.unit() < 0.6);
    let (is_tcp, host) =
        (fleet.services[service].is_tcp, fleet.services[service].instances[0].host);
    let is_observed = |at: usize| fleet.services[at].visitors == 0.0;
    // Nobody in the mesh sees the errors of a service that is called only from outside.
    let is_felt = is_observed(caller) && fleet.services[caller].edges[edge].is_needed;
    let is_felt = is_felt && fleet.services[caller].edges[edge].calls > 0.25;
    let neighbors = fleet.services.iter().enumerate().filter(|(at, other)| {
        is_observed(*at) && !other.is_tcp && other.instances.iter().any(|it| it.host == host)
    });
    let is_shared = neighbors.count() > 1;
    let (mut subjects, mut word) = (vec![service_name(service)], String::new());
    let spoil = |fleet: &mut Fleet, defect| {
        fleet.services[service].instances.iter_mut().for_each(|it| it.defect = defect);
    };
    match fault {
        Fault::Errors if !is_tcp => spoil(fleet, errors),
        Fault::Slowness => spoil(fleet, slowness),
        Fault::Refusals if !is_tcp => spoil(fleet, failing(AttemptOutcome::ClientError, 1.0)),
        Fault::BadInstance if fleet.services[service].instances.len() > 1 => {
            let defect =
                if is_tcp || is_labelled { slowness } else { Defect { share: 1.0, ..errors } };
            fleet.services[service].instances[0].defect = defect;
        }
        Fault::CrashLoop => {
            fleet.services[service].instances.iter_mut().for_each(|it| it.kill_slots = Some(3));
            word.extend(fleet.hosts[host].has_readings.then_some("was killed for memory"));
        }
        Fault::DeadHost if fleet.services[service].instances.iter().all(|it| it.host == host) => {
            fleet.hosts[host].dead_since = Some(fleet.slot);
            (subjects, word) = (vec![host_name(host)], "its agent is gone".to_owned());
        }
        Fault::StarvedHost if is_shared || fleet.hosts[host].has_readings => {
            (fleet.hosts[host].defect, fleet.hosts[host].cpu_pressure) = (slowness, 75);
            subjects = vec![host_name(host)];
            word.extend(fleet.hosts[host].has_readings.then_some("is short of CPU"));
        }
        Fault::BrokenHost if is_shared => {
            fleet.hosts[host].defect = Defect { share: 1.0, ..errors };
            subjects = vec![host_name(host)];
        }
        Fault::LossyPath => {
            let from = fleet.services[caller].instances[0].host;
            let count =
                fleet.services[caller].instances.len() * fleet.services[service].instances.len();
            let rate = fleet.services[caller].rate * fleet.services[caller].edges[edge].calls;
            (from != host && count <= 2 && rate > 2.0).then_some(())?;
            fleet.lossy.push([from, host]);
            (subjects, word) = (vec![host_name(from), host_name(host)], "between".to_owned());
        }
        Fault::RefusingStore if is_tcp && is_felt => {
            // Some errors are as long as the usual replies.
            fleet.services[service].garbage = Some(if fleet.random.unit() < 0.75 { 40 } else { 0 });
        }
        Fault::OwnRelease if !is_tcp => {
            fleet.release(service, is_labelled);
            spoil(fleet, errors);
            word.extend(is_labelled.then_some("went from version"));
        }
        Fault::CalleeRelease if !is_tcp && is_felt => {
            fleet.release(service, is_labelled);
            fleet.services[service].garbage = Some(0);
            word.extend(is_labelled.then_some("went from version"));
        }
        Fault::CallerRelease if !is_tcp => {
            fleet.release(caller, is_labelled);
            fleet.services[caller].edges[edge].defect = failing(AttemptOutcome::ClientError, 1.0);
            subjects = vec![service_name(caller)];
        }
        Fault::Policy => {
            let other = fleet.random.below(fleet.services.len());
            let all = Vec::from_iter(BTreeSet::from([service, other]));
            fleet.change_policy(&all);
            for (caller, edge) in Vec::from_iter(all.iter().flat_map(|it| fleet.callers(*it))) {
                fleet.services[caller].edges[edge].defect =
                    failing(AttemptOutcome::InjectedFault, 0.6);
            }
            (subjects, word) =
                (all.into_iter().map(service_name).collect(), "applied policy".to_owned());
        }
        Fault::Flood if fleet.services[service].edges.is_empty() => {
            let added = 8.0 * fleet.services[service].rate + 15.0;
            fleet.services[caller].edges[edge].calls += added / fleet.services[caller].rate;
            (subjects, word) = (vec![service_name(caller)], "its usual load".to_owned());
        }
        _ => return None,
    }
    Some(Truth { subjects, word })
}

/// Makes the changes that a busy team makes: each service has a release and a policy change every
/// few hours, and hosts have spikes of load and jobs that run out of memory.
fn change_harmlessly(fleet: &mut Fleet) {
    for service in 0..fleet.services.len() {
        if fleet.random.once_in(3 * HOUR) {
            let is_labelled = fleet.random.unit() < 0.5;
            fleet.release(service, is_labelled);
        }
        if fleet.random.once_in(3 * HOUR) {
            fleet.change_policy(&[service]);
        }
    }
    for host in fleet.hosts.iter_mut().filter(|host| host.defect.share == 0.0) {
        if fleet.random.once_in(if host.cpu_pressure == 0 { 3 * HOUR } else { 2 * MINUTE }) {
            host.cpu_pressure = 50 - host.cpu_pressure;
        }
        host.kills_job = fleet.slot.is_multiple_of(19);
    }
}

fn subject(incident: &Incident) -> String {
    let node = incident.problem.node.as_ref().map(ToString::to_string);
    incident.problem.service.as_ref().map(ToString::to_string).or(node).unwrap_or_default()
}

fn text(incident: &Incident) -> String {
    format!("{}; {}", incident.problem.message, incident.details().join("; "))
}

/// How one generated incident was diagnosed.
struct Score {
    faults: Vec<Fault>,
    is_first_right: bool,
    blames_innocent: bool,
    account: String,
}

fn play(seed: u64) -> Score {
    let mut random = Random::new(seed + 1);
    random.unit();
    let mut fleet = Fleet::new(seed + 1, random.between(5.0, 201.0) as usize);
    for _ in 0..MINUTE + random.below(MINUTE as usize) as u64 {
        change_harmlessly(&mut fleet);
        fleet.step();
    }
    // Something unrelated has just changed, as it always has.
    let bystander = random.below(fleet.services.len());
    fleet.change_policy(&[bystander]);
    let (mut faults, mut truths) = (Vec::new(), Vec::new());
    for attempt in 0.. {
        let is_first = faults.is_empty() && attempt < 100;
        let fault = FAULTS
            [if is_first { seed as usize % FAULTS.len() } else { random.below(FAULTS.len()) }];
        let service = random.below(fleet.services.len());
        if let Some(truth) = inject(&mut fleet, fault, service) {
            faults.push(fault);
            truths.push(truth);
            if faults.len() > usize::from(seed.is_multiple_of(4)) {
                break;
            }
            (0..random.below(6)).for_each(|_| fleet.step());
        }
    }
    let is_guilty =
        |it: &Incident| truths.iter().any(|truth| truth.subjects.contains(&subject(it)));
    let is_alone =
        |it: &Incident| !it.problem.message.contains("may also be") && !subject(it).is_empty();
    let (mut last, mut innocent) = (Vec::new(), None);
    for _ in 0..3 {
        for _ in 0..MINUTE / 2 {
            change_harmlessly(&mut fleet);
            fleet.step();
        }
        last = fleet.incidents();
        innocent = innocent.or(last.iter().find(|it| !is_guilty(it) && is_alone(it)).map(text));
    }
    let is_first_right = last.first().is_some_and(|first| {
        let is_told =
            |it: &Truth| it.subjects.contains(&subject(first)) && text(first).contains(&it.word);
        truths.iter().any(is_told)
    });
    let shown = Vec::from_iter(last.iter().take(3).map(text));
    let account =
        format!("seed {seed}, {faults:?}, {truths:?}: {shown:#?}, innocent: {innocent:?}");
    Score { faults, is_first_right, blames_innocent: innocent.is_some(), account }
}

#[test]
fn first_cause_is_right_and_innocents_are_not_named_alone() {
    check_incidents(0..105);
}

pub(super) fn check_incidents(seeds: std::ops::Range<u64>) {
    let scores = Vec::from_iter(seeds.map(play).inspect(|score| {
        if !score.is_first_right || score.blames_innocent {
            println!("{}", score.account);
        }
    }));
    let mut by_fault = BTreeMap::<_, [usize; 3]>::new();
    for Score { faults, is_first_right, blames_innocent, .. } in &scores {
        let sums = by_fault.entry(faults[0]).or_default();
        *sums = [
            sums[0] + 1,
            sums[1] + usize::from(*is_first_right),
            sums[2] + usize::from(*blames_innocent),
        ];
    }
    let [all, right, innocent] =
        [0, 1, 2].map(|at| by_fault.values().map(|sums| sums[at]).sum::<usize>());
    println!("incidents, right, innocent: {all}, {right}, {innocent}: {by_fault:?}");
    assert!(20 * right >= 19 * all && 100 * innocent < all);
    assert_eq!(by_fault.len(), FAULTS.len());
}

#[test]
fn planned_and_harmless_things_raise_no_alarm() {
    check_quiet_days(1, 40 * MINUTE);
}

/// Each `day` has a night, a nightly job, a host that is drained and rebooted, and a restart of the
/// servers.
pub(super) fn check_quiet_days(days: u64, day: u64) {
    let size = 8;
    let mut fleet = Fleet::new(7, size);
    let has_spare = |host: &usize| {
        let is_only_there = |it: &fleet::Service| it.instances.iter().all(|it| it.host == *host);
        !fleet.services.iter().any(is_only_there)
    };
    let patched = (0..fleet.hosts.len()).find(has_spare).unwrap();
    let batch = (0..size).rfind(|at| !fleet.services[*at].edges.is_empty()).unwrap();
    let usual_calls = fleet.services[batch].edges[0].calls;
    for slot in 0..days * day {
        fleet.load = 1.0 + 0.7 * (TAU * slot as f64 / day as f64).sin();
        match (slot % day) as i64 - (day / 2) as i64 {
            0 => fleet.drain(patched, true),
            2 => fleet.hosts[patched].dead_since = Some(fleet.slot),
            30 => fleet.boot(patched),
            34 => fleet.drain(patched, false),
            60 => fleet.monitor = Monitor::resume(fleet.monitor.baselines(), fleet.now()),
            100 => fleet.services[batch].edges[0].calls += 10.0 / fleet.services[batch].rate,
            140 => fleet.services[batch].edges[0].calls = usual_calls,
            _ => {}
        }
        change_harmlessly(&mut fleet);
        fleet.step();
        let alarms = Vec::from_iter(fleet.incidents().iter().map(text));
        assert!(alarms.is_empty(), "slot {slot}: {alarms:#?}");
    }
}

/// Returns a fleet with a past, and a service of it in which `fault` has begun.
fn fleet_with(fault: Fault, before: impl Fn(&mut Fleet)) -> (Fleet, usize) {
    let mut fleet = Fleet::new(3, 8);
    (0..2 * MINUTE).for_each(|_| fleet.step());
    before(&mut fleet);
    let service = (0..8).rfind(|at| inject(&mut fleet, fault, *at).is_some()).unwrap();
    (fleet, service)
}

#[test]
fn intermittent_fault_is_one_incident_that_keeps_its_severity_and_ends() {
    let (mut fleet, service) = fleet_with(Fault::Errors, |_| {});
    let mut seen = Vec::new();
    for share in [1.0, 0.0, 0.0, 0.3, 0.0, 0.55, 0.45, 0.0, 0.3] {
        let defect = failing(AttemptOutcome::ServerError, share);
        fleet.services[service].instances.iter_mut().for_each(|it| it.defect = defect);
        for _ in 0..8 {
            fleet.step();
            let describe = |it: &Incident| {
                (subject(it), it.severity, it.problem.kind.clone(), it.problem.since)
            };
            seen.push(Vec::from_iter(fleet.incidents().iter().map(describe)));
        }
    }
    seen.dedup();
    let [quiet, incident] = &*seen else { panic!("{seen:#?}") };
    assert!(quiet.is_empty() && incident.len() == 1, "{seen:#?}");
    assert_eq!((&incident[0].0, incident[0].1), (&service_name(service), Severity::Outage));
    fleet.services[service].instances.iter_mut().for_each(|it| it.defect = Defect::default());
    let is_over = |_| {
        fleet.step();
        fleet.incidents().is_empty()
    };
    assert!((0..4 * MINUTE).any(is_over));
}

#[test]
fn rollback_ends_an_incident_without_a_wait() {
    let (mut fleet, service) = fleet_with(Fault::OwnRelease, |_| {});
    let count = |slots, fleet: &mut Fleet| {
        (0..slots).fold(0, |_, _| {
            fleet.step();
            fleet.incidents().len()
        })
    };
    assert_eq!(count(MINUTE, &mut fleet), 1);
    fleet.release(service, true);
    fleet.services[service].instances.iter_mut().for_each(|it| it.defect = Defect::default());
    assert_eq!(count(MINUTE, &mut fleet), 0);
}

#[test]
fn slowness_is_found_right_after_a_restart_of_the_servers() {
    let restart = |fleet: &mut Fleet| {
        let stored = serde_json::to_vec(&fleet.monitor.baselines()).unwrap();
        fleet.monitor = Monitor::resume(serde_json::from_slice(&stored).unwrap(), fleet.now());
    };
    let (mut fleet, service) = fleet_with(Fault::Slowness, restart);
    (0..MINUTE).for_each(|_| fleet.step());
    assert_eq!(Vec::from_iter(fleet.incidents().iter().map(subject)), [service_name(service)]);
}

#[test]
fn starved_machine_is_one_incident() {
    let mut fleet = Fleet::new(3, 8);
    (0..2 * MINUTE).for_each(|_| fleet.step());
    fleet.hosts.iter_mut().for_each(|host| (host.cpu_pressure, host.has_readings) = (80, true));
    for service in fleet.services.iter_mut().filter(|service| service.edges.is_empty()) {
        let defect = Defect { share: 1.0, outcome: None, delay_us: 4e5 };
        service.instances.iter_mut().for_each(|it| it.defect = defect);
    }
    (0..MINUTE).for_each(|_| fleet.step());
    let shown = Vec::from_iter(fleet.incidents().iter().map(text));
    assert!(
        shown.len() == 1 && shown[0].starts_with("several hosts are short of CPU"),
        "{shown:#?}"
    );
}

#[test]
fn host_without_a_measured_fault_is_not_named_alone_for_two_services() {
    let mut named = 0;
    for seed in 1..=12 {
        let mut fleet = Fleet::new(seed, 8);
        (0..MINUTE).for_each(|_| fleet.step());
        let is_only_there = |at: &usize, host| {
            let service = &fleet.services[*at];
            service.visitors == 0.0 && service.instances.iter().all(|it| it.host == host)
        };
        let alone = |host| Vec::from_iter((0..8).filter(|at| is_only_there(at, host)));
        let Some(pair) = (0..fleet.hosts.len()).map(alone).find(|it| it.len() > 1) else {
            continue;
        };
        for service in &pair[..2] {
            inject(&mut fleet, Fault::Slowness, *service).unwrap();
        }
        (0..MINUTE).for_each(|_| fleet.step());
        for incident in fleet.incidents().iter().filter(|it| it.problem.service.is_none()) {
            assert!(incident.problem.message.contains("may also be"), "{incident:?}");
            assert!(!incident.problem.fix.contains("drain"), "{incident:?}");
            named += 1;
        }
    }
    assert!(named > 0);
}

/// Returns the incidents after `slots`, of which each is diagnosed.
fn watch(fleet: &mut Fleet, slots: u64) -> Vec<Incident> {
    (0..slots).fold(Vec::new(), |_, _| {
        fleet.step();
        fleet.incidents()
    })
}

/// Returns fleets with a past, each with a service that has only one caller, and that caller.
fn fleets_with_a_pair() -> impl Iterator<Item = (Fleet, usize, usize)> {
    (1..=8).filter_map(|seed| {
        let mut fleet = Fleet::new(seed, 8);
        let is_single = |at: usize| fleet.services[at].instances.len() == 1;
        let (callee, caller) = (0..8).find_map(|at| match *fleet.callers(at) {
            [(caller, edge)] if is_single(at) && fleet.services[caller].visitors == 0.0 => {
                fleet.services[caller].edges[edge].is_needed.then_some((at, caller))
            }
            _ => None,
        })?;
        (0..2 * MINUTE).for_each(|_| fleet.step());
        Some((fleet, callee, caller))
    })
}

#[test]
fn slow_service_is_named_before_its_only_caller_that_has_a_release() {
    let check = |(mut fleet, callee, caller): (Fleet, usize, usize)| {
        fleet.release(caller, true);
        inject(&mut fleet, Fault::Slowness, callee).unwrap();
        let first = &watch(&mut fleet, MINUTE)[0];
        assert_eq!(subject(first), service_name(callee), "{first:?}");
        assert!(text(first).contains(&format!("if the cause is s{caller},")), "{first:?}");
    };
    assert!(fleets_with_a_pair().map(check).count() > 1);
}

#[test]
fn delays_after_errors_are_another_incident() {
    let (mut fleet, service) = fleet_with(Fault::Refusals, |_| {});
    assert_eq!(watch(&mut fleet, MINUTE)[0].severity, Severity::Outage);
    fleet.services[service].instances.iter_mut().for_each(|it| it.defect = Defect::default());
    watch(&mut fleet, MINUTE);
    let began = fleet.now();
    inject(&mut fleet, Fault::Slowness, service).unwrap();
    let [incident] = &*watch(&mut fleet, MINUTE) else { panic!() };
    assert!(incident.severity == Severity::Warning && incident.problem.since >= Some(began));
}

#[test]
fn loss_that_delays_few_calls_is_one_warning() {
    let (mut fleet, _) = fleet_with(Fault::LossyPath, |fleet| {
        fleet.hosts.iter_mut().for_each(|host| host.has_readings = true);
    });
    fleet.delayed_by_loss = 0.05;
    let [incident] = &*watch(&mut fleet, MINUTE) else { panic!() };
    let [a, b] = fleet.lossy[0];
    let start = format!("packets are lost between h{} and h{}: ", a.min(b), a.max(b));
    assert!(text(incident).starts_with(&start), "{incident:?}");
    fleet.lossy.clear();
    assert_eq!(watch(&mut fleet, 3 * MINUTE), []);
}
