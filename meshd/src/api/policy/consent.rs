//! Requires consent before an operator routes, mirrors or falls back to another team's service.
//!
//! Such requests carry the identity of their original callers, but the route chooses their path and
//! headers. The destination consents with `accept_routes_from`. A route that is already stored
//! needs no consent while only its weights, timeouts and retries change. A fallback receives
//! requests as their route changed them, so such a route needs the fallback's consent too.
//!
//! The destinations of a site consent to its gateway, an authorization service to the service that
//! asks it, and an egress gateway to an external service, in the same way.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::name::{ServiceName, SubsetName};
use mesh_core::policy::{
    External, Origin, PolicyFile, PolicyObject, ProxyOptions, Route, ServiceOptions, ServicePolicy,
    Site, text,
};
use mesh_core::state::MeshState;
use mesh_core::trust::{Principal, may_write};

use super::diff::{DIFF_WARNINGS_MAX, destinations};
use super::ownership::{forbidden, is_admin};
use crate::api::error::Failure;

/// Rejects new traffic to a service that has not consented. Returns warnings about such traffic
/// that is already stored, to or from the services in `files`.
pub(super) fn check(
    state: &MeshState, files: &[PolicyFile], principal: &Principal,
) -> Result<Vec<String>, Failure> {
    if is_admin(principal) {
        return Ok(Vec::new());
    }
    let mut warnings = Vec::new();
    // The services that `files` declare, each with its new options.
    let mut declared: BTreeMap<&ServiceName, Option<&ServiceOptions>> = BTreeMap::new();
    for object in files.iter().flat_map(|file| &file.objects) {
        match object {
            PolicyObject::Service(policy) => {
                declared.insert(&policy.service, None);
                warnings.extend(check_service(state, policy, principal)?);
            }
            PolicyObject::Options(table) => {
                warnings.extend(check_gateway(state, files, table, principal)?);
                let Some(options) = object.service_options() else { continue };
                check_import(state, options)?;
                check_foreign_names(state, options)?;
                declared.insert(&options.service, Some(options));
                warnings.extend(check_hook(state, options, principal)?);
            }
            PolicyObject::Site(site) => warnings.extend(check_site(state, site, principal)?),
            PolicyObject::Issuer(_)
            | PolicyObject::Acme(_)
            | PolicyObject::Extension(_)
            | PolicyObject::Rule(_)
            | PolicyObject::Limit(_)
            | PolicyObject::External(_) => {}
        }
    }
    check_changed_requests(state, files, principal)?;
    files.iter().try_for_each(|file| check_further_keys(state, file, principal))?;
    warnings.extend(incoming_warnings(state, &declared, principal));
    Ok(warnings)
}

fn check_service(
    state: &MeshState, policy: &ServicePolicy, principal: &Principal,
) -> Result<BTreeSet<String>, Failure> {
    let from = &policy.service;
    let stored = state.service_policy(from);
    let routes = policy.routes.iter();
    let routes = routes.flat_map(|route| route.destinations().map(move |to| (Some(route), to)));
    let fallback = policy.fallback_service().map(|to| (None, to));
    let mut warnings = BTreeSet::new();
    for (route, to) in routes.chain(fallback) {
        if may_write(principal, to) || accepts(state.options(to), from) {
            continue;
        }
        let is_stored = stored.is_some_and(|stored| match route {
            Some(route) => stored.routes.iter().any(|old| is_same_route(old, route, to)),
            None => stored.fallback_service() == Some(to),
        });
        let origin = route.map_or(&policy.origin, |route| &route.origin);
        warnings.insert(missing_consent(&format!("service.{from}"), origin, from, to, is_stored)?);
    }
    Ok(warnings)
}

fn check_site(
    state: &MeshState, site: &Site, principal: &Principal,
) -> Result<BTreeSet<String>, Failure> {
    let (from, id) = (&site.gateway, format!("site.{}", site.name));
    let lacks_consent =
        |to: &&ServiceName| !may_write(principal, to) && !accepts(state.options(to), from);
    let destinations: BTreeSet<_> = site.destinations().filter(lacks_consent).collect();
    let is_stored = !destinations.is_empty() && state.sites().any(|old| is_same_site(old, site));
    destinations
        .into_iter()
        .map(|to| missing_consent(&id, &site.origin, from, to, is_stored))
        .collect()
}

