//! Handlers for JWT-SVIDs and their signing keys.

use std::collections::BTreeSet;

use mesh_core::api::{JwtIssuerInfo, JwtKeyInfo, JwtKeyState, JwtRequest, RotateJwtKeyRequest};
use mesh_core::command::TableChange;
use mesh_core::jwt_issuer::JwtKeyChange;
use mesh_core::trust::Revoked;
use mesh_net::clock;
use tokio::task::spawn_blocking;

use super::HandlerResponse;
use super::enrol::{calling_host, catch_up, check_clock};
use super::error::{Failure, FailureKind};
use super::kek::require_active;
use super::request::ApiRequest;
use crate::ca::jwt;

pub(super) async fn issue(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let JwtRequest { service, audiences: together, .. } = request.json()?;
    let (node, _) = calling_host(request, &service).await?;
    let state = request.server.node.cluster_state();
    let listed = state.options(&service).into_iter().flat_map(|table| table.options.jwt.values());
    let listed = BTreeSet::from_iter(listed.cloned());
    if listed.is_empty() || !together.is_subset(&listed) {
        let text = format!("jwt in [service.{service}] does not list the audience");
        return Err(Failure::new(FailureKind::Forbidden, "forbidden", text));
    }
    // Applications can ask for combinations at any rate, and must not use up the renewals.
    let (bucket, audiences) = match together.is_empty() {
        true => {
            (format!("jwts {node}"), Vec::from_iter(listed.into_iter().map(|one| [one].into())))
        }
        false => (format!("jwts {node} {service}"), vec![together]),
    };
    request.server.attempt_limits.take_issue(&bucket, 2 * state.instances_on(&node).count())?;
    check_clock(request)?;
    let (kek, revision) = (require_active(&request.server)?, state.revision);
    let subject = state.service_id(&service).ok_or_else(Failure::not_initialised)?;
    if state
        .revoked
        .iter()
        .any(|entry| matches!(&entry.what, Revoked::Identity(id) if *id == subject))
    {
        return Err(Failure::new(
            FailureKind::Forbidden,
            "forbidden",
            format!("{subject} is revoked"),
        ));
    }
    let foreign = state.options(&service).and_then(|table| table.options.jwt_subject.clone());
    let signing = spawn_blocking(move || {
        let key = state.jwt_key(JwtKeyState::Active)?;
        jwt::sign(
            &kek,
            key,
            state.spiffe()?,
            &subject,
            foreign.as_deref(),
            &audiences,
            clock::now(),
        )
    });
    let issued = signing.await.ok().flatten().ok_or_else(no_key)?;
    tracing::info!(%node, %service, key = issued.key_id, "issued JWTs");
    HandlerResponse::json(&issued, revision)
}

pub(super) fn describe(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = request.server.node.cluster_state();
    let issuer = state.jwt_issuer().ok_or_else(no_issuer)?;
    let roots = state.bundle().map(|bundle| bundle.roots).unwrap_or_default();
    let documents = issuer.documents(&mesh_net::jwk::of_roots(&roots)).into_iter();
    let mut info = JwtIssuerInfo::default();
    info.documents = documents.map(|(path, document)| (path, format!("{document:#}\n"))).collect();
    info.keys = state.jwt_keys().map(|(id, key)| JwtKeyInfo::new(id, key)).collect();
    info.keys.sort_by_key(|key| (key.since, key.state != JwtKeyState::Retired));
    (info.issuer, info.site) = (issuer.url, issuer.site.map(|site| site.to_string()));
    HandlerResponse::json(&info, state.revision)
}

pub(super) async fn rotate(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let RotateJwtKeyRequest { immediate, compromised, .. } = request.json()?;
    let state = || request.server.node.cluster_state();
    state().spiffe().ok_or_else(no_issuer)?;
    if compromised || state().jwt_key(JwtKeyState::Staged).is_none() {
        let kek = require_active(&request.server)?;
        let (id, key) =
            spawn_blocking(move || jwt::generate(&kek)).await.ok().flatten().ok_or_else(no_key)?;
        let change = if compromised { JwtKeyChange::Replace } else { JwtKeyChange::Stage };
        propose(request, change(id, Box::new(key))).await?;
    }
    if let Some((id, _)) = state().jwt_key(JwtKeyState::Staged).filter(|_| immediate) {
        propose(request, JwtKeyChange::Activate(id.to_owned())).await?;
    }
    describe(request)
}

async fn propose(request: &ApiRequest, change: JwtKeyChange) -> Result<(), Failure> {
    let entry = TableChange::JwtKeys(change).proposed_by(request.principal.clone(), request.id());
    catch_up(request, request.server.node.propose_entry(entry).await?.revision()?).await;
    Ok(())
}

fn no_issuer() -> Failure {
    let text = "the mesh issues no JWTs: add [spiffe] with an issuer to policy";
    Failure::new(FailureKind::Conflict, "no_jwt_issuer", text.to_owned())
}

fn no_key() -> Failure {
    let text = "this server has no usable key for JWTs yet: try again, and see `mesh status`";
    Failure::new(FailureKind::Unavailable, "no_jwt_key", text.to_owned())
}
