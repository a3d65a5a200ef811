//! Finds the hosts whose lease has expired, but which still exchange traffic with other hosts.
//! State kind: *ephemeral*.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use mesh_core::catalog::Liveness;
use mesh_core::evidence::{AttemptOutcome, ExchangeReport, Sample};
use mesh_core::flow::{EndpointReport1, FlowReport1, Wire};
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;
use mesh_sys::sync::Unpoisoned;

/// How long traffic must be reported, in milliseconds. One report may be from before a host died.
const CONFIRMED_AFTER_MS: u64 = 8_000;
/// How long a sighting counts, in milliseconds. Agents report every five seconds.
const SIGHTING_MS: u64 = 12_000;

/// The first and the last report about each such host, from this server's agents.
#[derive(Debug, Default)]
pub(crate) struct Sightings(Mutex<BTreeMap<NodeName, (UnixMillis, UnixMillis)>>);

impl Sightings {
    /// Notes the hosts that have responded to a caller.
    pub(crate) fn note_responses(
        &self, state: &MeshState, report: &ExchangeReport, now: UnixMillis,
    ) {
        use AttemptOutcome::{ClientError, GrpcStatus, Redirect};
        let is_response = |outcome, _| matches!(outcome, ClientError | GrpcStatus | Redirect);
        let has_responded = |sample: &Sample| {
            sample.received > 0
                || sample.count > sample.count_where(|outcome, code| !is_response(outcome, code))
        };
        let responded = report.instances.iter().filter(|row| has_responded(&row.sample));
        responded.filter(|row| is_gone(state, &row.node)).for_each(|row| self.note(&row.node, now));
    }

    /// The same for an agent that reports no exchanges. It counts a call that was given up as a
    /// success.
    pub(crate) fn note_callees(
        &self, state: &MeshState, report: &EndpointReport1, now: UnixMillis,
    ) {
        let reached = report.endpoints.iter().filter(|counts| counts.calls > counts.failed);
        for counts in reached.filter(|counts| {
            is_gone(state, &counts.node)
                && state.import(&counts.service).is_none()
                && state
                    .sameness_group()
                    .is_none_or(|group| group.import(&counts.service).is_none())
        }) {
            self.note(&counts.node, now);
        }
    }

    /// Notes the hosts of each caller that runs on no host with a lease.
    pub(crate) fn note_callers(&self, state: &MeshState, report: &FlowReport1, now: UnixMillis) {
        let flows =
            report.flows.iter().filter(|(key, sums)| key.wire == Wire::Mtls && sums.calls > 0);
        for caller in flows.filter_map(|(key, _)| key.src.parse::<ServiceName>().ok()) {
            let nodes = || state.instances(&caller).map(|instance| &instance.node);
            if nodes().all(|node| is_gone(state, node)) {
                nodes().for_each(|node| self.note(node, now));
            }
        }
    }

    /// Returns the hosts whose traffic has been reported for a while, and still is.
    pub(crate) fn confirmed(&self, now: UnixMillis) -> Vec<NodeName> {
        let mut all = self.lock();
        all.retain(|_, (_, last)| now.0.abs_diff(last.0) <= SIGHTING_MS);
        let confirmed =
            all.iter().filter(|(_, (first, last))| last.since(*first) >= CONFIRMED_AFTER_MS);
        confirmed.map(|(node, _)| node.clone()).collect()
    }

    fn note(&self, node: &NodeName, now: UnixMillis) {
        self.lock().entry(node.clone()).or_insert((now, now)).1 = now;
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeName, (UnixMillis, UnixMillis)>> {
        self.0.lock().unpoisoned()
    }
}

fn is_gone(state: &MeshState, node: &NodeName) -> bool {
    state.nodes.get(node).is_some_and(|node| node.liveness == Liveness::Gone)
}

#[cfg(test)]
mod tests {
    use mesh_core::testing::name;

    use super::*;

    #[test]
    fn only_lasting_traffic_shows_that_a_host_runs() {
        let (sightings, node) = (Sightings::default(), name::<NodeName>("a"));
        let seen_at = |ms| {
            sightings.note(&node, UnixMillis(ms));
            sightings.confirmed(UnixMillis(ms)).len()
        };
        assert_eq!([0, 5_000, 10_000].map(seen_at), [0, 0, 1]);
        assert!(sightings.confirmed(UnixMillis(23_000)).is_empty());
        assert_eq!(seen_at(24_000), 0);
    }
}
