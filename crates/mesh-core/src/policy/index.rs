//! Looks up the objects that sites and end-user settings refer to, for validation and lint.

use std::collections::{BTreeMap, BTreeSet};

use super::{Extension, PolicyObject, ProxyOptions, Site, UserSource};
use crate::name::{ServiceName, SiteName, UserSourceName};

/// Policy objects by name.
#[derive(Default)]
pub(super) struct PolicyIndex<'a> {
    pub(super) sites: BTreeMap<&'a SiteName, &'a Site>,
    pub(super) issuers: BTreeSet<&'a ServiceName>,
    pub(super) acme: BTreeSet<&'a ServiceName>,
    pub(super) options: BTreeMap<&'a ServiceName, &'a ProxyOptions>,
    pub(super) extensions: BTreeMap<&'a ServiceName, Vec<&'a Extension>>,
    /// The claims that each site with a login keeps in its sessions.
    session_claims: BTreeMap<&'a SiteName, BTreeSet<&'a str>>,
}

impl<'a> PolicyIndex<'a> {
    pub(super) fn new(objects: impl Iterator<Item = &'a PolicyObject>) -> Self {
        let mut index = Self::default();
        for object in objects {
            match object {
                PolicyObject::Site(site) => {
                    index.sites.insert(&site.name, site);
                    if let Some(login) = &site.login {
                        let claims = login.claims.iter().map(String::as_str).chain(["sub"]);
                        index.session_claims.insert(&site.name, claims.collect());
                    }
                }
                PolicyObject::Issuer(issuer) => {
                    index.issuers.insert(&issuer.name);
                }
                PolicyObject::Acme(provider) => {
                    index.acme.insert(&provider.name);
                }
                PolicyObject::Options(_) => {
                    let own = object.service_options();
                    index.options.extend(own.map(|table| (&table.service, &table.options)));
                }
                PolicyObject::Extension(extension) => {
                    index.extensions.entry(object.service()).or_default().push(extension);
                }
                PolicyObject::Service(_)
                | PolicyObject::Rule(_)
                | PolicyObject::Limit(_)
                | PolicyObject::External(_) => {}
            }
        }
        index
    }

    /// Returns the options of `service`, or the defaults.
    pub(super) fn options_of(&self, service: &ServiceName) -> &'a ProxyOptions {
        static DEFAULT: ProxyOptions = ProxyOptions::DEFAULT;
        self.options.get(service).copied().unwrap_or(&DEFAULT)
    }

    /// Returns the user sources of `service` that `names` selects. An empty list selects all.
    pub(super) fn user_sources(
        &self, service: &ServiceName, names: &[UserSourceName],
    ) -> Vec<&'a UserSource> {
        let users = &self.options_of(service).users;
        match names {
            [] => users.values().collect(),
            names => names.iter().filter_map(|name| users.get(name)).collect(),
        }
    }

    /// Returns the site of `source` if its sessions keep neither `claim` nor an object around it.
    pub(super) fn site_without_claim(
        &self, source: &'a UserSource, claim: &str,
    ) -> Option<&'a SiteName> {
        let UserSource::Site(site) = source else { return None };
        let kept = self.session_claims.get(site)?;
        let mut names = std::iter::successors(Some(claim), |name| Some(name.rsplit_once('.')?.0));
        (!names.any(|name| kept.contains(name))).then_some(site)
    }
}
