//! Handlers for node and service certificates: enrollment with a join token, renewal and issuance.
//!
//! A certificate request only supplies a public key and proof of possession. The identity in the
//! certificate comes from the state.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::{
    EnrolCheckRequest, EnrolRequest, EnrolResponse, IssueRequest, LeafResponse, Ready, RenewRequest,
};
use mesh_core::catalog::KeyHash;
use mesh_core::command::{CommandKind, EnrolNode1, Outcome, Rejected};
use mesh_core::identity::{CaRole, SpiffeId};
use mesh_core::name::{NodeName, ServiceName, TokenId};
use mesh_core::revision::Revision;
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;
use mesh_core::trust::{Principal, TokenGrant};
use mesh_net::clock;
use mesh_raft::ProposeError;
use tokio::time::timeout;

use super::HandlerResponse;
use super::error::{Failure, FailureKind};
use super::nodes::{calling_node, check_address};
use super::read::mesh;
use super::request::ApiRequest;
use crate::auth::tokens;
use crate::ca::{CsrKey, LEAF_LIFETIME, Leaf};
use crate::credentials::roots_pem;

const ENROL_FRESH_MAX: Duration = Duration::from_secs(5);

pub(super) async fn enrol(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let EnrolRequest { token, secret, node, address, port, csr_pem } = request.json()?;
    check_address(address, port)?;
    let key = CsrKey::from_pem(&csr_pem)?;
    check_clock(request)?;
    let by_secret = |secret| {
        let (token, node, key) = (token.clone(), node.clone(), key.hash());
        CommandKind::EnrolNode1(EnrolNode1 { token, secret, node, key, address, port })
    };
    let revision = use_token(request, &token, &secret, by_secret).await?.revision()?;
    catch_up(request, revision).await;
    let state = request.server.node.state();
    let id = state.node_id(&node).ok_or_else(Failure::not_initialised)?;
    // Rate-limit this, because the holder of a used token can request a certificate any number of
    // times.
    request.server.attempt_limits.take_issue(&format!("node {node}"), 0)?;
    let leaf = sign(request, &state, &id, &key)?;
    let mesh = mesh(&state)?;
    tracing::info!(%node, serial = leaf.serial, "a node enrolled");
    let response = EnrolResponse {
        chain_pem: leaf.pem(),
        roots_pem: roots_pem(&state),
        trust_domain: mesh.trust_domain.clone(),
        datacenter: mesh.datacenter.clone(),
        servers: state.servers.values().map(|record| record.api_address.clone()).collect(),
        revision,
    };
    HandlerResponse::json(&response, revision)
}

/// Responds as an enrollment with a new key would, but changes nothing.
pub(super) async fn check(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let EnrolCheckRequest { token, secret, node } = request.json()?;
    check_token(request, &token, &secret).await?;
    // A lagging server may still have a node of this name that was just removed.
    request.server.node.linearizable(ENROL_FRESH_MAX).await?;
    let state = request.server.node.state();
    check_enrollment(&state, &token, &node, clock::now())?;
    HandlerResponse::json(&Ready { ready: true, reason: None }, state.revision)
}

/// Checks that the token `id`, whose secret was verified, can enroll a new node named `name`.
fn check_enrollment(
    state: &MeshState, id: &TokenId, name: &NodeName, now: UnixMillis,
) -> Result<(), Rejected> {
    let token = state.tokens.get(id).ok_or(Rejected::TokenInvalid)?;
    if let Some(used) = &token.used {
        return Err(Rejected::TokenUsed(used.at));
    }
    if token.expires_at <= now {
        return Err(Rejected::TokenExpired(token.expires_at));
    }
    let wrong_scope = |expected| Rejected::TokenScope { expected, found: format!("node {name}") };
    match &token.grant {
        TokenGrant::JoinNode { node: Some(node), .. } if node != name => {
            Err(wrong_scope(format!("node {node}")))
        }
        TokenGrant::JoinNode { .. } if state.nodes.contains_key(name) => {
            Err(Rejected::Exists { what: "node".to_owned(), name: name.to_string() })
        }
        TokenGrant::JoinNode { .. } => Ok(()),
        TokenGrant::JoinServer { .. } | TokenGrant::Api { .. } => {
            Err(wrong_scope("something else".to_owned()))
        }
    }
}

