//! The whole exchanges that a caller's agent reports during a rollout.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{BodyCounts, ConnectionEnds};
use crate::evidence::{ExchangeReport, Sample};
use crate::flow::OTHER;

/// The exchanges of one caller on one route, with the stable subset or one instance of the canary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct SliceRow {
    /// The service that has the rollout.
    pub service: String,
    /// The run of the rollout.
    pub run: u64,
    /// The caller.
    pub caller: String,
    /// A method and a path template, `other` for rare ones, or empty for TCP.
    pub route: String,
    /// The canary's instance as `NODE/INSTANCE`. Absent for the stable subset.
    pub canary: Option<String>,
    /// The exchanges.
    pub sample: Sample,
    /// The streams and downloads among them once more, by their ends instead of their first bytes.
    pub stream_ends: Sample,
    /// Whether some were not timed, because the instance was warming up.
    pub is_warming_up: bool,
    /// The bodies of the successful responses. Agents before 0.1.4 report none.
    #[serde(default)]
    pub bodies: BodyCounts,
    /// How the TCP connections have ended. Agents before 0.1.4 report none.
    #[serde(default, skip_serializing_if = "ConnectionEnds::is_empty")]
    pub ends: ConnectionEnds,
    /// The same for stable's past, while the canary has all traffic. Each report repeats it.
    #[serde(default, skip_serializing_if = "ConnectionEnds::is_empty")]
    pub past_ends: ConnectionEnds,
}

impl SliceRow {
    /// Sums up the rows that have the same labels. If there are many, rare routes are counted together.
    pub fn merge(rows: Vec<Self>) -> Vec<Self> {
        let mut rows = Self::sum_up(rows);
        let rare = rows.iter_mut().skip(ExchangeReport::ENTRIES_MAX / 2);
        rare.filter(|row| !row.route.is_empty()).for_each(|row| row.route = OTHER.to_owned());
        Self::sum_up(rows).into_iter().take(ExchangeReport::ENTRIES_MAX).collect()
    }

    /// Returns the sums, busiest first.
    fn sum_up(rows: Vec<Self>) -> Vec<Self> {
        let mut sums = BTreeMap::<_, Self>::new();
        for row in rows {
            let labels = [&row.service, &row.caller, &row.route].map(String::clone);
            let add = |sum: &mut Self| {
                sum.sample.add(&row.sample);
                sum.stream_ends.add(&row.stream_ends);
                sum.bodies.add(&row.bodies);
                sum.ends.add(&row.ends);
                sum.past_ends.add(&row.past_ends);
                sum.is_warming_up |= row.is_warming_up;
            };
            sums.entry((labels, row.canary.clone())).and_modify(add).or_insert(row);
        }
        let mut sums = Vec::from_iter(sums.into_values());
        sums.sort_by_key(|row| Reverse(row.sample.count));
        sums
    }

    pub(crate) fn is_sound(&self) -> bool {
        let mut labels = [&self.caller, &self.route].into_iter().chain(&self.canary);
        labels.all(|label| label.len() <= ExchangeReport::TEXT_BYTES_MAX)
            && self.sample.is_sound()
            && self.stream_ends.is_sound()
    }
}
