//! The exchanges of each edge over the last hours, in slots that widen with age. This module is pure.

use std::collections::{BTreeMap, VecDeque};

use mesh_core::api::{EdgeExchanges, ExchangesResponse};
use mesh_core::evidence::{ConnectionPeaks, ExchangeReport, InstanceReadings, RouteSample, Sample};
use mesh_core::limits::EDGES_MS_MAX;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::rollout::ServiceExchanges;
use mesh_core::time::UnixMillis;

use super::Batch;

const EDGES_MAX: usize = 25_000;
const PERIOD_MS: u64 = ExchangeReport::EVERY_MS;
/// All reports of a period have arrived this long after it.
const DELAY_MS: u64 = 3_000;
const MERGE_EVERY_MS: u64 = 20_000;
const TROUBLES_MAX: usize = 10_000;
/// Peaks are kept for the current period of this length, and for the previous one.
const PEAKS_MS: u64 = 86_400_000;

/// Returns the width of the slots that are `age_ms` old.
fn width_ms(age_ms: u64) -> u64 {
    match age_ms {
        ..=20_000 => PERIOD_MS,
        20_001..=80_000 => 20_000,
        80_001..=1_020_000 => 120_000,
        1_020_001.. => 1_800_000,
    }
}

/// By caller, service and whether it speaks TCP, the samples by the start of their slots.
#[derive(Debug, Default)]
pub(super) struct ExchangeHistory {
    edges: BTreeMap<(String, ServiceName, bool), Vec<(u64, Sample)>>,
    known_since: Option<UnixMillis>,
    merged_at: UnixMillis,
    /// The readings that show trouble, oldest first.
    troubles: VecDeque<(UnixMillis, NodeName, InstanceReadings)>,
    /// Those of the previous and of the current period, and the number of that.
    peaks: ([BTreeMap<ServiceName, ConnectionPeaks>; 2], u64),
}

impl ExchangeHistory {
    pub(super) fn add(&mut self, batch: &Batch, now: UnixMillis) {
        // After the clock was set back, the history is in the future, and would never age.
        if self.merged_at > now.plus(MERGE_EVERY_MS) {
            *self = Self::default();
        }
        self.known_since.get_or_insert(now);
        for (at, report) in batch {
            self.add_extremes(report, now);
            // Another server's clock may differ.
            let at = at.0.clamp(now.0.saturating_sub(DELAY_MS), now.0);
            for RouteSample { src, dst, route, sample, .. } in &report.routes {
                let key = (src.clone(), dst.clone(), route.is_empty());
                if self.edges.len() < EDGES_MAX || self.edges.contains_key(&key) {
                    add_to(self.edges.entry(key).or_default(), at - at % PERIOD_MS, sample);
                }
            }
        }
        if now.since(self.merged_at) >= MERGE_EVERY_MS {
            self.merged_at = now;
            self.edges.retain(|_, slots| {
                for (at, sample) in std::mem::take(slots) {
                    let age_ms = now.since(UnixMillis(at));
                    if age_ms <= EDGES_MS_MAX + width_ms(age_ms) {
                        add_to(slots, at - at % width_ms(age_ms), &sample);
                    }
                }
                !slots.is_empty()
            });
        }
    }

    fn add_extremes(&mut self, report: &ExchangeReport, now: UnixMillis) {
        let ([previous, current], period) = &mut self.peaks;
        if std::mem::replace(period, now.0 / PEAKS_MS) != *period {
            *previous = std::mem::take(current);
        }
        let mut by_service = BTreeMap::<_, Vec<_>>::new();
        report.routes.iter().for_each(|it| by_service.entry(&it.dst).or_default().push(&it.sample));
        for (service, samples) in by_service {
            current.entry(service.clone()).or_default().add_report(samples);
        }
        let Some((node, readings)) = report.node.as_ref().zip(report.readings.as_ref()) else {
            return;
        };
        let troubled = readings.instances.iter().filter(|instance| instance.shows_trouble());
        self.troubles.extend(troubled.map(|instance| (now, node.clone(), instance.clone())));
        self.troubles.drain(..self.troubles.len().saturating_sub(TROUBLES_MAX));
    }

    /// Returns the peaks of each service in the last day or two.
    pub(super) fn peaks(&self, now: UnixMillis) -> BTreeMap<ServiceName, ConnectionPeaks> {
        let mut all = BTreeMap::<_, ConnectionPeaks>::new();
        for (service, peaks) in self.peaks.0.iter().flatten() {
            let sum = all.entry(service.clone()).or_default();
            sum.add(peaks);
            sum.observed_ms = now.since(self.known_since.unwrap_or(now)).min(PEAKS_MS);
        }
        all
    }

