use proptest::prelude::*;

use super::*;
use crate::balance::split_mix;

fn policy() -> Outlier {
    let (eject_ms, max_eject_ms, interval_ms) = (1_000, 2_500, 10_000);
    Outlier { eject_ms, max_eject_ms, interval_ms, ..Outlier::default() }
}

/// Runs one step for one endpoint of a service that has four.
fn step_once(
    policy: &Outlier, record: OutlierRecord, now_ms: u64, seen: IntervalStats,
) -> OutlierRecord {
    let mut all = [(record, seen)];
    step(policy, now_ms, 4, &mut all);
    all[0].0
}

const NO_TRAFFIC: IntervalStats = IntervalStats {
    server_errors: 0,
    gateway_errors: 0,
    unanswered: 0,
    calls: 0,
    good: 0,
    spoiled: 0,
    trial: None,
};

#[test]
fn each_threshold_ejects_when_reached() {
    let rate = Outlier { success_percent: 80, success_calls: 10, ..policy() };
    let off = Outlier { consecutive_5xx: 0, ..policy() };
    let cases = [
        ("server errors", policy(), IntervalStats { server_errors: 5, ..NO_TRAFFIC }, true),
        ("one fewer", policy(), IntervalStats { server_errors: 4, ..NO_TRAFFIC }, false),
        ("switched off", off, IntervalStats { server_errors: 99, ..NO_TRAFFIC }, false),
        ("gateway errors", policy(), IntervalStats { gateway_errors: 3, ..NO_TRAFFIC }, true),
        ("no responses", policy(), IntervalStats { unanswered: 3, ..NO_TRAFFIC }, true),
        ("below its rate", rate, IntervalStats { calls: 10, good: 7, ..NO_TRAFFIC }, true),
        ("at its rate", rate, IntervalStats { calls: 10, good: 8, ..NO_TRAFFIC }, false),
        ("too few requests", rate, IntervalStats { calls: 9, good: 0, ..NO_TRAFFIC }, false),
        ("no rate", policy(), IntervalStats { calls: 1_000, good: 0, ..NO_TRAFFIC }, false),
    ];
    for (name, policy, seen, ejected) in cases {
        let want = if ejected { EjectionState::Out { until_ms: 1_007 } } else { EjectionState::In };
        let record = step_once(&policy, OutlierRecord::default(), 7, seen);
        assert_eq!(record.standing(), want, "{name}");
        assert_eq!(record.fault().is_some(), ejected, "{name}");
    }
}

#[test]
fn ejection_time_grows_and_one_probe_restores() {
    let failing = IntervalStats { unanswered: 3, ..NO_TRAFFIC };
    let trial = |good| IntervalStats { trial: Some(good), ..NO_TRAFFIC };
    let out = |record: OutlierRecord| match record.standing() {
        EjectionState::Out { until_ms } => until_ms,
        other => panic!("it is {other:?}"),
    };
    let mut record = step_once(&policy(), OutlierRecord::default(), 0, failing);
    let mut now = 0;
    for want in [1_000, 2_000, 2_500, 2_500] {
        assert_eq!(out(record) - now, want);
        now = out(record);
        assert_eq!(step_once(&policy(), record, now - 1, NO_TRAFFIC), record);
        record = step_once(&policy(), record, now, NO_TRAFFIC);
        assert_eq!(record.standing(), EjectionState::Trial { until_ms: now + 10_000 });
        record = step_once(&policy(), record, now, trial(false));
    }
    now = out(record);
    record = step_once(&policy(), record, now, NO_TRAFFIC);
    record = step_once(&policy(), record, now, trial(true));
    assert_eq!(record.standing(), EjectionState::In);
    // The ejection count decays by one per interval.
    for _ in 0..5 {
        now += 10_000;
        record = step_once(&policy(), record, now, NO_TRAFFIC);
    }
    assert_eq!(out(step_once(&policy(), record, now, failing)) - now, 1_000);
}