pub(super) fn renew(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let RenewRequest { csr_pem } = request.json()?;
    let node = match &request.principal {
        Principal::Node(node) | Principal::ExpiredNode(node) => node,
        Principal::Anonymous
        | Principal::Server(_)
        | Principal::Service(_)
        | Principal::Token { .. }
        | Principal::Operator { .. } => {
            let text = format!("{} has no node certificate to renew", request.principal);
            return Err(Failure::new(FailureKind::Forbidden, "forbidden", text));
        }
    };
    let key = CsrKey::from_pem(&csr_pem)?;
    let state = request.server.node.state();
    let node_record = state.nodes.get(node).ok_or_else(|| Failure::not_found("node", node))?;
    if node_record.key != key.hash() {
        let text = format!("the key differs from the one that node {node} enrolled with");
        return Err(Failure::field("csr_pem", text));
    }
    request
        .server
        .attempt_limits
        .take_issue(&format!("node {node}"), renewal_allowance(request, &state, node))?;
    let id = state.node_id(node).ok_or_else(Failure::not_initialised)?;
    let leaf = sign(request, &state, &id, &key)?;
    tracing::info!(%node, serial = leaf.serial, "a node renewed its certificate");
    leaf_response(&state, &leaf)
}

pub(super) async fn issue(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let IssueRequest { service, csr_pem } = request.json()?;
    let (node, state) = calling_host(request, &service).await?;
    let key = CsrKey::from_pem(&csr_pem)?;
    request
        .server
        .attempt_limits
        .take_issue(&format!("node {node}"), renewal_allowance(request, &state, &node))?;
    let id = state.service_id(&service).ok_or_else(Failure::not_initialised)?;
    let leaf = sign_for_holder(request, &state, Some(&caller_key(request)?), (&id, &key))?;
    tracing::info!(%node, %service, serial = leaf.serial, "issued a certificate");
    leaf_response(&state, &leaf)
}

/// Returns the calling node and the latest state, if that node may have the identity of `service`.
pub(super) async fn calling_host(
    request: &ApiRequest, service: &ServiceName,
) -> Result<(NodeName, Arc<MeshState>), Failure> {
    let node = calling_node(request)?;
    // Use the latest state. A partitioned server must not certify something that has since been
    // removed, and a lagging server must not reject something that was just registered.
    request.server.node.linearizable(ENROL_FRESH_MAX).await?;
    let state = request.server.node.state();
    let node_record = state.nodes.get(&node).ok_or_else(|| Failure::not_found("node", &node))?;
    if node_record.key != caller_key(request)? {
        let text = format!("node {node} is not enrolled with the key of this certificate");
        return Err(Failure::new(FailureKind::Forbidden, "forbidden", text));
    }
    let hosts_service =
        state.services.get(service).is_some_and(|of| of.instances.contains_key(&node));
    if !hosts_service {
        let text = format!("node {node} has registered no instance of service {service}");
        return Err(Failure::new(FailureKind::Forbidden, "not_registered", text));
    }
    if !node_record.policy.allows(service) {
        let text = format!("the node policy of {node} does not allow service {service}");
        return Err(Failure::new(FailureKind::Forbidden, "node_policy", text));
    }
    Ok((node, state))
}

/// Rejects a client that does not present the secret of token `id`. Expiry, use count and scope are
/// checked when the token is used.
pub(super) async fn check_token(
    request: &ApiRequest, id: &TokenId, secret: &str,
) -> Result<(), Failure> {
    let (node, limits, address) =
        (&request.server.node, &request.server.attempt_limits, request.address());
    let secret = tokens::secret_hash(secret);
    let is_valid = || secret.is_some_and(|s| tokens::is_secret_of(&node.state(), id, &s));
    if is_valid() {
        return limits.check_not_locked_out(address);
    }
    limits.take_guess(address)?;
    // A token that was just created may not have reached this server yet.
    node.linearizable(ENROL_FRESH_MAX).await?;
    match is_valid() {
        true => {
            limits.refund_guess(address);
            Ok(())
        }
        false => Err(Rejected::TokenInvalid.into()),
    }
}

/// Consumes the join token `id` with the command that `kind` builds from the hash of the presented
/// secret. A rejected token or a malformed secret counts as a failed attempt.
pub(super) async fn use_token(
    request: &ApiRequest, id: &TokenId, secret: &str, kind: impl FnOnce(KeyHash) -> CommandKind,
) -> Result<Outcome, Failure> {
    let (limits, address) = (&request.server.attempt_limits, request.address());
    let Some(secret) = tokens::secret_hash(secret) else {
        limits.take_guess(address)?;
        return Err(Rejected::TokenInvalid.into());
    };
    let is_valid = tokens::is_secret_of(&request.server.node.state(), id, &secret);
    match is_valid {
        true => limits.check_not_locked_out(address)?,
        false => limits.take_guess(address)?,
    }
    let outcome = request.propose_by(Principal::Anonymous, kind(secret)).await;
    let refused = matches!(
        &outcome,
        Err(ProposeError::Rejected(
            Rejected::TokenInvalid
                | Rejected::TokenExpired(_)
                | Rejected::TokenUsed(_)
                | Rejected::TokenScope { .. },
        ))
    );
    match (is_valid, refused) {
        // Count the failure afterwards. If the limit is already reached, the client is locked out
        // anyway.
        (true, true) => drop(limits.take_guess(address)),
        (false, false) => limits.refund_guess(address),
        (true, false) | (false, true) => {}
    }
    Ok(outcome?)
}

