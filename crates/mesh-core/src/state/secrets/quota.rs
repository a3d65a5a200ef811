//! The size limits of the secret store.
//!
//! Sizes are upper estimates of the encoded size. They decide what `apply` rejects, so changing one
//! requires a new feature level. A change that does not grow the store is never over quota.

use std::collections::BTreeSet;

use crate::command::{Rejected, SecretChange1};
use crate::name::ServiceName;
use crate::secret::{ApiKey, SECRET_BYTES_MAX, SecretMeta, SecretStore, ServiceSecrets};
use crate::state::apply::at_most;
use crate::trust::{Principal, Role, may_write};

/// What sealing adds to a value: a version byte, a nonce and a tag.
const SEAL_BYTES: usize = 1 + 12 + 16;
const META_BYTES_MAX: usize = 64 << 10;
const KEY_BYTES_MAX: usize = 16 << 10;
const SERVICES_PER_KEY_MAX: usize = 256;
const SUBJECT_BYTES_MAX: usize = 1024;
/// The secrets and API keys of one service, which must fit into one stream message with its sites.
const SERVICE_BYTES_MAX: usize = 2 << 20;
/// The extra space of a gateway's hosts, so that users cannot crowd out a certificate renewal.
const MANAGED_RESERVE_BYTES: usize = 512 << 10;
/// The revoked users of one gateway.
const REVOKED_BYTES_MAX: usize = 256 << 10;
/// The total of the services that one operator may write.
const OPERATOR_BYTES_MAX: usize = 8 << 20;
/// The whole store. Operators may fill half of it, and nodes three quarters.
const STORE_BYTES_MAX: usize = 64 << 20;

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
) -> Result<(), Rejected> {
    let is_node = matches!(by, Principal::Node(_));
    let service_max = SERVICE_BYTES_MAX + if is_node { MANAGED_RESERVE_BYTES } else { 0 };
    let mut has_grown = false;
    for service in services {
        let mut check = |what: &str, bytes: fn(&ServiceSecrets) -> usize, max| {
            let [old, new] = [before, after].map(|store| store.of(service).map_or(0, bytes));
            has_grown |= new > old;
            at_most(&format!("bytes in the {what} of {service}"), new, old.max(max))
        };
        check("secrets and API keys", credential_bytes, service_max)?;
        check("revoked users", revoked_bytes, REVOKED_BYTES_MAX)?;
    }
    if !has_grown {
        return Ok(());
    }
    let (mut total, mut writable) = (0, 0);
    for (service, entry) in after.iter() {
        let bytes = credential_bytes(entry) + revoked_bytes(entry);
        total += bytes;
        writable += if may_write(by, service) { bytes } else { 0 };
    }
    let store_max = match by.role() {
        Some(Role::Admin) => STORE_BYTES_MAX,
        None => STORE_BYTES_MAX / 4 * 3,
        Some(Role::Operator { .. } | Role::Viewer | Role::Metrics) => {
            at_most(
                "bytes in the secrets and API keys of this operator's services",
                writable,
                OPERATOR_BYTES_MAX,
            )?;
            STORE_BYTES_MAX / 2
        }
    };
    at_most("bytes in all secrets and API keys", total, store_max)
}

fn credential_bytes(entry: &ServiceSecrets) -> usize {
    let secrets =
        entry.secrets.values().map(|secret| 256 + secret.sealed.0.len() + meta_bytes(&secret.meta));
    secrets.chain(entry.api_keys.values().map(key_bytes)).sum()
}

fn revoked_bytes(entry: &ServiceSecrets) -> usize {
    entry.revoked_users.values().map(|users| 72 + 9 * users.len() + text_bytes(users.keys())).sum()
}

fn key_bytes(key: &ApiKey) -> usize {
    let claims = key.claims.iter().map(|(name, values)| 6 + name.len() + text_bytes(values));
    144 + key.set.as_str().len() + key.name.as_str().len() + claims.sum::<usize>()
}

fn meta_bytes(meta: &SecretMeta) -> usize {
    let SecretMeta { send_to, certificate, public_key, challenges, last_error, retry_at: _ } = meta;
    let certificate = certificate
        .iter()
        .map(|leaf| 64 + text_bytes(leaf.names.iter().chain([&leaf.issuer, &leaf.serial])));
    let challenges = challenges
        .iter()
        .map(|one| 32 + text_bytes([&one.host, &one.token, &one.key_authorization]));
    66 * send_to.len()
        + text_bytes(public_key.iter().chain(last_error))
        + certificate.chain(challenges).sum::<usize>()
}

fn text_bytes<'a>(texts: impl IntoIterator<Item = &'a String>) -> usize {
    texts.into_iter().map(|text| 3 + text.len()).sum()
}
