//! Judges one setting by the traffic that it would apply to.

use super::observed::Traffic;
use crate::api::PlanVerdict::{self, Breaks, MayBreak, Unknown};
use crate::policy::Rate;
use crate::tomltext::format_duration;

/// A verdict with its reason, or `None` if the setting passes.
pub(super) type Judgement = Option<(PlanVerdict, String)>;

/// What a request may take beyond its measured latency, in microseconds.
const NETWORK_US: u64 = 2_000;
/// A slot's requests are assumed to arrive in this fraction of it, or of a steady slot.
const BURSTINESS: f64 = 10.0;
const STEADY_BURSTINESS: f64 = 2.0;
/// How many requests any caller may send at the same time.
const PARALLEL_REQUESTS: f64 = 20.0;

pub(super) fn unknown(why: &str) -> Judgement {
    Some((Unknown, why.to_owned()))
}

fn unmeasured() -> Judgement {
    unknown("no such request was measured in the last hour")
}

/// Judges what fails every request that it applies to.
pub(super) fn failure(traffic: &Traffic, cause: &str) -> Judgement {
    Some((if traffic.is_empty() { Unknown } else { Breaks }, cause.to_owned()))
}

/// Judges a timeout, beyond which the share `tolerated` of the requests may take.
pub(super) fn timeout(traffic: &Traffic, limit_ms: u64, tolerated: f64) -> Judgement {
    let (all, limit_us) = (traffic.latency.calls(), limit_ms.saturating_mul(1000));
    if all == 0 {
        return unmeasured();
    }
    let (mut slower, mut close) = (0, 0);
    for (range, count) in traffic.latency.buckets() {
        slower += if range.start >= limit_us { count } else { 0 };
        close += if range.end + NETWORK_US > limit_us { count } else { 0 };
    }
    let (allowed, limit) = ((all as f64 * tolerated) as u64, format_duration(limit_ms));
    let (verdict, count, how) =
        if slower > allowed { (Breaks, slower, "over") } else { (MayBreak, close, "about") };
    (count > allowed)
        .then(|| (verdict, format!("{count} of the last hour's {all} requests took {how} {limit}")))
}

/// Judges a limit on request bodies. Only their sums are measured.
pub(super) fn body_size(traffic: &Traffic, limit: Option<u64>) -> Judgement {
    let is_far_below = traffic.calls > 0 && Some(traffic.body_bytes_max.saturating_mul(4)) < limit;
    unknown("the size of single bodies is not measured").filter(|_| !is_far_below)
}

/// Judges whether request bodies are buffered, which matters only if there are any.
pub(super) fn buffering(traffic: &Traffic) -> Judgement {
    unknown("an application may need a body's length, or else the body while it arrives")
        .filter(|_| traffic.calls == 0 || traffic.body_bytes_max > 0)
}

/// Puts `effect` before the reason of `judgement`.
pub(super) fn with_effect(effect: &str, judgement: Judgement) -> Judgement {
    judgement.map(|(verdict, reason)| (verdict, format!("{effect}: {reason}")))
}

/// Judges a limit on the requests in flight.
pub(super) fn concurrency(traffic: &Traffic, limit: u32) -> Judgement {
    if traffic.has_streams {
        return connections(traffic, limit);
    }
    if traffic.calls == 0 {
        return unmeasured();
    }
    let busy = traffic.slots.iter().filter(|(_, load)| load.calls > u64::from(limit));
    let mean = busy.map(|((seconds, _), load)| load.busy_seconds / f64::from(*seconds));
    let mean = mean.reduce(f64::max)?;
    (mean * BURSTINESS + PARALLEL_REQUESTS > f64::from(limit)).then(|| {
        (
            MayBreak,
            format!(
                "up to {mean:.1} requests were in flight on average, so bursts may exceed {limit}"
            ),
        )
    })
}

