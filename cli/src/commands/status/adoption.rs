//! `mesh status --adoption`: how much traffic goes through the mesh, and which clients still use
//! plaintext.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use mesh_core::api::{
    AgentStatus, Condition, EdgesResponse, NodeCondition, ServiceSummary, Window,
};
use mesh_core::catalog::{Instance, Node};
use mesh_core::diagnosis::{PLAINTEXT_BYPASS, PLAINTEXT_UNVERIFIED};
use mesh_core::feature::Feature;
use mesh_core::flow::Wire;
use mesh_core::name::{NodeName, ServiceName};
use serde::Serialize;

use crate::output::{sanitize, table};
use crate::util::numbers::percent;
use crate::util::traffic::{notes, span};

/// The adoption report: each service's traffic by transport, and the remaining plaintext clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Adoption {
    window: Window,
    /// Every service of the mesh.
    services: BTreeMap<ServiceName, TransportCounts>,
    /// The plaintext clients, busiest first.
    callers: Vec<PlainCaller>,
}

/// A service's requests and connections by transport.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
struct TransportCounts {
    mtls: u64,
    same_host: u64,
    plain: u64,
    /// Whether plaintext connections are counted on any of its hosts.
    counted: bool,
    /// Whether it has an instance, whose port an agent could have probed.
    #[serde(skip)]
    is_hosted: bool,
    /// Where its port is reachable without the agent, such as `db-1 10.0.0.3:5432`.
    open: BTreeSet<String>,
    /// The listeners and open connections that its hosts have seen bypass the mesh.
    bypassed: BTreeSet<String>,
    /// The hosts that have not looked for those, each with the reason.
    unverified: BTreeSet<String>,
}

/// An address that connected to a service in plaintext.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct PlainCaller {
    from: String,
    /// The node that has this address, if any.
    node: Option<String>,
    service: ServiceName,
    connections: u64,
}

impl Adoption {
    /// Returns whether there were no plaintext connections, and none could have gone uncounted.
    pub(crate) fn is_done(&self) -> bool {
        let uncounted = |counts: &TransportCounts| {
            !counts.open.is_empty() && !counts.counted
                || !(counts.bypassed.is_empty() && counts.unverified.is_empty())
        };
        self.callers.is_empty() && !self.services.values().any(uncounted)
    }

    /// Adds what the hosts report in `conditions`, and the `instances` on hosts that report nothing.
    pub(super) fn add_observations(
        &mut self, conditions: &[NodeCondition], agents: &[AgentStatus], instances: &[Instance],
    ) {
        for NodeCondition { node, condition, .. } in conditions {
            let counts = condition.service.as_ref().and_then(|name| self.services.get_mut(name));
            if let Some(counts) = counts.filter(|_| condition.kind == PLAINTEXT_BYPASS) {
                let Condition { message, fix, .. } = condition;
                counts.bypassed.insert(format!(
                    "{node}: {}\n  hint: {}",
                    sanitize(message),
                    sanitize(fix)
                ));
            }
        }
        for instance in instances.iter().filter(|one| !one.spec.is_client_only()) {
            let (node, counts) = (&instance.node, self.services.get_mut(&instance.spec.service));
            if let Some((counts, reason)) = counts.zip(why_unverified(node, conditions, agents)) {
                counts.unverified.insert(format!("{node}: {reason}"));
            }
        }
    }
}

/// Returns why `node` has not looked for traffic that bypasses the mesh, if it has not.
pub(super) fn why_unverified(
    node: &NodeName, conditions: &[NodeCondition], agents: &[AgentStatus],
) -> Option<String> {
    let Some(agent) = agents.iter().find(|agent| agent.node == *node && agent.connected) else {
        return Some("its agent is not connected".to_owned());
    };
    if !Feature::SocketWatch.is_in_release(&agent.version) {
        return Some(format!("its agent is of release {}", sanitize(&agent.version)));
    }
    let mut reported = conditions.iter().filter(|one| one.node == *node).map(|one| &one.condition);
    reported.find(|one| one.kind == PLAINTEXT_UNVERIFIED).map(|one| sanitize(&one.message))
}

