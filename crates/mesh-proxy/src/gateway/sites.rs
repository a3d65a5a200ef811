//! Finds the site for a host name or a port.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use hashbrown::HashMap;
use mesh_auth::PasswordFile;
use mesh_core::intercept::Net;
use mesh_core::name::{ServiceName, SiteName};
use mesh_core::policy::SiteMode;
use mesh_core::resource::ServiceEdge;
use mesh_core::secret::SecretId;
use mesh_traffic::token_bucket::{BucketConfig, BucketEmpty};

use super::client_certificate::{self, Verifier};
use super::client_limits::ClientBuckets;
use super::tls::{SiteCertificate, TlsSettings};
use crate::state::config_store::Edges;
use crate::state::model::{ProxyConfig, ServiceConfig, Site};
use crate::telemetry::site_metrics::SiteSeries;

/// The sites of one gateway. State kind: *derived*, except for the rate limits' buckets.
#[derive(Default)]
pub(super) struct SiteTable {
    edges: Arc<Edges>,
    gateway: Arc<ServiceConfig>,
    by_name: BTreeMap<SiteName, Arc<ServedSite>>,
    by_host: HostMap<Arc<ServedSite>>,
    by_port: BTreeMap<u16, Arc<ServedSite>>,
    default: Option<Arc<ServedSite>>,
    /// Whether a site has a `cookie_domain`, whose cookies browsers also send to other sites.
    pub(super) has_domain_cookies: bool,
    /// `None` if the secret is missing or unusable.
    certificates: BTreeMap<SecretId, Option<Arc<SiteCertificate>>>,
    /// All certificates of the gateway, loaded when a site first lacks its own.
    stand_ins: OnceLock<Vec<Arc<SiteCertificate>>>,
}

/// A site with everything that serving it needs.
pub(super) struct ServedSite {
    site: Arc<Site>,
    pub(super) certificate: Option<Arc<SiteCertificate>>,
    /// `None` without `client_certificates`, and if those cannot be used.
    pub(super) verifier: Option<Verifier>,
    /// `None` without `basic_auth`, and if its secret is missing.
    pub(super) passwords: Option<Arc<PasswordFile>>,
    pub(super) series: SiteSeries,
    buckets: Arc<ClientBuckets>,
}

impl Deref for ServedSite {
    type Target = Site;

    fn deref(&self) -> &Site {
        &self.site
    }
}

impl SiteTable {
    pub(super) fn is_built_from(&self, config: &ProxyConfig, service: &ServiceName) -> bool {
        Arc::ptr_eq(&self.edges, &config.edges)
            && Arc::ptr_eq(&self.gateway, config.service(service))
    }

    /// Builds the table of `service` in `config`. Unchanged certificates and rate limits carry over.
    pub(super) fn updated(
        &self, config: &ProxyConfig, service: &ServiceName, tls: &TlsSettings,
    ) -> Self {
        let (edges, gateway) = (Arc::clone(&config.edges), config.service(service));
        let mut next = Self { edges, gateway: Arc::clone(gateway), ..Self::default() };
        for site in &gateway.sites {
            let certificate = certificate_id(site).and_then(|id| {
                let load = |id: &SecretId| self.load_certificate(&site.edge, id, tls);
                next.certificates.entry(id).or_insert_with_key(load).clone()
            });
            let previous = self.by_name(&site.name);
            let same_rate = previous.filter(|previous| previous.client_rate == site.client_rate);
            let served = Arc::new(ServedSite {
                site: Arc::clone(site),
                verifier: load_verifier(site, previous),
                passwords: load_passwords(site, previous),
                series: SiteSeries::default(),
                certificate,
                buckets: same_rate.map_or_else(Arc::default, |site| Arc::clone(&site.buckets)),
            });
            for host in &site.hosts {
                next.by_host.insert(host, Arc::clone(&served));
            }
            if let SiteMode::Tcp(port) = site.mode {
                next.by_port.insert(port, Arc::clone(&served));
            }
            if site.is_default {
                next.default = Some(Arc::clone(&served));
            }
            next.has_domain_cookies |= site.cookie_domain.is_some();
            next.by_name.insert(site.name.clone(), served);
        }
        next
    }

    pub(super) fn by_name(&self, name: &SiteName) -> Option<&ServedSite> {
        self.by_name.get(name).map(|site| &**site)
    }

