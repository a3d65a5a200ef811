//! Load, and the number of instances that it needs.

use std::iter::Sum;

use crate::api::ScaleMetric;
use crate::policy::ScaleTarget;

/// Without requests, CPU usage below this share of one instance's target counts as idle.
const IDLE_DEMAND: f64 = 0.1;

/// The total load of some instances.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    pub(super) in_flight: f64,
    pub(super) per_second: f64,
    pub(super) cpu_percent: f64,
}

impl Load {
    pub(super) fn divided_by(self, count: f64) -> Self {
        Self {
            in_flight: self.in_flight / count,
            per_second: self.per_second / count,
            cpu_percent: self.cpu_percent / count,
        }
    }

    /// Returns the load by each measure that `target` sets.
    pub(super) fn metrics(self, target: ScaleTarget) -> Vec<ScaleMetric> {
        let metric =
            |name: &str, value, target| ScaleMetric { name: name.to_owned(), value, target };
        let all = [
            target.in_flight.map(|count| metric("in_flight", self.in_flight, f64::from(count))),
            target.rate.map(|rate| metric("rate", self.per_second, rate.per_second())),
            target.cpu_percent.map(|percent| metric("cpu", self.cpu_percent, f64::from(percent))),
        ];
        all.into_iter().flatten().collect()
    }

    /// Returns the number of instances that would meet every target. It is 0 only without requests.
    pub(super) fn demand(self, target: ScaleTarget) -> f64 {
        let demand =
            self.metrics(target).iter().map(|one| one.value / one.target).fold(0.0, f64::max);
        let has_requests = self.in_flight > 0.0 || self.per_second > 0.0;
        if has_requests || demand >= IDLE_DEMAND { demand.max(f64::EPSILON) } else { 0.0 }
    }
}

impl Sum for Load {
    fn sum<I: Iterator<Item = Self>>(loads: I) -> Self {
        loads.fold(Self::default(), |sum, load| Self {
            in_flight: sum.in_flight + load.in_flight,
            per_second: sum.per_second + load.per_second,
            cpu_percent: sum.cpu_percent + load.cpu_percent,
        })
    }
}
