//! [`PlainCalls`]: calls that came to services of this host around its agent. Only the packet filter sees
//! them, which an agent may not ask: `mesh net count` does, and tells it.

use std::cmp::Reverse;
use std::sync::{Arc, Mutex, PoisonError};

use mesh_core::flow::{Class, FlowKey, Flows, OTHER, Sums, Verdict, Wire, fold};
use mesh_core::limits::FLOWS_PER_REPORT_MAX;
use serde::{Deserialize, Serialize};

use crate::registry::HostState;

/// Addresses of one report that are named: anybody can send a SYN from many.
const PLAIN_SOURCES_MAX: usize = 16;

/// What was told and is in no report of flows yet. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct PlainCalls(Mutex<Flows>);

impl PlainCalls {
    /// Takes `report`, of a host that declares `host`. Ports that are no service's any more are left out.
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
            // none, which is something to know: nobody else says whether they are counted
            add("unknown".to_owned(), *port, 0);
        }
        let mut calls: Vec<&PlainCall> = report.calls.iter().collect();
        calls.sort_unstable_by_key(|call| Reverse(call.connections));
        for (at, PlainCall { from, port, connections }) in calls.into_iter().enumerate() {
            let src = if at < PLAIN_SOURCES_MAX { from.to_string() } else { OTHER.to_owned() };
            add(src, *port, *connections);
        }
        fold(&mut flows, FLOWS_PER_REPORT_MAX);
    }

    /// What was told since this was asked last.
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
    /// Where from.
    pub from: IpAddr,
    /// Which port.
    pub port: u16,
    /// How many were asked for, those tried again included.
    pub connections: u64,
}

/// What was counted since the last report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlainReport {
    /// The ports at which calls are counted, whether any came or not.
    pub watched: Vec<u16>,
    /// Who called.
    pub calls: Vec<PlainCall>,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;
    use crate::registry::tests::host;

    #[test]
    fn calls_belong_to_the_service_that_has_its_port_watched() {
        let host = host(
            "[instance.a]\nservice = \"a\"\nport = 80\nplaintext = \"permissive\"\n\
             [instance.b]\nservice = \"b\"\nport = 81\n",
        );
        let call = |port, connections| PlainCall { from: [10, 0, 0, 9].into(), port, connections };
        let plain = PlainCalls::default();
        let report = PlainReport { watched: vec![80, 81], calls: vec![call(80, 3), call(81, 7)] };
        plain.add(&host, &report);
        plain.add(&host, &PlainReport { watched: vec![80], calls: vec![call(80, 2)] });
        let taken = plain.take();
        let seen: Vec<_> = taken
            .iter()
            .map(|(key, sums)| (key.src.as_str(), key.dst.as_str(), key.wire, sums.calls))
            .collect();
        let want = [("10.0.0.9", "a", Wire::Plain, 5), ("unknown", "a", Wire::Plain, 0)];
        assert_eq!(seen, want, "b says nothing of plaintext");
        assert!(plain.take().is_empty());
    }

    #[test]
    fn a_crowd_of_addresses_leaves_the_busiest_named() {
        let host = host("[instance.a]\nservice = \"a\"\nport = 80\nplaintext = \"permissive\"\n");
        let call =
            |last, connections| PlainCall { from: [10, 0, 0, last].into(), port: 80, connections };
        let mut calls: Vec<_> = (1..=200).map(|last| call(last, 1)).collect();
        calls.push(call(201, 9));
        let plain = PlainCalls::default();
        plain.add(&host, &PlainReport { watched: vec![], calls });
        let taken = plain.take();
        let of =
            |src: &str| taken.iter().find(|(key, _)| key.src == src).map(|(_, sums)| sums.calls);
        assert_eq!(of("10.0.0.201"), Some(9));
        assert_eq!(of(OTHER), Some(201 - PLAIN_SOURCES_MAX as u64));
        assert_eq!(taken.len(), PLAIN_SOURCES_MAX + 1);
    }
}
