//! The table of the keys that sign JWT-SVIDs.

use std::sync::Arc;

use super::apply::at_most;
use super::audit_format::entry_body;
use super::diff::diff_map;
use super::table::{Applied, Context, Table};
use super::{ChangeVisitor, ClusterState, StateExtensions};
use crate::command::Rejected;
use crate::jwt_issuer::{JwtIssuer, JwtKey, JwtKeyChange, JwtKeyState};
use crate::policy::SpiffePolicy;

/// Verifiers limit the number of keys, and every host gets all of them.
const KEYS_MAX: usize = 8;
const KEY_BYTES_MAX: usize = 8 << 10;

impl ClusterState {
    /// Returns the active `[spiffe]`.
    pub fn spiffe(&self) -> Option<&SpiffePolicy> {
        self.view().spiffe()
    }

    /// Returns the published keys with their IDs.
    pub fn jwt_keys(&self) -> impl Iterator<Item = (&str, &JwtKey)> {
        self.extensions.jwt_keys.iter().map(|(id, key)| (id.as_str(), &**key))
    }

    /// Returns the key in `state`. At most one is staged, and one active.
    pub fn jwt_key(&self, state: JwtKeyState) -> Option<(&str, &JwtKey)> {
        self.jwt_keys().find(|(_, key)| key.state == state)
    }

    /// Returns what is public about the issuer, if policy has `[spiffe]`.
    pub fn jwt_issuer(&self) -> Option<JwtIssuer> {
        let SpiffePolicy { issuer: url, site, jwt_ttl_ms: ttl_ms, .. } = self.spiffe()?.clone();
        let keys = self.jwt_keys().map(|(id, key)| (id.to_owned(), key.modulus.clone())).collect();
        Some(JwtIssuer { url, site, ttl_ms, keys })
    }
}

pub(super) struct JwtKeys;

impl Table for JwtKeys {
    type Change<'a> = &'a JwtKeyChange;

    fn apply(
        state: &mut ClusterState, change: &JwtKeyChange, context: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        use JwtKeyState::{Active, Retired, Staged};
        let (active, staged) = (context.before.jwt_key(Active), context.before.jwt_key(Staged));
        let keys = &mut state.extensions.jwt_keys;
        let entering =
            |state, key: &JwtKey| Arc::new(JwtKey { state, since: context.at, ..key.clone() });
        let missing = |what: &str, id: &String| Rejected::NotFound {
            what: what.to_owned(),
            name: id.clone(),
        };
        let (action, id, after) = match change {
            JwtKeyChange::Stage(id, key) | JwtKeyChange::Replace(id, key) => {
                let bytes = id.len() + key.modulus.len() + key.sealed.0.len();
                at_most("bytes of a JWT signing key", bytes, KEY_BYTES_MAX)?;
                let is_replacing = matches!(change, JwtKeyChange::Replace(..));
                let staged = staged.map(|(id, _)| id).filter(|_| !is_replacing);
                if let Some(name) = staged.or(keys.contains_key(id).then_some(id)) {
                    let what = "the next JWT signing key".to_owned();
                    return Err(Rejected::Exists { what, name: name.to_owned() });
                }
                if is_replacing {
                    keys.clear();
                }
                let is_only = keys.is_empty();
                keys.insert(id.clone(), entering(if is_only { Active } else { Staged }, key));
                at_most("number of JWT signing keys", keys.len(), KEYS_MAX)?;
                let action = if is_replacing { "replace_jwt_keys" } else { "add_jwt_key" };
                (action, id, if is_only { "active" } else { "staged" })
            }
            JwtKeyChange::Activate(id) => {
                let (_, key) = staged
                    .filter(|(own, _)| own == id)
                    .ok_or_else(|| missing("the staged key", id))?;
                keys.extend(active.map(|(id, key)| (id.to_owned(), entering(Retired, key))));
                keys.insert(id.clone(), entering(Active, key));
                ("activate_jwt_key", id, "active")
            }
            JwtKeyChange::Withdraw(id) => {
                keys.remove(id)
                    .filter(|key| key.state == Retired)
                    .ok_or_else(|| missing("the retired key", id))?;
                ("withdraw_jwt_key", id, "")
            }
        };
        // The keys travel with the access rules of every service.
        state.core_mut().access_modified = Some(context.revision);
        Ok(Some(entry_body(action, id, String::new(), after.to_owned())).into())
    }

    /// A restore into the same mesh keeps the keys, because verifiers know those.
    fn restore(state: &mut ClusterState, backup: &StateExtensions, is_same_mesh: bool) {
        if !is_same_mesh {
            state.extensions.jwt_keys = backup.jwt_keys.clone();
        }
    }

    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor) {
        diff_map("jwt_keys", &before.extensions.jwt_keys, &after.extensions.jwt_keys, visitor);
    }
}
