//! What callers observe of each instance: the counts behind the series by subset and instance.

use serde::{Deserialize, Serialize};

use super::{Latency, Traffic};
use crate::feature::Feature;
use crate::name::{InstanceId, NodeName, ServiceName};

/// The attempts that one agent made since its previous report. A lost report is not sent again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndpointReport1 {
    /// Up to `ENDPOINTS_MAX` instances.
    pub endpoints: Vec<EndpointCounts1>,
}

impl EndpointReport1 {
    /// The feature level that introduced this message.
    pub const LEVEL: u32 = Feature::EndpointReports.level();
    /// The maximum number of instances in one report. An agent sends as many reports as it needs.
    pub const ENDPOINTS_MAX: usize = 1_000;

    /// Returns whether the report is within all limits.
    pub fn is_sound(&self) -> bool {
        self.endpoints.len() <= Self::ENDPOINTS_MAX
            && self.endpoints.iter().all(|endpoint| endpoint.latency.is_sound())
    }
}

/// The attempts on one instance. Every retry and every hedged request is an attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndpointCounts1 {
    /// The instance's service.
    pub service: ServiceName,
    /// The instance's node.
    pub node: NodeName,
    /// The instance.
    pub instance: InstanceId,
    /// All attempts.
    pub calls: u64,
    /// Those that did not reach the instance, timed out, were aborted or got an error response.
    pub failed: u64,
    /// Those that a rule or a rate limit rejected.
    pub denied: u64,
    /// The time until a successful response started, or until the caller stopped waiting.
    pub latency: Latency,
}

impl EndpointCounts1 {
    /// Returns the counts in the form that can be summed and displayed.
    pub fn traffic(&self) -> Traffic {
        let Self { calls, failed, denied, .. } = *self;
        Traffic { calls, failed, denied, latency: self.latency.clone(), ..Traffic::default() }
    }
}
