//! Tests the way from symptoms to causes, on generated graphs of calls.

use super::*;
use crate::api::Incident;
use crate::evidence::{AttemptOutcome, Change, Symptom, Symptoms};
use crate::testing::{START, World, name};

const SERVICES: [&str; 9] = ["s0", "s1", "s2", "s3", "s4", "s5", "s6", "s7", "s8"];

fn incidents(symptoms: Vec<Symptom>, is_visible: impl Fn([&String; 2]) -> bool) -> Vec<Incident> {
    let mut world = World::new();
    for (key, service) in (1..).zip(SERVICES) {
        let host = format!("host-{service}");
        world.node(&host, &[service], key);
        world.host(&host, service, service, &[]);
    }
    incidents_in(world, symptoms, is_visible)
}

fn incidents_in(
    world: World, symptoms: Vec<Symptom>, is_visible: impl Fn([&String; 2]) -> bool,
) -> Vec<Incident> {
    let observed = Observed {
        state: &world.state.into(),
        agents: &[],
        conditions: &[],
        traffic: &RecentTraffic::default(),
        symptoms: &Symptoms { all: symptoms, ..Symptoms::default() },
        events: &[],
        now: START.plus(60_000),
    };
    find_causes(observed, &[], is_visible)
}

fn errors(src: usize, dst: usize, rate: f64) -> Symptom {
    let (outcome, usual) = (AttemptOutcome::ServerError, Some(0.0));
    let change = Change::Outcomes { outcome, code: 0, share: 0.3, usual };
    let symptom = Symptom::new(SERVICES[src], &name(SERVICES[dst]), change, START);
    Symptom { is_firm: true, rate, usual_rate: 10.0, ..symptom }
}

/// Returns the services that reach `faulty` by `calls`.
fn callers_of(faulty: usize, calls: &[(usize, usize)]) -> BTreeSet<usize> {
    let direct = calls.iter().filter(|(_, dst)| *dst == faulty);
    direct.flat_map(|(src, _)| callers_of(*src, calls).into_iter().chain([*src])).collect()
}

