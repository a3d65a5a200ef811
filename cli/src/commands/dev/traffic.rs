//! The sample's traffic generator: web and batch call orders at a steady rate, and the results are
//! counted.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use http::StatusCode;
use mesh_sys::sync::Unpoisoned;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::apps;

/// Maximum requests in flight per traffic source. Further requests are skipped and counted as
/// failed.
const TRAFFIC_PENDING_MAX: usize = 256;
/// Latencies kept for the percentiles of the table.
const LATENCIES_MAX: usize = 512;

/// A steady stream of requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct TrafficSource {
    /// The calling service.
    pub(super) from: &'static str,
    /// The called service.
    pub(super) to: &'static str,
    /// The caller's upstream listener.
    pub(super) port: SocketAddr,
    /// Requests per second.
    pub(super) rate: u32,
}

/// Request statistics by caller and callee.
#[derive(Clone, Debug, Default)]
pub(super) struct TrafficStats(Arc<Mutex<BTreeMap<(&'static str, &'static str), PairStats>>>);

/// Request statistics for one caller and callee.
#[derive(Clone, Debug, Default)]
pub(super) struct PairStats {
    /// Responses with status 200.
    pub(super) ok: u64,
    /// Responses with status 403.
    pub(super) denied: u64,
    /// All other responses and errors.
    pub(super) failed: u64,
    /// A description of the last failure.
    pub(super) last_failure: Option<String>,
    /// The latencies of the most recent successful requests.
    pub(super) latencies: Vec<Duration>,
    /// Successful responses by instance, taken from the first word of the body.
    pub(super) by_instance: BTreeMap<String, u64>,
}

impl TrafficStats {
    /// Returns a copy of the current statistics.
    pub(super) fn read(&self) -> BTreeMap<(&'static str, &'static str), PairStats> {
        self.0.lock().unpoisoned().clone()
    }

    fn add(
        &self, source: &TrafficSource, response: Result<(StatusCode, String), String>,
        latency: Duration,
    ) {
        let mut counts = self.0.lock().unpoisoned();
        let count = counts.entry((source.from, source.to)).or_default();
        match response {
            Ok((StatusCode::OK, body)) => {
                count.ok += 1;
                if count.latencies.len() >= LATENCIES_MAX {
                    count.latencies.drain(..LATENCIES_MAX / 2);
                }
                count.latencies.push(latency);
                let instance = body.split(' ').next().unwrap_or_default().to_owned();
                *count.by_instance.entry(instance).or_default() += 1;
            }
            Ok((StatusCode::FORBIDDEN, _)) => count.denied += 1,
            Ok((status, body)) => {
                count.failed += 1;
                count.last_failure = Some(format!("{status} {}", body.trim()));
            }
            Err(error) => {
                count.failed += 1;
                count.last_failure = Some(error);
            }
        }
    }
}

impl PairStats {
    /// Returns a percentile of the recent latencies.
    pub(super) fn percentile(&self, percent: usize) -> Option<Duration> {
        let mut sorted = self.latencies.clone();
        sorted.sort();
        sorted.get((sorted.len() * percent / 100).min(sorted.len().saturating_sub(1))).copied()
    }
}

/// Sends the requests described by `source` until `stop` is cancelled.
pub(super) async fn run(source: TrafficSource, stats: TrafficStats, stop: CancellationToken) {
    let mut pending = JoinSet::new();
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / source.rate.max(1));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = stop.cancelled() => break,
        }
        while pending.try_join_next().is_some() {}
        if pending.len() >= TRAFFIC_PENDING_MAX {
            stats.add(&source, Err("too many requests in flight".to_owned()), Duration::ZERO);
            continue;
        }
        let stats = stats.clone();
        pending.spawn(async move {
            let started_at = Instant::now();
            let response = apps::get(source.port, "/v2/list", &[]).await;
            stats.add(&source, response, started_at.elapsed());
        });
    }
    pending.shutdown().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_come_from_recorded_latencies() {
        let latencies = (1..=100).map(Duration::from_millis).collect();
        let count = PairStats { latencies, ..PairStats::default() };
        assert_eq!(count.percentile(50), Some(Duration::from_millis(51)));
        assert_eq!(count.percentile(99), Some(Duration::from_millis(100)));
        assert_eq!(PairStats::default().percentile(50), None);
    }
}
