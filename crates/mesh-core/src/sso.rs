//! Single sign-on for operators and CI: auth methods, and the sessions that they start.
//!
//! A method is not policy: an operator must not write it, and a rollback must not bring it back.

mod owner;
mod settings;

use std::sync::Arc;

use imbl::OrdMap;
pub use owner::{Credential, CredentialOwner};
use serde::{Deserialize, Serialize};
pub use settings::{AuthSettings, Person};

use crate::catalog::KeyHash;
use crate::feature::Feature;
use crate::name::{AuthMethodName, TokenId};
use crate::revision::Revision;
use crate::time::UnixMillis;
use crate::trust::{Role, SealedKey};

/// The auth methods and their sessions. State kind: *replicated*.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SsoStore {
    pub(crate) methods: OrdMap<AuthMethodName, Arc<AuthMethod>>,
    pub(crate) sessions: OrdMap<TokenId, Arc<SsoSession>>,
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) owners: OrdMap<Credential, Arc<CredentialOwner>>,
}

impl SsoStore {
    /// Returns the methods by name.
    pub fn methods(&self) -> impl Iterator<Item = (&AuthMethodName, &AuthMethod)> {
        self.methods.iter().map(|(name, method)| (name, method.as_ref()))
    }

    /// Returns the method `name`.
    pub fn method(&self, name: &AuthMethodName) -> Option<&AuthMethod> {
        self.methods.get(name).map(Arc::as_ref)
    }

    /// Returns the sessions, including some that have expired.
    pub fn sessions(&self) -> impl Iterator<Item = &SsoSession> {
        self.sessions.values().map(Arc::as_ref)
    }

    /// Returns the session whose token is `id`. It may have expired.
    pub fn session(&self, id: &TokenId) -> Option<&SsoSession> {
        self.sessions.get(id).map(Arc::as_ref)
    }

    /// Returns the credentials that descend from a session. Some may be gone or expired.
    pub fn owners(&self) -> impl Iterator<Item = (&Credential, &CredentialOwner)> {
        self.owners.iter().map(|(credential, owner)| (credential, owner.as_ref()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.methods.is_empty() && self.sessions.is_empty() && self.owners.is_empty()
    }

    /// Returns the newest feature that a release needs in order to read the store.
    pub(crate) fn feature(&self) -> Feature {
        match self.owners.is_empty() && self.sessions().all(|session| session.email.is_none()) {
            true => Feature::SingleSignOn,
            false => Feature::CredentialOwners,
        }
    }
}

/// A way to sign in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AuthMethod {
    /// Its file, which [`AuthSettings::parse`] reads.
    pub text: String,
    /// The client secret.
    pub secret: Option<SealedKey>,
    /// When it last changed.
    pub modified: Revision,
}

/// An API token that was issued to someone whom a provider has identified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SsoSession {
    /// The token's ID.
    pub id: TokenId,
    /// SHA-256 of the token's secret.
    pub secret: KeyHash,
    /// The method that started it.
    pub method: AuthMethodName,
    /// The name of the person or job.
    pub name: String,
    /// Its `sub` claim.
    pub subject: String,
    /// Its `email` claim, if that is not its name. It may be unverified, and grants nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
    /// What it may do.
    pub role: Role,
    /// When it ends.
    pub expires_at: UnixMillis,
}

impl SsoSession {
    /// Creates the session of `person`, for the token with this ID and hash.
    pub fn new(
        (id, secret): (TokenId, KeyHash), method: AuthMethodName, person: Person,
        expires_at: UnixMillis,
    ) -> Self {
        let Person { name, subject, email, role } = person;
        Self { id, secret, method, name, subject, email, role, expires_at }
    }

    /// Returns how the audit log and policy versions name it.
    pub fn author(&self) -> String {
        format!("{} (token:{})", CredentialOwner::of(self), self.id)
    }
}

/// A change to the methods or their sessions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub enum SsoChange {
    /// Stores a method's file and secret, and ends its sessions.
    SetMethod(AuthMethodName, String, Option<SealedKey>),
    /// Deletes a method, and ends its sessions.
    DeleteMethod(AuthMethodName),
    /// Starts a session, unless its method has changed since this revision.
    StartSession(Box<SsoSession>, Revision),
    /// Ends the sessions with this name, email, subject or token ID, and what descends from them.
    Revoke(String),
    /// Ends the proposer's own session, and what descends from it.
    SignOut,
    /// Lets a credential outlast the session that it descends from, and its owner's revocation.
    MakeLasting(Credential),
}

impl SsoChange {
    pub(crate) fn feature(&self) -> Feature {
        match self {
            Self::MakeLasting(_) => Feature::CredentialOwners,
            Self::StartSession(session, _) if session.email.is_some() => Feature::CredentialOwners,
            Self::SetMethod(..)
            | Self::DeleteMethod(_)
            | Self::StartSession(..)
            | Self::Revoke(_)
            | Self::SignOut => Feature::SingleSignOn,
        }
    }
}
