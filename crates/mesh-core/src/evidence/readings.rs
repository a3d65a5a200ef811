//! What an agent reads of its own host: from cgroups, `/proc` and its links. Reports are untrusted.
//!
//! Every count and share covers the time since the agent's previous report. What the kernel does
//! not offer is 0, so a reading can support a cause but never rules one out.

use serde::{Deserialize, Serialize};

use super::ExchangeReport;
use crate::name::{InstanceId, NodeName, ServiceName};

/// The shares of the time, in percent, in which some task waited for a resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Pressure {
    /// For a CPU.
    pub cpu: u8,
    /// For memory.
    pub memory: u8,
    /// For I/O.
    pub io: u8,
}

/// The readings of one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct HostReadings {
    /// The pressure on the whole host.
    pub pressure: Pressure,
    /// The share of the CPU time, in percent, that the hypervisor withheld.
    pub steal: u8,
    /// The processes that the kernel killed for memory, in any cgroup.
    pub oom_kills: u32,
    /// The instances whose cgroup is known, unless all their readings are 0.
    pub instances: Vec<InstanceReadings>,
    /// The links on which the agent has sent data.
    pub links: Vec<LinkReadings>,
}

/// The readings of the cgroup of one instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct InstanceReadings {
    /// The instance's service.
    pub service: ServiceName,
    /// The instance.
    pub instance: InstanceId,
    /// The pressure on the cgroup.
    #[serde(default)]
    pub pressure: Pressure,
    /// The share of the scheduler's periods, in percent, in which the cgroup used up its CPU quota.
    #[serde(default)]
    pub throttled: u8,
    /// Its processes that the kernel killed for memory.
    #[serde(default)]
    pub oom_kills: u32,
    /// How often it was started again, for any reason.
    #[serde(default)]
    pub restarts: u32,
    /// The program, if it differs from the one that ran before the last of those starts.
    #[serde(default)]
    pub new_program: Option<String>,
}

/// The readings of the links to one other host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct LinkReadings {
    /// The other host.
    pub node: NodeName,
    /// The TCP segments that were sent, including those that were sent again.
    #[serde(default)]
    pub segments: u32,
    /// Those that were sent again.
    #[serde(default)]
    pub retransmitted: u32,
    /// The highest smoothed round-trip time of the links, in microseconds.
    #[serde(default)]
    pub rtt_us: u32,
}

impl HostReadings {
    pub(super) fn is_sound(&self) -> bool {
        let programs = self.instances.iter().filter_map(|instance| instance.new_program.as_ref());
        self.instances.len().max(self.links.len()) <= ExchangeReport::ENTRIES_MAX
            && programs.map(String::len).all(|bytes| bytes <= Self::PROGRAM_BYTES_MAX)
    }

    /// The longest [`InstanceReadings::new_program`].
    pub const PROGRAM_BYTES_MAX: usize = 200;
}

impl InstanceReadings {
    /// Creates readings that are all 0.
    pub fn new(service: ServiceName, instance: InstanceId) -> Self {
        let (pressure, new_program) = (Pressure::default(), None);
        Self { service, instance, pressure, throttled: 0, oom_kills: 0, restarts: 0, new_program }
    }

    /// Returns whether the instance has restarted, was killed or is short of memory.
    pub fn shows_trouble(&self) -> bool {
        self.restarts > 0 || self.oom_kills > 0 || self.is_short_of_memory()
    }

    pub(crate) fn is_short_of_memory(&self) -> bool {
        self.pressure.memory >= 10
    }
}

impl LinkReadings {
    /// Creates readings that are all 0.
    pub fn new(node: NodeName) -> Self {
        Self { node, segments: 0, retransmitted: 0, rtt_us: 0 }
    }
}
