//! Writes the instance health that an agent reports to the Raft log: on each change, and a final
//! time when the agent stops.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mesh_core::catalog::{CheckStatus, Health, Instance};
use mesh_core::command::{CommandKind, HealthChange, SetHealth1};
use mesh_core::compile;
use mesh_core::limits::{CHECK_OUTPUT_BYTES_MAX, INSTANCES_PER_NODE_MAX, META_KEYS_MAX};
use mesh_core::name::{InstanceId, NodeName, ServiceName};
use mesh_core::resource::EndpointState;
use mesh_core::revision::Revision;
use mesh_core::state::MeshState;
use mesh_core::stream::{HealthReport1, Left1};
use mesh_core::trust::Principal;
use mesh_net::log_throttle::LogThrottle;
use mesh_raft::ProposeError;
use mesh_sys::sync::Unpoisoned;

use super::acks;
use super::stream::{AgentStream, LOG_LINES_MAX};

const HEALTH_EVERY: Duration = Duration::from_millis(250);

impl AgentStream<'_> {
    /// Accepts a health report. Reports are ignored once the agent is shutting down.
    pub(super) fn accept_health(&self, report: HealthReport1) -> Result<(), String> {
        if self.leaving.is_cancelled() {
            return Ok(());
        }
        let (total, mut health) = (report.changes.len(), self.health.lock().unpoisoned());
        let valid = report.changes.into_iter().filter(|(_, change)| is_within_limits(change));
        let accepted: BTreeMap<_, _> = valid.collect();
        if accepted.len() < total {
            let (node, dropped) = (&self.caller.node, total - accepted.len());
            static THROTTLE: LogThrottle = LogThrottle::per_minute(10);
            if let Some(suppressed) = THROTTLE.allow() {
                tracing::warn!(%node, dropped, suppressed, "dropped health reports that exceed the size limits");
            }
        }
        health.extend(accepted);
        if health.len() > INSTANCES_PER_NODE_MAX {
            return Err(format!("health of over {INSTANCES_PER_NODE_MAX} instances"));
        }
        self.health_changed.notify_one();
        Ok(())
    }

    /// Writes health changes in batches, at most four times per second. When the agent shuts down,
    /// immediately marks its instances as draining.
    pub(super) async fn report_health(&self) -> Result<(), String> {
        while !self.leaving.is_cancelled() {
            // Both branches are cancel safe.
            tokio::select! {
                () = self.health_changed.notified() => {}
                () = self.leaving.cancelled() => break,
            }
            if self.health.lock().unpoisoned().is_empty() {
                continue;
            }
            self.write_health().await;
            let pause = tokio::time::sleep(HEALTH_EVERY);
            let _ = self.leaving.run_until_cancelled(pause).await;
        }
        let all_acked = match self.withdraw().await {
            Ok(revision) => acks::wait_for_all_acks(self.distributor, revision).await,
            Err(error) => {
                tracing::warn!(node = %self.caller.node, why = %error, "cannot mark a stopping node's instances as draining");
                false
            }
        };
        *self.leave_response.lock().unpoisoned() = Some(Left1 { known: all_acked });
        self.subscription.wake();
        std::future::pending().await
    }

    async fn write_health(&self) {
        let mut written = self.health_written.lock().await;
        let changes = std::mem::take(&mut *self.health.lock().unpoisoned());
        let node = &self.caller.node;
        match self.propose_health(changes.clone()).await {
            Ok(revision) => *written = revision.max(*written),
            // A retry would fail in the same way.
            Err(error @ (ProposeError::Rejected(_) | ProposeError::TooLarge { .. })) => {
                static THROTTLE: LogThrottle = LogThrottle::per_minute(LOG_LINES_MAX);
                if let Some(suppressed) = THROTTLE.allow() {
                    tracing::warn!(%node, %error, suppressed, "an agent's health report was rejected");
                }
            }
            Err(error) => {
                tracing::warn!(%node, %error, "cannot write health changes, retrying");
                let mut health = self.health.lock().unpoisoned();
                for (instance, change) in changes {
                    // Changes that arrived in the meantime are newer.
                    health.entry(instance).or_insert(change);
                }
                self.health_changed.notify_one();
            }
        }
    }

    /// Marks the node's instances as draining and returns the revision of that change. If the agent
    /// is only restarting, this applies only to services with a healthy endpoint on another node.
    async fn withdraw(&self) -> Result<Revision, ProposeError> {
        let (state, node) = (self.distributor.node.state(), &self.caller.node);
        let restarting = self.restarting.load(Ordering::Relaxed);
        let mut has_replacement = BTreeMap::new();
        let should_drain = |instance: &&Arc<Instance>| {
            let service = &instance.spec.service;
            let check = || has_healthy_endpoint_elsewhere(&state, node, service);
            !restarting || *has_replacement.entry(service.clone()).or_insert_with(check)
        };
        let draining = state.instances_on(node).filter(should_drain).map(|instance| {
            let checks = instance.spec.checks.clone();
            (instance.spec.id.clone(), HealthChange { health: Health::Draining, checks })
        });
        let draining: BTreeMap<_, _> = draining.collect();
        if draining.is_empty() {
            return Ok(Revision::ZERO);
        }
        self.propose_health(draining).await
    }

    async fn propose_health(
        &self, changes: BTreeMap<InstanceId, HealthChange>,
    ) -> Result<Revision, ProposeError> {
        let node = self.caller.node.clone();
        let kind = CommandKind::SetHealth1(SetHealth1 { node: node.clone(), changes });
        let outcome = self.distributor.node.propose(Principal::Node(node), kind).await?;
        outcome.revision().map_err(ProposeError::Rejected)
    }
}

/// Returns whether `service` has a healthy endpoint on a node other than `node`.
fn has_healthy_endpoint_elsewhere(
    state: &MeshState, node: &NodeName, service: &ServiceName,
) -> bool {
    let endpoints = compile::endpoints(state, service).endpoints;
    endpoints
        .iter()
        .any(|endpoint| endpoint.node != *node && endpoint.state == EndpointState::Healthy)
}

/// Returns whether `change` is within the limits on an instance's checks.
pub(super) fn is_within_limits(change: &HealthChange) -> bool {
    let fits = |(name, status): (&String, &CheckStatus)| {
        name.len().max(status.output.len()) <= CHECK_OUTPUT_BYTES_MAX
    };
    change.checks.len() <= META_KEYS_MAX && change.checks.iter().all(fits)
}
