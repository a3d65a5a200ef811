//! The table of auth methods, their sessions, and the credentials that descend from those.

mod owners;

use std::sync::Arc;

use super::apply::{at_most, not_found};
use super::audit_format::{digest, entry_body, role};
use super::diff::diff_map;
use super::table::{Applied, Context, Finished, Table};
use super::{ChangeVisitor, ClusterState, StateExtensions};
use crate::audit::{AuditScope, EntryBody};
use crate::command::Rejected;
use crate::feature::Feature;
use crate::name::AuthMethodName;
use crate::revision::Revision;
use crate::sso::{AuthMethod, CredentialOwner, SsoChange, SsoSession, SsoStore};
use crate::time::UnixMillis;
use crate::trust::{Principal, Role};

const METHODS_MAX: usize = 64;
const METHOD_BYTES_MAX: usize = 256 << 10;
/// Each method has its own room, so that jobs cannot lock people out.
const SESSIONS_PER_METHOD_MAX: usize = 10_000;
/// The oldest session of a subject ends when it has more. All jobs of a branch share a subject.
const SESSIONS_PER_SUBJECT_MAX: usize = 500;

impl ClusterState {
    /// Returns the auth methods and their sessions.
    pub fn sso(&self) -> &SsoStore {
        &self.extensions.sso
    }

    /// Returns the session with which `by` authenticated, if it used one.
    pub fn session_of(&self, by: &Principal) -> Option<&SsoSession> {
        let Principal::Token { id, .. } = by else { return None };
        self.sso().session(id)
    }
}

pub(super) struct Sso;

impl Table for Sso {
    type Change<'a> = &'a SsoChange;
    const IS_PRIVATE: bool = true;

    fn apply(
        state: &mut ClusterState, change: &SsoChange, context: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        Self::clean_up(state, context.at);
        let of_role = |role: &Role| (*role != Role::Admin).then_some(AuditScope::Operators);
        let (audit, audit_scope) = match change {
            SsoChange::SetMethod(name, text, secret) => {
                at_most("bytes of an auth method", text.len(), METHOD_BYTES_MAX)?;
                let (text, secret, modified) = (text.clone(), secret.clone(), context.revision);
                (replace_method(state, name, Some(AuthMethod { text, secret, modified }))?, None)
            }
            SsoChange::DeleteMethod(name) => (replace_method(state, name, None)?, None),
            SsoChange::StartSession(session, seen) => {
                (start_session(&mut state.extensions.sso, session, *seen)?, of_role(&session.role))
            }
            SsoChange::Revoke(who) => (revoke(state, who)?, None),
            SsoChange::MakeLasting(credential) => (state.make_lasting(credential)?, None),
            SsoChange::SignOut => {
                let own = context.before.session_of(context.by).ok_or(Rejected::TokenInvalid)?;
                state.extensions.sso.sessions.remove(&own.id);
                let ended = state.end_credentials(|owner| owner.session == own.id).join(", ");
                (entry_body("sign_out", own.author(), ended, String::new()), of_role(&own.role))
            }
        };
        Ok(Applied { audit_scope, ..Some(audit).into() })
    }

    /// A backup brings back no session, and methods only for a mesh that was created again.
    fn restore(state: &mut ClusterState, backup: &StateExtensions, is_same_mesh: bool) {
        if !is_same_mesh {
            let methods = &mut state.extensions.sso.methods;
            for (name, method) in &backup.sso.methods {
                methods.entry(name.clone()).or_insert_with(|| Arc::clone(method));
            }
            let live = state.sso().clone();
            state.extensions.sso.owners = live.owners.clone().union(backup.sso.owners.clone());
            state.end_credentials(|owner| live.session(&owner.session).is_none());
        }
    }

