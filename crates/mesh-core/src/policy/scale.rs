//! `[scale.NAME]`: how many instances a service's pools run.

use serde::{Deserialize, Serialize};

use super::{Origin, Rate};
use crate::name::ServiceName;

/// The autoscaling settings of a service. They apply to each of its subsets separately.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScalePolicy {
    /// The service.
    pub service: ServiceName,
    /// The minimum number of instances. With 0, a request starts the first one.
    pub min: u32,
    /// The maximum number of instances.
    pub max: u32,
    /// The load that one instance should carry.
    pub target: ScaleTarget,
    /// How long the load must stay lower before instances are stopped, in milliseconds.
    pub shrink_after_ms: u64,
    /// Where it is defined.
    pub origin: Origin,
}

impl ScalePolicy {
    /// The upper limit for any number of instances.
    pub const INSTANCES_MAX: u32 = 10_000;
}

/// The load per instance. At least one value is set, and the one that needs most instances wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScaleTarget {
    /// Concurrent requests or TCP connections.
    pub in_flight: Option<u32>,
    /// New requests or TCP connections.
    pub rate: Option<Rate>,
    /// CPU usage, in percent of one core.
    pub cpu_percent: Option<u32>,
}