/// Waits until this server, which may be a follower, has applied `revision`, because the client
/// that it just admitted will be back shortly. A timeout is not reported here; later requests
/// reveal it.
pub(super) async fn catch_up(request: &ApiRequest, revision: Revision) {
    let mut changed = request.server.node.changed();
    // Cancel safe. A timeout or a shutdown shows up in later requests.
    let _ = timeout(ENROL_FRESH_MAX, changed.wait_for(|now| *now >= revision)).await;
}

/// Returns how many extra certificates `node` may request per minute for its instances: one per
/// instance at startup, plus renewals, which start after a quarter of the lifetime if the lifetime
/// is short.
fn renewal_allowance(request: &ApiRequest, state: &MeshState, node: &NodeName) -> usize {
    let lifetime = request.server.leaf_ttl.as_secs().max(1);
    let per_instance = 1 + usize::try_from(240_u64.div_ceil(lifetime)).unwrap_or(usize::MAX);
    state.instances_on(node).count().saturating_mul(per_instance)
}

/// Returns the key of the caller's certificate.
fn caller_key(request: &ApiRequest) -> Result<KeyHash, Failure> {
    let identity = request.peer.as_ref().and_then(|peer| peer.identity.as_ref());
    identity.map(|identity| identity.key).ok_or_else(|| {
        Failure::new(FailureKind::Unauthenticated, "unauthenticated", "no certificate")
    })
}

/// Refuses to sign while this host's clock is skewed, because peers would see the certificate as
/// not yet valid or as expired.
pub(super) fn check_clock(request: &ApiRequest) -> Result<(), Failure> {
    let Some(skew_ms) = request.server.clock_skew.excessive_ms() else { return Ok(()) };
    let (seconds, direction) =
        (skew_ms.unsigned_abs() / 1000, if skew_ms > 0 { "ahead" } else { "behind" });
    let text = format!(
        "the clock of server {} is {seconds} s {direction}, so it issues no certificates: correct the clock, and use another server in the meantime",
        request.server.node.name()
    );
    Err(Failure::new(FailureKind::Unavailable, "clock_off", text))
}

/// Signs a leaf certificate for `id` and `key`.
pub(super) fn sign(
    request: &ApiRequest, state: &MeshState, id: &SpiffeId, key: &CsrKey,
) -> Result<Leaf, Failure> {
    let holder = (id.issuer_role() == Some(CaRole::Node)).then(|| key.hash());
    sign_for_holder(request, state, holder.as_ref(), (id, key))
}

/// Signs a leaf certificate for an identity on the node that enrolled with the key `holder`.
fn sign_for_holder(
    request: &ApiRequest, state: &MeshState, holder: Option<&KeyHash>,
    (id, key): (&SpiffeId, &CsrKey),
) -> Result<Leaf, Failure> {
    check_clock(request)?;
    let issuer = request.server.credentials.issuer(state)?;
    let role = id.issuer_role();
    // A joining server may be started much later, and checks its own certificate only occasionally.
    let lifetime =
        if role == Some(CaRole::Server) { LEAF_LIFETIME } else { request.server.leaf_ttl };
    let options = id.as_service().and_then(|(_, service)| state.options(service));
    let dns_names = options.map_or(&[][..], |table| &table.options.dns_names);
    let leaf = issuer.issue_named(holder, id, dns_names, key, (lifetime, clock::now()))?;
    if let Some(role) = role {
        request.server.metrics.issued(role);
    }
    Ok(leaf)
}

pub(super) fn leaf_response(state: &MeshState, leaf: &Leaf) -> Result<HandlerResponse, Failure> {
    let response = LeafResponse {
        id: leaf.id.clone(),
        chain_pem: leaf.pem(),
        roots_pem: roots_pem(state),
        expires_at: leaf.not_after,
    };
    HandlerResponse::json(&response, state.revision)
}
