//! Passes on what this mesh's callers count for the rollouts of peers, under the names that those know.

use std::collections::BTreeMap;

use mesh_core::api::PeerReport;
use mesh_core::name::{Datacenter, NodeName, ServiceName};
use mesh_core::policy::PeerService;
use mesh_core::rollout::{OutcomeReport, RolloutReport, SliceRow};
use mesh_core::state::ClusterState;

/// The most entries that wait for one peer. They must fit into a request.
const ENTRIES_MAX: usize = 512;

/// The counts that have not been sent yet. State kind: *ephemeral*.
#[derive(Default)]
pub(super) struct Outbox(BTreeMap<Datacenter, (PeerReport, usize)>);

impl Outbox {
    pub(super) fn take(&mut self, peer: &Datacenter) -> PeerReport {
        self.0.remove(peer).unwrap_or_default().0
    }

    pub(super) fn add_counts(
        &mut self, state: &ClusterState, from: &NodeName, all: &RolloutReport,
    ) {
        for (name, counts) in &all.rollouts {
            if let Some(PeerService { peer, service, .. }) = called_import(state, from, name) {
                // A brake ends the rollout, so it always has room.
                let entries = usize::from(counts.brake.is_none());
                if let Some(report) = self.with_room(peer, entries) {
                    report.counts.push((from.clone(), service, counts.clone()));
                }
            }
        }
    }

    pub(super) fn add_outcomes(
        &mut self, state: &ClusterState, from: &NodeName, all: &OutcomeReport,
    ) {
        let mut names =
            Vec::from_iter(all.slices.iter().filter_map(|row| row.service.parse().ok()));
        names.extend(all.rollouts.keys().cloned());
        names.sort();
        names.dedup();
        for name in names {
            let Some(PeerService { peer, service, .. }) = called_import(state, from, &name) else {
                continue;
            };
            let mut outcomes = OutcomeReport::default();
            outcomes.slices =
                all.slices.iter().filter(|row| row.service == name.as_str()).cloned().collect();
            outcomes
                .slices
                .iter_mut()
                .for_each(|row: &mut SliceRow| row.service = service.to_string());
            outcomes
                .rollouts
                .extend(all.rollouts.get(&name).map(|counts| (service, counts.clone())));
            if let Some(report) = self.with_room(peer, 1 + outcomes.slices.len()) {
                report.outcomes.push((from.clone(), outcomes));
            }
        }
    }

    fn with_room(&mut self, peer: Datacenter, entries: usize) -> Option<&mut PeerReport> {
        let (report, count) = self.0.entry(peer).or_default();
        let is_full = *count >= if entries == 0 { 2 * ENTRIES_MAX } else { ENTRIES_MAX };
        *count += entries.max(1);
        (!is_full).then_some(report)
    }
}

/// Returns what `name` imports, if its rules admit a service on `node`.
fn called_import(state: &ClusterState, node: &NodeName, name: &ServiceName) -> Option<PeerService> {
    let known = state.imported(name)?;
    state
        .instances_on(node)
        .any(|one| known.admits(&one.spec.service))
        .then(|| state.import_of(name))?
}
