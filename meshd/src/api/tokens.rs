//! Handlers that create, list and delete tokens. Listings never include secrets.

use std::collections::BTreeMap;

use mesh_core::api::{
    CreateTokenRequest, CreateTokenResponse, Extended, TokenExtras, TokenInfo, TokenPurpose,
};
use mesh_core::audit::AuditScope;
use mesh_core::command::CommandKind;
use mesh_core::limits::TOKEN_SECONDS_MAX;
use mesh_core::sso::Credential;
use mesh_core::state::MeshState;
use mesh_core::trust::TokenGrant;

use super::HandlerResponse;
use super::error::Failure;
use super::nodes::{check_text, write};
use super::owners::{self, Excess};
use super::read::mesh;
use super::request::ApiRequest;
use crate::auth::tokens::{self, NewToken};

const NOTE_BYTES_MAX: usize = 256;

pub(super) async fn create(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let CreateTokenRequest { purpose, ttl_seconds, note } = request.json()?;
    check_text("note", &note, NOTE_BYTES_MAX)?;
    if !(1..=TOKEN_SECONDS_MAX).contains(&ttl_seconds) {
        let text = format!("ttl_seconds is {ttl_seconds}, expected 1 to {TOKEN_SECONDS_MAX}");
        return Err(Failure::field("ttl_seconds", text));
    }
    let is_node = matches!(purpose, TokenPurpose::Node { .. });
    let excess = if is_node { Excess::Shorten } else { Excess::Refuse };
    let validity = owners::validity(request, ttl_seconds, excess)?;
    let state = request.server.node.state();
    let root = &mesh(&state)?.ca.root;
    let created = tokens::create(grant(purpose), validity, note, root);
    let NewToken { record, bearer } = created.map_err(|error| Failure::internal(&error))?;
    let (id, expires_at) = (record.id.clone(), record.expires_at);
    let kind = CommandKind::CreateToken1(record);
    let revision = request.propose(kind).await?.revision()?;
    owners::confirm(request, Credential::Token(id.clone())).await?;
    let token = bearer.to_text().to_string();
    HandlerResponse::json(&CreateTokenResponse { id, token, expires_at, revision }, revision)
}

pub(super) async fn delete(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = request.server.node.cluster_state();
    write(request, super::groups::token_deletion(&state, request.name()?)).await
}

pub(super) fn list(state: &MeshState, level: u32) -> Vec<Extended<TokenInfo, Option<TokenExtras>>> {
    let logs = AuditScope::ALL.into_iter().filter_map(|scope| state.audit_log(scope));
    let creations =
        logs.flat_map(|log| log.entries.values()).filter(|it| it.what == "create_token");
    let creators = BTreeMap::from_iter(creations.map(|it| (it.target.as_str(), &it.by)));
    let extend = |info: TokenInfo| {
        let mut extras = TokenExtras::default();
        extras.created_by = creators.get(info.id.as_str()).map(ToString::to_string);
        Extended::for_level(level, info, || extras)
    };
    state
        .tokens
        .values()
        .map(|token| TokenInfo {
            id: token.id.clone(),
            purpose: purpose(token.grant.clone()),
            made_at: token.made_at,
            expires_at: token.expires_at,
            used_at: token.used.as_ref().map(|used| used.at),
            note: token.note.clone(),
        })
        .map(extend)
        .collect()
}

fn grant(purpose: TokenPurpose) -> TokenGrant {
    match purpose {
        TokenPurpose::Node { name, policy } => TokenGrant::JoinNode { node: name, policy },
        TokenPurpose::Server { name } => TokenGrant::JoinServer { server: name },
        TokenPurpose::Api { role } => TokenGrant::Api { role },
    }
}

fn purpose(grant: TokenGrant) -> TokenPurpose {
    match grant {
        TokenGrant::JoinNode { node, policy } => TokenPurpose::Node { name: node, policy },
        TokenGrant::JoinServer { server } => TokenPurpose::Server { name: server },
        TokenGrant::Api { role } => TokenPurpose::Api { role },
    }
}
