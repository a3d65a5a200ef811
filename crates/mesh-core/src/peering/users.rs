//! What a mesh tells a peer about the end users that it vouches for. It comes in parts, so that one new
//! API key among many costs little.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::catalog::KeyHash;
use crate::hash::fnv1a;
use crate::name::{Datacenter, ServiceName, SiteName};
use crate::secret::size::{key_bytes, text_bytes};
use crate::secret::{ApiKey, SecretValue};
use crate::time::UnixMillis;
use crate::trust::SealedKey;

/// The number of parts for the API keys of one service.
const KEY_PARTS: u8 = 64;

/// Names a [`UserPart`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
#[non_exhaustive]
pub enum UserPartId {
    /// Some of the API keys of a service.
    Keys(ServiceName, u8),
    /// The login of a site.
    Login(SiteName),
}

impl UserPartId {
    pub(crate) fn of_key(service: &ServiceName, hash: &KeyHash) -> Self {
        Self::Keys(service.clone(), hash.0[0] % KEY_PARTS)
    }
}

/// Some of a mesh's credentials and revocations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct UserPart {
    /// Identifies this content. Only the sender computes it.
    pub digest: u64,
    pub(crate) keys: Vec<ApiKey>,
    /// The keys of other meshes that it has revoked.
    pub(crate) revoked_keys: Vec<KeyHash>,
    /// The key that verifies the site's assertions.
    pub(crate) public_key: Option<String>,
    /// By subject, the time up to which logins are revoked.
    pub(crate) revoked_users: BTreeMap<String, UnixMillis>,
    /// Whether the secret that opens the site's cookies comes with it.
    pub has_secret: bool,
}

impl UserPart {
    /// Returns the number of its credentials and revocations.
    pub fn items(&self) -> usize {
        1 + self.keys.len() + self.revoked_keys.len() + self.revoked_users.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        let keys: usize = self.keys.iter().map(key_bytes).sum();
        let users = 9 * self.revoked_users.len() + text_bytes(self.revoked_users.keys());
        256 + keys + 40 * self.revoked_keys.len() + users + text_bytes(&self.public_key)
    }
}

/// A part that has changed, as it travels between meshes or into the log. `S` is the login secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct UserUpdate<S = SecretValue> {
    /// Its name.
    pub id: UserPartId,
    /// Its content, or `None` if it no longer exists.
    pub part: Option<Arc<UserPart>>,
    /// See [`UserPart::has_secret`].
    pub secret: Option<S>,
}

impl<S> UserUpdate<S> {
    /// Returns the update of the part `id`.
    pub fn new(id: UserPartId, part: Option<Arc<UserPart>>, secret: Option<S>) -> Self {
        Self { id, part, secret }
    }
}

/// A [`UserUpdate`] whose secret is sealed for the gateway that it names.
pub type SealedUserUpdate = UserUpdate<(ServiceName, SealedKey)>;

/// Returns the name under which agents get the login keys that `peer` has for `site`. Released agents
/// cannot decode another kind of secret, and ignore a site that they do not have.
pub fn peer_login_name(site: &SiteName, peer: &Datacenter) -> Option<SiteName> {
    format!("{}{:016x}", peer_login_prefix(site), fnv1a(peer.as_str().as_bytes())).parse().ok()
}

/// Returns how [`peer_login_name`] begins for every peer.
pub fn peer_login_prefix(site: &SiteName) -> String {
    format!("peer-{:016x}-", fnv1a(site.as_str().as_bytes()))
}
