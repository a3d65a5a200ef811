//! What hosts report: their observations for a proposal, and their progress for the switch.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::observations::pairs;
use super::{HostAdoption, Observations, Owner, Seen};
use crate::intercept::Net;
use crate::name::{NodeName, ServiceName};
use crate::revision::Revision;
use crate::time::UnixMillis;
use crate::unit::UnitPath;

const EVENTS_MAX: usize = 1_024;

/// Everything that an agent tells the servers about adoption.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct AdoptionReport {
    /// The connections so far.
    pub observations: Observations,
    /// The host's addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// Those of the addresses that were added to an interface as floating addresses are.
    pub secondary_addresses: BTreeSet<IpAddr>,
    /// The TCP listeners that are not on loopback.
    pub listeners: BTreeMap<SocketAddr, Owner>,
    /// The units that systemd keeps from some addresses.
    pub sandboxes: BTreeMap<UnitPath, IpFilter>,
    /// The callers that can run before the agent starts, or after it has stopped.
    pub early_units: BTreeSet<UnitPath>,
    /// The ports at which the firewall would refuse a client at another address of the host.
    pub ports_by_address: BTreeSet<u16>,
    /// The ports at which a rule of the firewall would break calls through the mesh, and why.
    pub obstacles: BTreeMap<u16, String>,
    /// The UDP ports that are not on loopback.
    pub udp_ports: BTreeSet<u16>,
    /// The timers and cron entries whose calls may be missing.
    pub unseen_jobs: Vec<String>,
    /// Why the kernel does not record at the moment.
    pub error: Option<String>,
    /// How far the host has come with its plan.
    pub progress: AdoptionProgress,
}

/// `IPAddressAllow=` and `IPAddressDeny=` of a unit and its slices.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpFilter {
    allow: Vec<Net>,
    deny: Vec<Net>,
}

impl IpFilter {
    /// Returns the filter, unless it denies nothing.
    pub fn new(allow: Vec<Net>, deny: Vec<Net>) -> Option<Self> {
        (!deny.is_empty()).then_some(Self { allow, deny })
    }

    /// Returns whether the unit cannot talk to `peer`.
    pub fn denies(&self, peer: IpAddr) -> bool {
        let is_in = |nets: &[Net]| nets.iter().any(|net| net.contains(peer));
        is_in(&self.deny) && !is_in(&self.allow)
    }
}

/// How far a host has come with its plan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AdoptionProgress {
    /// The revision of the plan that the host has.
    pub revision: Option<Revision>,
    /// What the host still waits for.
    pub pending: Vec<String>,
    /// The parts of the plan that the host will not carry out.
    pub refusals: Vec<String>,
    /// The transparent services that the host may call, each with the instances that it knows.
    pub callees: BTreeMap<ServiceName, u64>,
    /// By service, the addresses that the host calls and cannot reach through the mesh.
    pub unreachable: BTreeMap<ServiceName, Vec<String>>,
    /// The number of connections that the host has made to its callees.
    pub connections: u64,
    /// The local services that do not listen at the moment.
    pub stopped: BTreeSet<ServiceName>,
    /// The connections of leaving services that are still open through the mesh, by their ends.
    pub open: BTreeMap<String, u64>,
    /// The calls that speak against the next step.
    pub events: Vec<CallEvent>,
}

/// What has happened to a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum CallEventKind {
    /// A local caller's connection failed or hung. The peer is the callee's node.
    Failed,
    /// No rule allows the peer, and audit mode has admitted it.
    Audited,
    /// The peer was denied.
    Denied,
    /// The peer connected directly, and is not excepted.
    Plaintext,
}

/// Calls of one kind between a service and one peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct CallEvent {
    /// What has happened.
    pub kind: CallEventKind,
    /// The callee.
    pub service: ServiceName,
    /// The other end.
    pub peer: String,
    /// The time since the last such call, in milliseconds. Unlike a time, it needs no common clock.
    pub age_ms: u64,
}

/// The latest events of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallEvents(#[serde(with = "pairs")] BTreeMap<EventKey, Seen>);

type EventKey = (CallEventKind, ServiceName, String);

impl CallEvents {
    /// Adds a call. If there is no room, it replaces the oldest event.
    pub fn add(&mut self, kind: CallEventKind, service: ServiceName, peer: String, at: UnixMillis) {
        Seen::new(1, at).add_to(&mut self.0, (kind, service, peer));
        if self.0.len() > EVENTS_MAX {
            let oldest =
                self.0.iter().min_by_key(|(_, seen)| seen.last).map(|(key, _)| key.clone());
            oldest.and_then(|key| self.0.remove(&key));
        }
    }

    /// Adds the `later` events.
    pub fn merge(&mut self, later: Self) {
        for ((kind, service, peer), seen) in later.0 {
            self.add(kind, service, peer, seen.last);
        }
    }

    /// Returns the events as of `now`.
    pub fn list(self, now: UnixMillis) -> Vec<CallEvent> {
        let event = |((kind, service, peer), seen): (EventKey, Seen)| CallEvent {
            kind,
            service,
            peer,
            age_ms: now.since(seen.last),
        };
        self.0.into_iter().map(event).collect()
    }
}

/// The plans and the progress of all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct FleetAdoption {
    /// The time since the last change of any plan, in milliseconds.
    pub unchanged_ms: u64,
    /// Every node.
    pub hosts: BTreeMap<NodeName, AdoptingHost>,
}

/// The plan and the progress of one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AdoptingHost {
    /// What the servers store.
    pub adoption: HostAdoption,
    /// What its agent reports. It is absent if the host has not opted in, or does not respond.
    pub progress: Option<AdoptionProgress>,
    /// Why its agent did not respond.
    pub error: Option<String>,
}
