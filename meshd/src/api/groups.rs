//! Handlers that manage host groups.

use std::sync::Arc;

use mesh_core::api::{
    CreateTokenResponse, GroupDrainRequest, GroupHost, GroupHostState, GroupInfo, GroupTokenInfo,
    GroupTokenRequest, UnblockHostRequest,
};
use mesh_core::catalog::{Liveness, Node};
use mesh_core::command::{CommandKind, DrainNode1, GroupChange1};
use mesh_core::group::{GROUP_TOKEN_PREFIX, GroupSettings, GroupToken, HostGroup, SCALE_IN_REASON};
use mesh_core::limits::TOKEN_SECONDS_MAX;
use mesh_core::name::{GroupName, TokenId};
use mesh_core::sso::Credential;
use mesh_core::state::ClusterState;
use mesh_core::trust::{Permission, Role, TokenGrant, permits};
use mesh_net::token::TokenKind;
use mesh_net::{clock, hash};

use super::HandlerResponse;
use super::error::Failure;
use super::node_lifecycle::NODES_FRESH_MAX;
use super::nodes::write;
use super::owners::{self, Excess};
use super::read::mesh;
use super::request::ApiRequest;
use crate::auth::tokens::{self, NewToken};

/// Lists the groups from this server's state, so that it also works without a leader.
pub(super) fn list(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = request.server.node.cluster_state();
    let groups = state.groups().0.keys().map(|name| describe(request, &state, name));
    HandlerResponse::json(&groups.collect::<Result<Vec<_>, _>>()?, state.revision)
}

pub(super) async fn get(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    request.server.node.linearizable(NODES_FRESH_MAX).await?;
    let state = request.server.node.cluster_state();
    HandlerResponse::json(&describe(request, &state, &request.name()?)?, state.revision)
}

pub(super) async fn set(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (name, settings): (GroupName, GroupSettings) = (request.name()?, request.json()?);
    settings.check(&name).map_err(|text| Failure::field("settings", text))?;
    let current = find(&request.server.node.cluster_state(), &name).ok();
    let is_new_rule = current.is_none_or(|group| group.settings.jwt != settings.jwt);
    if let Some(rule) = settings.jwt.as_ref().filter(|_| is_new_rule) {
        let checked = request.server.providers.verifier.check_keys(rule, clock::now()).await;
        checked.map_err(|text| {
            Failure::field("jwt", format!("cannot get the issuer's keys: {text}"))
        })?;
    }
    change(request, GroupChange1::Set(settings)).await
}

pub(super) async fn delete(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    change(request, GroupChange1::Delete).await
}

pub(super) async fn unblock(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let UnblockHostRequest { node } = request.json()?;
    change(request, GroupChange1::Unblock(node)).await
}

pub(super) async fn drain(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let GroupDrainRequest { node, drained } = request.json()?;
    let reason = drained.then(|| SCALE_IN_REASON.to_owned());
    change(request, GroupChange1::Drain(DrainNode1 { node, reason })).await
}

pub(super) async fn create_token(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let GroupTokenRequest { ttl_seconds, uses, scaler } = request.json()?;
    let name: GroupName = request.name()?;
    if !(1..=TOKEN_SECONDS_MAX).contains(&ttl_seconds) {
        let text = format!("ttl_seconds is {ttl_seconds}, expected 1 to {TOKEN_SECONDS_MAX}");
        return Err(Failure::field("ttl_seconds", text));
    }
    if uses == Some(0) || (scaler && uses.is_some()) {
        return Err(Failure::field("uses", "uses must be at least 1, and is only for join tokens"));
    }
    let state = request.server.node.state();
    let validity = owners::validity(request, ttl_seconds, Excess::Refuse)?;
    let (grant, note) = (TokenGrant::Api { role: Role::Viewer }, format!("scaler of group {name}"));
    let created = tokens::create(grant, validity, note, &mesh(&state)?.ca.root);
    let NewToken { record, mut bearer } = created.map_err(|error| Failure::internal(&error))?;
    let (secret, expires_at) = (record.secret, record.expires_at);
    let change = if scaler {
        GroupChange1::CreateScaler(record)
    } else {
        let id = format!("{GROUP_TOKEN_PREFIX}{}", record.id).parse::<TokenId>();
        bearer.id = id.map_err(|error| Failure::internal(&error))?;
        bearer.kind = TokenKind::JoinNode;
        let token = GroupToken { secret, uses, used: 0, expires_at, revoked_with: None };
        GroupChange1::CreateToken(bearer.id.clone(), token)
    };
    let revision = request.propose(change.of(name)).await?.revision()?;
    owners::confirm(request, Credential::Token(bearer.id.clone())).await?;
    let (id, token) = (bearer.id.clone(), bearer.to_text().to_string());
    HandlerResponse::json(&CreateTokenResponse { id, token, expires_at, revision }, revision)
}

/// Returns the command that deletes the token `id`, which may belong to a group.
pub(super) fn token_deletion(state: &ClusterState, id: TokenId) -> CommandKind {
    match state.groups().0.iter().find(|(_, group)| group.tokens.contains_key(&id)) {
        Some((name, _)) => GroupChange1::DeleteToken(id).of(name.clone()),
        None => CommandKind::DeleteToken1(id),
    }
}

pub(super) fn find(state: &ClusterState, name: &GroupName) -> Result<Arc<HostGroup>, Failure> {
    state.groups().0.get(name).cloned().ok_or_else(|| Failure::not_found("host group", name))
}

async fn change(request: &ApiRequest, change: GroupChange1) -> Result<HandlerResponse, Failure> {
    write(request, change.of(request.name()?)).await
}

fn describe(
    request: &ApiRequest, state: &ClusterState, name: &GroupName,
) -> Result<GroupInfo, Failure> {
    let group = find(state, name)?;
    let members = group.members.iter().filter(|(name, _)| !group.blocked.contains_key(*name));
    let hosts = members.chain(&group.blocked).map(|(name, member)| {
        let node = state.nodes.get(name);
        let state = match group.blocked.contains_key(name) {
            true => GroupHostState::Blocked,
            false => node.map_or(GroupHostState::Joining, |node| host_state(node)),
        };
        let (address, proof) = (node.map(|node| node.address), member.proof.clone());
        GroupHost { node: name.clone(), state, address, proof, joined_at: member.admitted_at }
    });
    let tokens = group.tokens.iter().filter(|_| permits(&request.principal, Permission::Admin));
    let tokens = tokens.map(|(id, token)| {
        let GroupToken { secret: _, uses, used, expires_at, revoked_with } = token.clone();
        GroupTokenInfo { id: id.clone(), uses, used, expires_at, revoked_with }
    });
    let (hosts, tokens) = (hosts.collect(), tokens.collect());
    let ca_pin = hash::key_hash(&mesh(state)?.ca.root.0);
    Ok(GroupInfo { name: name.clone(), settings: group.settings.clone(), ca_pin, hosts, tokens })
}

fn host_state(node: &Node) -> GroupHostState {
    match (node.liveness, node.drained.as_deref()) {
        (Liveness::Gone, _) => GroupHostState::Vanished,
        (Liveness::Suspect, _) => GroupHostState::Suspect,
        (Liveness::Alive, None) => GroupHostState::Alive,
        (Liveness::Alive, Some(SCALE_IN_REASON)) => GroupHostState::Leaving,
        (Liveness::Alive, Some(_)) => GroupHostState::Drained,
    }
}
