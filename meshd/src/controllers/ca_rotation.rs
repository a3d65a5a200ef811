//! The leader's CA task: advances rotations, renews intermediates in time, and warns about upcoming
//! expiry.
//!
//! The task keeps no rotation state. The next step is derived from the replicated state, so a new
//! leader continues where the previous one stopped.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_core::command::{CaStep, CommandKind};
use mesh_core::feature::Feature;
use mesh_core::rotation_plan::{RotationAction, next, waiting};
use mesh_core::state::{ClusterState, MeshState};
use mesh_core::trust::Principal;
use mesh_net::tasks::Stop;
use mesh_net::tls::describe;
use mesh_raft::Node;
use tokio::time::MissedTickBehavior;

use crate::auth::token_expiry;
use crate::ca::stage::{Stage, StageError};
use crate::ca::status::{self, rules};
use crate::credentials::Credentials;
use crate::liveness::Agents;
use crate::metrics::Metrics;

/// How often the leader checks whether a rotation can advance.
pub(crate) const ROTATE_EVERY: Duration = Duration::from_secs(1);
const PROPOSE_MAX: Duration = Duration::from_secs(5);
/// The delay before a failed renewal of the intermediates is retried.
const RENEW_RETRY_AFTER: Duration = Duration::from_secs(60);
/// How often the leader checks for tokens and agent certificates that expire soon.
const CERT_CHECK_EVERY: Duration = Duration::from_secs(30);
/// How often a persistent warning is logged again: six hours.
const WARN_EVERY: Duration = Duration::from_secs(6 * 3600);

/// What the rotation task reads and updates.
pub(crate) struct CaController {
    pub(crate) node: Node,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) agents: Arc<Agents>,
    /// The lifetime of agent and service certificates.
    pub(crate) leaf_ttl: Duration,
    pub(crate) metrics: Metrics,
}