/// Rejects a change to the further keys of routes or of a site that lead to a service without consent.
/// Those keys can add mirrors, rewrite paths and remove restrictions.
fn check_further_keys(
    state: &MeshState, file: &PolicyFile, principal: &Principal,
) -> Result<(), Failure> {
    fn keys<'a>(mut objects: impl Iterator<Item = &'a PolicyObject>, id: &str) -> ProxyOptions {
        let found = objects.find_map(|object| match object {
            PolicyObject::Options(table) if table.table_id() == id => Some(table.options.clone()),
            _ => None,
        });
        let (found, mut keys) = (found.unwrap_or_default(), ProxyOptions::default());
        (keys.routes, keys.sites, keys.failover) = (found.routes, found.sites, found.failover);
        keys
    }
    for object in &file.objects {
        let (from, id) = (object.service(), object.id());
        let fallback = match object {
            PolicyObject::Service(policy) => policy.fallback_service(),
            PolicyObject::Site(_) => None,
            _ => continue,
        };
        let new = keys(file.objects.iter(), &id);
        let mirrored = new.further_mirrors().filter_map(|mirror| mirror.service.as_ref());
        let mut all =
            destinations(object).into_iter().chain(fallback).chain(mirrored).chain(new.standbys());
        if let Some(to) =
            all.find(|to| !may_write(principal, to) && !accepts(state.options(to), from))
            && new != keys(state.policy_objects(), &id)
        {
            missing_consent(&id, object.origin(), from, to, false)?;
        }
    }
    Ok(())
}

/// Returns whether both sites expose the same instances to the same requests and clients.
fn is_same_site(old: &Site, new: &Site) -> bool {
    let settings =
        |site: &Site| Site { routes: Vec::new(), origin: new.origin.clone(), ..site.clone() };
    let targets = |route: &Route| -> BTreeSet<_> {
        route.to.iter().map(|to| (to.service.clone(), to.subset.clone())).collect()
    };
    let is_same = |(old, new): (&Route, &Route)| {
        old.matches == new.matches && old.steering == new.steering && targets(old) == targets(new)
    };
    settings(old) == settings(new)
        && old.routes.len() == new.routes.len()
        && old.routes.iter().zip(&new.routes).all(is_same)
}

/// A gateway reaches networks that its callers cannot, so every new host needs its consent.
fn check_gateway(
    state: &MeshState, files: &[PolicyFile], table: &ServiceOptions, principal: &Principal,
) -> Result<Option<String>, Failure> {
    let Some(new) = table.options.egress.as_deref() else { return Ok(None) };
    let (from, Some(to)) = (&table.service, &new.via) else { return Ok(None) };
    if may_write(principal, to) || accepts(state.options(to), from) {
        return Ok(None);
    }
    let target = |external: &External| {
        (Vec::from_iter(external.hosts.iter().map(ToString::to_string)), external.tls.clone())
    };
    let new_target = files.iter().flat_map(|file| &file.objects).find_map(|object| match object {
        PolicyObject::External(external) if external.service == *from => Some(target(external)),
        _ => None,
    });
    let old = state.policy.services.get(from).and_then(|entry| entry.external.as_ref());
    let is_stored = state.egress(from) == Some(new) && old.map(|(it, _)| target(it)) == new_target;
    missing_consent(&format!("external.{from}"), &table.origin, from, to, is_stored).map(Some)
}

/// Verifiers outside the mesh would take the service for whoever has such a name.
fn check_foreign_names(state: &MeshState, table: &ServiceOptions) -> Result<(), Failure> {
    let (old, new) = (state.options(&table.service).map(|old| &old.options), &table.options);
    let is_granted = |name: &&String| {
        old.is_some_and(|old| old.dns_names.iter().chain(&old.jwt_subject).any(|own| own == *name))
    };
    match new.dns_names.iter().chain(&new.jwt_subject).find(|name| !is_granted(name)) {
        Some(name) => Err(forbidden(format!(
            "{}: service.{} gets the name {name}: only an admin can add dns_names or jwt_subject",
            table.origin, table.service
        ))),
        None => Ok(()),
    }
}

