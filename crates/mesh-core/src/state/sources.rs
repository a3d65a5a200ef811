//! Stores the endpoints that nodes read from registry sources.
//!
//! Only a complete listing replaces endpoints. Several nodes may run a source, but each service has
//! one reporter at a time, so that nodes that see a change at different times cannot undo it.

use std::sync::Arc;

use super::apply::at_most;
use super::{MeshState, PolicyOfService};
use crate::catalog::Liveness;
use crate::command::{Rejected, SourceReport, SourceResult, SyncSources1};
use crate::name::{NodeName, ServiceName};
use crate::policy::{DiscoveredEndpoint, Discovery, SourceQuery, SyncStatus};
use crate::time::UnixMillis;

/// How long a report keeps its node the reporter, in milliseconds.
const LEASE_MS: u64 = 3 * SourceReport::REPEAT_MS;
/// The maximum number of discovered endpoints in the mesh.
const ENDPOINTS_MAX: usize = 200_000;

impl MeshState {
    /// Returns the external services that have a source, sorted by name.
    pub fn discoveries(&self) -> impl Iterator<Item = (&ServiceName, &Discovery)> {
        self.policy.services.iter().filter_map(|(name, entry)| Some((name, entry.discovery()?)))
    }

    /// Returns the query and the endpoints of `service`, if it has a source.
    pub fn discovery(&self, service: &ServiceName) -> Option<&Discovery> {
        self.policy.services.get(service)?.discovery()
    }

    /// Returns whether the node policy of `node` allows the source of `query`.
    pub fn may_run_source(&self, node: &NodeName, query: &SourceQuery) -> bool {
        self.nodes.get(node).is_some_and(|node| node.policy.allows(&query.name))
    }

    /// Returns the latest report, unless it is old or its node can no longer send another.
    pub fn current_sync<'a>(
        &self, discovery: &'a Discovery, now: UnixMillis,
    ) -> Option<&'a SyncStatus> {
        discovery.status.as_ref().filter(|status| {
            now.0.abs_diff(status.reported_at.0) < LEASE_MS
                && self.may_run_source(&status.node, &discovery.query)
                && self.nodes.get(&status.node).is_some_and(|n| n.liveness == Liveness::Alive)
        })
    }

    /// Returns whether `report` would be stored. It is not if policy or the reporter has changed,
    /// which the node learns from its next list of queries.
    pub fn accepts_source_report(
        &self, node: &NodeName, report: &SourceReport, now: UnixMillis,
    ) -> bool {
        let is_success = !matches!(report.result, SourceResult::Failed(_));
        self.discovery(&report.service).is_some_and(|discovery| {
            let current = self.current_sync(discovery, now);
            discovery.query == report.query
                && self.may_run_source(node, &report.query)
                && current.is_none_or(|status| status.yields_to(node, is_success))
        })
    }

    pub(super) fn sync_sources(
        &mut self, sync: &SyncSources1, at: UnixMillis,
    ) -> Result<(), Rejected> {
        at_most("number of source reports", sync.reports.len(), SourceReport::BATCH_MAX)?;
        for report in &sync.reports {
            if self.accepts_source_report(&sync.node, report, at) {
                self.store_source_report(&sync.node, report, at);
            }
        }
        Ok(())
    }

    fn store_source_report(&mut self, node: &NodeName, report: &SourceReport, at: UnixMillis) {
        let (listed, error) = match &report.result {
            SourceResult::Listed(listed) => match self.check_listing(&report.service, listed) {
                Ok(()) => (Some(listed), None),
                Err(error) => (None, Some(error.to_string())),
            },
            SourceResult::Unchanged => (None, None),
            SourceResult::Failed(error) => (None, Some(error.clone())),
        };
        let entry = self.policy.services.get_mut(&report.service).map(Arc::make_mut);
        let Some(entry) = entry else { return };
        let Some(discovery) = entry.discovery_mut() else { return };
        let last_synced = discovery.status.as_ref().and_then(|status| status.synced_at);
        discovery.status = Some(SyncStatus {
            node: node.clone(),
            kind: report.kind.clone(),
            reported_at: at,
            synced_at: if error.is_none() { Some(at) } else { last_synced },
            error,
        });
        if let Some(listed) = listed.filter(|listed| **listed != *discovery.endpoints) {
            discovery.endpoints = Arc::new(listed.clone());
            entry.modified = self.revision;
        }
    }

    fn check_listing(
        &self, service: &ServiceName, listed: &[DiscoveredEndpoint],
    ) -> Result<(), Rejected> {
        at_most("number of endpoints", listed.len(), DiscoveredEndpoint::PER_SERVICE_MAX)?;
        let others = self.discoveries().filter(|(name, _)| *name != service);
        let others: usize = others.map(|(_, discovery)| discovery.endpoints.len()).sum();
        at_most("number of discovered endpoints in the mesh", others + listed.len(), ENDPOINTS_MAX)
    }
}

impl SyncStatus {
    /// Returns whether a report of `node` replaces this one. Another node takes over only if it can
    /// read the registry and the reporter cannot.
    pub fn yields_to(&self, node: &NodeName, is_success: bool) -> bool {
        self.node == *node || (is_success && self.error.is_some())
    }
}

impl PolicyOfService {
    /// Carries the endpoints over from the `previous` index entry. After a change of the query they
    /// serve until its first listing arrives.
    pub(super) fn keep_discovered(&mut self, previous: &Self) {
        if let Some((next, previous)) = self.discovery_mut().zip(previous.discovery()) {
            next.endpoints = Arc::clone(&previous.endpoints);
            next.status = previous.status.clone().filter(|_| next.query == previous.query);
        }
    }

    fn discovery(&self) -> Option<&Discovery> {
        self.external.as_ref()?.0.discovery()
    }

    fn discovery_mut(&mut self) -> Option<&mut Discovery> {
        self.external.as_mut()?.0.hosts.first_mut()?.discovery_mut()
    }
}
