//! The leader's task that rolls back a policy version that was not confirmed in time.
//!
//! The task is stateless. It reads the deadline from the replicated state, so any leader can do the
//! rollback. Its timer also drives the rollout controller, which then costs no wake-up of its own.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::trust::Principal;
use mesh_net::clock;
use mesh_net::tasks::Stop;
use mesh_raft::Node;
use tokio::time::MissedTickBehavior;

use super::rollouts::RolloutController;

/// How often the leader checks whether an unconfirmed policy version must be rolled back.
const POLL_EVERY: Duration = Duration::from_millis(500);
const PROPOSE_MAX: Duration = Duration::from_secs(5);

/// Runs until `stop`.
pub(crate) async fn run(
    node: Node, rollouts: Arc<RolloutController>, mut stop: Stop,
) -> Result<(), Infallible> {
    let mut ticks = tokio::time::interval(POLL_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        // Both branches are cancel safe.
        tokio::select! {
            () = stop.requested() => return Ok(()),
            _ = ticks.tick() => {}
        }
        // If this is interrupted, the next leader does the rollback.
        tokio::select! {
            () = stop.requested() => return Ok(()),
            _ = async { tokio::join!(roll_back_overdue(&node), rollouts.reconcile()) } => {}
        }
    }
}

async fn roll_back_overdue(node: &Node) {
    if !node.is_leader() {
        return;
    }
    let Some(kind) = node.state().overdue(clock::now()) else { return };
    let by = Principal::Server(node.name().clone());
    match node.propose_as_leader(by, kind, PROPOSE_MAX).await {
        Ok(_) => tracing::warn!("rolled back a policy version that was not confirmed in time"),
        Err(error) => tracing::warn!(%error, "cannot roll back an unconfirmed policy version yet"),
    }
}