#[test]
fn last_requests_are_judged_with_their_interval() {
    let rate = Outlier { success_percent: 80, success_calls: 10, ..policy() };
    let stats = |calls, good| IntervalStats { calls, good, ..NO_TRAFFIC };
    let cases = [
        ("10 of 19 succeeded", stats(10, 10), stats(9, 0), true),
        ("100 of 110 succeeded", stats(100, 100), stats(10, 0), false),
    ];
    for (name, earlier, last, ejected) in cases {
        let record = step_once(&rate, OutlierRecord::default(), 9_900, earlier);
        let record = step_once(&rate, record, 10_000, last);
        assert_eq!(record.fault().is_some(), ejected, "{name}");
        assert_eq!((record.calls, record.good), (0, 0), "{name}: the next interval starts empty");
    }
}

#[test]
fn abandoned_probe_is_repeated() {
    let record =
        OutlierRecord { state: EjectionState::Trial { until_ms: 50 }, ..OutlierRecord::default() };
    assert_eq!(step_once(&policy(), record, 49, NO_TRAFFIC), record);
    let again = EjectionState::Trial { until_ms: 10_050 };
    assert_eq!(step_once(&policy(), record, 50, NO_TRAFFIC).standing(), again);
}

#[test]
fn ejections_respect_max_ejected_percent() {
    let failing = IntervalStats { unanswered: 9, ..NO_TRAFFIC };
    let cases = [
        (4, 50, 2),
        (5, 50, 2),
        (1, 50, 0),
        (3, 100, 3),
        (9, 0, 0),
        // A cap below one is rounded up to one, unless there is only one endpoint.
        (3, 30, 1),
        (2, 1, 1),
        (1, 99, 0),
    ];
    for (usable, percent, want) in cases {
        let policy = Outlier { max_ejected_percent: percent, ..policy() };
        let mut all = vec![(OutlierRecord::default(), failing); usable];
        for now in 0..3 {
            step(&policy, now, usable, &mut all);
        }
        let out = all.iter().filter(|(record, _)| record.standing() != EjectionState::In).count();
        assert_eq!(out, want, "{usable} at {percent} %");
    }
}

proptest! {
    /// With randomly flapping endpoints, the ejection cap holds at every step, and all endpoints
    /// are restored once they recover.
    #[test]
    fn flapping_endpoints_respect_the_cap_and_recover(seed: u64, usable in 1_usize..9) {
        let policy = Outlier { success_percent: 50, success_calls: 5, ..policy() };
        let most = usable * policy.max_ejected_percent as usize / 100;
        let mut all = vec![(OutlierRecord::default(), NO_TRAFFIC); usable];
        let mut draw = seed;
        let mut now = 0;
        for round in 0..600 {
            // The clock may stand still or jump.
            now += match split_mix(draw) % 20 { 0 => 0, 1 => 5_000, step => step * 10 };
            for (record, seen) in &mut all {
                draw = split_mix(draw);
                let well = round >= 300 || draw % 3 == 0;
                *seen = match (record.standing(), well) {
                    (EjectionState::In, true) => IntervalStats { calls: 1, good: 1, ..NO_TRAFFIC },
                    // Some endpoints fail every request, others only some.
                    (EjectionState::In, false) if draw.is_multiple_of(2) => {
                        IntervalStats { unanswered: 3, calls: 3, ..NO_TRAFFIC }
                    }
                    (EjectionState::In, false) => IntervalStats { calls: 9, good: 4, ..NO_TRAFFIC },
                    (EjectionState::Out { .. }, _) => NO_TRAFFIC,
                    (EjectionState::Trial { .. }, well) => IntervalStats { trial: Some(well), ..NO_TRAFFIC },
                };
            }
            step(&policy, now, usable, &mut all);
            let out = all.iter().filter(|(record, _)| record.standing() != EjectionState::In).count();
            prop_assert!(out <= most, "{} of {} are ejected", out, usable);
        }
        prop_assert!(all.iter().all(|(record, _)| record.standing() == EjectionState::In));
    }
}
