//! A worker's counts of whole exchanges, by caller, instance and route. See [`mesh_core::evidence`].
//!
//! An exchange on a known route costs one lookup and no allocation. Its locks are contended only while
//! the counts are taken.

mod backlog;
mod judged;
mod metrics;
mod report;
mod request;
mod turns;

use std::hash::BuildHasher;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use hashbrown::{DefaultHashBuilder, HashTable};
use judged::JudgedCounts;
use mesh_core::evidence::{AttemptOutcome, Sample};
use mesh_core::flow::{Latency, OTHER, template};
use mesh_core::limits::FLOW_PATH_BYTES_MAX;
use mesh_core::resource::{Endpoint, ServiceRoutes};
use mesh_core::rollout::ConnectionEnds;
use mesh_sys::sync::Unpoisoned;
pub(crate) use metrics::ExchangeMetrics;
pub(crate) use report::report;
pub(crate) use request::RequestTimer;
pub(crate) use turns::{Closer, TurnTimer};

use crate::error::RequestError;

/// The most series of a worker. Beyond it, new routes are counted together.
const SERIES_MAX: usize = 4_096;
/// The most unused series that are kept for their past, and for how many periods: an hour.
const PASTS_MAX: usize = 1_024;
const PAST_PERIODS_MAX: u32 = 720;
const METHOD_BYTES_MAX: usize = 32;
/// The key's field separator, which no field contains.
const SEPARATOR: char = '\n';

/// What an exchange is counted by.
#[derive(Clone, Copy)]
pub(crate) struct ExchangeLabels<'a> {
    pub(crate) src: &'a str,
    pub(crate) dst: &'a str,
    /// `None` if no endpoint was tried.
    pub(crate) endpoint: Option<&'a Endpoint>,
    /// The method and the path, or `None` for a TCP connection.
    pub(crate) request: Option<(&'a str, &'a str)>,
    /// The routes from which the path's template is made.
    pub(crate) routes: Option<&'a ServiceRoutes>,
}

impl<'a> ExchangeLabels<'a> {
    pub(crate) fn of_connection(src: &'a str, dst: &'a str) -> Self {
        Self { src, dst, endpoint: None, request: None, routes: None }
    }
}

#[derive(Debug, Default)]
pub(crate) struct ExchangeTable {
    index: Mutex<SeriesIndex>,
    hasher: DefaultHashBuilder,
}

#[derive(Debug, Default)]
struct SeriesIndex {
    all: HashTable<Arc<Series>>,
    /// A reusable buffer for the key of the current exchange.
    key: String,
}

/// The exchanges that have the same labels.
#[derive(Debug)]
pub(crate) struct Series {
    /// The caller, the service, the node, the instance and the route.
    key: Box<str>,
    counts: Mutex<Counts>,
}

#[derive(Debug)]
struct Counts {
    /// Without its times. `waiting` counts the waits that began before this period.
    sample: Sample,
    times: [u32; Latency::BUCKETS],
    period: Period,
    /// The waits that began in this period.
    new_waits: u64,
    /// The exchanges that a rollout compares, while there is one.
    judged: Option<Box<JudgedCounts>>,
    /// How the TCP connections have ended, for a later canary that has all traffic.
    past: Option<Box<ConnectionEnds>>,
    idle_periods: u32,
}

/// The number of times that the counts have been taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Period(u32);

impl ExchangeTable {
    /// Returns the series for `labels`. Most paths are their own template, so the path is tried first.
    pub(crate) fn series(&self, labels: ExchangeLabels<'_>) -> Arc<Series> {
        let SeriesIndex { all, key } = &mut *self.index.lock().unpoisoned();
        let find = |key: &str| all.find(self.hasher.hash_one(key), |it| *it.key == *key).cloned();
        let (node, instance) =
            labels.endpoint.map_or(("", ""), |it| (it.node.as_str(), it.instance.as_str()));
        key.clear();
        for label in [labels.src, labels.dst, node, instance] {
            key.push_str(label);
            key.push(SEPARATOR);
        }
        if let Some((method, path)) = labels.request {
            let route_at = key.len();
            key.push_str(if method.len() > METHOD_BYTES_MAX { OTHER } else { method });
            key.push(' ');
            let path_at = key.len();
            if path.len() <= FLOW_PATH_BYTES_MAX {
                key.push_str(path);
                if let Some(series) = find(key) {
                    return series;
                }
                key.truncate(path_at);
            }
            template(path.split('?').next().unwrap_or(path), labels.routes, key);
            if all.len() >= SERIES_MAX && find(key).is_none() {
                key.replace_range(route_at.., OTHER);
            }
        }
        find(key).unwrap_or_else(|| {
            let (sample, times) = (Sample::default(), [0; Latency::BUCKETS]);
            let (period, judged, past) = (Period(0), None, None);
            let counts =
                Counts { sample, times, period, new_waits: 0, judged, past, idle_periods: 0 };
            let counts = Mutex::new(counts);
            let series = Arc::new(Series { key: key.as_str().into(), counts });
            let hash = |series: &Arc<Series>| self.hasher.hash_one(&*series.key);
            all.insert_unique(hash(&series), Arc::clone(&series), hash);
            series
        })
    }

