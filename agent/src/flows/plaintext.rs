//! Counts connections that reached this host's services while bypassing the agent. Only nftables
//! sees them, and the agent may not query it, so `mesh agent net count` does and reports the result to
//! the agent.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mesh_core::api::Condition;
use mesh_core::diagnosis::PLAINTEXT_REFUSED;
use mesh_core::flow::{Class, FlowKey, Flows, OTHER, Sums, Verdict, Wire, fold};
use mesh_core::intercept::Plaintext;
use mesh_core::limits::FLOWS_PER_REPORT_MAX;
use mesh_core::name::ServiceName;
use mesh_core::remedy;
use mesh_proxy::state::model::ProxyConfig;
use mesh_sys::sync::Unpoisoned;
use serde::{Deserialize, Serialize};

use crate::registry::bypass::except_from;
use crate::registry::{Host, Instance};

/// Maximum number of source addresses listed per report, because SYNs are easy to spoof.
const PLAIN_SOURCES_MAX: usize = 16;

/// How long status shows a refused client, and how many.
const REFUSAL_SHOWN: Duration = Duration::from_secs(120);
const REFUSALS_MAX: usize = 8;

/// Reported plaintext connections that are not in a flow report yet. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct PlaintextFlows {
    flows: Mutex<Flows>,
    /// When each client was last refused at a port.
    refused: Mutex<BTreeMap<(IpAddr, u16), Instant>>,
    /// The path of `intercept.toml`.
    intercept_file: PathBuf,
}

impl PlaintextFlows {
    pub(crate) fn new(intercept_file: PathBuf) -> Self {
        Self { intercept_file, ..Self::default() }
    }

    /// Adds the counts in `report`. Ports that no longer belong to a service in `host` are ignored.
    pub(crate) fn add(&self, host: &Host, report: &PlainReport) {
        let excepted =
            if report.calls.is_empty() { Vec::new() } else { except_from(&self.intercept_file) };
        let is_excepted = |call: &PlainCall| excepted.iter().any(|net| net.contains(call.from));
        let is_refused = |call: &PlainCall| is_strict(host, call.port) && !is_excepted(call);
        let is_left =
            |call: &PlainCall| instance_at(host, call.port).is_none() && !is_excepted(call);
        self.remember(report.calls.iter().filter(|call| is_refused(call) || is_left(call)));
        let mut flows = self.flows.lock().unpoisoned();
        let mut add = |src: String, port: u16, calls: u64, is_refused: bool| {
            let Some(instance) = instance_at(host, port) else { return };
            let key = Arc::new(flow(src, instance.service.to_string(), is_refused));
            flows.entry(key).or_default().add(&Sums { calls, ..Sums::default() });
        };
        for port in &report.watched {
            // Record a zero count, because nothing else shows that the port is being watched.
            add("unknown".to_owned(), *port, 0, false);
        }
        let mut calls: Vec<&PlainCall> = report.calls.iter().collect();
        calls.sort_unstable_by_key(|call| Reverse(call.connections));
        for (rank, call @ PlainCall { from, port, connections }) in calls.into_iter().enumerate() {
            let src = if rank < PLAIN_SOURCES_MAX { from.to_string() } else { OTHER.to_owned() };
            add(src, *port, *connections, is_refused(call));
        }
        fold(&mut flows, FLOWS_PER_REPORT_MAX);
    }

    /// Adds the direct connections to the adopted `service`, by client.
    pub(crate) fn add_adopted(
        &self, service: &str, counts: BTreeMap<IpAddr, u64>, is_refused: impl Fn(IpAddr) -> bool,
    ) {
        let mut flows = self.flows.lock().unpoisoned();
        // A zero count shows that the port is being watched.
        flows.entry(Arc::new(flow("unknown".to_owned(), service.to_owned(), false))).or_default();
        let mut counts = Vec::from_iter(counts.into_iter().filter(|(_, calls)| *calls > 0));
        counts.sort_unstable_by_key(|(_, calls)| Reverse(*calls));
        for (rank, (client, calls)) in counts.into_iter().enumerate() {
            let src = if rank < PLAIN_SOURCES_MAX { client.to_string() } else { OTHER.to_owned() };
            let key = Arc::new(flow(src, service.to_owned(), is_refused(client)));
            flows.entry(key).or_default().add(&Sums { calls, ..Sums::default() });
        }
        fold(&mut flows, FLOWS_PER_REPORT_MAX);
    }

