//! Authenticates API requests by the client certificate of the connection or the bearer token of
//! the request.

use axum::http::HeaderValue;
use mesh_core::identity::{SpiffeId, Subject};
use mesh_core::name::OperatorName;
use mesh_core::state::{ClusterState, MeshState};
use mesh_core::time::UnixMillis;
use mesh_core::trust::{Permission, Principal, TokenGrant, permits};
use mesh_net::tls::{OFFLINE_GRACE_MS, PeerIdentity};
use mesh_net::token::{JoinToken, TokenKind};
use mesh_net::{clock, hash};

use super::error::{Failure, FailureKind};
use super::request::ApiRequest;
use super::{Peer, Server};
use crate::auth::tokens;

/// Returns the principal of a request. A token in `authorization` takes precedence over the
/// certificate.
///
/// # Errors
/// 401 for an invalid token, which never falls back to a weaker identity. 503 for any token while
/// this server has no state.
pub(super) fn authenticate(
    server: &Server, authorization: Option<&HeaderValue>, peer: Option<&Peer>,
) -> Result<Principal, Failure> {
    let (state, now) = (server.node.cluster_state(), clock::now());
    if let Some(value) = authorization {
        if state.mesh.is_none() {
            // A server that has just joined knows no tokens yet, but another server may.
            return Err(Failure::not_initialised());
        }
        let token = value.to_str().ok().and_then(parse_bearer);
        return token
            .and_then(|token| principal_from_token(&state, token, now))
            .ok_or_else(invalid_token);
    }
    let identity = peer.and_then(|peer| peer.identity.as_ref());
    // Identities that are recorded in the state are recognized by their key, so they can renew even
    // if their issuer was revoked. Services have no such record, so a service certificate from a
    // revoked issuer may be forged.
    let denied = |certificate: &PeerIdentity| match certificate.id.subject {
        Subject::Service { .. } => server.node.trust().is_revoked(certificate),
        Subject::Server { .. } | Subject::Node { .. } | Subject::Operator(_) | Subject::Ca(_) => {
            server.node.trust().is_named(&certificate.id, &certificate.key, &certificate.serial)
        }
    };
    let valid = identity.filter(|identity| !denied(identity));
    Ok(valid
        .map_or(Principal::Anonymous, |identity| principal_from_certificate(&state, identity, now)))
}

/// Authenticates and authorizes the caller again. Its token may have been deleted, or its
/// certificate revoked, while the body was being received or the request was waiting.
///
/// # Errors
/// The errors of `authenticate` and `access_denied`.
pub(super) fn reauthenticate(request: &ApiRequest) -> Result<Principal, Failure> {
    let principal =
        authenticate(&request.server, request.authorization.as_ref(), request.peer.as_ref())?;
    match permits(&principal, request.spec.permission) {
        true => Ok(principal),
        false => Err(access_denied(&principal, request.spec.permission)),
    }
}

/// The token of a `Bearer` value; the scheme is case-insensitive (RFC 9110 §11.1).
fn parse_bearer(value: &str) -> Option<&str> {
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
}

fn principal_from_token(state: &ClusterState, text: &str, now: UnixMillis) -> Option<Principal> {
    let presented: JoinToken = text.parse().ok()?;
    if presented.kind != TokenKind::Api {
        return None;
    }
    if let Some(session) = state.sso().session(&presented.id) {
        let is_valid = hash::equal(&session.secret.0, &presented.secret_hash().0);
        let principal = || Principal::Token { id: session.id.clone(), role: session.role.clone() };
        return (is_valid && now < session.expires_at).then(principal);
    }
    let record = state.tokens.get(&presented.id)?;
    if !tokens::is_valid(record, &presented.secret_hash(), now) {
        return None;
    }
    match &record.grant {
        TokenGrant::Api { role } => {
            Some(Principal::Token { id: record.id.clone(), role: role.clone() })
        }
        TokenGrant::JoinNode { .. } | TokenGrant::JoinServer { .. } => None,
    }
}