/// Runs until `stop`.
pub(crate) async fn run(controller: Arc<CaController>, mut stop: Stop) -> Result<(), Infallible> {
    let mut ticks = tokio::time::interval(ROTATE_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut throttle = RotationThrottle::default();
    loop {
        // Both branches are cancel safe.
        tokio::select! {
            () = stop.requested() => return Ok(()),
            _ = ticks.tick() => {}
        }
        // If a step is interrupted, the next leader derives it again.
        tokio::select! {
            () = stop.requested() => return Ok(()),
            () = run_once(&controller, &mut throttle) => {}
        }
    }
}

/// When things were last checked, logged or attempted, so that they are not repeated immediately.
#[derive(Debug, Default)]
struct RotationThrottle {
    checked_at: Option<Instant>,
    last_warnings: Option<(Instant, Vec<String>)>,
    failed_at: Option<Instant>,
}

async fn run_once(controller: &Arc<CaController>, throttle: &mut RotationThrottle) {
    let state = controller.node.state();
    let Some(mesh) = state.mesh.as_deref() else { return };
    update_metrics(controller, &state);
    let now = controller.node.now();
    controller.metrics.set_admin_token_expiry(token_expiry::last_admin_expiry(&state, now));
    if !controller.node.is_leader() {
        controller.metrics.overdue_certificates.set(0);
        return;
    }
    if throttle.checked_at.is_none_or(|at| at.elapsed() >= CERT_CHECK_EVERY) {
        throttle.checked_at = Some(Instant::now());
        let overdue =
            status::overdue_certificates(&controller.agents.all(), controller.leaf_ttl, now);
        controller
            .metrics
            .overdue_certificates
            .set(i64::try_from(overdue.count).unwrap_or(i64::MAX));
        let all = status::warnings(mesh, now)
            .into_iter()
            .chain(token_expiry::warnings(&controller.node.cluster_state(), now));
        throttle.warn(all.chain(overdue.text()).collect());
    }
    // Each step is due at a time, and is recorded with one.
    let is_skewed = controller.credentials.clock_skew.excessive_ms().is_some();
    if is_skewed || !state.supports(Feature::CaRotation) {
        return;
    }
    let agents = state.rotation().map(|_| controller.agents.all()).unwrap_or_default();
    // An unreadable certificate is reported in the warnings.
    let intermediates = status::intermediates(mesh).unwrap_or_default();
    match next(&state, &agents, &intermediates, now, rules()) {
        None => {}
        Some(RotationAction::Propose(kind))
            if strands_a_peer(&controller.node.cluster_state(), &kind) => {}
        Some(RotationAction::Propose(kind)) => propose(controller, kind).await,
        Some(RotationAction::RenewIntermediates) => renew(controller, throttle).await,
    }
}

/// Returns whether `kind` retires the old root while a peer may not have fetched the new one.
fn strands_a_peer(state: &ClusterState, kind: &CommandKind) -> bool {
    matches!(kind, CommandKind::StepCa1(step) if matches!(step.step, CaStep::Retire))
        && status::awaited_peers(state).next().is_some()
}

async fn propose(controller: &CaController, kind: CommandKind) {
    let what = match &kind {
        CommandKind::StepCa1(step) => format!("{} rotation {}", step.step, step.number),
        CommandKind::StageCa1(stage) => format!("staging rotation {}", stage.number),
        _ => "a change".to_owned(),
    };
    let by = Principal::Server(controller.node.name().clone());
    // Never forward this, because the decision is based on what this leader has heard from agents.
    match controller.node.propose_as_leader(by, kind, PROPOSE_MAX).await {
        Ok(_) => tracing::info!(what, "the CA rotation advanced"),
        Err(error) => {
            tracing::warn!(what, error = %describe(&error), "cannot advance the CA rotation")
        }
    }
}

/// Stages new intermediates. After a failure, waits a while before trying again.
async fn renew(controller: &Arc<CaController>, throttle: &mut RotationThrottle) {
    if throttle.failed_at.is_some_and(|at| at.elapsed() < RENEW_RETRY_AFTER) {
        return;
    }
    let task_controller = Arc::clone(controller);
    let staged = tokio::task::spawn_blocking(move || {
        let (node, kek) = (&task_controller.node, task_controller.credentials.active_kek());
        Stage::of_cluster(&node.cluster_state(), &kek, node.now())?.intermediates()
    });
    let staged: Result<_, StageError> = match staged.await {
        Ok(staged) => staged,
        Err(error) => {
            return tracing::error!(%error, "the task that creates intermediates was aborted");
        }
    };
    match staged {
        Ok(stage) => propose(controller, CommandKind::StageCa1(Box::new(stage))).await,
        Err(error) => {
            throttle.failed_at = Some(Instant::now());
            tracing::error!(error = %describe(&error), "the intermediates cannot be replaced");
        }
    }
}

/// Updates the metrics for certificate expiry and rotation progress.
fn update_metrics(controller: &CaController, state: &MeshState) {
    let Some(mesh) = state.mesh.as_deref() else { return };
    controller
        .metrics
        .set_certificate_expiry("own", controller.credentials.svid.current().not_after);
    if let Ok(periods) = status::validity_periods(mesh) {
        periods.iter().for_each(|(what, validity)| {
            controller.metrics.set_certificate_expiry(what, validity.not_after)
        });
    }
    let tables = controller.node.cluster_state();
    let chain = tables.upstream_chain(&mesh.ca.root);
    let seconds = chain.and_then(|chain| i64::try_from(chain.expires_at.0 / 1000).ok());
    controller.metrics.upstream_chain_expiry.set(seconds.unwrap_or(0));
    if let Some(end) = chain.and_then(crate::ca::upstream::issuers_end) {
        controller.metrics.set_certificate_expiry("upstream_issuer", end);
    }
    let rotation = state.rotation();
    let phase = rotation.map(|rotation| rotation.phase.as_str());
    let waiting_nodes = rotation
        .filter(|_| controller.node.is_leader())
        .map_or(0, |rotation| waiting(state, rotation, &controller.agents.all(), rules()).on.len());
    controller.metrics.ca_rotation(phase, waiting_nodes);
}

impl RotationThrottle {
    /// Logs `warnings` when they change, and periodically while they persist.
    fn warn(&mut self, warnings: Vec<String>) {
        let previous = self.last_warnings.as_ref();
        if previous.is_some_and(|(at, previous)| *previous == warnings && at.elapsed() < WARN_EVERY)
        {
            return;
        }
        for warning in &warnings {
            tracing::warn!(warning, "a certificate or token expires soon");
        }
        self.last_warnings = Some((Instant::now(), warnings));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::command::TableChange;
    use mesh_core::peer_trust::PeerTrust;
    use mesh_core::peering::{PeerChange, PeerHealth, PeerMesh};
    use mesh_core::rotation::Scope;
    use mesh_core::testing::{START, World, admin, key, name, server, stage, step};

    use super::*;

    fn change(state: &mut ClusterState, by: Principal, change: PeerChange) {
        let mut entry = TableChange::Peer(name("east"), change).proposed_by(by, None);
        entry.set_time(START);
        state.apply_entry(state.revision.index + 1, &entry).revision().unwrap();
    }

    #[test]
    fn old_root_is_kept_while_a_peer_is_stale() {
        for (scope, waits) in [(Scope::Root, true), (Scope::Intermediates, false)] {
            let mut world = World::new();
            world.level(Feature::Peers.level());
            world.apply_ok(&admin(), stage(&world.state, scope, 2));
            let mut state = ClusterState::from(world.state);
            let trust = PeerTrust::new(name("east.internal"), name("dc1"), "roots".to_owned());
            let peer = PeerMesh::new(trust, vec!["10.9.0.1:7300".to_owned()], vec![key(70)]);
            change(&mut state, admin(), PeerChange::Join(Arc::new(peer), Vec::new()));
            let retire = step(1, CaStep::Retire);
            assert!(!strands_a_peer(&state, &retire));

            let mut health = PeerHealth::default();
            health.fault = Some((START, "unreachable".to_owned()));
            change(&mut state, server(), PeerChange::SetHealth(health));
            assert_eq!(strands_a_peer(&state, &retire), waits, "{scope:?}");
            assert!(!strands_a_peer(&state, &step(1, CaStep::Activate)));

            change(&mut state, server(), PeerChange::SetHealth(PeerHealth::default()));
            assert!(!strands_a_peer(&state, &retire));
        }
    }
}
