//! The rate of one edge over time: surges, and silence after steady traffic.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::track::SLOT_MS;
use super::{Change, Sample};
use crate::time::UnixMillis;

/// A rate is the mean of this many slots.
const SLOTS: usize = 3;
/// The usual rate follows a change within about this many slots.
const MEAN_SLOTS: u64 = 360;
/// A surge is this multiple of the usual rate, and can explain harm.
const SURGE_FACTOR: f64 = 3.0;
/// Without harm, it is reported only at this multiple of the highest rate that is remembered, if it
/// adds `SURGE_RATE_MIN` per second and lasts `SURGE_MS`.
const RECORD_FACTOR: f64 = 8.0;
const SURGE_RATE_MIN: f64 = 20.0;
const SURGE_MS: u64 = 40_000;
/// After this long, the higher rate is the usual one.
const SURGE_ACCEPT_MS: u64 = 900_000;
/// The highest rate is remembered for one to two times this long, so that a weekly job surges once.
const PEAK_MS: u64 = 8 * 86_400_000;
/// A pause is silence if it is this long, and this many exchanges are overdue.
const SILENCE_MS: u64 = 20_000;
const OVERDUE: f64 = 20.0;
/// Silence is firm for `SILENCE_SHOWN_MS` after `STEADY_MS` of traffic, unless the edge has paused
/// before within `PEAK_MS`, as jobs do.
const STEADY_MS: u64 = 600_000;
const SILENCE_SHOWN_MS: u64 = 3_600_000;
/// The slots after which an edge has a usual rate.
const KNOWN_SLOTS: u64 = 4;
const DAY_MS: u64 = 86_400_000;
/// The time that agents have to report again after a restart of the servers.
const RECONNECT_MS: u64 = 60_000;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Pace {
    /// The exchanges of the newest complete slots, oldest first, and of the current one.
    #[serde(skip)]
    counts: VecDeque<u64>,
    #[serde(skip)]
    current: u64,
    /// The usual exchanges per second, and the slots that it is the mean of.
    mean: f64,
    slots: u64,
    /// The highest rates of the current period of `PEAK_MS` and of the one before, and its number.
    peaks: [f64; 2],
    peak_period: u64,
    /// When the current surge began and its highest rate, and when it became a record.
    #[serde(skip)]
    surge: Option<(UnixMillis, f64)>,
    #[serde(skip)]
    record_since: Option<UnixMillis>,
    active_at: UnixMillis,
    steady_since: UnixMillis,
    paused_at: Option<UnixMillis>,
}

impl Pace {
    pub(super) fn new(now: UnixMillis) -> Self {
        Self { active_at: now, steady_since: now, ..Self::default() }
    }

    pub(super) fn add(&mut self, sample: &Sample, now: UnixMillis) {
        if [sample.count, sample.sent, sample.received] == [0; 3] {
            return;
        }
        if self.is_silent(now) {
            (self.paused_at, self.steady_since) = (Some(now), now);
        }
        (self.current, self.active_at) = (self.current.saturating_add(sample.count), now);
    }

    /// Keeps a time in which no report could arrive from counting as silence.
    pub(super) fn excuse(&mut self, from: UnixMillis, to: UnixMillis) {
        if !self.is_silent(from) {
            self.active_at = to;
        }
    }

    /// Continues after a time in which the servers did not run.
    pub(super) fn resume(&mut self, stopped_at: UnixMillis, now: UnixMillis) {
        self.excuse(stopped_at, now.plus(RECONNECT_MS));
    }

    /// Returns whether its steady traffic is too young to have shown a night.
    pub(super) fn is_first_day(&self) -> bool {
        self.active_at.since(self.steady_since) < DAY_MS
    }

    pub(super) fn end_slot(&mut self, now: UnixMillis) {
        self.counts.push_back(std::mem::take(&mut self.current));
        if self.counts.len() > SLOTS {
            self.counts.pop_front();
        }
        if self.peak_period != now.0 / PEAK_MS {
            (self.peaks, self.peak_period) = ([0.0, self.peaks[0]], now.0 / PEAK_MS);
        }
        let (rate, peak) = (self.rate(), self.peaks[0].max(self.peaks[1]));
        let is_high = self.slots >= KNOWN_SLOTS && rate >= (SURGE_FACTOR * self.mean).max(1.0);
        let is_record = is_high && rate >= (RECORD_FACTOR * peak).max(peak + SURGE_RATE_MIN);
        self.record_since = is_record.then(|| self.record_since.unwrap_or(now));
        let began = UnixMillis(now.0.saturating_sub(SLOT_MS));
        let (since, highest) = self.surge.take().unwrap_or((began, rate));
        if is_high && now.since(since) < SURGE_ACCEPT_MS {
            self.surge = Some((since, highest.max(rate)));
            return;
        }
        self.peaks[0] = self.peaks[0].max(highest).max(rate);
        if is_high {
            self.mean = rate;
        } else if self.mean * now.since(self.active_at) as f64 / 1000.0 < OVERDUE / 2.0
            || now.since(self.active_at) <= SLOT_MS
        {
            // A pause that may become silence does not lower the usual rate.
            self.slots += 1;
            self.mean += (rate - self.mean) / self.slots.min(MEAN_SLOTS) as f64;
        }
    }

    /// Returns a surge or silence, with its start and whether it is firm.
    pub(super) fn change(&self, now: UnixMillis) -> Option<(Change, UnixMillis, bool)> {
        if let Some((since, _)) = self.surge {
            let is_firm = self.record_since.is_some_and(|since| now.since(since) >= SURGE_MS);
            let factor = self.rate() / self.mean.max(0.1);
            return Some((Change::Surge { factor }, since, is_firm));
        }
        let is_firm = self.active_at.since(self.steady_since) >= STEADY_MS
            && self.paused_at.is_none_or(|at| now.since(at) > PEAK_MS)
            && now.since(self.active_at) <= SILENCE_SHOWN_MS;
        self.is_silent(now).then_some((Change::Silent, self.active_at, is_firm))
    }

    pub(super) fn usual_rate(&self) -> f64 {
        self.mean
    }

    /// Returns whether nothing is left that is worth remembering.
    pub(super) fn is_forgotten(&self, now: UnixMillis) -> bool {
        now.since(self.active_at) > PEAK_MS
    }

    /// Returns the recent exchanges per second.
    pub(super) fn rate(&self) -> f64 {
        let sum = self.counts.iter().copied().fold(0, u64::saturating_add);
        sum as f64 * 1000.0 / (self.counts.len().max(1) as u64 * SLOT_MS) as f64
    }

    fn is_silent(&self, now: UnixMillis) -> bool {
        let pause = now.since(self.active_at);
        self.slots >= KNOWN_SLOTS
            && pause >= SILENCE_MS
            && self.mean * pause as f64 / 1000.0 >= OVERDUE
    }
}
