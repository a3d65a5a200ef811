//! Handlers for CA status, CA rotation and externally signed root CAs.

use std::time::Duration;

use mesh_core::api::{
    CaExtras, CaStepAction, CaStepRequest, CaWriteResponse, CsrResponse, Extended, ImportRequest,
    RotateRequest,
};
use mesh_core::command::{CaStep, CommandKind, Rejected, StageCa1, StepCa1};
use mesh_core::feature::Feature;
use mesh_core::revision::Revision;
use mesh_core::rotation::{MissingNodes, Phase, Rotation, Scope};
use mesh_core::rotation_plan::waiting;
use mesh_core::state::MeshState;
use mesh_core::trust::{Permission, permits};
use mesh_core::trust::{Revocation, Revoked};
use mesh_core::wording::words;
use mesh_net::clock;
use mesh_raft::ProposeError;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::error::{Failure, FailureKind};
use super::request::ApiRequest;
use super::{HandlerResponse, read, upstream_ca};
use crate::ca::status::{self, rules};
use crate::ca::upstream::is_imported;
use crate::ca::{Stage, StageError};
use crate::liveness;

const CA_FRESH_MAX: Duration = Duration::from_secs(5);

pub(super) async fn status(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let agents = match request.query.stale {
        true => request.server.liveness.agents.all(),
        false => known_agents(request).await?,
    };
    let state = request.server.node.cluster_state();
    let leaf_ttl = request.server.leaf_ttl;
    let mut status = status::status(&state, read::mesh(&state)?, &agents, leaf_ttl, clock::now());
    if let Ok(status) = &mut status {
        status.warnings.extend(status::awaited_peers(&state).map(|peer| {
            format!(
                "the rotation waits for peer {peer}, which may not have the new root: see `mesh peer list`. After --advance, connections with {peer} fail until its servers fetch again"
            )
        }));
    }
    let malformed = |reason| {
        tracing::error!(why = reason, "a certificate of the CA cannot be read");
        Failure::new(FailureKind::Internal, "internal", "a certificate of the CA cannot be read")
    };
    let status = Extended::for_level(request.client_level, status.map_err(malformed)?, || {
        let mut extras = CaExtras::default();
        let is_admin = permits(&request.principal, Permission::Admin);
        extras.after_leak = is_admin.then(|| state.steps_after_leak());
        extras
    });
    HandlerResponse::json(&status, state.revision)
}

pub(super) async fn rotate(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let RotateRequest { scope, compromised } = request.json()?;
    if compromised && scope == Scope::Intermediates {
        let text = "compromised requires scope \"root\": only a new root CA locks out an attacker who holds an issuer's key";
        return Err(Failure::field("compromised", text));
    }
    if compromised {
        return replace_compromised(request).await;
    }
    let stage = with_stage(request, move |stage| match scope {
        Scope::Root => stage.root(),
        Scope::Intermediates => stage.intermediates(),
    });
    let stage = stage.await?;
    if scope == Scope::Root {
        upstream_ca::certify_next(request, &stage.next).await?;
    }
    begin_rotation(request, stage).await
}

pub(super) async fn rotate_self_signed(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    begin_rotation(request, with_stage(request, |stage| stage.root()).await?).await
}

/// Replaces a compromised CA. A rotation in progress is ended first, and the issuers of both of its
/// CAs are revoked.
///
/// This takes several writes and may be interrupted after any of them. The state drops the previous
/// CA when the rotation ends, so its issuers are revoked first and a retry misses nothing.
async fn replace_compromised(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let issuers = with_stage(request, |stage| stage.issuers()).await?;
    let state = request.server.node.state();
    // A rotation of intermediates that is already active does not block the replacement.
    let blocks_replacement = |one: &&Rotation| one.scope == Scope::Root || !one.is_active();
    let Some(rotation) = state.rotation().filter(blocks_replacement) else {
        let stage = with_stage(request, move |stage| stage.replacement(issuers)).await?;
        return begin_rotation(request, stage).await;
    };
    let number = rotation.number;
    let step = match rotation.phase {
        // Do not revoke the next CA yet, because it may start signing in the meantime.
        Phase::Staged { .. } | Phase::Acknowledged { .. } => CaStep::Abort,
        Phase::Active { .. } => {
            revoke_previous_issuers(request, number).await?;
            CaStep::Retire
        }
    };
    propose_step(request, number, step).await?;
    let replaced = async {
        let stage = with_stage(request, move |stage| stage.replacement(issuers)).await?;
        begin_rotation(request, stage).await
    };
    replaced.await.map_err(|error| partial_replacement_error(number, &error))
}

