//! State transitions for tokens, server enrollment and the deny list.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;

use super::MeshState;
use super::apply::{at_most, not_found};
use crate::catalog::KeyHash;
use crate::command::{EnrolServer1, Outcome, Rejected, ReplaceServer1, ServerRecord};
use crate::identity::SpiffeId;
use crate::limits;
use crate::name::{ServerName, TokenId};
use crate::time::{ClockDoubt, UnixMillis};
use crate::trust::{Revocation, Revoked, Token, TokenGrant, TokenUse, serial_prefix, serials_of};

impl MeshState {
    pub(super) fn create_token(
        &mut self, token: &Token, at: UnixMillis, doubt: ClockDoubt,
    ) -> Result<(), Rejected> {
        if self.tokens.contains_key(&token.id) {
            let (what, name) = ("token".to_owned(), token.id.to_string());
            return Err(Rejected::Exists { what, name });
        }
        self.remove_expired_tokens(at, doubt);
        at_most("number of tokens", self.tokens.len() + 1, limits::TOKENS_MAX)?;
        check_token_lifetime(token, at)?;
        self.tokens.insert(token.id.clone(), Arc::new(token.clone()));
        Ok(())
    }

    pub(super) fn delete_token(&mut self, id: &TokenId) -> Result<(), Rejected> {
        self.tokens.remove(id).ok_or_else(|| not_found("token", id))?;
        self.end_logins_of(id);
        Ok(())
    }

    /// Drops tokens that expired more than a day ago. They are kept until then so that errors can
    /// report the expiry.
    fn remove_expired_tokens(&mut self, now: UnixMillis, doubt: ClockDoubt) {
        const KEPT_MS: u64 = 24 * 3600 * 1000;
        let is_expired =
            |token: &Token| doubt.certain_for(token.made_at, now) > token.expires_at.plus(KEPT_MS);
        let expired: Vec<_> =
            self.tokens.iter().filter(|(_, t)| is_expired(t)).map(|(id, _)| id.clone()).collect();
        for id in &expired {
            self.tokens.remove(id);
        }
    }

    /// Consumes the single-use token `id` for `key`. The same key may retry, so that a lost
    /// response does not waste the token. In that case the caller must check that the enrolled node
    /// or server still exists.
    pub(super) fn use_token(
        &mut self, id: &TokenId, secret: &KeyHash, key: &KeyHash, at: UnixMillis,
    ) -> Result<ConsumedToken, Rejected> {
        let token = self.tokens.get_mut(id).ok_or(Rejected::TokenInvalid)?;
        if token.secret != *secret {
            return Err(Rejected::TokenInvalid);
        }
        match &token.used {
            Some(used) if used.key != *key => return Err(Rejected::TokenUsed(used.at)),
            Some(used) => {
                return Ok(ConsumedToken {
                    grant: token.grant.clone(),
                    used_before: Some(used.at),
                });
            }
            None => {}
        }
        if token.expires_at <= at {
            return Err(Rejected::TokenExpired(token.expires_at));
        }
        Arc::make_mut(token).used = Some(TokenUse { at, key: *key });
        Ok(ConsumedToken { grant: token.grant.clone(), used_before: None })
    }

    /// Returns the tokens after restoring `backup`. A restore undoes neither the use nor the
    /// deletion of a token.
    pub(super) fn tokens_after_restore(&self, backup: &Self) -> OrdMap<TokenId, Arc<Token>> {
        if self.is_same_mesh(backup) {
            // For the same mesh, any token that only the backup has was deleted or has expired.
            return self.tokens.clone();
        }
        self.tokens.clone().union(backup.tokens.clone())
    }