    /// The lost entries may have ended any session.
    fn after_recovery(state: &mut ClusterState, _now: UnixMillis) {
        state.extensions.sso.sessions.clear();
        state.end_credentials(|_| true);
    }

    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor) {
        let SsoStore { methods, sessions, owners } = after.sso();
        diff_map("auth_methods", &before.sso().methods, methods, visitor);
        diff_map("sso_sessions", &before.sso().sessions, sessions, visitor);
        diff_map("credential_owners", &before.sso().owners, owners, visitor);
    }

    fn after_command(state: &mut ClusterState, command: &Finished<'_>) {
        state.record_owner(command);
    }

    fn clean_up(state: &mut ClusterState, now: UnixMillis) {
        end_sessions(&mut state.extensions.sso, |session| session.expires_at <= now);
        state.forget_owners();
    }
}

fn revoke(state: &mut ClusterState, who: &str) -> Result<EntryBody, Rejected> {
    let has_owners = state.supports(Feature::CredentialOwners);
    let count = end_sessions(&mut state.extensions.sso, |one| match has_owners {
        true => CredentialOwner::of(one).is_called(who),
        false => {
            [one.name.as_str(), &one.subject, one.id.as_str()].contains(&who)
                || who == format!("{}:{}", one.method, one.name)
        }
    });
    if count == 0 && !state.sso().owners().any(|(_, owner)| owner.is_called(who)) {
        return Err(not_found("session of", who.escape_debug()));
    }
    let mut ended = state.end_credentials(|owner| owner.is_called(who));
    ended.insert(0, format!("{count} sessions"));
    Ok(entry_body("end_sessions", who, ended.join(", "), String::new()))
}

fn replace_method(
    state: &mut ClusterState, name: &AuthMethodName, new: Option<AuthMethod>,
) -> Result<EntryBody, Rejected> {
    state.end_credentials(|owner| owner.method == *name);
    let store = &mut state.extensions.sso;
    let describe = |method: &AuthMethod| format!("file {}", digest(method.text.as_bytes()));
    let before = store.method(name).map(describe).unwrap_or_default();
    let after = new.as_ref().map(describe).unwrap_or_default();
    let action = match new {
        Some(method) => {
            store.methods.insert(name.clone(), Arc::new(method));
            "set_auth_method"
        }
        None => {
            store.methods.remove(name).ok_or_else(|| not_found("auth method", name))?;
            "delete_auth_method"
        }
    };
    at_most("number of auth methods", store.methods.len(), METHODS_MAX)?;
    end_sessions(store, |session| session.method == *name);
    Ok(entry_body(action, name, before, after))
}

/// Adds `session`. Its credential was checked against the method as of the revision `seen`.
fn start_session(
    store: &mut SsoStore, session: &SsoSession, seen: Revision,
) -> Result<EntryBody, Rejected> {
    let SsoSession { id, method, subject, expires_at, .. } = session;
    if store.method(method).is_none_or(|current| current.modified != seen) {
        return Err(not_found("unchanged auth method", method));
    }
    if store.sessions.contains_key(id) {
        return Err(Rejected::Exists { what: "token".to_owned(), name: id.to_string() });
    }
    make_room_for(store, session)?;
    store.sessions.insert(id.clone(), Arc::new(session.clone()));
    let after = format!("subject {subject}, {}, until {expires_at}", role(&session.role));
    Ok(entry_body("sign_in", session.author(), String::new(), after))
}

/// Ends the oldest session of a subject that is at its limit. Otherwise the method must have room.
fn make_room_for(store: &mut SsoStore, new: &SsoSession) -> Result<(), Rejected> {
    let of_method = || store.sessions().filter(|session| session.method == new.method);
    let of_subject: Vec<_> = of_method().filter(|session| session.subject == new.subject).collect();
    if of_subject.len() < SESSIONS_PER_SUBJECT_MAX {
        let what = format!("number of sessions of the auth method {}", new.method);
        return at_most(&what, of_method().count() + 1, SESSIONS_PER_METHOD_MAX);
    }
    if let Some(oldest) = of_subject.into_iter().min_by_key(|session| session.expires_at) {
        let id = oldest.id.clone();
        store.sessions.remove(&id);
    }
    Ok(())
}

fn end_sessions(store: &mut SsoStore, ends: impl Fn(&SsoSession) -> bool) -> usize {
    let ids: Vec<_> = store.sessions().filter(|one| ends(one)).map(|one| one.id.clone()).collect();
    for id in &ids {
        store.sessions.remove(id);
    }
    ids.len()
}
