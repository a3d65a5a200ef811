//! Bounds a new credential by the session that its creator descends from, and lists the owners.

use std::time::Duration;

use mesh_core::api::OwnedCredential;
use mesh_core::command::TableChange;
use mesh_core::feature::Feature;
use mesh_core::sso::{Credential, CredentialOwner, SsoChange};
use mesh_core::state::ClusterState;
use mesh_core::time::UnixMillis;
use mesh_net::clock;

use super::HandlerResponse;
use super::auth::reauthenticate;
use super::error::{Failure, FailureKind};
use super::node_lifecycle::NODES_FRESH_MAX;
use super::nodes::write_table;
use super::request::ApiRequest;

/// What happens to a credential that would outlive the session.
#[derive(Clone, Copy)]
pub(super) enum Excess {
    /// It expires with the session. This suits a token that is used once, and soon.
    Shorten,
    /// It is not created, because whatever depends on it would stop without a warning.
    Refuse,
}

/// Returns the start and the lifetime of a credential that the caller wants for `ttl_seconds`.
pub(super) fn validity(
    request: &ApiRequest, ttl_seconds: u64, excess: Excess,
) -> Result<(UnixMillis, Duration), Failure> {
    let (state, now) = (request.server.node.cluster_state(), clock::now());
    let end = state.owner_of(&request.principal).and_then(|owner| owner.bound_until);
    let ttl = Duration::from_secs(ttl_seconds);
    match (end.filter(|end| now.plus(ttl_seconds * 1000) > *end), excess) {
        (Some(_), _) if request.query.lasting => {
            Feature::CredentialOwners.require(state.feature_level)?;
            Ok((now, ttl))
        }
        (None, _) => Ok((now, ttl)),
        (Some(end), Excess::Shorten) => Ok((now, Duration::from_millis(end.since(now)))),
        (Some(end), Excess::Refuse) => {
            let text = format!(
                "this token cannot outlive your session, which ends at {end}: shorten --ttl, or add --lasting for a token that automation keeps"
            );
            Err(Failure::new(FailureKind::Forbidden, "forbidden", text))
        }
    }
}

/// Follows the creation of `credential`. Its secret must not be revealed if this fails.
pub(super) async fn confirm(request: &ApiRequest, credential: Credential) -> Result<(), Failure> {
    let node = &request.server.node;
    // A revocation that came first in the log has left the credential without an owner.
    node.linearizable(NODES_FRESH_MAX).await?;
    reauthenticate(request)?;
    let is_bound = |(known, owner): (&Credential, &CredentialOwner)| {
        *known == credential && owner.bound_until.is_some()
    };
    if request.query.lasting && node.cluster_state().sso().owners().any(is_bound) {
        write_table(request, TableChange::Sso(SsoChange::MakeLasting(credential))).await?;
    }
    Ok(())
}

pub(super) fn list(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = request.server.node.cluster_state();
    HandlerResponse::json(&credentials(&state, |_| true), state.revision)
}

/// Returns the valid credentials whose owner `is_wanted`.
pub(super) fn credentials(
    state: &ClusterState, is_wanted: impl Fn(&CredentialOwner) -> bool,
) -> Vec<OwnedCredential> {
    let describe = |(credential, owner): (&Credential, &CredentialOwner)| {
        let expires_at = state.expiry_of(credential).filter(|end| *end > clock::now())?;
        Some(OwnedCredential::new(credential.clone(), owner, expires_at))
    };
    state.sso().owners().filter(|(_, owner)| is_wanted(owner)).filter_map(describe).collect()
}
