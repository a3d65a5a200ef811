//! Notifies an agent once all callers know that its draining instances are out of service.

use std::time::Duration;

use mesh_core::catalog::Health;
use mesh_core::limits::INSTANCES_PER_NODE_MAX;
use mesh_core::name::{InstanceId, NodeName};
use mesh_core::revision::Revision;
use mesh_core::state::MeshState;
use mesh_core::stream::{Drain1, Drained1};
use mesh_sys::sync::Unpoisoned;
use tokio::time::timeout;

use super::acks;
use super::stream::AgentStream;

/// How long an agent's out-of-service change may take to reach the log before its drain query gets
/// a negative response.
const OUT_MAX: Duration = Duration::from_secs(2);

impl AgentStream<'_> {
    /// Accepts a drain request, replacing any that is still waiting.
    pub(super) fn accept_drain(&self, drain: Drain1) -> Result<(), String> {
        let found = drain.instances.len();
        if found > INSTANCES_PER_NODE_MAX {
            return Err(format!("{found} instances, expected at most {INSTANCES_PER_NODE_MAX}"));
        }
        self.drains.put(drain);
        Ok(())
    }

    /// Handles drain requests one at a time.
    pub(super) async fn serve_drains(&self) -> Result<(), String> {
        loop {
            let Drain1 { number, instances } = self.drains.take().await;
            let all_acked = match timeout(OUT_MAX, self.wait_until_out_of_service(&instances)).await
            {
                Ok(revision) => acks::wait_for_all_acks(self.distributor, revision?).await,
                Err(_) => false,
            };
            self.drained.put(Drained1 { number, known: all_acked });
        }
    }

    /// Waits for a revision in which none of `instances` receives traffic. Their health updates may
    /// not be committed yet.
    async fn wait_until_out_of_service(
        &self, instances: &[InstanceId],
    ) -> Result<Revision, String> {
        let mut changed = self.distributor.node.changed();
        loop {
            changed.borrow_and_update();
            if let Some(revision) = self.out_of_service_at(instances).await {
                return Ok(revision);
            }
            changed.changed().await.map_err(|_| "this server is stopping".to_owned())?;
        }
    }

    /// Returns the current revision if `instances` are out of service in it, and no health report
    /// that has arrived is about to put one of them back.
    async fn out_of_service_at(&self, instances: &[InstanceId]) -> Option<Revision> {
        let written = self.health_written.lock().await;
        let (state, queued) = (self.distributor.node.state(), self.health.lock().unpoisoned());
        let is_returning = |id| queued.get(id).is_some_and(|one| one.health == Health::Passing);
        // A follower applies a write after the leader has acknowledged it.
        let is_out = state.revision >= *written
            && !instances.iter().any(is_returning)
            && are_out_of_service(&state, &self.caller.node, instances);
        is_out.then_some(state.revision)
    }
}

/// Returns whether none of the node's `instances` accepts new traffic. An unregistered instance
/// accepts none.
fn are_out_of_service(state: &MeshState, node: &NodeName, instances: &[InstanceId]) -> bool {
    state.instances_on(node).filter(|instance| instances.contains(&instance.spec.id)).all(
        |instance| match instance.spec.health {
            Health::Passing => false,
            Health::Critical | Health::Draining => true,
        },
    )
}
