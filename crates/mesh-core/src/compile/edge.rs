//! Compiles the policy on sites and end users, which refers to objects of other services.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{compile_route, request_timeout_ms, routes};
use crate::name::{ServiceName, SiteName};
use crate::policy::{AcmeProvider, Issuer, PolicyObject, Protocol, Site, SiteMode, UserSource};
use crate::resource::{CompiledSite, ServiceEdge, ServiceRoutes};
use crate::state::MeshState;

/// The sites, issuers and ACME providers of one policy version, by name.
///
/// State kind: *derived*. Building it scans the whole policy.
#[derive(Clone, Debug, Default)]
pub struct EdgeIndex {
    /// The meters and quotas.
    pub metering: super::MeteringIndex,
    sites: BTreeMap<SiteName, Site>,
    issuers: BTreeMap<ServiceName, Issuer>,
    acme: BTreeMap<ServiceName, AcmeProvider>,
}

impl EdgeIndex {
    /// Indexes the active policy of `state`.
    pub fn new(state: &MeshState) -> Self {
        let mut index = Self { metering: super::MeteringIndex::new(state), ..Self::default() };
        for object in state.policy_objects() {
            match object {
                PolicyObject::Site(site) => {
                    index.sites.insert(site.name.clone(), Site::clone(site));
                }
                PolicyObject::Issuer(issuer) => {
                    index.issuers.insert(issuer.name.clone(), issuer.clone());
                }
                PolicyObject::Acme(provider) => {
                    index.acme.insert(provider.name.clone(), provider.clone());
                }
                PolicyObject::Service(_)
                | PolicyObject::Rule(_)
                | PolicyObject::Limit(_)
                | PolicyObject::External(_)
                | PolicyObject::Options(_)
                | PolicyObject::Extension(_) => {}
            }
        }
        index
    }

    /// Returns all sites, sorted by name.
    pub fn sites(&self) -> impl Iterator<Item = &Site> {
        self.sites.values()
    }

    /// Returns the site `name`.
    pub fn site(&self, name: &SiteName) -> Option<&Site> {
        self.sites.get(name)
    }

    /// Returns the issuer `name`.
    pub fn issuer(&self, name: &ServiceName) -> Option<&Issuer> {
        self.issuers.get(name)
    }

    /// Compiles the part of the resource that policy determines, which excludes secrets and keys.
    /// Returns `None` if `service` has no sites, users or authorization hook.
    pub fn edge(&self, state: &MeshState, service: &ServiceName) -> Option<ServiceEdge> {
        let mut edge = ServiceEdge::empty(service.clone());
        if let Some(table) = state.options(service) {
            edge.users.clone_from(&table.options.users);
            edge.authorize.clone_from(&table.options.authorize);
        }
        let issuer = |name: &ServiceName| Some((name.clone(), self.issuer(name)?.clone()));
        for source in edge.users.values() {
            if let UserSource::Jwt(jwt) = source {
                edge.issuers.extend(issuer(&jwt.issuer));
            }
        }
        for site in self.sites().filter(|site| site.gateway == *service) {
            edge.issuers.extend(site.login.as_ref().and_then(|login| issuer(&login.issuer)));
            if let SiteMode::Acme(name) = &site.mode {
                edge.acme.extend(self.acme.get(name).map(|acme| (name.clone(), acme.clone())));
            }
            let routes = Arc::new(site_routes(state, site)?);
            edge.sites
                .push(CompiledSite { site: Site { routes: Vec::new(), ..site.clone() }, routes });
        }
        (!edge.is_empty()).then_some(edge)
    }
}

/// Compiles the routes of `site`. A route inherits the timeout and the retry settings of its first
/// destination, so that adding a route does not change them.
pub(crate) fn site_routes(state: &MeshState, site: &Site) -> Option<ServiceRoutes> {
    let default = site.to.as_ref().unwrap_or(&site.gateway);
    let mut compiled = Vec::new();
    for (route, index) in site.routes.iter().zip(0..) {
        let first = route.to.first().and_then(|target| target.service.as_ref());
        let effective = state.effective_policy(first.unwrap_or(default));
        let policy = effective.as_deref();
        let mut route = compile_route(state, default, route, index, request_timeout_ms(policy))?;
        if let Some(policy) = policy {
            route.resilience = route.resilience.over(&policy.resilience);
        }
        if let Some(mirror) = &mut route.steering.mirror {
            mirror.service.get_or_insert_with(|| default.clone());
        }
        compiled.push(route);
    }
    Some(ServiceRoutes {
        protocol: Some(Protocol::Http),
        fault: None,
        origin: Some(site.origin.clone()),
        version: state.policy.files.get(&site.origin.file).map_or(0, |file| file.version),
        routes: compiled,
        outside: None,
        ..routes(state, &site.gateway)?
    })
}