impl TransportCounts {
    fn plaintext(&self) -> String {
        let word = match (self.counted, self.open.is_empty()) {
            _ if self.plain > 0 => {
                return percent(self.plain, self.mtls + self.same_host + self.plain);
            }
            _ if !self.bypassed.is_empty() => "bypassed",
            (false, false) => "not counted",
            _ if !self.unverified.is_empty() => "unverified",
            (true, _) => "none",
            // No agent probes a container. Its counts arrive with its first calls at the latest.
            (false, true) if self.is_hosted && self.mtls + self.same_host > 0 => "closed",
            (false, true) => "-",
        };
        word.to_owned()
    }
}

/// Builds the report from the data of the servers and agents.
pub(super) fn build_adoption_report(
    response: &EdgesResponse, services: &[ServiceSummary], nodes: &[Node],
    (agents, instances): (&[AgentStatus], &[Instance]),
) -> Adoption {
    let names = services.iter().map(|one| (one.service.clone(), TransportCounts::default()));
    let mut services: BTreeMap<ServiceName, TransportCounts> = names.collect();
    for instance in instances {
        services.entry(instance.spec.service.clone()).and_modify(|counts| counts.is_hosted = true);
    }
    let mut callers = Vec::new();
    for edge in &response.edges {
        let name = edge.dst.parse::<ServiceName>().ok();
        let Some((service, counts)) =
            name.and_then(|name| services.get_mut(&name).map(|counts| (name, counts)))
        else {
            continue;
        };
        let of = |wire: Wire| edge.traffic.wires.get(&wire).copied();
        counts.mtls += of(Wire::Mtls).unwrap_or(0);
        counts.same_host += of(Wire::Host).unwrap_or(0);
        let Some(connections) = of(Wire::Plain) else { continue };
        (counts.plain, counts.counted) = (counts.plain + connections, true);
        if connections > 0 {
            let node = edge.src.parse::<IpAddr>().ok().and_then(|from| {
                let node = nodes.iter().find(|node| node.address.to_canonical() == from);
                node.map(|node| node.name.to_string())
            });
            callers.push(PlainCaller { from: edge.src.clone(), node, service, connections });
        }
    }
    callers.sort_by(|a, b| (b.connections, &a.from).cmp(&(a.connections, &b.from)));
    for (agent, port) in agents.iter().flat_map(|a| a.report.exposed.iter().map(move |p| (a, p))) {
        let own = |one: &&Instance| one.node == agent.node && one.spec.id == port.instance;
        let service = instances.iter().find(own).map(|one| &one.spec.service);
        if let Some(counts) = service.and_then(|service| services.get_mut(service)) {
            counts.open.insert(format!("{} {}", agent.node, port.address));
        }
    }
    Adoption { window: response.window.clone(), services, callers }
}