/// Judges a limit on the TCP connections of one calling host.
pub(super) fn connections(traffic: &Traffic, limit: u32) -> Judgement {
    let Some((open, most)) = traffic.peaks.map(|it| it.connections()).filter(|it| it.1 > 0) else {
        return unknown("the number of open connections has not been measured");
    };
    let verdict = if open > u64::from(limit) { Breaks } else { MayBreak };
    (most.saturating_mul(2) > u64::from(limit)).then(|| {
        (
            verdict,
            format!("one host had {open} to {most} connections open, and the limit is {limit}"),
        )
    })
}

/// Judges a timeout for the pauses of responses and connections.
pub(super) fn idle(traffic: &Traffic, limit_ms: u64) -> Judgement {
    let Some((peaks, pause_s)) = traffic.peaks.and_then(|it| Some((it, it.pause_s()?))) else {
        return unknown("the pauses of responses and connections have not been measured");
    };
    let (pause_ms, limit) = (u64::from(pause_s) * 1000, format_duration(limit_ms));
    let (open, most) = peaks.connections();
    if pause_ms >= limit_ms {
        Some((Breaks, format!("a response or connection has paused for {pause_s}s, over {limit}")))
    } else if 2 * (pause_ms + 1000) > limit_ms {
        Some((MayBreak, format!("pauses took up to {}s, and the limit is {limit}", pause_s + 1)))
    } else if traffic.has_upgrades && most == 0 {
        unknown("the pauses of upgraded connections are not measured")
    } else {
        // A pause counts when it ends.
        unknown("connections stay open, and have been observed for less than the limit")
            .filter(|_| open > 0 && peaks.observed_ms < limit_ms)
    }
}

/// Judges a token bucket. `is_shared` says that all of the traffic draws on a single one.
pub(super) fn rate(traffic: &Traffic, rate: Rate, burst: u32, is_shared: bool) -> Judgement {
    if traffic.calls == 0 {
        return unmeasured();
    }
    let (per_second, burst) = (rate.per_second(), f64::from(burst));
    let slots = || {
        traffic.slots.iter().map(|((seconds, _), load)| (f64::from(*seconds), load.calls as f64))
    };
    let mut rates = Vec::from_iter(slots().map(|(seconds, calls)| calls / seconds));
    rates.sort_by(f64::total_cmp);
    let (median, peak) = (*rates.get(rates.len() / 2)?, *rates.last()?);
    let is_steady = rates.len() > 5 && median >= PARALLEL_REQUESTS && peak <= 1.5 * median;
    let burstiness = if is_steady { STEADY_BURSTINESS } else { BURSTINESS };
    let busiest_day = traffic.days.values().max().copied().unwrap_or(0) as f64;
    let periods = || slots().chain([(3_600.0, traffic.calls as f64), (86_400.0, busiest_day)]);
    let exceeds =
        |(seconds, calls): (f64, f64), factor: f64| calls > burst + per_second * seconds / factor;
    let verdict = if is_shared && periods().any(|period| exceeds(period, 1.0)) {
        Breaks
    } else if periods().any(|period| exceeds(period, STEADY_BURSTINESS))
        || slots().any(|slot| exceeds(slot, burstiness) || burst < PARALLEL_REQUESTS.min(slot.1))
    {
        MayBreak
    } else {
        return None;
    };
    let whose = if is_shared { "" } else { " for all hosts and keys together" };
    let text = format!(
        "the last hour had up to {peak:.1} requests per second{whose}, and the busiest day {busiest_day}; the limit is {rate} with a burst of {burst}"
    );
    Some((verdict, text))
}

/// Judges a change that matters only while requests fail, in more than the share `tolerated`.
pub(super) fn while_failing(traffic: &Traffic, tolerated: f64, effect: &str) -> Judgement {
    let Traffic { calls, failed, .. } = traffic;
    (*failed as f64 > *calls as f64 * tolerated).then(|| {
        (MayBreak, format!("{failed} of the last hour's {calls} attempts failed, and {effect}"))
    })
}
