//! Counts of exchanges, and the report that carries them. Reports are untrusted, so all sums
//! saturate.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{AttemptOutcome, HostReadings, OutcomeCount};
use crate::flow::Latency;
use crate::name::{InstanceId, NodeName, ServiceName};

/// The exchanges of some period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Sample {
    /// The exchanges that have ended.
    pub count: u64,
    /// Those that did not simply succeed, by outcome.
    pub outcomes: Vec<OutcomeCount>,
    /// The times of those that succeeded, timed out or were given up: to the last byte of a
    /// response, to the first bytes of a stream or a download, or to the reply on a TCP connection.
    pub time: Latency,
    /// The sum of those times, in microseconds.
    pub time_us: u64,
    /// The exchanges that had waited for five seconds or more at the end of the period.
    pub waiting: u64,
    /// The TCP connections that were opened.
    pub connections: u64,
    /// The TCP connections that were open at the end of the period.
    pub open: u64,
    /// The bytes that callers sent on TCP connections.
    pub sent: u64,
    /// The bytes that callers received, in response bodies and on TCP connections.
    pub received: u64,
    /// The TCP writes that followed another without a reply between them, handshakes aside.
    pub pipelined: u64,
    /// The longest pause of a response or a connection, in whole seconds. Agents before 0.1.4 do
    /// not measure it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pause_s: Option<u32>,
}

impl Sample {
    /// Counts `count` exchanges that ended with `outcome` and its code.
    pub fn record(&mut self, outcome: (AttemptOutcome, u8), count: u64) {
        self.count = self.count.saturating_add(count);
        OutcomeCount::add_to(&mut self.outcomes, outcome, count);
    }

    /// Adds `other`.
    pub fn add(&mut self, other: &Self) {
        let Self {
            count,
            outcomes,
            time,
            time_us,
            waiting,
            connections,
            open,
            sent,
            received,
            pipelined,
            pause_s,
        } = other;
        self.pause_s = self.pause_s.max(*pause_s);
        for (sum, more) in [
            (&mut self.count, count),
            (&mut self.time_us, time_us),
            (&mut self.waiting, waiting),
            (&mut self.connections, connections),
            (&mut self.open, open),
            (&mut self.sent, sent),
            (&mut self.received, received),
            (&mut self.pipelined, pipelined),
        ] {
            *sum = sum.saturating_add(*more);
        }
        self.time.add(time);
        for more in outcomes {
            OutcomeCount::add_to(&mut self.outcomes, (more.outcome, more.code), more.count);
        }
    }

    /// Returns the number of exchanges that failed.
    pub fn failed(&self) -> u64 {
        self.count_where(AttemptOutcome::is_failure)
    }

    /// Returns the number of exchanges whose outcome and code `is_counted`.
    pub fn count_where(&self, is_counted: impl Fn(AttemptOutcome, u8) -> bool) -> u64 {
        let counted = self.outcomes.iter().filter(|one| is_counted(one.outcome, one.code));
        counted.map(|one| one.count).fold(0, u64::saturating_add).min(self.count)
    }

    /// Returns the exchanges that wait or got no 4xx response. A scanner's routes have none.
    pub fn served(&self) -> u64 {
        let refused = self.count_where(|outcome, _| outcome == AttemptOutcome::ClientError);
        (self.count - refused).saturating_add(self.waiting)
    }

    /// Returns whether nothing happened, and nothing is waiting.
    pub(crate) fn is_idle(&self) -> bool {
        [self.count, self.connections, self.sent, self.received, self.waiting] == [0; 5]
    }

    /// Removes the attempts that reached no instance. If a request fails for that, it is counted
    /// apart.
    pub fn remove_unreachable(&mut self) {
        let is_unreachable = |outcome| outcome == AttemptOutcome::Unreachable;
        self.count -= self.count_where(|outcome, _| is_unreachable(outcome));
        self.outcomes.retain(|one| !is_unreachable(one.outcome));
    }

