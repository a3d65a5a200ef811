//! Load balancing simulations with equal and unequal endpoints, on a simulated clock.

use super::choice::{cheaper, cheaper_by_share, turn};
use super::ewma::{Ewma, FAILURE_NS};
use super::slow_start::ramp;
use super::split_mix;

const MS: u64 = 1_000_000;

/// One simulated endpoint: its latency, whether it fails, and the callers' estimate of it.
struct Endpoint {
    latency_ns: u64,
    fails: bool,
    ewma: Ewma,
    /// The end and start times of its requests in flight.
    in_flight: Vec<(u64, u64)>,
}

/// Returns, for each second, the fraction of requests that the last of `endpoints` gets, at one
/// request per millisecond.
fn shares_of_the_last(endpoints: &[(u64, bool)], seconds: u64) -> Vec<f64> {
    let new = |(latency_ms, fails): &(u64, bool)| Endpoint {
        latency_ns: latency_ms * MS,
        fails: *fails,
        ewma: Ewma::new(0),
        in_flight: Vec::new(),
    };
    let mut endpoints: Vec<Endpoint> = endpoints.iter().map(new).collect();
    let mut shares = vec![0.0; seconds as usize];
    for call in 0..seconds * 1_000 {
        let now = call * MS;
        endpoints.iter_mut().for_each(|endpoint| endpoint.complete_due(now));
        let cost = |at: usize| {
            let endpoint: &Endpoint = &endpoints[at];
            endpoint.ewma.cost(endpoint.in_flight.len() as f64, now)
        };
        let at = cheaper(endpoints.len(), split_mix(call), cost).unwrap();
        if at == endpoints.len() - 1 {
            shares[(call / 1_000) as usize] += 0.001;
        }
        let ends = now + endpoints[at].latency_ns;
        endpoints[at].in_flight.push((ends, now));
    }
    shares
}

impl Endpoint {
    fn complete_due(&mut self, now: u64) {
        let (fails, ewma) = (self.fails, &mut self.ewma);
        self.in_flight.retain(|(ends, began)| {
            if *ends <= now {
                let took = ends - began;
                *ewma = ewma.observe(if fails { took.max(FAILURE_NS) } else { took }, *ends);
            }
            *ends > now
        });
    }
}

#[test]
fn a_slow_endpoint_gets_under_a_tenth_of_its_share_within_five_seconds() {
    for (name, last) in [("slow", (200, false)), ("fails fast", (1, true))] {
        for count in [3, 5, 10] {
            let mut endpoints = vec![(5, false); count - 1];
            endpoints.push(last);
            let shares = shares_of_the_last(&endpoints, 20);
            let tenth = 0.1 / count as f64;
            assert!(shares[5..].iter().all(|share| *share < tenth), "{name}, {count}: {shares:?}");
        }
    }
}

/// Returns the fraction of `calls` that the first of two identical endpoints gets. Each request
/// starts `pause_ns` after the previous response, and `latency` maps a random number to its latency.
fn share_of_the_first(seed: u64, calls: u64, pause_ns: u64, latency: fn(u64) -> u64) -> f64 {
    let (mut ewmas, mut now, mut first) = ([Ewma::new(0); 2], 0, 0);
    for call in 0..calls {
        let draw = split_mix(seed << 32 | call);
        let at = cheaper(2, draw, |at| ewmas[at].cost(0.0, now)).unwrap();
        let took = latency(split_mix(draw));
        now += took;
        ewmas[at] = ewmas[at].observe(took, now);
        now += pause_ns;
        first += u64::from(at == 0);
    }
    first as f64 / calls as f64
}

#[test]
fn equal_endpoints_share_sequential_requests() {
    type Kind = (&'static str, fn(u64) -> u64);
    let kinds: [Kind; 4] = [
        ("fast", |draw| MS / 5 + draw % (MS / 10)),
        ("slow", |draw| 10 * MS + draw % (10 * MS)),
        ("fast, one in a hundred is not", |draw| match draw % 100 {
            0 => 2 * MS + (draw >> 32) % (4 * MS),
            _ => MS / 5 + (draw >> 32) % (MS / 10),
        }),
        ("slow, one in a hundred more so", |draw| match draw % 100 {
            0 => 40 * MS + (draw >> 32) % (20 * MS),
            _ => 10 * MS + (draw >> 32) % (10 * MS),
        }),
    ];
    for (name, latency) in kinds {
        for pause_ns in [0, 10 * MS, 1_000 * MS] {
            for seed in 0..10 {
                let share = share_of_the_first(seed, 10_000, pause_ns, latency);
                assert!((0.35..0.65).contains(&share), "{name}, {pause_ns}, {seed}: {share}");
            }
        }
    }
}

/// One of four endpoints flaps according to the seed, and the clock jumps while it is away. Each
/// time it returns, its share follows the slow-start ramp second by second, up to its full share.
#[test]
fn flapping_endpoint_follows_the_slow_start_ramp() {
    const WINDOW: u64 = 10_000 * MS;
    for seed in 0..20_u64 {
        let (mut ewmas, mut now, mut call) = ([Ewma::new(0); 4], 0, seed << 32);
        for stay in 0..5 {
            let drawn = split_mix(seed << 8 | stay);
            let (seconds, away) = (1 + drawn % 15, (drawn >> 8) % 100_000 * MS);
            now += away;
            (ewmas[3], call) = (Ewma::new(now), call + 1);
            let back = now;
            for second in 0..seconds {
                let mut to_last = 0;
                for _ in 0..1_000 {
                    (call, now) = (call + 1, now + MS);
                    let part = ramp(now - back, WINDOW);
                    let share = |at: usize| if at == 3 { part } else { 1.0 };
                    let cost = |at: usize| ewmas[at].cost(0.0, now);
                    let at =
                        cheaper_by_share(4, (turn(call), split_mix(call)), share, cost).unwrap();
                    ewmas[at] = ewmas[at].observe(5 * MS + split_mix(!call) % (2 * MS), now);
                    to_last += u32::from(at == 3);
                }
                let part = ramp(second * 1_000 * MS + 500 * MS, WINDOW);
                let (got, want) = (f64::from(to_last) / 1_000.0, part / (3.0 + part));
                assert!((got - want).abs() < 0.03, "{seed}, {second} s: {got}, expected {want}");
            }
        }
    }
}
