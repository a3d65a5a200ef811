//! The resource for sites, secrets and end users.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{CompiledRoute, ServiceRoutes};
use crate::name::{ServiceName, SiteName, UserSourceName};
use crate::policy::{AcmeProvider, ExternalAuthz, Issuer, Site, UserSource};
use crate::secret::{ApiKey, Secret, SecretId};
use crate::time::UnixMillis;

/// What the hosts of a service need for clients outside the mesh. No other host receives it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceEdge {
    /// The service.
    pub service: ServiceName,
    /// The sites that have this service as their gateway, sorted by name.
    pub sites: Vec<CompiledSite>,
    /// The ACME servers that `sites` refer to.
    pub acme: BTreeMap<ServiceName, AcmeProvider>,
    /// The issuers that `sites` and `users` refer to.
    pub issuers: BTreeMap<ServiceName, Issuer>,
    /// The credentials that the service accepts.
    pub users: BTreeMap<UserSourceName, UserSource>,
    /// Its external authorization service.
    pub authorize: Option<ExternalAuthz>,
    /// Its secrets.
    pub secrets: BTreeMap<SecretId, Secret>,
    /// Its API keys.
    pub api_keys: Vec<ApiKey>,
    /// The public key of each site that `users` refers to.
    pub assertion_keys: BTreeMap<SiteName, String>,
    /// When an operator last asked for a new certificate for a site.
    pub renewals: BTreeMap<SiteName, UnixMillis>,
    /// By site and subject, the time up to which logins are revoked.
    pub revoked_users: BTreeMap<SiteName, BTreeMap<String, UnixMillis>>,
}

impl ServiceEdge {
    /// Creates the resource of a service that has no sites, secrets or end users.
    pub fn empty(service: ServiceName) -> Self {
        Self {
            service,
            sites: Vec::new(),
            acme: BTreeMap::new(),
            issuers: BTreeMap::new(),
            users: BTreeMap::new(),
            authorize: None,
            secrets: BTreeMap::new(),
            api_keys: Vec::new(),
            assertion_keys: BTreeMap::new(),
            renewals: BTreeMap::new(),
            revoked_users: BTreeMap::new(),
        }
    }

    /// Returns whether there is nothing to send.
    pub fn is_empty(&self) -> bool {
        *self == Self::empty(self.service.clone())
    }

    /// Returns the services that its sites and its authorization hook call, possibly with
    /// duplicates.
    pub fn destinations(&self) -> impl Iterator<Item = &ServiceName> {
        let of_sites = self.sites.iter().flat_map(|CompiledSite { site, routes }| {
            site.to.iter().chain(routes.routes.iter().flat_map(CompiledRoute::leads_to))
        });
        of_sites.chain(self.authorize.iter().map(|hook| &hook.service))
    }
}

/// A site with its routes resolved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CompiledSite {
    /// The site. Its own `routes` are empty.
    pub site: Site,
    /// The `[[site.NAME.route]]` tables, as if they were routes of the gateway service. `site.to`
    /// is not among them.
    pub routes: std::sync::Arc<ServiceRoutes>,
}
