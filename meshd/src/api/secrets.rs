//! Handlers that set, list and delete secrets. No response or error contains a value.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::{
    DeleteSecretRequest, ManagedSecretRequest, ManagedSecretResponse, SecretInfo, SetSecretRequest,
};
use mesh_core::command::{Outcome, Rejected, SecretChange1};
use mesh_core::diagnosis::secret_users;
use mesh_core::feature::Feature;
use mesh_core::name::{SecretName, ServiceName};
use mesh_core::policy::{PolicyObject, SiteMode};
use mesh_core::secret::{CertificateSummary, SECRET_BYTES_MAX, SecretId, SecretMeta};
use mesh_core::state::ClusterState;
use mesh_core::trust::{Principal, Role, SealedKey, may_write};
use mesh_raft::ProposeError;
use zeroize::Zeroizing;

use super::error::{Failure, FailureKind};
use super::nodes::{check_text, write};
use super::request::ApiRequest;
use super::{HandlerResponse, site_certificate};
use crate::distribution::delivery::wait_for_hosts;

/// How long a server may take to catch up with the leader before a write.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);

pub(super) fn list(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = request.server.node.cluster_state();
    let mut secrets = Vec::new();
    for (service, entry) in
        state.secrets().iter().filter(|(service, _)| is_listed(request, service))
    {
        for (id, secret) in entry.all_secrets() {
            let SecretId::Named(name) = id else { continue };
            secrets.push(SecretInfo {
                service: service.clone(),
                name: name.clone(),
                updated_at: secret.updated_at,
                send_to: secret.meta.send_to.clone(),
                certificate: secret.meta.certificate.clone(),
            });
        }
    }
    HandlerResponse::json(&secrets, state.revision)
}

pub(super) async fn set(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let SetSecretRequest { service, name, value, send_to } = request.json()?;
    let value = Zeroizing::new(value);
    check_scope(&request.principal, &service)?;
    check_text("value", &value, SECRET_BYTES_MAX)?;
    if value.is_empty() {
        return Err(Failure::field("value", "the value is empty: check the file"));
    }
    let state = state_for_write(request).await?;
    if holds_passwords(&state, &service, &name)
        && let Some(problem) = mesh_auth::PasswordFile::parse(value.as_bytes()).problem()
    {
        return Err(Failure::field("value", problem));
    }
    let (mode, id) = (SiteMode::Secret(name.clone()), SecretId::Named(name));
    let is_served = state.sites().any(|site| site.gateway == service && site.mode == mode);
    let current = || Some(state.secrets().get(&service, &id)?.meta.send_to.clone());
    let send_to = send_to.or_else(current).unwrap_or_default();
    let (is_for_client, now) = (!is_served && !send_to.is_empty(), mesh_net::clock::now());
    let certificate = (is_served || value.contains("-----BEGIN "))
        .then(|| site_certificate::summarize_path(value.as_bytes(), is_for_client, now))
        .transpose()
        .map_err(|error| Failure::field("value", error.to_string()))?;
    let meta = Box::new(SecretMeta { send_to, certificate, ..SecretMeta::default() });
    let old = state.secrets().get(&service, &id).and_then(|old| old.meta.certificate.as_ref());
    if let Some((old, new)) = old.zip(meta.certificate.as_ref()) {
        let sites = state.sites().filter(|site| site.gateway == service && site.mode == mode);
        site_certificate::check_successor(old, new, sites.flat_map(|site| &site.hosts), now)
            .map_err(|error| Failure::field("value", error.to_string()))?;
    }
    let sealed = seal(request, &service, &id, value.as_bytes())?;
    write(request, SecretChange1::Put { service, id, expected_version: None, sealed, meta }.into())
        .await
}

/// Returns whether a site of `gateway` has the secret `name` in `basic_auth`.
fn holds_passwords(state: &ClusterState, gateway: &ServiceName, name: &SecretName) -> bool {
    state.policy_objects().any(|object| {
        let PolicyObject::Options(table) = object else { return false };
        let mut all = table.options.sites.values().filter_map(|site| site.basic_auth.as_ref());
        table.service == *gateway && all.any(|settings| settings.secret == *name)
    })
}