    /// Takes the flows added since the previous call.
    pub(crate) fn take(&self) -> Flows {
        std::mem::take(&mut *self.flows.lock().unpoisoned())
    }

    /// Keeps the latest of `calls`. Private addresses come first, because scans come from public
    /// ones.
    fn remember<'a>(&self, calls: impl Iterator<Item = &'a PlainCall>) {
        let (mut refused, now) = (self.refused.lock().unpoisoned(), Instant::now());
        refused.extend(calls.map(|call| ((call.from, call.port), now)));
        let is_private = |from: &IpAddr| match from {
            IpAddr::V4(from) => from.is_private() || from.is_link_local(),
            IpAddr::V6(from) => from.is_unique_local() || from.is_unicast_link_local(),
        };
        let mut all = Vec::from_iter(std::mem::take(&mut *refused));
        all.sort_by_key(|((from, _), at)| Reverse((is_private(from), *at)));
        refused
            .extend(all.into_iter().filter(|(_, at)| now - *at < REFUSAL_SHOWN).take(REFUSALS_MAX));
    }

    /// Returns a notice for each client that a strict port refused recently. The servers turn it
    /// into a warning if the client is a host of the mesh. The rules may also watch a port that has
    /// lost its `plaintext` key.
    pub(crate) fn refusals(&self, host: &Host, watched: &[u16]) -> Vec<Condition> {
        let notice = |(from, port): &(IpAddr, u16)| {
            let Some(instance) = instance_at(host, *port) else {
                return watched.contains(port).then(|| outdated_rule(*from, *port));
            };
            let service = is_strict(host, *port).then_some(&instance.service)?;
            let message = format!(
                "plaintext = \"strict\" refused {from} at port {port} of {service}; list a client \
                 outside the mesh in except_from in intercept.toml"
            );
            Some(refusal(service, *from, message))
        };
        self.refused.lock().unpoisoned().keys().filter_map(notice).collect()
    }
}

/// Returns the condition for a `client` that the port of `service` has refused. The servers cannot
/// tell whose a link-local address is, but it is no scan from the Internet.
pub(crate) fn refusal(service: &ServiceName, client: IpAddr, message: String) -> Condition {
    let network = match client {
        IpAddr::V4(client) if client.is_link_local() => "169.254.0.0/16",
        IpAddr::V6(client) if client.is_unicast_link_local() => "fe80::/10",
        _ => {
            let notice = Condition::notice(PLAINTEXT_REFUSED, Some(service.clone()), message);
            return notice.about(client);
        }
    };
    let message = format!(
        "the closed port of {service} refused {client}, because the mesh does not carry calls \
         between link-local addresses"
    );
    let fix = remedy::avoid_link_local(network).into();
    Condition::warning(PLAINTEXT_REFUSED, Some(service.clone()), message, fix).about(client)
}

fn outdated_rule(from: IpAddr, port: u16) -> Condition {
    let message = format!(
        "no service file sets plaintext for port {port} any more, but its rule is still in place; \
         if that was strict, it refuses {from}"
    );
    Condition::warning("rules_outdated", None, message, remedy::apply_rules().into())
}

/// Returns the instance on whose `port` plaintext connections are counted.
fn instance_at(host: &Host, port: u16) -> Option<&Arc<Instance>> {
    let has_port =
        |instance: &Instance| instance.port == port || instance.attributes.has_port(port);
    host.instances.values().find(|instance| instance.plaintext.is_some() && has_port(instance))
}