/// Revokes the issuers of the previous CA, which stopped signing when rotation `number` became
/// active.
async fn revoke_previous_issuers(request: &ApiRequest, number: u64) -> Result<(), Failure> {
    for key in with_stage(request, |stage| stage.issuers_before()).await? {
        let reason = format!("rotation {number} ended early: a CA was compromised");
        let revocation = Revocation { what: Revoked::Key(key), at: clock::now(), reason };
        match request.propose(CommandKind::Revoke1(revocation)).await {
            // If the deny list is full, the keys are added together with the new CA.
            Ok(_) | Err(ProposeError::Rejected(Rejected::TooMany { .. })) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Returns the error for a replacement that failed after it ended rotation `number`. The code is
/// never `no_leader`, because clients take that to mean nothing was done and retry silently.
fn partial_replacement_error(number: u64, cause: &Failure) -> Failure {
    let text = format!(
        "{}. Rotation {number} has ended, but the CA may not have been replaced: check `mesh ca status`, then try again",
        cause.message
    );
    Failure::new(FailureKind::OutcomeUnknown, "outcome_unknown", text)
}

pub(super) async fn import(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let ImportRequest { cert_pem } = request.json()?;
    let state = request.server.node.state();
    let current = &read::mesh(&state)?.ca;
    let has_current = CertificateDer::pem_slice_iter(cert_pem.as_bytes())
        .flatten()
        .any(|cert| *cert == *current.root.0);
    if has_current && is_imported(&current.root) {
        Feature::UpstreamCa.require(state.feature_level)?;
        upstream_ca::store_issuers(request, current, &cert_pem).await?;
        let revision = request.server.node.state().revision;
        return HandlerResponse::json(&CaWriteResponse { number: 0, revision }, revision);
    }
    let pem = cert_pem.clone();
    let stage = with_stage(request, move |stage| stage.import(&pem)).await?;
    upstream_ca::store_issuers(request, &stage.next, &cert_pem).await?;
    begin_rotation(request, stage).await
}

pub(super) async fn csr(api_request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let request = with_stage(api_request, |stage| stage.request()).await?;
    let csr_pem = request.csr_pem.clone();
    let kind = CommandKind::RequestAnchor1(request);
    let revision = api_request.propose(kind).await?.revision()?;
    tracing::info!(by = %api_request.principal, "a root CA is waiting to be signed by an external CA");
    HandlerResponse::json(&CsrResponse { csr_pem, revision }, revision)
}

/// Forces a rotation to continue without the nodes that have not acknowledged it, or aborts it.
pub(super) async fn step(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let CaStepRequest { number, step } = request.json()?;
    request.server.node.linearizable(CA_FRESH_MAX).await?;
    let state = request.server.node.state();
    let step = match step {
        CaStepAction::Abort => CaStep::Abort,
        CaStepAction::Force => forced_step(request, &state).await?,
    };
    let revision = propose_step(request, number, step).await?;
    HandlerResponse::json(&CaWriteResponse { number, revision }, revision)
}

async fn propose_step(
    request: &ApiRequest, number: u64, step: CaStep,
) -> Result<Revision, Failure> {
    let kind = CommandKind::StepCa1(StepCa1 { number, step: step.clone() });
    let revision = request.propose(kind).await?.revision()?;
    tracing::warn!(number, %step, by = %request.principal, "an operator changed a CA rotation");
    Ok(revision)
}

/// Returns the step that advances the rotation without further waiting, including the names of the
/// nodes that it was waiting for.
async fn forced_step(request: &ApiRequest, state: &MeshState) -> Result<CaStep, Failure> {
    let none =
        || Failure::new(FailureKind::Conflict, "ca_rotation", "no CA rotation is in progress");
    let rotation = state.rotation().ok_or_else(none)?;
    match rotation.phase {
        Phase::Staged { .. } => {
            let agents = known_agents(request).await?;
            let found = waiting(state, rotation, &agents, rules());
            let mut missing: Vec<_> = found.on.into_iter().map(|(node, _)| node).collect();
            missing.extend(found.away);
            Ok(CaStep::Acknowledge { missing: MissingNodes::of(&missing) })
        }
        Phase::Acknowledged { .. } => {
            let text = "the rotation will continue automatically in a moment: it is not waiting for any node";
            Err(Failure::new(FailureKind::Conflict, "ca_rotation", text))
        }
        Phase::Active { .. } => Ok(CaStep::Retire),
    }
}

async fn begin_rotation(request: &ApiRequest, stage: StageCa1) -> Result<HandlerResponse, Failure> {
    let (number, scope) = (stage.number, stage.scope);
    let kind = CommandKind::StageCa1(Box::new(stage));
    let revision = request.propose(kind).await?.revision()?;
    tracing::info!(number, scope = %words(&scope), by = %request.principal, "a CA rotation started");
    HandlerResponse::json(&CaWriteResponse { number, revision }, revision)
}

/// Runs a slow CA operation against the latest state on a blocking thread.
async fn with_stage<T: Send + 'static>(
    request: &ApiRequest, make: impl FnOnce(Stage<'_>) -> Result<T, StageError> + Send + 'static,
) -> Result<T, Failure> {
    request.server.node.linearizable(CA_FRESH_MAX).await?;
    let (kek, state) =
        (super::kek::require_active(&request.server)?, request.server.node.cluster_state());
    let result = tokio::task::spawn_blocking(move || {
        Stage::of_cluster(&state, &kek, clock::now()).and_then(make)
    });
    Ok(result.await??)
}

async fn known_agents(request: &ApiRequest) -> Result<Vec<mesh_core::api::AgentStatus>, Failure> {
    let agents = liveness::all_agents(&request.server.liveness).await;
    agents.map_err(|error| Failure::new(FailureKind::Unavailable, "no_leader", error))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn partial_replacement_is_not_retried_silently() {
        let lost = Failure::from(ProposeError::NoLeader(Duration::from_secs(5)));
        let told = partial_replacement_error(3, &lost);
        assert_eq!((told.kind, told.code), (FailureKind::OutcomeUnknown, "outcome_unknown"));
        assert!(told.message.starts_with("no leader within 5s. Rotation 3 has ended"), "{told:?}");
    }
}