    pub(super) fn enrol_server(
        &mut self, enrol: &EnrolServer1, at: UnixMillis,
    ) -> Result<Outcome, Rejected> {
        let consumed = self.use_token(&enrol.token, &enrol.secret, &enrol.key, at)?;
        let TokenGrant::JoinServer { server } = consumed.grant else {
            return Err(wrong_scope("something else", format!("server {}", enrol.name)));
        };
        if let Some(server) = server.filter(|server| *server != enrol.name) {
            return Err(wrong_scope(format!("server {server}"), format!("server {}", enrol.name)));
        }
        let id = self.server_id(&enrol.name);
        let subject = format!("server {}", enrol.name);
        if let Some(existing) = self.servers.get(&enrol.name) {
            if existing.key != enrol.key {
                let (what, name) = ("server".to_owned(), enrol.name.to_string());
                return Err(Rejected::Exists { what, name });
            }
            self.reject_if_revoked(&enrol.key, id.as_ref(), &subject)?;
            return Ok(Outcome::Server { revision: self.revision, id: existing.id });
        }
        if let Some(at) = consumed.used_before {
            return Err(Rejected::TokenUsed(at));
        }
        self.add_server(enrol)
    }

    /// Replaces a server. This requires a token for exactly that name; a token for any server
    /// cannot take over a name in use. A retry finds the new server already enrolled, as with a
    /// normal enrollment.
    pub(super) fn replace_server(
        &mut self, replace: &ReplaceServer1, at: UnixMillis,
    ) -> Result<Outcome, Rejected> {
        let ReplaceServer1 { enrol, replaces } = replace;
        let existing = self.servers.get(&enrol.name).cloned();
        let existing = existing.filter(|existing| existing.key != enrol.key);
        let Some(existing) = existing else { return self.enrol_server(enrol, at) };
        let consumed = self.use_token(&enrol.token, &enrol.secret, &enrol.key, at)?;
        let subject = format!("server {}, which already exists", enrol.name);
        match consumed.grant {
            TokenGrant::JoinServer { server: Some(server) } if server == enrol.name => {}
            TokenGrant::JoinServer { server } => {
                let any = || "a server with a new name".to_owned();
                return Err(wrong_scope(
                    server.map_or_else(any, |name| format!("server {name}")),
                    subject,
                ));
            }
            TokenGrant::JoinNode { .. } | TokenGrant::Api { .. } => {
                return Err(wrong_scope("something else", subject));
            }
        }
        if let Some(at) = consumed.used_before {
            return Err(Rejected::TokenUsed(at));
        }
        if existing.id != *replaces {
            let (what, name) = ("server".to_owned(), enrol.name.to_string());
            return Err(Rejected::Exists { what, name });
        }
        self.revoke(&Revocation {
            what: Revoked::Key(existing.key),
            at: self.clock,
            reason: format!("server {} with id {} was replaced", existing.name, existing.id),
        })?;
        self.add_server(enrol)
    }

    /// Assigns an ID to a server and records it.
    fn add_server(&mut self, enrol: &EnrolServer1) -> Result<Outcome, Rejected> {
        let (id, found) = (self.server_id(&enrol.name), format!("server {}", enrol.name));
        // A joining server receives the key-encryption key.
        self.reject_if_revoked(&enrol.key, id.as_ref(), &found)?;
        if enrol.feature_level < self.feature_level {
            // The server could not decode the log.
            let (now, found) = (self.feature_level, enrol.feature_level);
            return Err(Rejected::FeatureLevel { now, found });
        }
        self.server_id_last += 1;
        let id = self.server_id_last;
        let record = ServerRecord {
            name: enrol.name.clone(),
            id,
            api_address: enrol.api_address.clone(),
            raft_address: enrol.raft_address.clone(),
            key: enrol.key,
            feature_level: enrol.feature_level,
        };
        self.servers.insert(enrol.name.clone(), Arc::new(record));
        Ok(Outcome::Server { revision: self.revision, id })
    }

    pub(super) fn remove_server(&mut self, name: &ServerName) -> Result<(), Rejected> {
        let server = self.servers.remove(name).ok_or_else(|| not_found("server", name))?;
        // The server's certificate outlives its membership, so revoke its key, as for a removed
        // node.
        self.revoke(&Revocation {
            what: Revoked::Key(server.key),
            at: self.clock,
            reason: format!("server {name} was removed"),
        })
    }

    pub(super) fn revoke(&mut self, revocation: &Revocation) -> Result<(), Rejected> {
        if self.revoked.iter().any(|existing| existing.what == revocation.what) {
            return Ok(());
        }
        if self.revoked.len() >= limits::REVOCATIONS_MAX {
            self.drop_stale_revocations(ClockDoubt::default());
        }
        at_most("number of revocations", self.revoked.len() + 1, limits::REVOCATIONS_MAX)?;
        self.deny(revocation.clone());
        Ok(())
    }

