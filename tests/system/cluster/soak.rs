//! Runs the soak and stress tests for a few seconds each, to keep them working.

use std::time::Duration;

use mesh_tests::has;
use mesh_tests::long::{Outcome, chaos, churn, flood, idle, soak, world};

use crate::acquire_all_slots;

#[test]
fn short_soak_passes() {
    let _turn = acquire_all_slots();
    if !has(world::NEEDS) {
        return;
    }
    let length = Duration::from_secs(10);
    let outcome = soak::run(&soak::Options { length, rate: 100, clock: 1, restarts: 1 });
    assert_passed("soak", &outcome);
    assert!(outcome.figures["policy_changes"].as_u64().unwrap() > 0);
}

/// This seed's first faults kill the leader and an application.
#[test]
fn short_chaos_passes() {
    let _turn = acquire_all_slots();
    if !has(&[world::NEEDS, chaos::NEEDS].concat()) {
        return;
    }
    // Allow enough time for the second fault to start, even if recovery from the first is slow.
    let (length, longest) = (Duration::from_secs(30), Duration::from_secs(2));
    let options = chaos::Options {
        length,
        seed: 23,
        longest,
        rate: 100,
        faults: chaos::Faults::Plain,
        status_calls: 0,
    };
    let outcome = chaos::run(&options);
    assert_passed("chaos", &outcome);
    assert!(outcome.figures["steps"].as_array().unwrap().len() > 1, "{outcome:#?}");
}

#[test]
fn busy_mesh_raises_no_alarm_before_or_after_leader_kills() {
    let _turn = acquire_all_slots();
    if !has(&[world::NEEDS, chaos::NEEDS].concat()) {
        return;
    }
    let (length, faults) = (Duration::from_secs(15), chaos::Faults::Leader);
    let options =
        chaos::Options { length, seed: 1, longest: length, rate: 20, faults, status_calls: 15 };
    assert_passed("leader kills", &chaos::run(&options));
}

#[test]
fn idle_connections_stay_usable() {
    let _turn = acquire_all_slots();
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
fn connection_churn_leaks_nothing() {
    let _turn = acquire_all_slots();
    if !has(world::NEEDS) {
        return;
    }
    let length = Duration::from_secs(8);
    let outcome = churn::run(&churn::Options { length, rate: 500, reused: 5 });
    assert_passed("churn", &outcome);
    assert!(outcome.figures["connections"].as_u64().unwrap() > 100, "{outcome:#?}");
}

#[test]
fn flood_of_unique_requests_stays_bounded() {
    let _turn = acquire_all_slots();
    if !has(world::NEEDS) {
        return;
    }
    let outcome = flood::run(&flood::Options { calls: 30_000 });
    assert_passed("flood", &outcome);
}

fn assert_passed(name: &str, outcome: &Outcome) {
    assert!(outcome.failures.is_empty(), "{name}: {outcome:#?}");
    println!("measured: {name}, {}", outcome.figures["requests"]);
}
