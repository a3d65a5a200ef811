//! The stored form of secrets, API keys and revoked users.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::{ApiKey, CertificateSummary, SecretId, SecretMeta};
use crate::name::{KeyName, KeySetName, ServiceName, SiteName};
use crate::policy::{Site, SiteMode};
use crate::time::UnixMillis;
use crate::trust::SealedKey;

type ApiKeys = BTreeMap<(KeySetName, KeyName), ApiKey>;

/// The secrets of all services. It is cheap to clone, and has no empty entries.
///
/// State kind: *replicated*.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretStore(pub(crate) OrdMap<ServiceName, Arc<ServiceSecrets>>);

/// Everything that the store holds for one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ServiceSecrets {
    /// Its secrets.
    pub secrets: BTreeMap<SecretId, StoredSecret>,
    /// Its API keys.
    #[serde(with = "key_list")]
    pub api_keys: ApiKeys,
    /// For a gateway, when an operator last asked for a new certificate for a site.
    pub renewals: BTreeMap<SiteName, UnixMillis>,
    /// For a gateway, by site and subject, the time up to which logins are revoked.
    pub revoked_users: BTreeMap<SiteName, BTreeMap<String, UnixMillis>>,
}

/// A secret as the servers store it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct StoredSecret {
    /// Increases with each write, and is never 0.
    pub version: u64,
    /// The value, encrypted under the key-encryption key.
    pub sealed: SealedKey,
    /// What is stored without encryption.
    pub meta: SecretMeta,
    /// When it was last written.
    pub updated_at: UnixMillis,
    /// For a managed secret, since when no site uses it. No host receives such a secret.
    pub unused_since: Option<UnixMillis>,
}

impl SecretStore {
    /// Returns whether nothing is stored.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns all entries, sorted by service.
    pub fn iter(&self) -> impl Iterator<Item = (&ServiceName, &ServiceSecrets)> {
        self.0.iter().map(|(service, entry)| (service, &**entry))
    }

    /// Returns the entry of `service`.
    pub fn of(&self, service: &ServiceName) -> Option<&ServiceSecrets> {
        self.0.get(service).map(Arc::as_ref)
    }

    /// Returns one secret of `service`.
    pub fn get(&self, service: &ServiceName, id: &SecretId) -> Option<&StoredSecret> {
        self.of(service)?.secrets.get(id)
    }

    /// Returns the certificate that `site` presents.
    pub fn certificate(&self, site: &Site) -> Option<&CertificateSummary> {
        let id = match &site.mode {
            SiteMode::Acme(_) => SecretId::Certificate(site.name.clone()),
            SiteMode::Secret(name) => SecretId::Named(name.clone()),
            SiteMode::Passthrough | SiteMode::Plaintext | SiteMode::Tcp(_) => return None,
        };
        self.get(&site.gateway, &id)?.meta.certificate.as_ref()
    }

    /// Returns the status of the last order of `site`, if the site uses ACME.
    pub fn order(&self, site: &Site) -> Option<&SecretMeta> {
        let order = self.get(&site.gateway, &SecretId::Order(site.name.clone()))?;
        order.unused_since.is_none().then_some(&order.meta)
    }

    /// Changes the entry of `service`, which is created and removed as needed.
    pub(crate) fn edit<T>(
        &mut self, service: &ServiceName, change: impl FnOnce(&mut ServiceSecrets) -> T,
    ) -> T {
        let entry = Arc::make_mut(self.0.entry(service.clone()).or_default());
        let result = change(entry);
        if *entry == ServiceSecrets::default() {
            self.0.remove(service);
        }
        result
    }
}

/// Stores API keys as a list, because each contains its set and name.
mod key_list {
    use serde::{Deserialize, Deserializer, Serializer};

    use super::{ApiKey, ApiKeys};

    pub(super) fn serialize<S: Serializer>(keys: &ApiKeys, output: S) -> Result<S::Ok, S::Error> {
        output.collect_seq(keys.values())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<ApiKeys, D::Error> {
        let keys = Vec::<ApiKey>::deserialize(input)?;
        Ok(keys.into_iter().map(|key| ((key.set.clone(), key.name.clone()), key)).collect())
    }
}