/// Returns a warning if `report` shows that a strict port has rejected another host of its service,
/// which should intercept its connections. A transparent service needs no such setting.
pub(crate) fn rejected_member(
    host: &Host, config: &ProxyConfig, report: &PlainReport,
) -> Option<Condition> {
    let snapshot = &config.snapshot;
    let mut calls = report.calls.iter().filter(|call| is_strict(host, call.port));
    calls.find_map(|PlainCall { from, port, .. }| {
        let service = &instance_at(host, *port)?.service;
        let all = snapshot.endpoints.get(service);
        let mut members =
            all.filter(|_| !config.service(service).is_transparent())?.endpoints.iter();
        let member = members.find(|member| member.address.ip() == *from)?;
        let node = Some(&member.node).filter(|node| **node != snapshot.host.node)?;
        let message = format!(
            "{node} connects to port {port} of {service} without the mesh, which plaintext = \
             \"strict\" rejects unless it is in except_from"
        );
        let fix = remedy::intercept_caller(node).into();
        Some(Condition::warning("not_intercepted", Some(service.clone()), message, fix))
    })
}

fn is_strict(host: &Host, port: u16) -> bool {
    instance_at(host, port).is_some_and(|instance| instance.plaintext == Some(Plaintext::Strict))
}

fn flow(src: String, dst: String, is_refused: bool) -> FlowKey {
    FlowKey {
        src,
        dst,
        method: String::new(),
        template: String::new(),
        verdict: if is_refused { Verdict::Denied } else { Verdict::Undecided },
        rule: if is_refused { "plaintext.strict".to_owned() } else { String::new() },
        class: Class::Connection,
        flags: String::new(),
        wire: Wire::Plain,
    }
}

/// Connections from one address to one port of this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlainCall {
    /// The source address.
    pub from: IpAddr,
    /// The destination port.
    pub port: u16,
    /// The number of connection attempts, including retries.
    pub connections: u64,
}

/// The plaintext connections counted since the last report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlainReport {
    /// The ports that are being counted, whether or not they had connections.
    pub watched: Vec<u16>,
    /// The counts, by source and port.
    pub calls: Vec<PlainCall>,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;
    use crate::registry::tests::host;

    #[test]
    fn connections_are_attributed_to_watched_services() {
        let host = host(
            "[instance.a]\nservice = \"a\"\nport = 80\nplaintext = \"permissive\"\n\
             [instance.b]\nservice = \"b\"\nport = 81\n",
        );
        let call = |port, connections| PlainCall { from: [10, 0, 0, 9].into(), port, connections };
        let plain = PlaintextFlows::default();
        let report = PlainReport { watched: vec![80, 81], calls: vec![call(80, 3), call(81, 7)] };
        plain.add(&host, &report);
        plain.add(&host, &PlainReport { watched: vec![80], calls: vec![call(80, 2)] });
        let taken = plain.take();
        let seen: Vec<_> = taken
            .iter()
            .map(|(key, sums)| (key.src.as_str(), key.dst.as_str(), key.wire, sums.calls))
            .collect();
        let want = [("10.0.0.9", "a", Wire::Plain, 5), ("unknown", "a", Wire::Plain, 0)];
        assert_eq!(seen, want, "b has no plaintext setting");
        assert!(plain.take().is_empty());
    }

    #[test]
    fn only_busiest_sources_are_listed_individually() {
        let host = host("[instance.a]\nservice = \"a\"\nport = 80\nplaintext = \"permissive\"\n");
        let call =
            |last, connections| PlainCall { from: [10, 0, 0, last].into(), port: 80, connections };
        let mut calls: Vec<_> = (1..=200).map(|last| call(last, 1)).collect();
        calls.push(call(201, 9));
        let plain = PlaintextFlows::default();
        plain.add(&host, &PlainReport { watched: vec![], calls });
        let taken = plain.take();
        let of =
            |src: &str| taken.iter().find(|(key, _)| key.src == src).map(|(_, sums)| sums.calls);
        assert_eq!(of("10.0.0.201"), Some(9));
        assert_eq!(of(OTHER), Some(201 - PLAIN_SOURCES_MAX as u64));
        assert_eq!(taken.len(), PLAIN_SOURCES_MAX + 1);
    }
}
