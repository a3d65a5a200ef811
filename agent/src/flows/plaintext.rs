//! Counts connections that reached this host's services while bypassing the agent. Only nftables
//! sees them, and the agent may not query it, so `mesh agent net count` does and reports the result to
//! the agent.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use mesh_core::api::Condition;
use mesh_core::flow::{Class, FlowKey, Flows, OTHER, Sums, Verdict, Wire, fold};
use mesh_core::intercept::Plaintext;
use mesh_core::limits::FLOWS_PER_REPORT_MAX;
use mesh_core::remedy;
use mesh_core::snapshot::ProxySnapshot;
use mesh_sys::sync::Unpoisoned;
use serde::{Deserialize, Serialize};

use crate::registry::{Host, Instance};

/// Maximum number of source addresses listed per report, because SYNs are easy to spoof.
const PLAIN_SOURCES_MAX: usize = 16;

/// Reported plaintext connections that are not in a flow report yet. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct PlaintextFlows(Mutex<Flows>);

impl PlaintextFlows {
    /// Adds the counts in `report`. Ports that no longer belong to a service in `host` are ignored.
    pub(crate) fn add(&self, host: &Host, report: &PlainReport) {
        let service_at = |port: u16| instance_at(host, port).map(|instance| &instance.service);
        let mut flows = self.0.lock().unpoisoned();
        let mut add = |src: String, port: u16, calls: u64| {
            let Some(service) = service_at(port) else { return };
            let key = Arc::new(flow(src, service.to_string()));
            flows.entry(key).or_default().add(&Sums { calls, ..Sums::default() });
        };
        for port in &report.watched {
            // Record a zero count, because nothing else shows that the port is being watched.
            add("unknown".to_owned(), *port, 0);
        }
        let mut calls: Vec<&PlainCall> = report.calls.iter().collect();
        calls.sort_unstable_by_key(|call| Reverse(call.connections));
        for (rank, PlainCall { from, port, connections }) in calls.into_iter().enumerate() {
            let src = if rank < PLAIN_SOURCES_MAX { from.to_string() } else { OTHER.to_owned() };
            add(src, *port, *connections);
        }
        fold(&mut flows, FLOWS_PER_REPORT_MAX);
    }

    /// Takes the flows added since the previous call.
    pub(crate) fn take(&self) -> Flows {
        std::mem::take(&mut *self.0.lock().unpoisoned())
    }
}

/// Returns the instance on whose `port` plaintext connections are counted.
fn instance_at(host: &Host, port: u16) -> Option<&Arc<Instance>> {
    let has_port =
        |instance: &Instance| instance.port == port || instance.attributes.has_port(port);
    host.instances.values().find(|instance| instance.plaintext.is_some() && has_port(instance))
}

/// Returns a warning if `report` shows that a strict port has rejected another host of its service. That host
/// should intercept its connections, whereas any other source may be a port scan.
pub(crate) fn rejected_host(
    host: &Host, snapshot: &ProxySnapshot, report: &PlainReport,
) -> Option<Condition> {
    report.calls.iter().find_map(|PlainCall { from, port, .. }| {
        let instance = instance_at(host, *port).filter(|instance| instance.plaintext == Some(Plaintext::Strict))?;
        let mut members = snapshot.endpoints.get(&instance.service)?.endpoints.iter();
        let node = &members.find(|one| one.address.ip() == *from && one.node != snapshot.host.node)?.node;
        let message = format!("{node} connects to port {port} of {} without the mesh, which plaintext = \"strict\" rejects unless it is in except_from", instance.service);
        let fix = remedy::intercept_caller(node).into();
        Some(Condition::warning("not_intercepted", Some(instance.service.clone()), message, fix))
    })
}

fn flow(src: String, dst: String) -> FlowKey {
    FlowKey {
        src,
        dst,
        method: String::new(),
        template: String::new(),
        verdict: Verdict::Undecided,
        rule: String::new(),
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