    /// Adds to the deny list, ignoring its size limit.
    pub(super) fn deny(&mut self, revocation: Revocation) {
        self.revoked.insert(revocation);
        self.trust_modified = self.revision;
    }

    /// Drops revoked keys and serials whose certificates can no longer be used.
    ///
    /// A leaf is valid for a day and can be renewed for 90 more, except by a removed node. Entries
    /// for removed nodes therefore last only a day, which suits autoscaled fleets. Identities are
    /// never dropped, because new certificates can be issued for them.
    pub(super) fn drop_stale_revocations(&mut self, doubt: ClockDoubt) {
        const KEPT_MS: u64 = 120 * 24 * 3600 * 1000;
        let enrolled_serials: BTreeSet<_> =
            self.nodes.values().map(|node| serials_of(&node.key)).collect();
        let removed_node_serials: BTreeSet<_> =
            self.revoked.iter().filter_map(removed_serials).collect();
        let retention_ms = |what: &Revoked| match what {
            Revoked::Identity(_) => u64::MAX,
            Revoked::Key(key) => {
                let serials = serials_of(key);
                let gone = removed_node_serials.contains(serials.as_str())
                    && !enrolled_serials.contains(&serials);
                if gone { limits::FORGET_LEAST_MS } else { KEPT_MS }
            }
            Revoked::Serial(serial) => {
                let gone = removed_node_serials.contains(serial.as_str())
                    && !enrolled_serials.contains(serial);
                if gone { limits::FORGET_LEAST_MS } else { KEPT_MS }
            }
        };
        let is_kept = |revocation: &&Revocation| {
            doubt.age(revocation.at, self.clock) <= retention_ms(&revocation.what)
        };
        self.revoked = self.revoked.iter().filter(is_kept).cloned().collect();
    }

    /// Rejects an enrollment whose key or identity is on the deny list.
    pub(super) fn reject_if_revoked(
        &self, key: &KeyHash, id: Option<&SpiffeId>, subject: &str,
    ) -> Result<(), Rejected> {
        let denied = self.revoked.iter().find_map(|denied| match &denied.what {
            Revoked::Key(denied) => (denied == key).then_some("key"),
            Revoked::Identity(denied) => (Some(denied) == id).then_some("identity"),
            Revoked::Serial(_) => None,
        });
        match denied {
            Some(what) => {
                Err(Rejected::Forbidden { by: format!("{subject}, whose {what} is denied,") })
            }
            None => Ok(()),
        }
    }

    fn server_id(&self, server: &ServerName) -> Option<SpiffeId> {
        let mesh = self.mesh.as_ref()?;
        Some(SpiffeId::server(&mesh.trust_domain, &mesh.datacenter, server))
    }
}

/// Returns the serial pattern of `revocation` if it covers all serials of one node.
fn removed_serials(revocation: &Revocation) -> Option<&str> {
    match &revocation.what {
        Revoked::Serial(serial) => serial_prefix(serial).map(|_| serial.as_str()),
        Revoked::Identity(_) | Revoked::Key(_) => None,
    }
}

/// Enforces the maximum token lifetime. It compares whole days, to tolerate clock skew between
/// servers.
pub(super) fn check_token_lifetime(token: &Token, now: UnixMillis) -> Result<(), Rejected> {
    const DAY: u64 = 86_400;
    let days = usize::try_from(token.expires_at.since(now) / 1000 / DAY).unwrap_or(usize::MAX);
    at_most("token lifetime in days", days, (limits::TOKEN_SECONDS_MAX / DAY) as usize)
}

/// The grant of a consumed token, and when the same key used it before.
pub(super) struct ConsumedToken {
    pub(super) grant: TokenGrant,
    pub(super) used_before: Option<UnixMillis>,
}

/// Creates a `Rejected::TokenScope` error.
pub(super) fn wrong_scope(expected: impl Into<String>, found: impl Into<String>) -> Rejected {
    Rejected::TokenScope { expected: expected.into(), found: found.into() }
}
