//! Describes the tokens that wrote the retained policy versions.
//!
//! Readers may not list tokens, but the audit log already shows them each token's role and note.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::trust::{Role, Token, TokenGrant};

use super::HandlerResponse;
use super::error::Failure;
use super::request::ApiRequest;

/// Maps each author such as `token:hxaas25cbw2n` to a description, if the token still exists.
pub(super) fn list(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = request.server.node.state();
    let authors: BTreeSet<&str> = state.policy.versions.values().map(|v| v.by.as_str()).collect();
    let described: BTreeMap<String, &str> = state
        .tokens
        .values()
        .map(|token| (format!("token:{}", token.id), describe(token)))
        .filter(|(author, _)| authors.contains(author.as_str()))
        .collect();
    HandlerResponse::json(&described, state.revision)
}

/// Returns the token's note, or its role if it has none.
pub(super) fn describe(token: &Token) -> &str {
    match &token.grant {
        _ if !token.note.is_empty() => token.note.as_str(),
        TokenGrant::Api { role: Role::Admin } => "admin",
        TokenGrant::Api { role: Role::Operator { .. } } => "operator",
        TokenGrant::Api { role: Role::Viewer | Role::Metrics }
        | TokenGrant::JoinNode { .. }
        | TokenGrant::JoinServer { .. } => "token",
    }
}
