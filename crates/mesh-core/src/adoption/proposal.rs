//! Turns the observations of all hosts into services and rules.
//!
//! A call counts only if both ends have seen it, so a firewall's refusal never becomes a rule.
//! Programs share a service only if its rules then allow no call between two hosts that was not
//! seen.

mod graph;
mod passing_ports;
mod replicas;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{AdoptedInstance, AdoptionReport, FleetAdoption};
use crate::name::{NodeName, ServiceName};
use crate::time::UnixMillis;

/// The services and rules that would put the observed calls on the mesh.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct FleetProposal {
    /// The number of hosts that observe.
    pub hosts: u64,
    /// The shortest time that one of them has observed, in milliseconds.
    pub observed_ms: u64,
    /// The services, by name. A caller that its host's own files declare is only in the rules.
    pub services: BTreeMap<ServiceName, ProposedService>,
    /// The calls, sorted by callee.
    pub rules: Vec<ProposedRule>,
    /// What the proposal does not cover.
    pub gaps: Vec<CoverageGap>,
}

/// A program and its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ProposedService {
    /// Its instance on each host.
    pub instances: BTreeMap<NodeName, AdoptedInstance>,
    /// Whether a host has adopted it already.
    pub is_adopted: bool,
}

/// The calls of one service to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ProposedRule {
    /// The caller.
    pub from: ServiceName,
    /// The callee.
    pub to: ServiceName,
    /// The number of connections.
    pub connections: u64,
    /// When the last one began.
    pub last_seen: UnixMillis,
    /// Whether the callee is or was adopted, and no rule or direct call vouches for the caller.
    pub is_new: bool,
}

/// Something that stays outside the mesh, or that the observation may have missed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct CoverageGap {
    /// The reason.
    pub kind: GapKind,
    /// The reason in words, which is the same for all gaps of its kind.
    pub reason: String,
    /// What is not covered.
    pub subject: String,
    /// The hosts that have this gap.
    pub nodes: BTreeSet<NodeName>,
}

/// Why a proposal does not cover something.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum GapKind {
    /// An adopted host does not report, so rules that it needs are missing.
    AdoptedHostMissing,
    /// A host does not observe everything.
    NotObserved,
    /// A job has not run.
    UnseenJob,
    /// Clients of a port are not in the fleet.
    OutsideClient,
    /// A container calls a port.
    Container,
    /// A port must work without the agent.
    NeededAtBoot,
    /// A port cannot be told from its neighbors, or is in the mesh already.
    OtherPort,
    /// A call did not reach a program of the host that it dialed.
    Unanswered,
    /// A call went to an address that no observing host has.
    OutsideServer,
    /// A port takes UDP.
    Udp,
}

impl GapKind {
    fn reason(self) -> &'static str {
        match self {
            Self::AdoptedHostMissing => "Adopted hosts that do not report, whose rules are missing",
            Self::NotObserved => "Hosts whose calls may be missing",
            Self::UnseenJob => "Jobs that may not have run yet, whose calls would be denied",
            Self::OutsideClient => "Clients outside the fleet, which keep connecting in plaintext",
            Self::Container => {
                "Unattached containers, whose hosts may keep connecting in plaintext; \
                 `mesh agent containers discover` there proposes their labels and rules"
            }
            Self::NeededAtBoot => "Ports that stay outside, because mounts or a boot may need them",
            Self::OtherPort => "Ports that stay as they are",
            Self::Unanswered => "Calls to ports that are blocked, closed by now, or a container's",
            Self::OutsideServer => "Calls to hosts that have not joined, which stay direct",
            Self::Udp => "UDP, which the mesh does not carry",
        }
    }
}

/// Returns the proposal for the `reports` of the hosts that observe. Adopted services keep their
/// names, and no new one gets a name that is `taken`.
pub fn propose(
    fleet: &FleetAdoption, reports: &BTreeMap<NodeName, AdoptionReport>,
    taken: BTreeSet<ServiceName>,
) -> FleetProposal {
    let graph = graph::CallGraph::new(fleet, reports);
    let names = replicas::name_programs(&graph, taken);
    let mut services = BTreeMap::<_, ProposedService>::new();
    for (program, name) in graph.programs.iter().zip(&names) {
        if !program.is_declared {
            let service = services.entry(name.clone()).or_default();
            service.instances.insert(program.node.clone(), program.instance.clone());
            service.is_adopted |= program.service.is_some();
        }
    }
    let (mut calls, mut direct) = (BTreeMap::new(), BTreeSet::new());
    for ((caller, callee), seen) in &graph.calls {
        let (pair, program) = ((&names[*callee], &names[*caller]), &graph.programs[*callee]);
        seen.add_to(&mut calls, pair);
        let ports = reports.get(program.node).map(|report| &report.observations.adopted_until);
        let until = ports.zip(program.instance.port).and_then(|(all, port)| all.get(&port));
        direct.extend(until.is_none_or(|until| seen.last > *until).then_some(pair));
    }
    let rules = calls.into_iter().map(|((to, from), seen)| ProposedRule {
        from: from.clone(),
        to: to.clone(),
        connections: seen.count,
        last_seen: seen.last,
        is_new: !direct.contains(&(to, from)),
    });
    let gaps = graph.gaps.into_iter().map(|((kind, subject), nodes)| CoverageGap {
        kind,
        reason: kind.reason().to_owned(),
        subject: subject.replace(char::is_control, " "),
        nodes,
    });
    let times = reports.values().map(|report| report.observations.observed_ms);
    FleetProposal {
        hosts: reports.len() as u64,
        observed_ms: times.min().unwrap_or(0),
        services,
        rules: rules.collect(),
        gaps: gaps.collect(),
    }
}

/// Lists the first few of `items`.
pub(crate) fn some_of(items: impl ExactSizeIterator<Item = impl ToString>) -> String {
    const LISTED_MAX: usize = 6;
    let more = (items.len() > LISTED_MAX).then(|| format!("and {} more", items.len() - LISTED_MAX));
    Vec::from_iter(items.take(LISTED_MAX).map(|item| item.to_string()).chain(more)).join(", ")
}

#[cfg(test)]
mod tests;
