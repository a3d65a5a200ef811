//! Handlers for CA status, CA rotation and externally signed root CAs.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::{
    CaStepAction, CaStepRequest, CaWriteResponse, CsrResponse, ImportRequest, RotateRequest,
};
use mesh_core::command::{CaStep, CommandKind, Rejected, StageCa1, StepCa1};
use mesh_core::revision::Revision;
use mesh_core::rotation::{MissingNodes, Phase, Rotation, Scope};
use mesh_core::rotation_plan::waiting;
use mesh_core::state::MeshState;
use mesh_core::trust::{Revocation, Revoked};
use mesh_net::clock;
use mesh_raft::ProposeError;

use super::error::{Failure, FailureKind};
use super::request::ApiRequest;
use super::{HandlerResponse, read};
use crate::ca::status::{self, rules};
use crate::ca::{Stage, StageError};
use crate::liveness;

const CA_FRESH_MAX: Duration = Duration::from_secs(5);

pub(super) async fn status(call: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let agents = match call.query.stale {
        true => call.server.liveness.agents.all(),
        false => known_agents(call).await?,
    };
    let state = call.server.node.state();
    let life = call.server.leaf_ttl;
    let status = status::status(&state, read::mesh(&state)?, &agents, life, clock::now());
    let malformed = |why| {
        tracing::error!(why, "a certificate of the CA cannot be read");
        Failure::new(FailureKind::Internal, "internal", "a certificate of the CA cannot be read")
    };
    HandlerResponse::json(&status.map_err(malformed)?, state.revision)
}

pub(super) async fn rotate(call: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let RotateRequest { scope, compromised } = call.json()?;
    if compromised && scope == Scope::Intermediates {
        let text = "compromised requires scope \"root\": only a new root CA locks out an attacker who holds an issuer's key";
        return Err(Failure::field("compromised", text));
    }
    if compromised {
        return replace_compromised(call).await;
    }
    let stage = with_stage(call, move |stage| match scope {
        Scope::Root => stage.root(),
        Scope::Intermediates => stage.intermediates(),
    });
    begin_rotation(call, stage.await?).await
}

/// Replaces a compromised CA. A rotation in progress is ended first, and the issuers of both of its
/// CAs are revoked.
///
/// This takes several writes and may be interrupted after any of them. The state drops the previous
/// CA when the rotation ends, so its issuers are revoked first and a retry misses nothing.
async fn replace_compromised(call: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let issuers = with_stage(call, |stage| stage.issuers()).await?;
    let state = call.server.node.state();
    // A rotation of intermediates that is already active does not block the replacement.
    let in_the_way = |one: &&Rotation| one.scope == Scope::Root || !one.is_active();
    let Some(rotation) = state.rotation().filter(in_the_way) else {
        let stage = with_stage(call, move |stage| stage.replacement(issuers)).await?;
        return begin_rotation(call, stage).await;
    };
    let number = rotation.number;
    let step = match rotation.phase {
        // Do not revoke the next CA yet, because it may start signing in the meantime.
        Phase::Staged { .. } | Phase::Acknowledged { .. } => CaStep::Abort,
        Phase::Active { .. } => {
            revoke_previous_issuers(call, number).await?;
            CaStep::Retire
        }
    };
    propose_step(call, number, step).await?;
    let replaced = async {
        let stage = with_stage(call, move |stage| stage.replacement(issuers)).await?;
        begin_rotation(call, stage).await
    };
    replaced.await.map_err(|why| partial_replacement_error(number, &why))
}

