//! The bodies of the routes for rollouts and gates.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Companion;
use crate::feature::Feature;
use crate::name::{ServiceName, SubsetName};
use crate::policy::Meta;
use crate::revision::Revision;
use crate::rollout::{ReleaseState, RolloutAction, RolloutPhase};
use crate::time::UnixMillis;

/// The response to `GET /v1/rollouts`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RolloutList {
    /// The rollouts, sorted by service.
    pub rollouts: Vec<RolloutStatus>,
}

/// The fields of `GET /v1/rollouts` that only clients at feature level 6 receive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RolloutExtras {
    /// More about each rollout, by service.
    pub details: BTreeMap<ServiceName, RolloutDetail>,
}

impl Companion for RolloutExtras {
    const FEATURE: Feature = Feature::CanaryStarts;
}

/// More about one rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RolloutDetail {
    /// Whether it was rolled back because the canary never became healthy.
    pub failed_to_start: bool,
    /// Up to 100 routes and callers that stable serves and the canary has not seen, busiest first.
    pub unseen: Vec<String>,
    /// The open TCP connections to the stable subset.
    pub stable_connections: u64,
    /// The open TCP connections to the canary.
    pub canary_connections: u64,
    /// The metadata that identifies the canary's release. Servers before 0.1.4 leave it out.
    #[serde(skip_serializing_if = "Meta::is_empty")]
    pub meta: Meta,
    /// Whether `mesh rollout start` has started it, instead of the policy.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub started_by_command: bool,
}

/// The state of a rollout.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RolloutStatus {
    /// The service.
    pub service: ServiceName,
    /// The phase.
    pub phase: RolloutPhase,
    /// What the rollout is waiting for, or why it ended.
    pub message: String,
    /// Whether only an approval is missing for the next step.
    pub needs_approval: bool,
    /// The canary's percentage of the traffic at each step.
    pub steps: Vec<f64>,
    /// How many steps have started.
    pub step: usize,
    /// The gates, such as `errors < 1%`.
    pub gates: Vec<String>,
    /// The stable subset.
    pub stable: RolloutSubset,
    /// The canary.
    pub canary: RolloutSubset,
    /// When the step or the phase last changed.
    pub changed_at: UnixMillis,
    /// The revision of that change.
    pub modified: Revision,
}

/// One side of a rollout, as its callers see it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RolloutSubset {
    /// The subset.
    pub name: SubsetName,
    /// Its percentage of the traffic.
    pub percent: f64,
    /// Its healthy instances.
    pub instances: usize,
    /// The requests during the rollout, including retries.
    pub requests: u64,
    /// For each gate, the requests that failed or were too slow.
    pub bad: Vec<u64>,
    /// The mean time to the response headers in microseconds, or 0 without requests.
    pub mean_latency_us: u64,
}

/// `POST /v1/rollouts`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RolloutRequest {
    /// The service.
    pub service: ServiceName,
    /// The change.
    pub action: RolloutAction,
    /// If set, the request is rejected unless this is the rollout's `modified` revision.
    #[serde(default)]
    pub expected: Option<Revision>,
    /// The reason, up to 1,024 bytes.
    #[serde(default)]
    pub message: Option<String>,
}

/// `POST /v1/policy/gates`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PolicyGatesRequest {
    /// The version that is pending confirmation.
    pub version: u64,
    /// One to eight gates, such as `errors < 1%` or `p99 < 300ms`.
    pub gates: Vec<String>,
}

/// One release of a service, in the response to `GET /v1/releases`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ReleaseInfo {
    /// The service.
    pub service: ServiceName,
    /// The subset that selected the release when its state last changed.
    pub subset: SubsetName,
    /// The metadata that identifies it.
    pub meta: Meta,
    /// Its state.
    pub state: ReleaseState,
    /// When that last changed.
    pub since: UnixMillis,
    /// Why it did.
    pub reason: String,
    /// Its registered instances, without pools.
    pub instances: usize,
}
