//! What the secret store keeps over time and across a restore.

use std::collections::{BTreeMap, BTreeSet};

use super::managed_secrets;
use crate::feature::Feature;
use crate::name::ServiceName;
use crate::policy::SiteLogin;
use crate::secret::{SecretId, SecretStore, ServiceSecrets, StoredSecret};
use crate::state::ClusterState;
use crate::time::UnixMillis;

const DAY_MS: u64 = 86_400_000;
/// How long the secrets of a removed site are kept, so that a rollback needs no new certificate.
/// Let's Encrypt counts duplicate certificates over the same period.
const UNUSED_KEPT_MS: u64 = 7 * DAY_MS;
/// How long an expired API key stays listed.
const EXPIRED_KEY_KEPT_MS: u64 = 30 * DAY_MS;
/// A revocation outlasts the longest session that any policy can have allowed.
pub(in crate::state) const REVOCATION_KEPT_MS: u64 = SiteLogin::SESSION_MS_MAX + DAY_MS;

impl ClusterState {
    /// Records which managed secrets the policy uses, and removes what has expired at `now`.
    pub(in crate::state) fn clean_up_secrets(&mut self, now: UnixMillis) {
        if self.secrets().is_empty() {
            return;
        }
        let mut used: BTreeMap<ServiceName, BTreeSet<SecretId>> = BTreeMap::new();
        for site in self.sites() {
            used.entry(site.gateway.clone()).or_default().extend(managed_secrets(site));
        }
        for (gateway, id) in self.peer_login_secrets() {
            used.entry(gateway.clone()).or_default().insert(id);
        }
        let store = self.secrets().clone();
        let mut changed_sites = BTreeSet::new();
        for (service, before) in store.iter() {
            let used = used.remove(service).unwrap_or_default();
            let mut after = cleaned(before, &used, now);
            for (id, _) in before.all_secrets() {
                if !used.contains(id) && !self.may_revive(id) {
                    after.set_secret(id.clone(), None);
                }
            }
            if after.revoked_users != before.revoked_users {
                changed_sites.extend(before.revoked_users.keys());
            }
            if after != *before {
                self.extensions.secrets.edit(service, |entry| *entry = after);
                self.core_mut().mark_policy_modified(service);
            }
        }
        if !changed_sites.is_empty() {
            self.core_mut().mark_services_accepting(&changed_sites);
        }
    }

    /// Returns whether a rollback or a restore may bring back the secret `id`. Login keys may have
    /// been replaced because they were stolen.
    fn may_revive(&self, id: &SecretId) -> bool {
        !matches!(id, SecretId::LoginKeys(_)) || !self.supports(Feature::LastingWithdrawals)
    }

    /// Replaces the store with `backup`.
    ///
    /// The same mesh keeps its API keys and revoked users, because a backup must not restore access.
    /// It also keeps its managed secrets, because those in the backup may have expired.
    pub(super) fn restore_secrets(&mut self, backup: &SecretStore, is_same_mesh: bool) {
        if !is_same_mesh {
            self.extensions.secrets = backup.clone();
            return;
        }
        let mut store = self.extensions.secrets.clone();
        for (service, live) in self.secrets().iter() {
            for (id, _) in live.all_secrets().filter(|(id, _)| !id.is_managed()) {
                store.edit(service, |entry| entry.set_secret(id.clone(), None));
            }
        }
        for (service, saved) in backup.iter() {
            store.edit(service, |entry| {
                for (id, secret) in saved.all_secrets().filter(|(id, _)| self.may_revive(id)) {
                    if entry.secret(id).is_none() {
                        entry.set_secret(id.clone(), Some(secret.clone()));
                    }
                }
                if self.supports(Feature::LargeEdges) {
                    entry.itemize_if_large();
                }
            });
        }
        self.extensions.secrets = store;
    }

    /// Removes from this backup the API keys and secrets that a restore into `live`, the same mesh,
    /// would ignore. They can be larger than a log entry.
    pub fn strip_kept_secrets(&mut self, live: &Self) {
        let saved = std::mem::take(&mut self.extensions.secrets);
        for (service, entry) in saved.iter() {
            let is_kept =
                |id: &SecretId| id.is_managed() && live.secrets().get(service, id).is_some();
            for (id, secret) in entry.all_secrets().filter(|(id, _)| !is_kept(id)) {
                let set =
                    |entry: &mut ServiceSecrets| entry.set_secret(id.clone(), Some(secret.clone()));
                self.extensions.secrets.edit(service, set);
            }
        }
    }
}

fn cleaned(before: &ServiceSecrets, used: &BTreeSet<SecretId>, now: UnixMillis) -> ServiceSecrets {
    let mut entry = before.clone();
    for (id, secret) in before.all_secrets() {
        let is_unused = id.is_managed() && !used.contains(id);
        let unused_since = is_unused.then_some(secret.unused_since.unwrap_or(now));
        if unused_since.is_some_and(|since| now.since(since) >= UNUSED_KEPT_MS) {
            entry.set_secret(id.clone(), None);
        } else if unused_since != secret.unused_since {
            entry.set_secret(id.clone(), Some(StoredSecret { unused_since, ..secret.clone() }));
        }
    }
    for key in before.all_api_keys() {
        if key.expires_at.is_some_and(|at| now.since(at) >= EXPIRED_KEY_KEPT_MS) {
            entry.set_key((key.set.clone(), key.name.clone()), None);
        }
    }
    let mut renewals = std::mem::take(&mut entry.renewals);
    renewals.retain(|site, _| {
        let order = SecretId::Order(site.clone());
        used.contains(&order) || entry.secret(&order).is_some()
    });
    entry.renewals = renewals;
    entry.revoked_users.retain(|_, users| {
        users.retain(|_, at| now.since(*at) < REVOCATION_KEPT_MS);
        !users.is_empty()
    });
    entry
}
