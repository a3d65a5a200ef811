//! Handlers that create, list and revoke API keys. Only the hash of a key is stored.

use std::collections::BTreeSet;

use mesh_core::api::{
    ApiKeyExtras, ApiKeyInfo, CreateKeyRequest, CreateKeyResponse, Extended, RevokeKeyRequest,
    RevokeKeyResponse,
};
use mesh_core::command::SecretChange1;
use mesh_core::name::{KeySetName, ServiceName};
use mesh_core::policy::{Claims, PolicyObject, UserSource};
use mesh_core::secret::{API_KEY_PREFIX, ApiKey};
use mesh_core::state::MeshState;
use mesh_core::trust::{Principal, may_write};
use mesh_net::{clock, hash};

use super::HandlerResponse;
use super::error::{Failure, FailureKind, excerpt};
use super::request::ApiRequest;
use super::secrets::{check_scope, is_listed, state_for_write};

const KEY_RANDOM_BYTES: usize = 32;
const TTL_SECONDS_MAX: u64 = 100 * 365 * 86_400;

pub(super) fn list(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = request.server.node.cluster_state();
    let stored = state.secrets().iter();
    let own =
        stored.flat_map(|(name, entry)| entry.all_api_keys().map(move |key| (name, None, key)));
    let of_peers = state.services_with_keys().flat_map(|service| {
        state.keys_by_peer(service).into_iter().map(move |(peer, key)| (service, Some(peer), key))
    });
    let listed = own.chain(of_peers).filter(|(service, ..)| is_listed(request, service));
    let keys = Vec::from_iter(listed.map(|(service, peer, key)| {
        let ApiKey { set, name, hash: _, claims, created_at, expires_at } = key.clone();
        let info =
            ApiKeyInfo { service: service.clone(), set, name, claims, created_at, expires_at };
        let mut extras = ApiKeyExtras::default();
        extras.peer = peer.cloned();
        Extended::for_level(request.client_level, info, || extras)
    }));
    HandlerResponse::json(&keys, state.revision)
}

pub(super) async fn create(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let CreateKeyRequest { set, name, services, claims, ttl_seconds } = request.json()?;
    check_claims(&claims)?;
    if let Some(ttl) = ttl_seconds.filter(|ttl| !(1..=TTL_SECONDS_MAX).contains(ttl)) {
        let text = format!("ttl_seconds is {ttl}, expected 1 to {TTL_SECONDS_MAX}");
        return Err(Failure::field("ttl_seconds", text));
    }
    let state = state_for_write(request).await?;
    let accepting = services_accepting(&state, &set);
    let services = select(&request.principal, services, accepting.iter().copied())?;
    let fix = |service: &str| {
        format!("add `{set} = {{ keys = \"{set}\" }}` to [service.{service}.users]")
    };
    if services.is_empty() {
        let text = format!(
            "none of your services accepts the key set {set}: {}, or use --service",
            fix("NAME")
        );
        return Err(Failure::field("services", text));
    }
    let warnings = services
        .iter()
        .filter(|service| !accepting.contains(service))
        .map(|service| {
            format!("{service} does not accept the key set yet: {}", fix(service.as_str()))
        })
        .collect();

    let (key, created_at) = (generate()?, clock::now());
    let expires_at = ttl_seconds.map(|ttl| created_at.plus(ttl * 1000));
    let stored =
        ApiKey { set, name, hash: hash::key_hash(key.as_bytes()), claims, created_at, expires_at };
    let change = SecretChange1::CreateKey { services: services.clone(), key: stored };
    let revision = request.propose(change.into()).await?.revision()?;
    HandlerResponse::json(
        &CreateKeyResponse { key, services, expires_at, warnings, revision },
        revision,
    )
}

pub(super) async fn revoke(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let RevokeKeyRequest { set, name, services } = request.json()?;
    let state = state_for_write(request).await?;
    let id = (set.clone(), name.clone());
    let holders = || {
        let stored = state.secrets().iter();
        let own = stored.filter_map(|(service, entry)| Some((service, entry.api_key(&id)?.hash)));
        let of_peers = state.services_with_keys().flat_map(|service| {
            let keys = state.peer_keys(service).into_iter();
            let named = keys.filter(|key| (&key.set, &key.name) == (&id.0, &id.1));
            named.map(move |key| (service, key.hash))
        });
        BTreeSet::from_iter(own.chain(of_peers)).into_iter()
    };
    let services = select(&request.principal, services, holders().map(|(service, _)| service))?;
    if services.is_empty() {
        let text = format!("key set {set} has no key {name}: `mesh gateway key list` lists all");
        return Err(Failure::new(FailureKind::NotFound, "not_found", text));
    }
    // Another team may use the same names for a different key.
    let (revoked, mut kept): (Vec<_>, Vec<_>) =
        holders().partition(|(service, _)| services.contains(service));
    kept.retain(|(_, hash)| revoked.iter().any(|(_, revoked)| revoked == hash));
    let remaining = kept.into_iter().map(|(service, _)| service.clone()).collect();
    let change = SecretChange1::RevokeKey { services: services.clone(), set, name };
    let revision = request.propose(change.into()).await?.revision()?;
    HandlerResponse::json(&RevokeKeyResponse { services, remaining, revision }, revision)
}

/// Returns the `requested` services, or else those of `default` that `principal` may write.
fn select<'a>(
    principal: &Principal, requested: Vec<ServiceName>,
    default: impl Iterator<Item = &'a ServiceName>,
) -> Result<Vec<ServiceName>, Failure> {
    if requested.is_empty() {
        let writable = default.filter(|service| may_write(principal, service));
        return Ok(BTreeSet::from_iter(writable).into_iter().cloned().collect());
    }
    requested.iter().try_for_each(|service| check_scope(principal, service))?;
    Ok(BTreeSet::from_iter(requested).into_iter().collect())
}

fn services_accepting<'a>(state: &'a MeshState, set: &KeySetName) -> BTreeSet<&'a ServiceName> {
    let wanted = UserSource::Keys(set.clone());
    let accepts = |object: &&PolicyObject| {
        let PolicyObject::Options(table) = object else { return false };
        table.options.users.values().any(|source| *source == wanted)
    };
    state.policy_objects().filter(accepts).map(PolicyObject::service).collect()
}

fn check_claims(claims: &Claims) -> Result<(), Failure> {
    for (name, values) in claims {
        let is_invalid = |text: &String| text.is_empty() || text.contains(char::is_control);
        let fault = if name == "sub" {
            "is reserved for the key's name"
        } else if is_invalid(name) || values.is_empty() || values.iter().any(is_invalid) {
            "is empty or has a control character"
        } else {
            continue;
        };
        return Err(Failure::field("claims", format!("claim {:?} {fault}", excerpt(name))));
    }
    Ok(())
}

fn generate() -> Result<String, Failure> {
    let mut random = [0; KEY_RANDOM_BYTES];
    aws_lc_rs::rand::fill(&mut random).map_err(|error| Failure::internal(&error))?;
    Ok(format!("{API_KEY_PREFIX}{}", hex::encode(random)))
}
