//! Sums up the reports that one server receives, so that no server has to judge every host's rows.
//!
//! A small mesh passes its reports on whole. In a large one, a report keeps only what locates a
//! fault: its readings, the rows of troubled services and hosts, and all of it now and then.

use std::collections::{BTreeMap, BTreeSet};

use super::monitor::TRACKS_MAX;
use super::{ExchangeReport, InstanceSample, InstanceSamples, RouteSample, Sample, Symptoms};
use crate::name::{NodeName, ServiceName};

/// The rows of one period that are passed on whole, and those that are kept to locate a fault.
const WHOLE_MAX: usize = 10_000;
const LOCATING_MAX: usize = 20_000;
/// Beyond those, one report in this many keeps its healthy links, which shows what is usual there.
const SAMPLED_EVERY: usize = 17;
/// A link is healthy without retransmissions, and below this round trip in microseconds.
const HEALTHY_RTT_US: u32 = 15_000;

/// The sums of one period.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct ReportDigest {
    routes: BTreeMap<(String, ServiceName, String), Sample>,
    instances: InstanceSamples,
    troubled_services: BTreeSet<ServiceName>,
    troubled_hosts: BTreeSet<NodeName>,
    /// The rows that have been passed on in this period.
    passed: usize,
    reports: usize,
}

impl ReportDigest {
    /// Takes the rows of `report` that can wait for the end of the period, and returns the rest.
    pub fn reduce(&mut self, mut report: ExchangeReport) -> ExchangeReport {
        self.reports = self.reports.wrapping_add(1);
        if self.passed >= WHOLE_MAX {
            for RouteSample { src, dst, route, sample } in std::mem::take(&mut report.routes) {
                add_to(&mut self.routes, (src, dst, route), sample);
            }
            let has_room = self.passed < WHOLE_MAX + LOCATING_MAX;
            let is_from_trouble = report.node.iter().any(|it| self.troubled_hosts.contains(it));
            let is_summed = |row: &mut InstanceSample| {
                let locates = is_from_trouble
                    || self.troubled_hosts.contains(&row.node)
                    || self.troubled_services.contains(&row.dst);
                !(has_room && locates)
            };
            for row in report.instances.extract_if(.., is_summed) {
                add_to(&mut self.instances, (row.dst, row.node, row.instance), row.sample);
            }
            let is_sampled = self.reports.is_multiple_of(SAMPLED_EVERY) || is_from_trouble;
            for readings in report.readings.iter_mut().filter(|_| !is_sampled) {
                readings.links.retain(|it| it.retransmitted > 0 || it.rtt_us >= HEALTHY_RTT_US);
            }
        }
        self.passed += report.routes.len() + report.instances.len();
        report
    }

    /// Returns the sums, and begins a period in which the places of `symptoms` are kept apart.
    pub fn end_period(&mut self, symptoms: &Symptoms) -> Vec<ExchangeReport> {
        let harms = symptoms.all.iter().filter(|symptom| symptom.is_harm());
        let bad = symptoms.places.cells.values().flatten().filter(|cell| 4 * cell.bad > cell.of);
        let hosts = bad.flat_map(|cell| [&cell.from, &cell.node]);
        let next = Self {
            troubled_services: harms.map(|symptom| symptom.dst.clone()).collect(),
            troubled_hosts: hosts.cloned().collect(),
            reports: self.reports,
            ..Self::default()
        };
        let Self { routes, instances, .. } = std::mem::replace(self, next);
        ExchangeReport::of_sums(routes, instances)
    }
}

/// A monitor follows no more keys than this keeps, and says so.
fn add_to<K: Ord>(sums: &mut BTreeMap<K, Sample>, key: K, sample: Sample) {
    let has_room = sums.len() < TRACKS_MAX;
    match sums.get_mut(&key) {
        Some(sum) => sum.add(&sample),
        None => sums.extend(has_room.then_some((key, sample))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::evidence::{AttemptOutcome, Monitor};
    use crate::testing::{START, name};

    const HOSTS: usize = 1_500;

    /// Each host calls the same ten services. All calls from `h1400` to `s3` fail.
    fn report(host: usize) -> ExchangeReport {
        let mut report =
            ExchangeReport { node: Some(name(&format!("h{host}"))), ..Default::default() };
        for service in (0..10).map(|at| format!("s{at}")) {
            let mut sample = Sample { count: 1, ..Sample::default() };
            if (host, &*service) == (1_400, "s3") {
                sample.record((AttemptOutcome::ServerError, 0), 500);
            }
            report.push_route("web".to_owned(), name(&service), "GET /".into(), sample.clone());
            report.push_instance(
                name(&service),
                name(&format!("of-{service}")),
                name(&service),
                sample,
            );
        }
        report
    }

    #[test]
    fn large_fleet_loses_no_count_and_its_fault_is_located() {
        let (mut digest, mut monitor) = (ReportDigest::default(), Monitor::default());
        for now in (1..6).map(|period| START.plus(period * ExchangeReport::EVERY_MS)) {
            let mut passed = Vec::from_iter((0..HOSTS).map(|host| digest.reduce(report(host))));
            passed.extend(digest.end_period(&monitor.symptoms()));
            let routes = passed.iter().flat_map(|it| &it.routes).map(|row| row.sample.count);
            let instances = passed.iter().flat_map(|it| &it.instances).map(|row| row.sample.count);
            assert!(routes.clone().count() + instances.clone().count() < 10 * HOSTS);
            assert_eq!([routes.sum::<u64>(), instances.sum()], [10 * HOSTS as u64 + 500; 2]);
            passed.iter().for_each(|report| monitor.add(report, now));
            monitor.step(now);
        }
        let symptoms = monitor.symptoms();
        let bad = symptoms.places.cells.values().flatten().filter(|cell| cell.bad > 0);
        assert_eq!(Vec::from_iter(bad.map(|cell| cell.from.as_str())), ["h1400"]);
    }
}