    pub(super) fn len(&self) -> usize {
        self.by_name.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Returns the site for the canonical `host`, or else the default site.
    pub(super) fn by_host(&self, host: &str) -> Option<&ServedSite> {
        self.by_host.get(host).or(self.default.as_ref()).map(|site| &**site)
    }

    /// Returns the certificate that `site` presents for `host`. Until ACME has issued a valid one,
    /// any other of the gateway stands in, such as the one that the site had before.
    pub(super) fn certificate<'a>(
        &'a self, site: &'a ServedSite, host: &str, tls: &TlsSettings,
    ) -> Option<&'a SiteCertificate> {
        let (own, now) = (site.certificate.as_deref(), mesh_net::clock::now());
        if !matches!(site.mode, SiteMode::Acme(_))
            || own.is_some_and(|own| own.is_valid_for(host, now))
        {
            return own;
        }
        let all = self.stand_ins.get_or_init(|| {
            let ids =
                site.edge.secrets.iter().filter(|(_, secret)| secret.meta.certificate.is_some());
            ids.filter_map(|(id, _)| self.load_certificate(&site.edge, id, tls)).collect()
        });
        all.iter().map(|other| &**other).find(|other| other.is_valid_for(host, now)).or(own)
    }

    /// Returns a certificate for a load balancer, which does not check the name.
    pub(super) fn any_certificate(&self) -> Option<&SiteCertificate> {
        self.certificates.values().find_map(Option::as_deref)
    }

    pub(super) fn by_port(&self, port: u16) -> Option<&ServedSite> {
        self.by_port.get(&port).map(|site| &**site)
    }

    /// Returns the response to a pending HTTP-01 challenge (RFC 8555 §8.3), if `path` asks for one.
    pub(super) fn key_authorization(&self, host: &str, path: &str) -> Option<&str> {
        let token = path.strip_prefix("/.well-known/acme-challenge/")?;
        let challenge = self.edges.challenge(host).filter(|challenge| challenge.token == token)?;
        Some(&challenge.key_authorization)
    }

    fn load_certificate(
        &self, edge: &ServiceEdge, id: &SecretId, tls: &TlsSettings,
    ) -> Option<Arc<SiteCertificate>> {
        let secret = edge.secrets.get(id)?;
        let previous = self.edges.of(&edge.service).and_then(|edge| edge.secrets.get(id));
        if let Some(loaded) = self.certificates.get(id).filter(|_| previous == Some(secret)) {
            return loaded.clone();
        }
        let mut loaded = (tls.load(&secret.value.0))
            .inspect_err(
                |error| tracing::error!(secret = %id, "cannot use the certificate: {error}"),
            )
            .ok()?;
        loaded.summary.clone_from(&secret.meta.certificate);
        Some(Arc::new(loaded))
    }
}

fn load_verifier(site: &Site, previous: Option<&ServedSite>) -> Option<Verifier> {
    let (name, settings) = (&site.name, site.client_certificates.as_ref()?);
    let same = previous.filter(|previous| previous.client_certificates.as_ref() == Some(settings));
    same.and_then(|previous| previous.verifier.clone()).or_else(|| {
        let report = |error: &_| {
            tracing::error!(
                "site {name} refuses all clients, because its client_certificates are not valid: \
                 {error}"
            );
        };
        client_certificate::verifier(settings).inspect_err(report).ok()
    })
}

/// Keeps an unchanged file, which remembers the passwords that it has verified.
fn load_passwords(site: &Site, previous: Option<&ServedSite>) -> Option<Arc<PasswordFile>> {
    let id = SecretId::Named(site.basic_auth.as_ref()?.secret.clone());
    let secret = site.edge.secrets.get(&id)?;
    let is_same = |previous: &&ServedSite| {
        previous.basic_auth == site.basic_auth && previous.edge.secrets.get(&id) == Some(secret)
    };
    previous.filter(is_same).and_then(|site| site.passwords.clone()).or_else(|| {
        let file = PasswordFile::parse(&secret.value.0);
        if let Some(problem) = file.problem() {
            tracing::error!("basic_auth refuses users of the secret {id}: {problem}");
        }
        Some(Arc::new(file))
    })
}

fn certificate_id(site: &Site) -> Option<SecretId> {
    match &site.mode {
        SiteMode::Acme(_) => Some(SecretId::Certificate(site.name.clone())),
        SiteMode::Secret(name) => Some(SecretId::Named(name.clone())),
        SiteMode::Passthrough | SiteMode::Plaintext | SiteMode::Tcp(_) => None,
    }
}

impl ServedSite {
    /// Returns whether `allow_clients` and `deny_clients` admit `client`.
    pub(super) fn allows(&self, client: IpAddr) -> bool {
        let Site { allow_clients, deny_clients, .. } = &*self.site;
        let is_in = |networks: &[Net]| networks.iter().any(|network| network.contains(client));
        (allow_clients.is_empty() || is_in(allow_clients)) && !is_in(deny_clients)
    }

    /// Counts a request or connection against `client_rate`.
    pub(super) fn count(&self, client: IpAddr) -> Result<(), BucketEmpty> {
        let Some(rate) = self.client_rate else { return Ok(()) };
        let config = BucketConfig { per_second: rate.per_second(), burst: rate.count().into() };
        self.buckets.take(client, config, Instant::now())
    }

    /// Returns whether both sites present the same certificate.
    pub(super) fn shares_certificate(&self, other: &Self) -> bool {
        let both = self.certificate.as_ref().zip(other.certificate.as_ref());
        both.is_some_and(|(own, other)| own.chain() == other.chain())
    }
}

/// A map from host names. An exact name wins over a wildcard, which matches one label.
struct HostMap<T>(HashMap<String, T>);

impl<T> Default for HostMap<T> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<T> HostMap<T> {
    /// Stores `*.example.com` as `.example.com`, so that a lookup needs no allocation.
    fn insert(&mut self, host: &str, value: T) {
        self.0.insert(host.trim_start_matches('*').to_owned(), value);
    }

    fn get(&self, host: &str) -> Option<&T> {
        if host.starts_with('.') {
            return None;
        }
        self.0.get(host).or_else(|| self.0.get(host.get(host.find('.')?..)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact_name_wins_and_wildcard_matches_one_label() {
        let mut hosts = HostMap::default();
        hosts.insert("*.example.com", "wildcard");
        hosts.insert("shop.example.com", "exact");
        assert_eq!(hosts.get("shop.example.com"), Some(&"exact"));
        assert_eq!(hosts.get("blog.example.com"), Some(&"wildcard"));
        for host in ["example.com", ".example.com", "a.b.example.com", "aexample.com", ""] {
            assert_eq!(hosts.get(host), None, "{host}");
        }
    }
}
