//! Counts connections that reached this host's services while bypassing the agent. Only nftables
//! sees them, and the agent may not query it, so `mesh net count` does and reports the result to
//! the agent.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use mesh_core::flow::{Class, FlowKey, Flows, OTHER, Sums, Verdict, Wire, fold};
use mesh_core::limits::FLOWS_PER_REPORT_MAX;
use serde::{Deserialize, Serialize};

use crate::registry::HostState;

/// Maximum number of source addresses listed per report, because SYNs are easy to spoof.
const PLAIN_SOURCES_MAX: usize = 16;

/// Reported plaintext connections that are not in a flow report yet. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct PlaintextFlows(Mutex<Flows>);

impl PlaintextFlows {
    /// Adds the counts in `report`. Ports that no longer belong to a service in `host` are ignored.
    pub(crate) fn add(&self, host: &HostState, report: &PlainReport) {
        let service_at = |port: u16| {
            let mut all = host.instances.values().map(|declared| &declared.file);
            all.find(|file| file.port == port && file.plaintext.is_some()).map(|file| &file.service)
        };
        let mut flows = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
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