    /// Returns the troubles of the instances of `service` from the time `since`.
    pub(super) fn troubles(
        &self, service: &ServiceName, since: UnixMillis,
    ) -> Vec<(NodeName, InstanceReadings)> {
        let recent = self.troubles.iter().rev().take_while(|(at, ..)| *at >= since);
        let own = recent.filter(|(.., readings)| readings.service == *service);
        own.map(|(_, node, readings)| (node.clone(), readings.clone())).collect()
    }

    /// Sums up the slots of `service` that begin at `from` or later, and have ended by `until`
    /// unless that is `now`.
    pub(super) fn of_service(
        &self, service: &ServiceName, from: u64, until: UnixMillis, now: UnixMillis,
    ) -> ServiceExchanges {
        let is_within = |at: u64| {
            at >= from && (until >= now || at + width_ms(now.since(UnixMillis(at))) <= until.0)
        };
        let mut sums = ServiceExchanges::default();
        for ((src, dst, _), slots) in &self.edges {
            let sum = match (src == service.as_str(), dst == service) {
                (_, true) => &mut sums.served,
                (true, false) => sums.calls.entry(dst.clone()).or_default(),
                (false, false) => continue,
            };
            slots.iter().filter(|(at, _)| is_within(*at)).for_each(|(_, sample)| sum.add(sample));
        }
        sums
    }

    /// Sums up the complete slots that overlap the last `since_ms`.
    pub(super) fn query(
        &self, now: UnixMillis, since_ms: u64, is_wanted: impl Fn(&String, &ServiceName) -> bool,
    ) -> ExchangesResponse {
        let floor = |at: u64, width: u64| at - at % width;
        let to = floor(now.0.saturating_sub(DELAY_MS), PERIOD_MS);
        let from = to.saturating_sub(since_ms.max(PERIOD_MS));
        let from = floor(from, width_ms(now.since(UnixMillis(from))));
        let mut response = ExchangesResponse::default();
        response.duration_ms = to.saturating_sub(from.max(self.known_since.unwrap_or(now).0));
        response.now = now;
        for ((src, dst, is_tcp), slots) in
            self.edges.iter().filter(|((src, dst, _), _)| is_wanted(src, dst))
        {
            let mut sum = Sample::default();
            slots
                .iter()
                .filter(|(at, _)| (from..to).contains(at))
                .for_each(|(_, one)| sum.add(one));
            let newest = slots.iter().find(|(at, _)| at + PERIOD_MS == to);
            (sum.open, sum.waiting) = newest.map_or((0, 0), |(_, one)| (one.open, one.waiting));
            if sum != Sample::default() {
                response.edges.push(EdgeExchanges::new(src.clone(), dst.clone(), *is_tcp, &sum));
            }
        }
        response
    }
}

fn add_to(slots: &mut Vec<(u64, Sample)>, at: u64, sample: &Sample) {
    match slots.iter_mut().rfind(|(start, _)| *start == at) {
        Some((_, sum)) => sum.add(sample),
        None => slots.push((at, sample.clone())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_calls_of_a_service_include_no_earlier_ones() {
        let (mut history, mut now) = (ExchangeHistory::default(), UnixMillis(1_700_000_001_234));
        let (mut report, mut sample) = (ExchangeReport::default(), Sample::default());
        sample.count = 1;
        report.push_route("web".to_owned(), "db".parse().unwrap(), String::new(), sample);
        for period in 0..300 {
            now = now.plus(PERIOD_MS);
            history.add(&vec![(now, report.clone())], now);
            let recent = history.of_service(&"web".parse().unwrap(), now.0 - 30_000, now, now);
            let count = recent.calls["db"].count;
            assert!(count <= 6 && (count >= 3 || period < 3), "{period}: {count}");
        }
    }

    #[test]
    fn steady_traffic_has_its_rate_over_any_period_in_few_slots() {
        let (mut history, mut now) = (ExchangeHistory::default(), UnixMillis(1_700_000_001_234));
        let (mut report, mut sample) = (ExchangeReport::default(), Sample::default());
        (sample.count, sample.open) = (50, 7);
        report.push_route("web".to_owned(), "db".parse().unwrap(), String::new(), sample);
        for period in 0..6_000 {
            history.add(&vec![(now, report.clone())], now);
            now = now.plus(PERIOD_MS);
            for since_ms in [10_000, 60_000, 300_000, 3_600_000, EDGES_MS_MAX] {
                if period > 5_000 {
                    let response = history.query(now, since_ms, |_, _| true);
                    assert!((since_ms..=2 * since_ms).contains(&response.duration_ms));
                    assert_eq!(response.edges[0].count * 100, response.duration_ms, "{since_ms}");
                    assert_eq!(response.edges[0].open, 7);
                }
            }
        }
        assert!(history.edges.values().all(|slots| slots.len() < 36));
    }
}