/// An import under the operator's own name would lead to a service whose owner has not consented.
fn check_import(state: &MeshState, table: &ServiceOptions) -> Result<(), Failure> {
    match &table.options.import {
        Some(import)
            if state.import(&table.service) != Some(import)
                && !was_removed_by_operator(state, table) =>
        {
            Err(forbidden(format!(
                "{}: service.{} imports {import}: only an admin can add or change an import",
                table.origin, table.service
            )))
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns whether the import of `table` was active until an operator removed it, so that an admin has
/// approved it and has not taken that back.
fn was_removed_by_operator(state: &MeshState, table: &ServiceOptions) -> bool {
    let import_in = |(name, text): (&String, &Option<String>)| {
        let file = text::parse(name, text.as_ref().filter(|text| text.contains("import"))?).ok()?;
        let mut tables = file.objects.iter().filter_map(PolicyObject::service_options);
        tables.find(|old| old.service == table.service)?.options.import.clone()
    };
    let mut versions = state.policy.versions.values().rev();
    let last = versions.find_map(|version| {
        Some((version.operators, version.replaced.iter().find_map(import_in)?))
    });
    last.is_some_and(|(by_operator, import)| by_operator && Some(import) == table.options.import)
}

fn check_hook(
    state: &MeshState, table: &ServiceOptions, principal: &Principal,
) -> Result<Option<String>, Failure> {
    let Some(hook) = &table.options.authorize else { return Ok(None) };
    let (from, to) = (&table.service, &hook.service);
    if may_write(principal, to) || accepts(state.options(to), from) {
        return Ok(None);
    }
    let stored = state.options(from).and_then(|old| old.options.authorize.as_ref());
    let is_stored =
        stored.is_some_and(|old| (&old.service, old.by, &old.path) == (to, hook.by, &hook.path));
    missing_consent(&format!("service.{from}.authorize"), &table.origin, from, to, is_stored)
        .map(Some)
}

/// Returns the warning for traffic of the object `id` that is already stored, or else the error.
fn missing_consent(
    id: &str, origin: &Origin, from: &ServiceName, to: &ServiceName, is_stored: bool,
) -> Result<String, Failure> {
    let problem = format!("{origin}: {id} sends traffic to {to} without its consent");
    let fix =
        format!("the owner of {to} can add accept_routes_from = [\"{from}\"] to [service.{to}]");
    if !is_stored {
        return Err(forbidden(format!("{problem}: {fix}, or an admin can apply this file")));
    }
    Ok(format!("{problem}; this stays active, but cannot be changed: {fix}"))
}

/// Rejects a new route that changes the path, host or headers of requests to one of the operator's
/// services, if that service has a stored fallback without consent.
fn check_changed_requests(
    state: &MeshState, files: &[PolicyFile], principal: &Principal,
) -> Result<(), Failure> {
    let mut policies: BTreeMap<&ServiceName, &ServicePolicy> = BTreeMap::new();
    for object in files.iter().flat_map(|file| &file.objects) {
        if let PolicyObject::Service(policy) = object {
            policies.insert(&policy.service, policy);
        }
    }
    let fallback_without_consent = |service: &ServiceName| -> Option<ServiceName> {
        let policy = policies.get(service).copied().or_else(|| state.service_policy(service))?;
        let all = policy.fallback_service().into_iter().chain(state.standbys(service));
        let mut all = all.filter(|_| may_write(principal, service));
        all.find(|to| !may_write(principal, to) && !accepts(state.options(to), service)).cloned()
    };
    for policy in policies.values().copied() {
        let from = &policy.service;
        let changes_requests = |route: &&Route| {
            route.steering.rewrite.is_some() || !route.steering.headers.request.is_empty()
        };
        for route in policy.routes.iter().filter(changes_requests) {
            for via in backends(route, from) {
                let Some(to) = fallback_without_consent(via) else { continue };
                let is_same = |old: &Route| {
                    old.matches == route.matches
                        && old.steering == route.steering
                        && backends(old, from).contains(via)
                };
                if !state.service_policy(from).is_some_and(|old| old.routes.iter().any(is_same)) {
                    return Err(forbidden(format!(
                        "{}: service.{from} changes requests that fall back to {to} without its consent: the owner of {to} can add accept_routes_from = [\"{via}\"] to [service.{to}], or an admin can apply this file",
                        route.origin
                    )));
                }
            }
        }
    }
    Ok(())
}

/// Returns the services that `route`, which belongs to `from`, forwards requests to.
fn backends<'a>(route: &'a Route, from: &'a ServiceName) -> BTreeSet<&'a ServiceName> {
    route.to.iter().map(|target| target.service.as_ref().unwrap_or(from)).collect()
}

/// Warns about other teams' services that send traffic to one of `declared` without its consent.
fn incoming_warnings(
    state: &MeshState, declared: &BTreeMap<&ServiceName, Option<&ServiceOptions>>,
    principal: &Principal,
) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    for object in state.policy_objects() {
        let (from, origin) = (object.service(), object.origin());
        for to in destinations(object) {
            let is_refused = declared.get(to).is_some_and(|options| !accepts(*options, from));
            if is_refused && !may_write(principal, from) && warnings.len() < DIFF_WARNINGS_MAX {
                warnings.insert(format!(
                    "{} ({origin}) sends traffic to {to}, which does not list it in accept_routes_from; this stays active until its owner or an admin removes it", object.id()
                ));
            }
        }
    }
    warnings
}

fn accepts(options: Option<&ServiceOptions>, from: &ServiceName) -> bool {
    options.is_some_and(|of| of.options.accept_routes_from.contains(from))
}

/// Returns whether both routes send the same requests to the same instances of `to`.
fn is_same_route(old: &Route, new: &Route, to: &ServiceName) -> bool {
    old.matches == new.matches
        && old.steering == new.steering
        && subsets(old, to) == subsets(new, to)
}

/// Returns the subsets of `to` that `route` targets. `None` stands for all instances.
fn subsets<'a>(route: &'a Route, to: &ServiceName) -> BTreeSet<Option<&'a SubsetName>> {
    let targets = route.to.iter().filter(|target| target.service.as_ref() == Some(to));
    targets.map(|target| target.subset.as_ref()).collect()
}