/// Returns the principal of a verified certificate. The certificate must belong to this mesh and
/// datacenter, and nodes and servers must be recorded with the same key.
pub(super) fn principal_from_certificate(
    state: &ClusterState, identity: &PeerIdentity, now: UnixMillis,
) -> Principal {
    let Some(mesh) = state.mesh.as_ref() else { return Principal::Anonymous };
    let SpiffeId { trust_domain, subject } = &identity.id;
    if *trust_domain != mesh.trust_domain {
        return Principal::Anonymous;
    }
    let expired = identity.expired || now > identity.not_after;
    match subject {
        Subject::Node { dc, node } if *dc == mesh.datacenter => {
            let known = state.nodes.get(node).filter(|known| known.key == identity.key);
            // A clock that was behind issues certificates that have long expired once it is right.
            let valid_until = known.map(|it| it.last_seen).max(Some(identity.not_after));
            let in_grace =
                state.certain_time(now).since(valid_until.unwrap_or_default()) <= OFFLINE_GRACE_MS;
            match (known.is_some(), expired) {
                (true, false) => Principal::Node(node.clone()),
                (true, true) if in_grace => Principal::ExpiredNode(node.clone()),
                (true, true) | (false, _) => Principal::Anonymous,
            }
        }
        Subject::Server { dc, server } if *dc == mesh.datacenter && !expired => {
            let known = state.servers.get(server).is_some_and(|known| known.key == identity.key);
            if known { Principal::Server(server.clone()) } else { Principal::Anonymous }
        }
        Subject::Service { dc, service } if *dc == mesh.datacenter && !expired => {
            Principal::Service(service.clone())
        }
        Subject::Operator(name) if !expired => principal_from_login(state, name, identity, now),
        Subject::Node { .. }
        | Subject::Operator(_)
        | Subject::Server { .. }
        | Subject::Service { .. }
        | Subject::Ca(_) => Principal::Anonymous,
    }
}

/// Returns the principal of an operator certificate. The certificate must have a login record,
/// which holds the operator's role.
fn principal_from_login(
    state: &MeshState, name: &OperatorName, identity: &PeerIdentity, now: UnixMillis,
) -> Principal {
    let login = state.logins.get(&identity.serial).filter(|login| {
        login.operator == *name && login.key == identity.key && now < login.expires_at
    });
    login.map_or(Principal::Anonymous, |login| {
        let (token, role) = (login.token.clone(), login.role.clone());
        Principal::Operator { name: name.clone(), token, role }
    })
}

/// Returns the error for a principal that lacks `permission`.
pub(super) fn access_denied(principal: &Principal, permission: Permission) -> Failure {
    match principal {
        Principal::Anonymous => {
            let text = "no valid certificate or token: pass a token from `mesh token create`, or use one to log in (`mesh auth login`)";
            Failure::new(FailureKind::Unauthenticated, "unauthenticated", text)
        }
        Principal::ExpiredNode(node) => {
            let text = format!("the certificate of node {node} has expired: renew it first");
            Failure::new(FailureKind::Forbidden, "certificate_expired", text)
        }
        Principal::Server(_)
        | Principal::Node(_)
        | Principal::Service(_)
        | Principal::Token { .. }
        | Principal::Operator { .. } => {
            let text = format!("{principal} lacks the permission {}", describe(permission));
            Failure::new(FailureKind::Forbidden, "forbidden", text)
        }
    }
}

fn describe(permission: Permission) -> &'static str {
    match permission {
        Permission::Public | Permission::Read => "to read the mesh's state",
        Permission::Metrics => "to read metrics",
        Permission::WritePolicy => "to change policy, which operators and admins have",
        Permission::Tokens => "to create tokens, which admins have",
        Permission::Admin => "of an admin",
        Permission::Node | Permission::Renew => "of an agent",
        Permission::Login => "to log in, which the tokens of operators and admins have",
        Permission::Tap => "to tap requests, which operators and admins have",
    }
}

/// Returns whether `peer` presented a node certificate that is on the deny list, as that of a
/// removed node is. A node that this server merely does not know yet is not.
pub(super) fn is_revoked_node(server: &Server, peer: Option<&Peer>) -> bool {
    peer.and_then(|peer| peer.identity.as_ref()).is_some_and(|identity| {
        matches!(identity.id.subject, Subject::Node { .. })
            && server.node.trust().is_named(&identity.id, &identity.key, &identity.serial)
    })
}

fn invalid_token() -> Failure {
    let text =
        "the token is unknown, expired or not for the API: sign in again, or ask for a new one";
    Failure::new(FailureKind::Unauthenticated, "token_invalid", text)
}