    /// Reduces the weight of the sample by `factor`. What was rare does not disappear.
    pub(crate) fn scale(&mut self, factor: f64) {
        let outcomes = self.outcomes.iter_mut().map(|outcome| &mut outcome.count);
        let totals = [&mut self.count, &mut self.time_us, &mut self.connections];
        for count in outcomes.chain(self.time.counts_mut()).chain(totals) {
            *count = (*count as f64 * factor).ceil() as u64;
        }
    }

    pub(crate) fn is_sound(&self) -> bool {
        self.time.is_sound() && self.outcomes.len() <= 128
    }
}

/// The exchanges of one caller on one route of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RouteSample {
    /// The caller: a service, or `node:NAME`.
    pub src: String,
    /// The service that was called.
    pub dst: ServiceName,
    /// A method and a path template, `other` for rare ones, or empty for TCP.
    pub route: String,
    /// The exchanges.
    pub sample: Sample,
}

/// The attempts of all callers on one instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct InstanceSample {
    /// The instance's service.
    pub dst: ServiceName,
    /// The instance's node.
    pub node: NodeName,
    /// The instance.
    pub instance: InstanceId,
    /// The exchanges.
    pub sample: Sample,
}

/// `POST /v1/node/exchanges`: what an agent's callers have observed since its previous report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ExchangeReport {
    /// By caller, service and route.
    pub routes: Vec<RouteSample>,
    /// The same exchanges by instance.
    pub instances: Vec<InstanceSample>,
    /// What the agent has read of its host. Of the parts of a large report, only the first has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub readings: Option<HostReadings>,
    /// The reporting node. The server that receives the report sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeName>,
}

impl ExchangeReport {
    /// How often an agent reports, in milliseconds.
    pub const EVERY_MS: u64 = 5_000;
    /// The most entries of each kind in one report.
    pub const ENTRIES_MAX: usize = 800;
    pub(crate) const TEXT_BYTES_MAX: usize = 320;

    /// Adds the exchanges of `src` on `route` of `dst`.
    pub fn push_route(&mut self, src: String, dst: ServiceName, route: String, sample: Sample) {
        self.routes.push(RouteSample { src, dst, route, sample });
    }

    /// Adds the attempts on an instance of `dst`.
    pub fn push_instance(
        &mut self, dst: ServiceName, node: NodeName, instance: InstanceId, sample: Sample,
    ) {
        self.instances.push(InstanceSample { dst, node, instance, sample });
    }

    /// Sums up the entries that have the same key, and returns them in reports within the limits.
    pub fn into_parts(self) -> Vec<Self> {
        let (mut routes, mut instances) = (BTreeMap::new(), BTreeMap::new());
        for RouteSample { src, dst, route, sample } in self.routes {
            Sample::add(routes.entry((src, dst, route)).or_default(), &sample);
        }
        for InstanceSample { dst, node, instance, sample } in self.instances {
            Sample::add(instances.entry((dst, node, instance)).or_default(), &sample);
        }
        Self::of_sums(routes, instances)
    }

    /// Returns the sums in reports within the limits.
    pub(super) fn of_sums(
        routes: BTreeMap<(String, ServiceName, String), Sample>, instances: super::InstanceSamples,
    ) -> Vec<Self> {
        let count = routes.len().max(instances.len()).div_ceil(Self::ENTRIES_MAX);
        let mut parts = vec![Self::default(); count];
        for (at, ((src, dst, route), sample)) in routes.into_iter().enumerate() {
            parts[at / Self::ENTRIES_MAX].push_route(src, dst, route, sample);
        }
        for (at, ((dst, node, instance), sample)) in instances.into_iter().enumerate() {
            parts[at / Self::ENTRIES_MAX].push_instance(dst, node, instance, sample);
        }
        parts
    }

    /// Returns whether the report is within all limits.
    pub fn is_sound(&self) -> bool {
        let is_sound = |RouteSample { src, route, sample, .. }: &RouteSample| {
            src.len().max(route.len()) <= Self::TEXT_BYTES_MAX && sample.is_sound()
        };
        self.routes.len().max(self.instances.len()) <= Self::ENTRIES_MAX
            && self.routes.iter().all(is_sound)
            && self.instances.iter().all(|entry| entry.sample.is_sound())
            && self.readings.as_ref().is_none_or(HostReadings::is_sound)
    }
}
