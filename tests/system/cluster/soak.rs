//! The long forms, for seconds: so that they work when somebody wants them for long.

use std::time::Duration;

use mesh_tests::has;
use mesh_tests::long::{Outcome, chaos, churn, flood, idle, soak, world};

use crate::alone;

#[test]
fn a_short_soak_finds_nothing() {
    let _turn = alone();
    if !has(world::NEEDS) {
        return;
    }
    let length = Duration::from_secs(10);
    let outcome = soak::run(&soak::Options { length, rate: 100, clock: 1, restarts: 1 });
    good("soak", &outcome);
    assert!(outcome.figures["policy_changes"].as_u64().unwrap() > 0);
}

/// The seed's first faults are the death of the leader and that of an application.
#[test]
fn a_short_chaos_finds_nothing() {
    let _turn = alone();
    if !has(&[world::NEEDS, chaos::NEEDS].concat()) {
        return;
    }
    // time enough for the second to begin, also where the first takes long to mend
    let (length, longest) = (Duration::from_secs(10), Duration::from_secs(2));
    let options = chaos::Options { length, seed: 23, longest, rate: 100, shapes: false };
    let outcome = chaos::run(&options);
    good("chaos", &outcome);
    assert!(outcome.figures["steps"].as_array().unwrap().len() > 1, "{outcome:#?}");
}

#[test]
fn five_hundred_connections_rest_and_are_of_use() {
    let _turn = alone();
    if !has(world::NEEDS) {
        return;
    }
    let rest = Duration::from_secs(5);
    let outcome = idle::run(&idle::Options { http: 500, tcp: 500, rest, rounds: 1 });
    assert!(outcome.failures.is_empty(), "idle: {outcome:#?}");
    for round in outcome.figures["rounds"].as_array().unwrap() {
        assert_eq!(round["open"], 500, "{round}");
        for host in ["front", "back"] {
            let each = &round["agents"][host]["kib_each_resting"];
            println!("measured: idle {}, {each} KiB each at {host}", round["kind"]);
        }
    }
}

#[test]
fn connections_that_come_and_go_leave_nothing() {
    let _turn = alone();
    if !has(world::NEEDS) {
        return;
    }
    let length = Duration::from_secs(8);
    let outcome = churn::run(&churn::Options { length, rate: 500, reused: 5 });
    good("churn", &outcome);
    assert!(outcome.figures["connections"].as_u64().unwrap() > 100, "{outcome:#?}");
}

#[test]
fn a_flood_of_made_up_names_grows_nothing() {
    let _turn = alone();
    if !has(world::NEEDS) {
        return;
    }
    let outcome = flood::run(&flood::Options { calls: 30_000 });
    good("flood", &outcome);
}

fn good(name: &str, outcome: &Outcome) {
    assert!(outcome.failures.is_empty(), "{name}: {outcome:#?}");
    println!("measured: {name}, {}", outcome.figures["requests"]);
}