pub(super) async fn delete(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let DeleteSecretRequest { service, name, force } = request.json()?;
    check_scope(&request.principal, &service)?;
    let state = state_for_write(request).await?;
    let users = secret_users(&state, &service, &name).join(", ");
    if !force && !users.is_empty() {
        let text =
            format!("secret {name} is used by {users}: change the policy first, or use --force");
        return Err(Failure::new(FailureKind::Conflict, "conflict", text));
    }
    write(request, SecretChange1::Delete { service, name }.into()).await
}

/// The state machine checks that the node hosts the gateway, and that a site uses the secret.
pub(super) async fn put_managed(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let ManagedSecretRequest { service, id, expected_version, value, meta, wait } =
        request.json()?;
    let value = Zeroizing::new(value.0);
    Feature::Secrets.require(request.server.node.state().feature_level)?;
    let certificate =
        matches!(id, SecretId::Certificate(_)).then(|| summarize(&value)).transpose()?;
    let change = SecretChange1::Put {
        sealed: seal(request, &service, &id, &value)?,
        service: service.clone(),
        id,
        expected_version: Some(expected_version),
        meta: Box::new(SecretMeta { certificate, ..meta }),
    };
    let outcome = match request.propose(change.into()).await {
        Err(ProposeError::Rejected(rejection)) => Outcome::Rejected(rejection),
        result => result?,
    };
    let response = match outcome {
        Outcome::Secret { revision, version } => {
            let delivered =
                wait && wait_for_hosts(&request.server.distributor, &service, revision).await;
            ManagedSecretResponse { written: true, version, delivered }
        }
        Outcome::Rejected(Rejected::SecretVersion { now, .. }) => {
            ManagedSecretResponse { written: false, version: now, delivered: false }
        }
        Outcome::Rejected(rejection) => return Err(rejection.into()),
        Outcome::Done(_) | Outcome::Policy { .. } | Outcome::Server { .. } => {
            return Err(Failure::new(
                FailureKind::Internal,
                "internal",
                "the write returned no version",
            ));
        }
    };
    HandlerResponse::json(&response, request.server.node.state().revision)
}

/// Returns whether `principal` may see the secrets, keys and sites of `service`.
pub(super) fn is_visible(principal: &Principal, service: &ServiceName) -> bool {
    !matches!(principal.role(), Some(Role::Operator { .. })) || may_write(principal, service)
}

/// Returns whether a listing includes `service`.
pub(super) fn is_listed(request: &ApiRequest, service: &ServiceName) -> bool {
    is_visible(&request.principal, service)
        && request.query.service.as_ref().is_none_or(|only| only == service)
}

/// Fails unless `principal` may write `service`. This comes before any check that reveals state.
pub(super) fn check_scope(principal: &Principal, service: &ServiceName) -> Result<(), Failure> {
    if may_write(principal, service) {
        return Ok(());
    }
    let text = format!("{principal} may not change the secrets, keys and sites of {service}");
    Err(Failure::new(FailureKind::Forbidden, "forbidden", text))
}

/// Returns a state that includes every completed write, if the mesh can store secrets.
pub(super) async fn state_for_write(request: &ApiRequest) -> Result<Arc<ClusterState>, Failure> {
    request.server.node.linearizable(CATCH_UP_MAX).await?;
    let state = request.server.node.cluster_state();
    Feature::Secrets.require(state.feature_level)?;
    Ok(state)
}

fn summarize(pem: &[u8]) -> Result<CertificateSummary, Failure> {
    site_certificate::summarize(pem).map_err(|error| Failure::field("value", error.to_string()))
}

fn seal(
    request: &ApiRequest, service: &ServiceName, id: &SecretId, value: &[u8],
) -> Result<SealedKey, Failure> {
    crate::secrets::seal(&super::kek::require_active(&request.server)?, service, id, value)
        .map_err(|error| Failure::internal(&error))
}
