//! Finds the site for a host name or a port.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use hashbrown::HashMap;
use mesh_auth::PasswordFile;
use mesh_core::intercept::Net;
use mesh_core::jwt_issuer::JwtIssuer;
use mesh_core::name::{ServiceName, SiteName};
use mesh_core::policy::{ProxyOptions, Site, SiteMode, SiteOptions};
use mesh_core::resource::{ServiceEdge, ServiceRoutes};
use mesh_core::secret::SecretId;
use mesh_traffic::token_bucket::{BucketConfig, BucketEmpty};

use super::client_certificate::{self, Verifier};
use super::client_limits::ClientBuckets;
use super::tls::{SiteCertificate, TlsSettings};
use crate::state::config_store::{ActiveConfig, Edges, Options};
use crate::telemetry::site_metrics::SiteSeries;

/// The sites of one gateway. State kind: *derived*, except for the rate limits' buckets.
#[derive(Default)]
pub(super) struct SiteTable {
    edges: Arc<Edges>,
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
    pub(super) policy: Site,
    pub(super) keys: SiteOptions,
    pub(super) routes: Arc<ServiceRoutes>,
    pub(super) edge: Arc<ServiceEdge>,
    options: Arc<Options>,
    pub(super) certificate: Option<Arc<SiteCertificate>>,
    /// `None` without `client_certificates`, and if those cannot be used.
    pub(super) verifier: Option<Verifier>,
    /// `None` without `basic_auth`, and if its secret is missing.
    pub(super) passwords: Option<Arc<PasswordFile>>,
    /// The issuer of the mesh's JWTs, if this site serves its documents.
    pub(super) jwt_issuer: Option<Arc<JwtIssuer>>,
    pub(super) series: SiteSeries,
    buckets: Arc<ClientBuckets>,
}

impl SiteTable {
    pub(super) fn is_built_from(&self, edges: &Arc<Edges>) -> bool {
        Arc::ptr_eq(&self.edges, edges)
    }

    /// Builds the table of `service` in `config`. Unchanged certificates and rate limits carry over.
    pub(super) fn updated(
        &self, ActiveConfig { edges, options, .. }: &ActiveConfig, service: &ServiceName,
        tls: &TlsSettings,
    ) -> Self {
        let mut next = Self { edges: Arc::clone(edges), ..Self::default() };
        let Some(edge) = edges.of(service) else { return next };
        for compiled in &edge.sites {
            let policy = &compiled.site;
            let certificate = certificate_id(policy).and_then(|id| {
                let load = |id: &SecretId| self.load_certificate(edge, id, tls);
                next.certificates.entry(id).or_insert_with_key(load).clone()
            });
            let previous = self.by_name(&policy.name);
            let same_rate = previous.filter(|site| site.policy.client_rate == policy.client_rate);
            let keys = options.of(service).site(&policy.name);
            let verifier = keys.client_certificates.as_ref().and_then(|settings| {
                let same = previous.filter(|site| site.keys.client_certificates.as_ref() == Some(settings));
                same.and_then(|site| site.verifier.clone()).or_else(|| {
                    let name = &policy.name;
                    client_certificate::verifier(settings)
                        .inspect_err(|error| tracing::error!("site {name} refuses all clients, because its client_certificates are not valid: {error}"))
                        .ok()
                })
            });
            let site = Arc::new(ServedSite {
                policy: policy.clone(),
                keys: keys.clone(),
                options: Arc::clone(options),
                verifier,
                passwords: load_passwords(edge, keys, previous),
                jwt_issuer: (options.of(service).jwt_issuer.clone())
                    .filter(|issuer| issuer.site.as_ref() == Some(&policy.name)),
                series: SiteSeries::default(),
                routes: Arc::clone(&compiled.routes),
                edge: Arc::clone(edge),
                certificate,
                buckets: same_rate.map_or_else(Arc::default, |site| Arc::clone(&site.buckets)),
            });
            for host in &policy.hosts {
                next.by_host.insert(host, Arc::clone(&site));
            }
            if let SiteMode::Tcp(port) = policy.mode {
                next.by_port.insert(port, Arc::clone(&site));
            }
            if keys.is_default {
                next.default = Some(Arc::clone(&site));
            }
            next.has_domain_cookies |= keys.cookie_domain.is_some();
            next.by_name.insert(policy.name.clone(), site);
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
        if !matches!(site.policy.mode, SiteMode::Acme(_))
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

/// Keeps an unchanged file, which remembers the passwords that it has verified.
fn load_passwords(
    edge: &ServiceEdge, keys: &SiteOptions, previous: Option<&ServedSite>,
) -> Option<Arc<PasswordFile>> {
    let id = SecretId::Named(keys.basic_auth.as_ref()?.secret.clone());
    let secret = edge.secrets.get(&id)?;
    let is_same = |site: &&ServedSite| {
        site.keys.basic_auth == keys.basic_auth && site.edge.secrets.get(&id) == Some(secret)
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
    /// Returns the configuration of the site's gateway.
    pub(super) fn gateway_settings(&self) -> (&Arc<ServiceEdge>, &ProxyOptions) {
        (&self.edge, self.options.of(&self.edge.service))
    }

    /// Returns whether `allow_clients` and `deny_clients` admit `client`.
    pub(super) fn allows(&self, client: IpAddr) -> bool {
        let Site { allow_clients, deny_clients, .. } = &self.policy;
        let is_in = |networks: &[Net]| networks.iter().any(|network| network.contains(client));
        (allow_clients.is_empty() || is_in(allow_clients)) && !is_in(deny_clients)
    }

    /// Counts a request or connection against `client_rate`.
    pub(super) fn count(&self, client: IpAddr) -> Result<(), BucketEmpty> {
        let Some(rate) = self.policy.client_rate else { return Ok(()) };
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
