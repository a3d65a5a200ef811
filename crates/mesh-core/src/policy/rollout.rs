//! `[rollout.NAME]`: a gradual move of a service's traffic from one subset to another.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Origin, Percent};
use crate::name::{ServiceName, SubsetName};
use crate::time::parse_millis;
use crate::tomltext::format_duration;

/// `[rollout.NAME]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rollout {
    /// The service.
    pub service: ServiceName,
    /// The stable subset.
    pub from: SubsetName,
    /// The canary subset.
    pub to: SubsetName,
    /// The canary's share of the traffic at each step. They increase and end at 100%.
    pub steps: Vec<Percent>,
    /// The minimum duration of a step, in milliseconds.
    pub every_ms: u64,
    /// The conditions that the canary must meet.
    pub gates: Vec<Gate>,
    /// The steps that only `mesh rollout promote` starts.
    pub approve: Vec<Percent>,
    /// Where the table is.
    pub origin: Origin,
}

impl Rollout {
    /// Returns whether the table names its subsets. Otherwise `mesh rollout start` chooses them,
    /// and `from` and `to` are the same placeholder, which a table cannot declare.
    pub fn names_subsets(&self) -> bool {
        self.from != self.to
    }
}

/// A rollout's current step, as callers' agents receive it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CanarySplit {
    /// The stable subset.
    pub stable: SubsetName,
    /// The canary subset.
    pub canary: SubsetName,
    /// The canary's share of the traffic.
    pub share: Percent,
    /// What to count. It is `None` before the first step and after the end.
    pub gates: Option<GateSet>,
}

impl CanarySplit {
    /// Returns whether requests for `subset` are split. Those for any other subset, including the
    /// canary, go where they ask to.
    pub fn covers(&self, subset: Option<&SubsetName>) -> bool {
        subset.is_none_or(|subset| *subset == self.stable)
    }

    /// Returns the subset for a request for `requested` that the split assigned to one side.
    ///
    /// A canary without instances leaves its share to the stable subset. If the chosen side has none
    /// either, the request goes where it would without a rollout.
    pub fn destination<'a>(
        &'a self, requested: Option<&'a SubsetName>, is_canary: bool,
        has_instance: impl Fn(&SubsetName) -> bool,
    ) -> Option<&'a SubsetName> {
        let mut sides = is_canary.then_some(&self.canary).into_iter().chain([&self.stable]);
        sides.find(|side| has_instance(side)).or(requested)
    }
}

/// Gates for which callers' agents count requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GateSet {
    /// The run of the rollout, or the policy version. Counts with another ID are ignored.
    pub id: u64,
    /// The gates.
    pub gates: Vec<Gate>,
}

/// A bound on the share of bad requests, written `errors < 1%` or `p99 < 300ms`. The latter means
/// that under 1% take 300 ms or longer, so one statistical test serves both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Gate {
    bound: Percent,
    latency_ms: Option<u64>,
}

/// The error for text that is not a gate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "gate is {0:?}, expected one such as \"errors < 1%\" or \"p99 < 300ms\", with a percentage or percentile above 0 and below 100, and a time of 1ms to 24h"
)]
pub struct InvalidGate(String);

impl Gate {
    /// The most gates of one rollout or policy version.
    pub const COUNT_MAX: usize = 8;
    const LATENCY_MS_MAX: u64 = 86_400_000;

    /// Returns the fraction of requests that may be bad.
    pub fn bound(self) -> f64 {
        f64::from(u32::from(self.bound)) / f64::from(u32::from(Percent::ALL))
    }

    /// Returns the latency from which a request is bad, or `None` if failed requests are bad.
    pub fn latency_ms(self) -> Option<u64> {
        self.latency_ms
    }
}

impl FromStr for Gate {
    type Err = InvalidGate;

    fn from_str(text: &str) -> Result<Self, InvalidGate> {
        let parse = || {
            let (metric, limit) = text.split_once('<')?;
            let (bound, latency_ms) = match (metric.trim(), limit.trim()) {
                ("errors", limit) => (limit.strip_suffix('%')?.trim_end().parse().ok()?, None),
                (metric, limit) => {
                    let percentile = metric.strip_prefix('p')?.parse().ok()?;
                    let in_range = |ms: &u64| (1..=Self::LATENCY_MS_MAX).contains(ms);
                    (complement(percentile), Some(parse_millis(limit).filter(in_range)?))
                }
            };
            (u32::from(bound) > 0 && bound < Percent::ALL).then_some(Self { bound, latency_ms })
        };
        parse().ok_or_else(|| InvalidGate(text.chars().take(64).collect()))
    }
}

impl fmt::Display for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.latency_ms {
            None => write!(f, "errors < {}%", self.bound),
            Some(ms) => write!(f, "p{} < {}", complement(self.bound), format_duration(ms)),
        }
    }
}

fn complement(percent: Percent) -> Percent {
    Percent::try_from(u32::from(Percent::ALL) - u32::from(percent)).unwrap_or(Percent::ALL)
}
