//! The handlers with which admins manage auth methods and their sessions.

use mesh_auth::OperatorSignIn;
use mesh_core::api::{
    AuthMethodInfo, Extended, RevokeSessionsExtras, RevokeSessionsRequest, SetAuthMethodRequest,
    SetAuthMethodResponse, SsoSessionInfo, WriteResponse,
};
use mesh_core::command::TableChange;
use mesh_core::feature::Feature;
use mesh_core::name::AuthMethodName;
use mesh_core::secret::SecretValue;
use mesh_core::sso::{AuthMethod, AuthSettings, SsoChange};
use mesh_net::clock;

use super::HandlerResponse;
use super::error::{Failure, FailureKind};
use super::kek::require_active;
use super::node_lifecycle::NODES_FRESH_MAX;
use super::nodes::{check_text, write_table};
use super::owners;
use super::request::ApiRequest;
use crate::auth::providers::settings_of;
use crate::ca::seal::{decrypt, encrypt};
use crate::secrets::client_secret_aad;

const SECRET_BYTES_MAX: usize = 8 << 10;

pub(super) fn list(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (state, now) = (request.server.node.cluster_state(), clock::now());
    let info = |(name, method): (&AuthMethodName, &AuthMethod)| {
        let sessions =
            state.sso().sessions().filter(|one| one.method == *name && one.expires_at > now);
        let (text, has_secret) = (method.text.clone(), method.secret.is_some());
        AuthMethodInfo::new(name.clone(), text, has_secret, sessions.count() as u64)
    };
    HandlerResponse::json(&state.sso().methods().map(info).collect::<Vec<_>>(), state.revision)
}

pub(super) fn sessions(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (state, now) = (request.server.node.cluster_state(), clock::now());
    let current = state.sso().sessions().filter(|session| session.expires_at > now);
    HandlerResponse::json(&current.map(SsoSessionInfo::from).collect::<Vec<_>>(), state.revision)
}

pub(super) async fn set(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let SetAuthMethodRequest { text, secret, skip_check, .. } = request.json()?;
    let (name, server): (AuthMethodName, _) = (request.name()?, &request.server);
    Feature::SingleSignOn.require(server.node.state().feature_level)?;
    let settings = settings_of(&name, &text).map_err(|error| Failure::field("text", error))?;
    settings.feature().require(server.node.state().feature_level)?;
    check_secret(secret.as_deref(), &settings)?;
    if !skip_check {
        let sign_in =
            OperatorSignIn::new(&server.providers.verifier, &settings, None, clock::now());
        sign_in.check_provider().await.map_err(|error| {
            let text = format!(
                "the provider does not work: {error}; --skip-check stores the method anyway"
            );
            Failure::new(FailureKind::Conflict, "issuer_unavailable", text)
        })?;
    }
    server.node.linearizable(NODES_FRESH_MAX).await?;
    let state = server.node.cluster_state();
    let old = state.sso().method(&name);
    let old_secret = old.map(|old| open_secret(request, &name, old)).transpose()?.flatten();
    let is_same_client = |old: &AuthMethod| {
        settings_of(&name, &old.text).is_ok_and(|old| recipient(&old) == recipient(&settings))
    };
    let kept = || old_secret.clone().filter(|_| old.is_some_and(is_same_client));
    let secret = secret.map(|text| SecretValue(text.into_bytes())).or_else(kept);
    let mut response = SetAuthMethodResponse::default();
    response.has_secret = secret.is_some();
    response.changed = old.is_none_or(|old| old.text != text) || secret != old_secret;
    if response.changed {
        let (kek, aad) = (require_active(server)?, client_secret_aad(&name));
        let no_randomness = || Failure::internal(&crate::auth::tokens::NoRandomness);
        let sealed = secret.map(|value| encrypt(&kek, &aad, &value.0).ok_or_else(no_randomness));
        let change = SsoChange::SetMethod(name, text, sealed.transpose()?);
        write_table(request, TableChange::Sso(change)).await?;
    }
    HandlerResponse::json(&response, server.node.state().revision)
}

pub(super) async fn delete(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    write_table(request, TableChange::Sso(SsoChange::DeleteMethod(request.name()?))).await
}

pub(super) async fn revoke(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let RevokeSessionsRequest { name, .. } = request.json()?;
    check_text("name", &name, 1024)?;
    let node = &request.server.node;
    Feature::SingleSignOn.require(node.state().feature_level)?;
    node.linearizable(NODES_FRESH_MAX).await?;
    let (state, mut extras) = (node.cluster_state(), RevokeSessionsExtras::default());
    let owned = || owners::credentials(&state, |owner| owner.is_called(&name));
    extras.credentials = state.supports(Feature::CredentialOwners).then(owned);
    let entry = TableChange::Sso(SsoChange::Revoke(name))
        .proposed_by(request.principal.clone(), request.id());
    let revision = node.propose_entry(entry).await?.revision()?;
    let response = Extended::for_level(request.client_level, WriteResponse { revision }, || extras);
    HandlerResponse::json(&response, revision)
}

/// Returns the client secret of `method`.
pub(super) fn open_secret(
    request: &ApiRequest, name: &AuthMethodName, method: &AuthMethod,
) -> Result<Option<SecretValue>, Failure> {
    let Some(sealed) = &method.secret else { return Ok(None) };
    let value = decrypt(&require_active(&request.server)?, &client_secret_aad(name), sealed);
    let text = || format!("this server cannot decrypt the secret of the auth method {name}");
    let value =
        value.ok_or_else(|| Failure::new(FailureKind::Unavailable, "kek_missing", text()))?;
    Ok(Some(SecretValue(value.to_vec())))
}

fn check_secret(secret: Option<&str>, settings: &AuthSettings) -> Result<(), Failure> {
    let problem = match secret {
        Some(_) if settings.client.is_none() => "a secret has no effect without client",
        Some(text) if !(1..=SECRET_BYTES_MAX).contains(&text.len()) => {
            "the secret is empty or longer than 8 KiB"
        }
        Some(_) | None => return Ok(()),
    };
    Err(Failure::field("secret", problem))
}

/// Returns the settings that decide where the secret is sent.
fn recipient(settings: &AuthSettings) -> (&str, Option<&str>, Option<&str>) {
    (&settings.issuer.url, settings.client.as_deref(), settings.options.token_url.as_deref())
}