/// Formats the adoption report.
pub(super) fn adoption(adoption: &Adoption) -> String {
    let Adoption { window, services, callers } = adoption;
    if services.is_empty() {
        return "the mesh has no services yet".to_owned();
    }
    let rows = services.iter().map(|(service, counts)| {
        let total = counts.mtls + counts.same_host + counts.plain;
        let (mtls, host) = (percent(counts.mtls, total), percent(counts.same_host, total));
        vec![service.to_string(), total.to_string(), mtls, host, counts.plaintext()]
    });
    let mut out = format!(
        "traffic by transport, {}\n{}",
        span(window),
        table(&["SERVICE", "CALLS", "MTLS", "SAME HOST", "PLAINTEXT"], rows)
    );
    if !callers.is_empty() {
        let rows = callers.iter().map(|one| {
            let node = one.node.clone().unwrap_or_else(|| "-".to_owned());
            vec![one.from.clone(), node, one.service.to_string(), one.connections.to_string()]
        });
        let rows = table(&["FROM", "HOST", "SERVICE", "CONNECTIONS"], rows);
        out.push_str(&format!("\n\nremaining plaintext clients\n{rows}"));
    }
    for (service, counts) in services.iter().filter(|(_, counts)| !counts.counted) {
        for address in &counts.open {
            out.push_str(&format!(
                "\n\n{service} is reachable without its agent on {address}, and connections there are not counted\n  hint: set plaintext = \"permissive\" in its host file unless that has the key, then run `mesh agent intercept apply` there"
            ));
        }
    }
    for line in services.values().flat_map(|counts| &counts.bypassed) {
        out.push_str(&format!("\n\n{line}"));
    }
    for line in BTreeSet::from_iter(services.values().flat_map(|counts| &counts.unverified)) {
        out.push_str(&format!("\n\nunverified on {line}"));
    }
    out + &notes(window)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::api::Edge;
    use mesh_core::flow::Traffic;

    use super::*;
    use crate::commands::samples;
    use crate::commands::status::render::StatusInputs;

    fn edge(src: &str, dst: &str, wires: &[(Wire, u64)]) -> Edge {
        let calls = wires.iter().map(|(_, calls)| calls).sum();
        let traffic =
            Traffic { calls, wires: wires.iter().copied().collect(), ..Traffic::default() };
        Edge { src: src.to_owned(), dst: dst.to_owned(), traffic, series: vec![] }
    }

    fn report_for(edges: Vec<Edge>, names: &[&str]) -> (Adoption, String) {
        let response = EdgesResponse { edges, ..EdgesResponse::default() };
        let mut services = samples::services();
        let sample = services.remove(0);
        let services: Vec<ServiceSummary> = names
            .iter()
            .map(|name| ServiceSummary { service: name.parse().unwrap(), ..sample.clone() })
            .collect();
        // In the sample, db is reachable without its agent on db-1 at 10.0.0.3:5432.
        let StatusInputs { agents, instances, nodes, .. } = samples::status_inputs();
        let adoption = build_adoption_report(&response, &services, &nodes, (&agents, &instances));
        let text = super::adoption(&adoption);
        (adoption, text)
    }

    #[test]
    fn plaintext_clients_and_uncounted_ports_are_listed() {
        let edges = vec![
            edge("web", "orders", &[(Wire::Mtls, 90), (Wire::Host, 10)]),
            edge("10.0.9.9", "orders", &[(Wire::Plain, 100)]),
            edge("unknown", "mail", &[(Wire::Plain, 0)]),
            edge("web", "outer", &[(Wire::Outside, 7)]),
        ];
        let (adoption, text) = report_for(edges, &["orders", "mail", "web", "db"]);
        assert!(!adoption.is_done());
        let rows: Vec<String> = text
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        for want in [
            "orders 200 45 % 5.0 % 50 %",
            "mail 0 - - none",
            "web 0 - - -",
            "db 0 - - not counted",
            "10.0.9.9 - orders 100",
        ] {
            assert!(rows.iter().any(|row| row == want), "{want}: {text}");
        }
        assert!(text.contains("db is reachable without its agent on db-1 10.0.0.3:5432"), "{text}");
        assert!(!text.contains("outer"), "external services are not listed: {text}");
    }

    #[test]
    fn adoption_is_done_without_plaintext_or_uncounted_ports() {
        let watched = || edge("unknown", "db", &[(Wire::Plain, 0)]);
        assert!(report_for(vec![watched()], &["db", "web"]).0.is_done());
        assert!(!report_for(vec![], &["db", "web"]).0.is_done(), "the exposed port is not counted");
        let called = edge("10.0.0.7", "db", &[(Wire::Plain, 1)]);
        assert!(!report_for(vec![watched(), called], &["db", "web"]).0.is_done());
    }
}