/// Revokes the issuers of the previous CA, which stopped signing when rotation `number` became
/// active.
async fn revoke_previous_issuers(call: &ApiRequest, number: u64) -> Result<(), Failure> {
    for key in with_stage(call, |stage| stage.issuers_before()).await? {
        let reason = format!("rotation {number} ended early: a CA was compromised");
        let revocation = Revocation { what: Revoked::Key(key), at: clock::now(), reason };
        match call.propose(CommandKind::Revoke1(revocation)).await {
            // If the deny list is full, the keys are added together with the new CA.
            Ok(_) | Err(ProposeError::Rejected(Rejected::TooMany { .. })) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Returns the error for a replacement that failed after it ended rotation `number`. The code is
/// never `no_leader`, because clients take that to mean nothing was done and retry silently.
fn partial_replacement_error(number: u64, why: &Failure) -> Failure {
    let text = format!(
        "{}. Rotation {number} has ended, but the CA may not have been replaced: check `mesh ca status`, then try again",
        why.message
    );
    Failure::new(FailureKind::Unknown, "outcome_unknown", text)
}

pub(super) async fn import(call: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let ImportRequest { cert_pem } = call.json()?;
    let stage = with_stage(call, move |stage| stage.import(&cert_pem));
    begin_rotation(call, stage.await?).await
}

pub(super) async fn csr(call: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let request = with_stage(call, |stage| stage.request()).await?;
    let csr_pem = request.csr_pem.clone();
    let kind = CommandKind::RequestAnchor1(request);
    let revision = call.propose(kind).await?.revision()?;
    tracing::info!(by = %call.by, "a root CA is waiting to be signed by an external CA");
    HandlerResponse::json(&CsrResponse { csr_pem, revision }, revision)
}

/// Forces a rotation to continue without the nodes that have not acknowledged it, or aborts it.
pub(super) async fn step(call: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let CaStepRequest { number, step } = call.json()?;
    call.server.node.linearizable(CA_FRESH_MAX).await?;
    let state = call.server.node.state();
    let step = match step {
        CaStepAction::Abort => CaStep::Abort,
        CaStepAction::Force => forced_step(call, &state).await?,
    };
    let revision = propose_step(call, number, step).await?;
    HandlerResponse::json(&CaWriteResponse { number, revision }, revision)
}

async fn propose_step(call: &ApiRequest, number: u64, step: CaStep) -> Result<Revision, Failure> {
    let kind = CommandKind::StepCa1(StepCa1 { number, step: step.clone() });
    let revision = call.propose(kind).await?.revision()?;
    tracing::warn!(number, %step, by = %call.by, "an operator changed a CA rotation");
    Ok(revision)
}

/// Returns the step that advances the rotation without further waiting, including the names of the
/// nodes that it was waiting for.
async fn forced_step(call: &ApiRequest, state: &MeshState) -> Result<CaStep, Failure> {
    let none =
        || Failure::new(FailureKind::Conflict, "ca_rotation", "no CA rotation is in progress");
    let rotation = state.rotation().ok_or_else(none)?;
    match rotation.phase {
        Phase::Staged { .. } => {
            let agents = known_agents(call).await?;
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

async fn begin_rotation(call: &ApiRequest, stage: StageCa1) -> Result<HandlerResponse, Failure> {
    let (number, scope) = (stage.number, stage.scope);
    let kind = CommandKind::StageCa1(Box::new(stage));
    let revision = call.propose(kind).await?.revision()?;
    tracing::info!(number, ?scope, by = %call.by, "a CA rotation started");
    HandlerResponse::json(&CaWriteResponse { number, revision }, revision)
}

/// Runs a slow CA operation against the latest state on a blocking thread.
async fn with_stage<T: Send + 'static>(
    call: &ApiRequest, make: impl FnOnce(Stage<'_>) -> Result<T, StageError> + Send + 'static,
) -> Result<T, Failure> {
    call.server.node.linearizable(CA_FRESH_MAX).await?;
    let (server, state) = (Arc::clone(&call.server), call.server.node.state());
    let made = tokio::task::spawn_blocking(move || {
        Stage::new(&state, &server.credentials.kek, clock::now()).and_then(make)
    });
    Ok(made.await??)
}

async fn known_agents(call: &ApiRequest) -> Result<Vec<mesh_core::api::AgentStatus>, Failure> {
    let agents = liveness::all_agents(&call.server.liveness).await;
    agents.map_err(|why| Failure::new(FailureKind::Unavailable, "no_leader", why))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn partial_replacement_is_not_retried_silently() {
        let lost = Failure::from(ProposeError::NoLeader(Duration::from_secs(5)));
        let told = partial_replacement_error(3, &lost);
        assert_eq!((told.kind, told.code), (FailureKind::Unknown, "outcome_unknown"));
        assert!(told.message.starts_with("no leader within 5s. Rotation 3 has ended"), "{told:?}");
    }
}