#[test]
fn each_faulty_service_is_named_and_no_other() {
    let mut named = 0;
    for seed in 0..200_u64 {
        let draw =
            |at: usize| (seed * 81 + at as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 57;
        let pairs = (0..9).flat_map(|src| (src + 1..9).map(move |dst| (src, dst)));
        let calls = Vec::from_iter(pairs.filter(|(src, dst)| draw(src * 9 + dst) % 3 == 0));
        let mut faulty = BTreeSet::from([8, 5 + (seed % 4) as usize]);
        // The fault of a service that depends on another faulty one may stay hidden.
        faulty.retain(|one| {
            !callers_of(8, &calls).contains(one) && !callers_of(*one, &calls).is_empty()
        });
        let is_failing = |service: usize| {
            faulty.iter().any(|one| *one == service || callers_of(*one, &calls).contains(&service))
        };
        let failing = calls.iter().filter(|(_, dst)| is_failing(*dst));
        // Each service passes on the errors that it gets, in equal parts to its callers.
        let mut rates = [0.0; 9];
        for service in (0..9).rev() {
            let got: f64 =
                calls.iter().filter(|call| call.0 == service).map(|call| rates[call.1]).sum();
            let callers = calls.iter().filter(|call| call.1 == service).count().max(1);
            rates[service] = if faulty.contains(&service) { 3.0 } else { got } / callers as f64;
        }
        let found =
            incidents(failing.map(|(src, dst)| errors(*src, *dst, rates[*dst])).collect(), |_| {
                true
            });
        assert_eq!(found.len(), faulty.len(), "seed {seed}: {found:#?}");
        for one in faulty {
            let is_own = |it: &&Incident| it.problem.service == Some(name(SERVICES[one]));
            let affected = found.iter().find(is_own).unwrap().affected.iter().map(|it| &*it.name);
            let expected = callers_of(one, &calls).into_iter().map(|caller| SERVICES[caller]);
            assert!(BTreeSet::from_iter(affected).is_subset(&expected.collect()), "seed {seed}");
            named += 1;
        }
    }
    assert!(named > 100);
}

#[test]
fn in_a_cycle_the_cause_is_where_it_began() {
    let later = |symptom: Symptom| Symptom { since: START.plus(5_000), ..symptom };
    let found = incidents(
        vec![later(errors(0, 1, 3.0)), errors(1, 2, 3.0), later(errors(2, 1, 3.0))],
        |_| true,
    );
    let causes = Vec::from_iter(found.iter().map(|it| it.problem.service.clone()));
    assert_eq!(causes, [Some(name("s2"))]);
}

#[test]
fn another_teams_cause_is_named_without_its_figures() {
    let chain = || vec![errors(0, 1, 3.0), errors(1, 2, 3.0), errors(2, 3, 3.0)];
    let [incident] = &*incidents(chain(), |ends| ends.contains(&&"s0".to_owned())) else {
        panic!()
    };
    assert_eq!(
        incident.problem.message,
        "service s3, which belongs to another team, affects yours"
    );
    assert_eq!(incident.details(), ["affected: s0"]);
    assert_eq!(incidents(chain(), |_| false), []);
}

#[test]
fn caller_of_many_services_that_share_the_cause_is_affected() {
    let middle = (2..8).flat_map(|service| [errors(1, service, 0.5), errors(service, 8, 0.5)]);
    let [incident] = &*incidents(middle.chain([errors(0, 1, 3.0)]).collect(), |_| true) else {
        panic!()
    };
    assert_eq!((&incident.problem.service, incident.affected.len()), (&Some(name("s8")), 8));
}

#[test]
fn impatient_caller_and_backlogged_store_are_named() {
    let backlog = AttemptOutcome::Backlogged;
    let cases = [
        (Change::Impatient { share: 0.9, us: 200_000 }, "service s1 gives up 90% of its"),
        (
            Change::Outcomes { outcome: backlog, code: 0, share: 0.9, usual: None },
            "s2 on host-s2 is slow",
        ),
    ];
    for (change, text) in cases {
        let call = Symptom { change, is_firm: false, ..errors(1, 2, 3.0) };
        let [incident] = &*incidents(vec![errors(0, 1, 3.0), call], |_| true) else { panic!() };
        assert!(incident.problem.message.contains(text), "{incident:?}");
    }
}

#[test]
fn errors_that_name_their_cause_are_not_blamed_on_their_host() {
    let found = |named: bool| {
        let mut world = World::new();
        world.node("back", &SERVICES, 1);
        for service in SERVICES {
            world.host("back", service, service, &[]);
        }
        let failing = (1..=4).map(|dst: u8| {
            let (outcome, code) = (AttemptOutcome::Unknown, if named { dst } else { 0 });
            let change = Change::Outcomes { outcome, code, share: 1.0, usual: None };
            Symptom { change, is_of_flows: true, ..errors(0, dst.into(), 3.0) }
        });
        incidents_in(world, failing.collect(), |_| true)
    };
    let [of_host] = &*found(false) else { panic!("other errors that begin together are one") };
    assert_eq!(of_host.problem.node, Some(name("back")));
    let services = Vec::from_iter(found(true).into_iter().map(|it| it.problem.service));
    assert_eq!(services, [1, 2, 3, 4].map(|at| Some(name(SERVICES[at]))));
}

#[test]
fn surge_is_the_cause_unless_it_may_consist_of_retries() {
    use AttemptOutcome::{Abandoned, NoEndpoint, ServerError};
    let cases = [
        (ServerError, 0, 40.0, "s2"),
        (Abandoned, 0, 30.0, "s2"),
        (Abandoned, 0, 120.0, "s1"),
        (NoEndpoint, 20_000, 40.0, "s1"),
        (NoEndpoint, 20_000, 3.0, "s2"),
    ];
    for (outcome, later_ms, rate, cause) in cases {
        let change = Change::Outcomes { outcome, code: 0, share: 0.9, usual: Some(0.0) };
        let failures = Symptom { change, since: START.plus(later_ms), ..errors(1, 2, 0.9 * rate) };
        let surge = Symptom {
            change: Change::Surge { factor: f64::max(rate / 10.0, 3.0) },
            ..errors(1, 2, rate)
        };
        let found = incidents(vec![failures, surge], |_| true);
        assert_eq!(found[0].problem.service, Some(name(cause)), "{outcome:?} at {rate}");
    }
}
