//! The size limits of the secret store.
//!
//! They decide what `apply` rejects, so changing one requires a new feature level. A change that does
//! not grow the store is never over quota.

use std::collections::BTreeSet;

use crate::command::{Rejected, SecretChange1};
use crate::name::ServiceName;
use crate::secret::size::{key_bytes, meta_bytes, text_bytes};
use crate::secret::{SECRET_BYTES_MAX, SecretStore, ServiceSecrets};
use crate::state::apply::at_most;
use crate::trust::{Principal, Role, may_write};

/// What sealing adds to a value: a version byte, a nonce and a tag.
const SEAL_BYTES: usize = 1 + 12 + 16;
const META_BYTES_MAX: usize = 64 << 10;
const KEY_BYTES_MAX: usize = 16 << 10;
const SERVICES_PER_KEY_MAX: usize = 256;
const SUBJECT_BYTES_MAX: usize = 1024;
/// The revoked users of one gateway.
const REVOKED_BYTES_MAX: usize = 256 << 10;

/// The limits on secrets and API keys together, in bytes.
pub(super) struct StoreLimits {
    /// Those of one service.
    service: usize,
    /// The extra space of a gateway's hosts, so that users cannot crowd out a certificate renewal.
    managed_reserve: usize,
    /// Those of all services that one operator may write.
    operator: usize,
    /// The whole store. Operators may fill half of it, and nodes three quarters.
    store: usize,
}

/// The limits while a service's secrets and keys must fit into one stream message with its sites.
pub(super) const ONE_MESSAGE: StoreLimits = StoreLimits {
    service: 2 << 20,
    managed_reserve: 512 << 10,
    operator: 8 << 20,
    store: 64 << 20,
};
/// The limits with `Feature::LargeEdges`.
pub(super) const ITEMIZED: StoreLimits = StoreLimits {
    service: 32 << 20,
    managed_reserve: 8 << 20,
    operator: 32 << 20,
    store: 128 << 20,
};

/// Checks the size of the item that `change` writes.
pub(super) fn check_change(change: &SecretChange1) -> Result<(), Rejected> {
    match change {
        SecretChange1::Put { sealed, meta, .. } => {
            at_most(
                "bytes in the secret",
                sealed.0.len().saturating_sub(SEAL_BYTES),
                SECRET_BYTES_MAX,
            )?;
            at_most("bytes in the secret's metadata", meta_bytes(meta), META_BYTES_MAX)
        }
        SecretChange1::CreateKey { services, key } => {
            at_most("number of services of the key", services.len(), SERVICES_PER_KEY_MAX)?;
            at_most("bytes in the key and its claims", key_bytes(key), KEY_BYTES_MAX)
        }
        SecretChange1::RevokeUser { subject, .. } => {
            at_most("bytes in the subject", subject.len(), SUBJECT_BYTES_MAX)
        }
        SecretChange1::Delete { .. }
        | SecretChange1::RevokeKey { .. }
        | SecretChange1::RenewCertificate { .. } => Ok(()),
    }
}

/// Checks the totals after `by` changed the entries of `services`.
pub(super) fn check_growth(
    by: &Principal, services: &BTreeSet<ServiceName>, before: &SecretStore, after: &SecretStore,
    limits: &StoreLimits,
) -> Result<(), Rejected> {
    let is_node = matches!(by, Principal::Node(_));
    let service_max = limits.service + if is_node { limits.managed_reserve } else { 0 };
    let mut has_grown = false;
    for service in services {
        let mut check = |what: &str, bytes: fn(&ServiceSecrets) -> usize, max| {
            let [old, new] = [before, after].map(|store| store.of(service).map_or(0, bytes));
            has_grown |= new > old;
            at_most(&format!("bytes in the {what} of {service}"), new, old.max(max))
        };
        check("secrets and API keys", ServiceSecrets::credential_bytes, service_max)?;
        check("revoked users", revoked_bytes, REVOKED_BYTES_MAX)?;
    }
    if !has_grown {
        return Ok(());
    }
    let (mut total, mut writable) = (0, 0);
    for (service, entry) in after.iter() {
        let bytes = entry.credential_bytes() + revoked_bytes(entry);
        total += bytes;
        writable += if may_write(by, service) { bytes } else { 0 };
    }
    let store_max = match by.role() {
        Some(Role::Admin) => limits.store,
        None => limits.store / 4 * 3,
        Some(Role::Operator { .. } | Role::Viewer | Role::Metrics) => {
            at_most(
                "bytes in the secrets and API keys of this operator's services",
                writable,
                limits.operator,
            )?;
            limits.store / 2
        }
    };
    at_most("bytes in all secrets and API keys", total, store_max)
}

/// Checks `entry` after the logout of `subject`. Logouts leave a quarter of the room to operators.
pub(super) fn check_logout(subject: &str, entry: &ServiceSecrets) -> Result<(), Rejected> {
    at_most("bytes in the subject", subject.len(), SUBJECT_BYTES_MAX)?;
    at_most("bytes in the users who logged out", revoked_bytes(entry), REVOKED_BYTES_MAX / 4 * 3)
}

/// Returns whether `entry` is within the limit after it has got the revocations of peers.
pub(in crate::state) fn has_room_for_revocations(entry: &ServiceSecrets) -> bool {
    revoked_bytes(entry) <= 4 * REVOKED_BYTES_MAX
}

fn revoked_bytes(entry: &ServiceSecrets) -> usize {
    entry.revoked_users.values().map(|users| 72 + 9 * users.len() + text_bytes(users.keys())).sum()
}
