//! Relates named secrets to the policy that uses them.

use std::collections::BTreeSet;

use super::ProblemKind;
use crate::api::TrafficProblem;
use crate::name::{SecretName, ServiceName};
use crate::policy::{PolicyObject, Route, Site, SiteMode};
use crate::remedy;
use crate::secret::SecretId;
use crate::state::ClusterState;

/// Returns the IDs of the policy objects that use the secret `name` of `service`.
pub fn secret_users(state: &ClusterState, service: &ServiceName, name: &SecretName) -> Vec<String> {
    let Some(secret) = state.secrets().get(service, &SecretId::Named(name.clone())) else {
        return Vec::new();
    };
    let keys = state.view().access_options(service);
    let is_binding = |site: &Site| {
        let SiteMode::Acme(server) = &site.mode else { return false };
        keys.acme
            .get(server)
            .and_then(|one| one.eab.as_ref())
            .is_some_and(|eab| eab.secret == *name)
    };
    let sites = state.sites().filter(|site| {
        site.gateway == *service && (of_site(state, site).contains(name) || is_binding(site))
    });
    let destinations = secret.meta.send_to.iter().filter(|to| {
        state.service_policy(to).is_some_and(|policy| of_routes(&policy.routes).contains(name))
    });
    let sites = sites.map(|site| format!("site.{}", site.name));
    let relayed = secret.meta.send_to.iter().filter(|to| {
        let egress =
            state.egress(to).filter(|egress| egress.via.as_ref().is_none_or(|via| via == service));
        egress.is_some_and(|egress| egress.secrets().any(|used| used == name))
    });
    let relayed = relayed.map(|to| format!("external.{to}"));
    sites.chain(destinations.map(|to| format!("service.{to}"))).chain(relayed).collect()
}

/// Reports the secrets that a service's header rules use and that no caller may send to it.
pub(super) fn problems(state: &ClusterState) -> Vec<TrafficProblem> {
    let mut problems = Vec::new();
    for object in state.policy_objects() {
        let service = object.service();
        let (user, names) = match object {
            PolicyObject::Service(policy) => ("a route", of_routes(&policy.routes)),
            PolicyObject::External(_) => {
                let direct = state.egress(service).filter(|egress| egress.via.is_none());
                (
                    "tls.certificate",
                    direct.into_iter().flat_map(|egress| egress.secrets()).collect(),
                )
            }
            _ => continue,
        };
        for name in names {
            let id = SecretId::Named(name.clone());
            let mut stored = state.secrets().iter().filter_map(|(_, entry)| entry.secret(&id));
            if stored.any(|secret| secret.meta.send_to.contains(service)) {
                continue;
            }
            let problem = ProblemKind::MissingSecret.problem(
                format!(
                    "{user} of {service} uses the secret {name}, which no caller may send to it"
                ),
                share(state, name, only_caller(state, service), service),
            );
            problems.push(TrafficProblem { service: Some(service.clone()), ..problem });
        }
    }
    problems
}

/// Returns how `owner` gets to send a secret to `service` too. The command replaces all destinations.
pub(super) fn share(
    state: &ClusterState, name: &SecretName, owner: &str, service: &ServiceName,
) -> remedy::Remedy {
    let id = SecretId::Named(name.clone());
    let stored = owner.parse().ok().and_then(|owner| state.secrets().get(&owner, &id));
    let others =
        stored.into_iter().flat_map(|secret| &secret.meta.send_to).filter(|to| *to != service);
    let all = Vec::from_iter(others.chain([service]).map(ServiceName::as_str));
    remedy::share_secret(name, owner, all.join(" --send-to "))
}

/// Returns the service that lists `service` among its upstreams, or `CALLER` unless there is just one.
fn only_caller<'a>(state: &'a ClusterState, service: &ServiceName) -> &'a str {
    let calls = |caller: &&ServiceName| {
        state.instances(caller).any(|it| it.spec.upstreams.contains(service))
    };
    match Vec::from_iter(state.services.keys().filter(calls))[..] {
        [caller] => caller.as_str(),
        _ => "CALLER",
    }
}

/// Returns the secrets that `site` needs its gateway to have.
pub(super) fn of_site<'a>(state: &'a ClusterState, site: &'a Site) -> BTreeSet<&'a SecretName> {
    let mut names = of_routes(&site.routes);
    let basic_auth = state.view().site_options(site).and_then(|keys| keys.basic_auth.as_ref());
    names.extend(basic_auth.map(|settings| &settings.secret));
    names.extend(site.login.as_ref().and_then(|login| login.secret.as_ref()));
    if let SiteMode::Secret(name) = &site.mode {
        names.insert(name);
    }
    names
}

fn of_routes(routes: &[Route]) -> BTreeSet<&SecretName> {
    routes.iter().flat_map(Route::secrets).collect()
}
