//! The settings and the replicated ACME state of a site.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_core::name::{NodeName, ServiceName, SiteName};
use mesh_core::policy::{AccountBinding, AcmeChallenge, Site, SiteMode};
use mesh_core::resource::ServiceEdge;
use mesh_core::secret::{CertificateSummary, Secret, SecretId, SecretMeta, SecretValue};
use mesh_core::time::UnixMillis;
use serde::{Deserialize, Serialize};

use crate::gateway::GatewayConfig;

/// The default of `dns_wait`.
const DNS_WAIT_MS: u64 = 60_000;

/// Everything that one revision of the config says about a site's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AcmeSite {
    pub(super) name: SiteName,
    pub(super) gateway: ServiceName,
    pub(super) wanted: OrderSpec,
    /// Whether the gateway has these listeners on this host. It has at least one.
    pub(super) has_http: bool,
    pub(super) has_https: bool,
    /// The account's key in PKCS #8.
    pub(super) account_key: SecretValue,
    /// The MAC key of `wanted.binding`, if its secret is set.
    pub(super) binding_key: Option<SecretValue>,
    pub(super) dns_wait: Duration,
    pub(super) certificate: Option<Secret>,
    pub(super) order: OrderState,
}

/// What the operator asks for. Any change to it ends the backoff.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OrderSpec {
    pub(super) directory: String,
    pub(super) hosts: BTreeSet<String>,
    pub(super) email: Option<String>,
    pub(super) challenge: Option<AcmeChallenge>,
    /// Whether the challenge is DNS-01.
    #[serde(default)]
    pub(super) uses_dns: bool,
    /// The external account binding, and the version of its secret.
    #[serde(default)]
    pub(super) binding: Option<(AccountBinding, u64)>,
    /// When `mesh gateway site renew` was last run. It is never compared with a host's clock.
    pub(super) requested_at: Option<UnixMillis>,
}

impl OrderSpec {
    /// Returns whether both ask the same CA for the same names.
    pub(super) fn is_same_certificate(&self, other: &Self) -> bool {
        self.directory == other.directory && self.hosts == other.hosts
    }
}

/// The decoded secret `SecretId::Order`. State kind: *replicated*.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct OrderState {
    /// 0 if the secret does not exist.
    pub(super) version: u64,
    pub(super) record: OrderRecord,
    pub(super) meta: SecretMeta,
}

/// The value of that secret, in JSON. Unknown fields are ignored, because the hosts of a gateway
/// run different versions during an upgrade.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct OrderRecord {
    /// The node that holds the lease.
    pub(super) holder: Option<NodeName>,
    pub(super) open: Option<OpenOrder>,
    /// What the stored certificate was ordered for, and when it was stored.
    pub(super) issued: Option<OrderSpec>,
    pub(super) issued_at: UnixMillis,
    /// What the attempts that are counted below were for.
    pub(super) failed: Option<OrderSpec>,
    pub(super) rejections: u32,
    pub(super) other_failures: u32,
    /// When the last attempt ended, if it failed to validate a name.
    pub(super) validation_failed_at: Option<UnixMillis>,
}

/// An order that exists at the CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OpenOrder {
    pub(super) spec: OrderSpec,
    pub(super) url: String,
    /// Unless `spec.uses_dns`.
    pub(super) challenge: AcmeChallenge,
    /// The key of the future certificate, in PKCS #8.
    pub(super) key: SecretValue,
}

impl AcmeSite {
    /// Returns the ACME sites that this host serves and whose account key exists.
    pub(super) fn all(config: &GatewayConfig) -> BTreeMap<SiteName, Self> {
        let sites = config.edges.all().flat_map(|edge| {
            edge.sites.iter().filter_map(|compiled| Self::new(edge, &compiled.site, config))
        });
        sites.map(|site| (site.name.clone(), site)).collect()
    }

    fn new(edge: &ServiceEdge, site: &Site, config: &GatewayConfig) -> Option<Self> {
        let SiteMode::Acme(name) = &site.mode else { return None };
        let provider = config.acme.get(&(edge.service.clone(), name.clone()))?;
        let binding_key = provider
            .eab
            .as_ref()
            .and_then(|eab| edge.secrets.get(&SecretId::Named(eab.secret.clone())));
        let instances = || config.gateways.values().filter(|(service, _)| *service == edge.service);
        let has_http = instances().any(|(_, listeners)| listeners.http.is_some());
        let has_https = instances().any(|(_, listeners)| listeners.https.is_some());
        let account = edge.secrets.get(&SecretId::AcmeAccount(name.clone()))?;
        let order = edge.secrets.get(&SecretId::Order(site.name.clone()));
        (has_http || has_https).then(|| Self {
            name: site.name.clone(),
            gateway: edge.service.clone(),
            wanted: OrderSpec {
                directory: provider.directory.clone(),
                hosts: site.hosts.iter().cloned().collect(),
                email: provider.email.clone(),
                challenge: provider.challenge,
                uses_dns: provider.uses_dns,
                binding: provider
                    .eab
                    .clone()
                    .map(|eab| (eab, binding_key.map_or(0, |key| key.version))),
                requested_at: edge.renewals.get(&site.name).copied(),
            },
            has_http,
            has_https,
            account_key: account.value.clone(),
            binding_key: binding_key.map(|key| key.value.clone()),
            dns_wait: Duration::from_millis(provider.dns_wait_ms.unwrap_or(DNS_WAIT_MS)),
            certificate: edge.secrets.get(&SecretId::Certificate(site.name.clone())).cloned(),
            order: order.map(|secret| OrderState::decode(&site.name, secret)).unwrap_or_default(),
        })
    }

    pub(super) fn leaf(&self) -> Option<&CertificateSummary> {
        self.certificate.as_ref()?.meta.certificate.as_ref()
    }

    /// Returns the version of the stored certificate, or 0 if there is none.
    pub(super) fn certificate_version(&self) -> u64 {
        self.certificate.as_ref().map_or(0, |secret| secret.version)
    }
}

impl OrderState {
    pub(super) fn decode(site: &SiteName, secret: &Secret) -> Self {
        // The parser's message could quote the key.
        let record = serde_json::from_slice(&secret.value.0).unwrap_or_else(|_| {
            tracing::warn!(%site, "the record of the ACME order is unreadable and will be replaced");
            OrderRecord::default()
        });
        Self { version: secret.version, record, meta: secret.meta.clone() }
    }
}
