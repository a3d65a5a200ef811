//! Compiles the policy on sites and end users, which refers to objects of other services.

use std::sync::Arc;

use super::{OpenSecret, compile_route, request_timeout_ms, routes_of};
use crate::name::ServiceName;
use crate::policy::{Protocol, Site, SiteMode, UserSource};
use crate::resource::{CompiledSite, ServiceEdge, ServiceRoutes};
use crate::secret::{SecretId, SecretStore};
use crate::state::{ClusterState, PolicyView};

/// Compiles the part of the resource that policy determines. Returns `None` if `service` has no
/// sites, users or authorization hook.
pub(super) fn edge(view: PolicyView<'_>, service: &ServiceName) -> Option<ServiceEdge> {
    let (mut edge, options) =
        (ServiceEdge::empty(service.clone()), view.options_or_default(service));
    edge.users.clone_from(&options.users);
    edge.authorize.clone_from(&options.authorize);
    let issuer = |name: &ServiceName| Some((name.clone(), view.issuer(name)?.clone()));
    for source in edge.users.values() {
        if let UserSource::Jwt(jwt) = source {
            edge.issuers.extend(issuer(&jwt.issuer));
        }
    }
    for site in view.sites(Some(service)) {
        edge.issuers.extend(site.login.as_ref().and_then(|login| issuer(&login.issuer)));
        if let SiteMode::Acme(name) = &site.mode {
            edge.acme.extend(view.acme(name).map(|acme| (name.clone(), acme.clone())));
        }
        let routes = Arc::new(site_routes(view, site)?);
        edge.sites.push(CompiledSite { site: Site { routes: Vec::new(), ..site.clone() }, routes });
    }
    edge.sites.sort_by(|a, b| a.site.name.cmp(&b.site.name));
    (!edge.is_empty()).then_some(edge)
}

/// Adds the service's secrets in plaintext, its API keys, and what it needs in order to verify the
/// users of sites. Without `open`, it adds only the last.
pub(super) fn add_secrets(
    edge: &mut ServiceEdge, view: PolicyView<'_>, store: &SecretStore, open: Option<OpenSecret<'_>>,
) {
    add_own_secrets(edge, store, open);
    for source in edge.users.values() {
        let UserSource::Site(name) = source else { continue };
        let site = view.site(name).filter(|site| site.login.is_some());
        let Some(gateway) = site.and_then(|site| store.of(&site.gateway)) else { continue };
        let keys = gateway.secret(&SecretId::LoginKeys(name.clone()));
        let public_key = keys.and_then(|keys| keys.meta.public_key.clone());
        edge.assertion_keys.extend(public_key.map(|key| (name.clone(), key)));
        edge.revoked_users
            .extend(gateway.revoked_users.get(name).map(|users| (name.clone(), users.clone())));
    }
}

/// Adds what verifies the users of peers. The secrets of their logins are among the gateway's own.
pub(super) fn add_peer_users(edge: &mut ServiceEdge, state: &ClusterState, with_keys: bool) {
    for source in edge.users.values() {
        if let UserSource::Site(site) = source
            && state.view().site(site).is_some_and(|site| site.login.is_some())
        {
            edge.assertion_keys.extend(state.peer_assertion_keys(&edge.service, site));
        }
    }
    if with_keys && !edge.users.is_empty() {
        let keys = state.peer_keys(&edge.service);
        edge.api_keys.extend(keys.into_iter().cloned());
    }
}

fn add_own_secrets(edge: &mut ServiceEdge, store: &SecretStore, open: Option<OpenSecret<'_>>) {
    let Some(entry) = store.of(&edge.service) else { return };
    if let Some(open) = open {
        for (id, stored) in entry.all_secrets().filter(|(id, stored)| stored.is_sent(id)) {
            // Only what needs a missing secret fails. Rules and revocations must still arrive.
            if let Some(value) = open(&edge.service, id, &stored.sealed) {
                edge.secrets.insert(id.clone(), stored.opened(value));
            }
        }
        edge.api_keys = entry.all_api_keys().cloned().collect();
    }
    edge.renewals.clone_from(&entry.renewals);
    for site in edge.sites.iter().map(|compiled| &compiled.site.name) {
        edge.revoked_users
            .extend(entry.revoked_users.get(site).map(|users| (site.clone(), users.clone())));
    }
}

/// Compiles the routes of `site`. A route inherits the timeout and the retry settings of its first
/// destination, so that adding a route does not change them.
pub(crate) fn site_routes(view: PolicyView<'_>, site: &Site) -> Option<ServiceRoutes> {
    let state = view.state;
    let default = site.to.as_ref().unwrap_or(&site.gateway);
    let mut compiled = Vec::new();
    for (route, index) in site.routes.iter().zip(0..) {
        let first = route.to.first().and_then(|target| target.service.as_ref());
        let effective = view.effective_policy(first.unwrap_or(default));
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
        ..routes_of(view, &site.gateway)?
    })
}
