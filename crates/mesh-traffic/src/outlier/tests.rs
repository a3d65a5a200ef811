use proptest::prelude::*;

use super::*;
use crate::balance::split_mix;

fn policy() -> Outlier {
    let (eject_ms, max_eject_ms, interval_ms) = (1_000, 2_500, 10_000);
    Outlier { eject_ms, max_eject_ms, interval_ms, ..Outlier::default() }
}

/// Runs one step for one endpoint of a service that has four.
fn once(policy: &Outlier, record: Record, now_ms: u64, seen: Seen) -> Record {
    let mut all = [(record, seen)];
    step(policy, now_ms, 4, &mut all);
    all[0].0
}

const QUIET: Seen = Seen {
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
        ("server errors", policy(), Seen { server_errors: 5, ..QUIET }, true),
        ("one fewer", policy(), Seen { server_errors: 4, ..QUIET }, false),
        ("switched off", off, Seen { server_errors: 99, ..QUIET }, false),
        ("gateway errors", policy(), Seen { gateway_errors: 3, ..QUIET }, true),
        ("no answers", policy(), Seen { unanswered: 3, ..QUIET }, true),
        ("below its rate", rate, Seen { calls: 10, good: 7, ..QUIET }, true),
        ("at its rate", rate, Seen { calls: 10, good: 8, ..QUIET }, false),
        ("too few calls", rate, Seen { calls: 9, good: 0, ..QUIET }, false),
        ("no rate", policy(), Seen { calls: 1_000, good: 0, ..QUIET }, false),
    ];
    for (name, policy, seen, ejected) in cases {
        let want = if ejected { Standing::Out { until_ms: 1_007 } } else { Standing::In };
        let record = once(&policy, Record::default(), 7, seen);
        assert_eq!(record.standing(), want, "{name}");
        assert_eq!(record.fault().is_some(), ejected, "{name}");
    }
}

#[test]
fn ejection_time_grows_and_one_probe_restores() {
    let failing = Seen { unanswered: 3, ..QUIET };
    let trial = |good| Seen { trial: Some(good), ..QUIET };
    let out = |record: Record| match record.standing() {
        Standing::Out { until_ms } => until_ms,
        other => panic!("it is {other:?}"),
    };
    let mut record = once(&policy(), Record::default(), 0, failing);
    let mut now = 0;
    for want in [1_000, 2_000, 2_500, 2_500] {
        assert_eq!(out(record) - now, want);
        now = out(record);
        assert_eq!(once(&policy(), record, now - 1, QUIET), record);
        record = once(&policy(), record, now, QUIET);
        assert_eq!(record.standing(), Standing::Trial { until_ms: now + 10_000 });
        record = once(&policy(), record, now, trial(false));
    }
    now = out(record);
    record = once(&policy(), record, now, QUIET);
    record = once(&policy(), record, now, trial(true));
    assert_eq!(record.standing(), Standing::In);
    // The ejection count decays by one per interval.
    for _ in 0..5 {
        now += 10_000;
        record = once(&policy(), record, now, QUIET);
    }
    assert_eq!(out(once(&policy(), record, now, failing)) - now, 1_000);
}

#[test]
fn abandoned_probe_is_repeated() {
    let record = Record { standing: Standing::Trial { until_ms: 50 }, ..Record::default() };
    assert_eq!(once(&policy(), record, 49, QUIET), record);
    let again = Standing::Trial { until_ms: 10_050 };
    assert_eq!(once(&policy(), record, 50, QUIET).standing(), again);
}

#[test]
fn ejections_respect_max_ejected_percent() {
    let failing = Seen { unanswered: 9, ..QUIET };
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
        let mut all = vec![(Record::default(), failing); usable];
        for now in 0..3 {
            step(&policy, now, usable, &mut all);
        }
        let out = all.iter().filter(|(record, _)| record.standing() != Standing::In).count();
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
        let mut all = vec![(Record::default(), QUIET); usable];
        let mut draw = seed;
        let mut now = 0;
        for round in 0..600 {
            // The clock may stand still or jump.
            now += match split_mix(draw) % 20 { 0 => 0, 1 => 5_000, step => step * 10 };
            for (record, seen) in &mut all {
                draw = split_mix(draw);
                let well = round >= 300 || draw % 3 == 0;
                *seen = match (record.standing(), well) {
                    (Standing::In, true) => Seen { calls: 1, good: 1, ..QUIET },
                    // Some endpoints fail every request, others only some.
                    (Standing::In, false) if draw.is_multiple_of(2) => {
                        Seen { unanswered: 3, calls: 3, ..QUIET }
                    }
                    (Standing::In, false) => Seen { calls: 9, good: 4, ..QUIET },
                    (Standing::Out { .. }, _) => QUIET,
                    (Standing::Trial { .. }, well) => Seen { trial: Some(well), ..QUIET },
                };
            }
            step(&policy, now, usable, &mut all);
            let out = all.iter().filter(|(record, _)| record.standing() != Standing::In).count();
            prop_assert!(out <= most, "{} of {} are out", out, usable);
        }
        prop_assert!(all.iter().all(|(record, _)| record.standing() == Standing::In));
    }
}
