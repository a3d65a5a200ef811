//! The pool sections of an agent's report and of the leader's reply.
//!
//! The agent owns each pool's count. It changes `version` when it changes the count by itself, and
//! ignores an assignment for another version. A late reply therefore cannot stop an instance that
//! a request has just started.

use serde::{Deserialize, Serialize};

use crate::name::{InstanceId, ServiceName};

/// The state of one pool, and its mean load since the previous report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PoolReport1 {
    /// The pool.
    pub pool: InstanceId,
    /// Its service.
    pub service: ServiceName,
    /// Identifies the agent's last own change of `running`.
    pub version: u64,
    /// The number of instances that it can run.
    pub slots: u32,
    /// The number of instances that run or are starting.
    pub running: u32,
    /// How many of those are starting.
    pub starting: u32,
    /// How many of those pass their checks.
    pub ready: u32,
    /// Whether it starts nothing at present, because a start failed.
    pub backing_off: bool,
    /// Why a recent start failed.
    pub error: Option<String>,
    /// Requests in flight, in thousandths, rounded up.
    pub in_flight_milli: u64,
    /// Requests per second, in thousandths, rounded up.
    pub rate_milli: u64,
    /// CPU usage in thousandths of a core, or `None` if it cannot be read.
    pub cpu_milli: Option<u64>,
}

/// What the leader wants one pool to run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PoolAssignment1 {
    /// The pool.
    pub pool: InstanceId,
    /// The `version` of the report that this responds to.
    pub version: u64,
    /// The number of instances.
    pub instances: u32,
    /// Whether a request may start the first instance.
    pub wake: bool,
}