    /// Counts the `error` with which a request or a connection ended, if no attempt has counted it.
    pub(crate) fn count_error(&self, labels: ExchangeLabels<'_>, error: &RequestError) {
        let outcome = match error {
            RequestError::Connect(_) => AttemptOutcome::ConnectFailed,
            RequestError::NoEndpoint(_) | RequestError::NotHosted(_) => AttemptOutcome::NoEndpoint,
            RequestError::CircuitOpen(_) | RequestError::CircuitFull(_) => {
                AttemptOutcome::CircuitOpen
            }
            RequestError::Fault { .. } => AttemptOutcome::InjectedFault,
            _ => return,
        };
        self.series(labels).record(outcome);
    }

    /// Returns each key with its counts since the previous call, and forgets the unused series.
    pub(crate) fn take(&self) -> Vec<(Box<str>, Sample)> {
        let (mut taken, mut pasts) = (Vec::new(), 0);
        self.index.lock().unpoisoned().all.retain(|series| {
            let is_in_use = Arc::strong_count(series) > 1;
            let mut counts = series.counts();
            let sample = counts.take();
            let has_counts = sample != Sample::default();
            taken.extend(has_counts.then(|| (series.key.clone(), sample)));
            counts.idle_periods =
                if has_counts { 0 } else { counts.idle_periods.saturating_add(1) };
            if has_counts || is_in_use {
                return true;
            }
            let is_recent = counts.judged.is_some() || counts.idle_periods < PAST_PERIODS_MAX;
            let has_past = counts.past.is_some() && is_recent;
            pasts += usize::from(has_past);
            has_past && pasts <= PASTS_MAX
        });
        taken
    }
}

impl Series {
    /// Counts an exchange that has ended with `outcome` and has no time.
    pub(crate) fn record(&self, outcome: AttemptOutcome) {
        self.counts().end(Some((outcome, 0)), None);
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unpoisoned()
    }
}

impl Counts {
    fn begin_wait(&mut self) -> Period {
        self.new_waits += 1;
        self.period
    }

    fn end_wait(&mut self, began: Period) {
        *if began == self.period { &mut self.new_waits } else { &mut self.sample.waiting } -= 1;
    }

    fn end(&mut self, outcome: Option<(AttemptOutcome, u8)>, time: Option<Duration>) {
        match outcome {
            Some(outcome) => self.sample.record(outcome, 1),
            None => self.sample.count += 1,
        }
        if let Some(time) = time {
            let us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
            self.sample.time_us = self.sample.time_us.saturating_add(us);
            let bucket = &mut self.times[Latency::bucket(us)];
            *bucket = bucket.saturating_add(1);
        }
    }

    /// Notes that a response or a connection has moved no bytes for `pause`.
    fn note_pause(&mut self, pause: Duration) {
        if let seconds @ 1.. = u32::try_from(pause.as_secs()).unwrap_or(u32::MAX) {
            self.sample.pause_s = self.sample.pause_s.max(Some(seconds));
        }
    }

    fn take(&mut self) -> Sample {
        let mut sample = std::mem::take(&mut self.sample);
        sample.time = Latency::of(&std::mem::replace(&mut self.times, [0; Latency::BUCKETS]));
        self.sample.open = sample.open;
        self.sample.waiting = sample.waiting + std::mem::take(&mut self.new_waits);
        self.past.iter_mut().for_each(|past| past.age());
        self.period = Period(self.period.0.wrapping_add(1));
        sample
    }
}
