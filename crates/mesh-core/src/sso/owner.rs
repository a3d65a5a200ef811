//! The person or job that a credential descends from.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::SsoSession;
use crate::name::{AuthMethodName, Datacenter, TokenId};
use crate::time::UnixMillis;

/// A secret that gives access to the mesh. A login certificate belongs to its token.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum Credential {
    /// An API token, or the join token of a node, a server or a host group.
    Token(TokenId),
    /// The token with which another mesh becomes the peer of this name.
    PeerToken(Datacenter),
}

impl fmt::Display for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Token(id) => write!(f, "token {id}"),
            Self::PeerToken(peer) => write!(f, "the token for peer {peer}"),
        }
    }
}

/// The session that a credential descends from, through any number of other credentials.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CredentialOwner {
    /// The ID of the session's token.
    pub session: TokenId,
    /// The method that started the session.
    pub method: AuthMethodName,
    /// See [`SsoSession::name`].
    pub name: String,
    /// See [`SsoSession::subject`].
    pub subject: String,
    /// See [`SsoSession::email`].
    pub email: Option<String>,
    /// When the session ends, or `None` for a lasting credential, which no longer depends on it.
    pub bound_until: Option<UnixMillis>,
}

impl CredentialOwner {
    pub(crate) fn of(session: &SsoSession) -> Self {
        let SsoSession { id, method, name, subject, email, expires_at, .. } = session.clone();
        Self { session: id, method, name, subject, email, bound_until: Some(expires_at) }
    }

    /// Returns whether a revocation of `who` means this owner. Names and email addresses match in
    /// any letter case, and may follow `METHOD:`.
    pub fn is_called(&self, who: &str) -> bool {
        let without_method =
            who.strip_prefix(self.method.as_str()).and_then(|rest| rest.strip_prefix(':'));
        let names = [Some(&self.name).filter(|name| **name != self.subject), self.email.as_ref()];
        let is_name = |who: &str| {
            who == self.subject || names.iter().flatten().any(|name| name.eq_ignore_ascii_case(who))
        };
        who == self.session.as_str() || is_name(who) || without_method.is_some_and(is_name)
    }
}

/// Writes the name in logs. An opaque subject is followed by the email address that came with it.
impl fmt::Display for CredentialOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.method, self.name)?;
        match self.email.as_ref().filter(|_| self.name == self.subject) {
            Some(email) => write!(f, " <{email}>"),
            None => Ok(()),
        }
    }
}
