//! Finds called services, weighted subsets and cluster members that have no usable endpoint.

use std::collections::BTreeSet;

use super::{ProblemKind, has_endpoints, list};
use crate::api::TrafficProblem;
use crate::catalog::{Instance, Liveness};
use crate::compile;
use crate::name::{ServiceName, SubsetName};
use crate::policy::{Route, RouteMatch};
use crate::remedy;
use crate::resource::{Endpoint, EndpointState};
use crate::state::{ClusterState, MeshState, PolicyView};

pub(super) fn problems(state: &MeshState, called: &BTreeSet<&ServiceName>) -> Vec<TrafficProblem> {
    let mut backends: BTreeSet<&ServiceName> =
        called.iter().copied().filter(|service| is_own_backend(state, service)).collect();
    let mut subsets = BTreeSet::new();
    for service in state.policy.services.keys() {
        let targets = routes(state, service).iter().flat_map(|route| &route.to);
        for target in targets.filter(|target| target.weight > 0) {
            let backend = target.service.as_ref().unwrap_or(service);
            backends.extend(called.contains(service).then_some(backend));
            // Policy may be applied before its services are deployed, and may outlive them.
            if has_endpoints(state, backend) || has_endpoints(state, service) {
                subsets.extend(target.subset.as_ref().map(|subset| (backend, subset)));
            }
        }
    }
    let mut problems: Vec<TrafficProblem> =
        backends.into_iter().filter_map(|service| no_endpoint(state, service)).collect();
    let down: BTreeSet<ServiceName> =
        problems.iter().filter_map(|problem| problem.service.clone()).collect();
    let is_judged_here =
        |service| !down.contains(service) && !may_run_elsewhere(state.view(), service);
    let subsets = subsets.into_iter().filter(|(service, _)| is_judged_here(*service));
    problems.extend(subsets.filter_map(|(service, subset)| empty_subset(state, service, subset)));
    problems
}

/// Reports the clusters that lack a member. No other member can stand in for its address.
pub(super) fn down_members(state: &ClusterState) -> impl Iterator<Item = TrafficProblem> {
    let services = state.policy.services.keys();
    let clustered = services.filter(|service| state.view().options_or_default(service).clustered);
    clustered.filter_map(|service| {
        let mut down = compile::endpoints(state, service).endpoints;
        let healthy =
            |all: &[Endpoint]| all.iter().filter(|one| one.state == EndpointState::Healthy).count();
        let (mut usable, mut members) = (healthy(&down), down.len());
        for import in state.counterparts(service) {
            let peer = state.import_of(&import).and_then(|import| state.peers().get(&import.peer));
            let is_current = peer.is_some_and(|peer| peer.health.fault.is_none());
            usable += if is_current { healthy(state.imported_endpoints(&import)) } else { 0 };
            members += state.imported_endpoints(&import).len();
        }
        let has_majority = 2 * usable > members;
        down.retain(|one| {
            let node = state.nodes.get(&one.node).filter(|node| node.drained.is_none());
            node.is_some_and(|node| {
                one.state == EndpointState::Critical || node.liveness == Liveness::Gone
            })
        });
        let node = &down.first()?.node;
        let message = format!(
            "callers that need a certain member of service {service} may fail: {}",
            causes(state, service, &down)
        );
        let fix = remedy::start_member(node);
        let kind = if has_majority { ProblemKind::MemberLost } else { ProblemKind::MemberDown };
        let problem = kind.problem(message, fix);
        Some(TrafficProblem { service: Some(service.clone()), ..problem })
    })
}

pub(super) fn routes<'a>(state: &'a MeshState, service: &ServiceName) -> &'a [Route] {
    let policy = state.policy.services.get(service).and_then(|entry| entry.service.as_ref());
    policy.map(|policy| policy.routes.as_slice()).unwrap_or_default()
}

/// Returns whether requests that match no route are meant to reach instances of `service`. One
/// that has routes but no instances only exists to route to other services.
fn is_own_backend(state: &MeshState, service: &ServiceName) -> bool {
    let routes = routes(state, service);
    let has_catch_all = routes.iter().any(|route| route.matches == RouteMatch::default());
    routes.is_empty() || (!has_catch_all && has_endpoints(state, service))
}

/// Returns whether `service` is an import or may fail over. `standbys` judges those.
pub(super) fn may_run_elsewhere(view: PolicyView<'_>, service: &ServiceName) -> bool {
    let by_group = || view.group_sharing(service).is_some_and(|group| group.fails_over(service));
    let own = view.options_or_default(service);
    own.import.is_some()
        || own.failover.as_ref().map_or_else(by_group, |failover| !failover.to.is_empty())
        || view.implicit_import(service).is_some()
}

fn no_endpoint(state: &MeshState, service: &ServiceName) -> Option<TrafficProblem> {
    if let Some(discovery) = state.discovery(service)
        && discovery.permitted().next().is_none()
    {
        let source = &discovery.query.name;
        let message =
            format!("service {service} is called but has no endpoint from source {source}");
        let problem = ProblemKind::NoEndpoint.problem(message, remedy::see_sources());
        return Some(TrafficProblem { service: Some(service.clone()), ..problem });
    }
    let is_external = state.policy.services.get(service).is_some_and(|of| of.external.is_some());
    let endpoints = compile::endpoints(state, service).endpoints;
    let is_usable = endpoints.iter().any(|endpoint| endpoint.state.usable());
    if is_external || is_usable || may_run_elsewhere(state.view(), service) {
        return None;
    }
    let (cause, fix) =
        if endpoints.is_empty() && state.instances(service).any(|one| one.spec.is_pool()) {
            ("its pools run no instance".to_owned(), remedy::see_scaling(service))
        } else if endpoints.is_empty() {
            let fix = remedy::register_instance(service);
            ("no instance is registered".to_owned(), fix)
        } else {
            (causes(state, service, &endpoints), remedy::see_service(service))
        };
    let message = format!("service {service} is called but has no usable endpoint: {cause}");
    let problem = ProblemKind::NoEndpoint.problem(message, fix);
    Some(TrafficProblem { service: Some(service.clone()), ..problem })
}

pub(super) fn empty_subset(
    state: &MeshState, service: &ServiceName, subset: &SubsetName,
) -> Option<TrafficProblem> {
    let mut members = compile::endpoints(state, service).endpoints;
    if members.iter().all(|one| !one.state.usable()) && may_run_elsewhere(state.view(), service) {
        return None;
    }
    members.retain(|endpoint| endpoint.subsets.contains(subset));
    if members.iter().any(|endpoint| endpoint.state.usable()) {
        return None;
    }
    let cause = if members.is_empty() {
        let policy = state.policy.services.get(service).and_then(|entry| entry.service.as_ref());
        let selector = policy.and_then(|policy| policy.subsets.get(subset));
        let pairs = selector.into_iter().flat_map(|selector| &selector.meta);
        let pairs = pairs.map(|(key, value)| format!("{key}={value}"));
        format!("no instance has the meta {}", list(pairs, ", "))
    } else {
        causes(state, service, &members)
    };
    let message = format!(
        "a route sends traffic to subset {subset} of service {service}, which has no usable endpoint: {cause}"
    );
    let fix = remedy::fill_subset(subset, service);
    let problem = ProblemKind::EmptySubset.problem(message, fix);
    Some(TrafficProblem { service: Some(service.clone()), ..problem })
}

/// Explains why `endpoints` of `service` are not usable.
pub(super) fn causes(state: &MeshState, service: &ServiceName, endpoints: &[Endpoint]) -> String {
    let cause = |endpoint: &Endpoint| {
        let of_node = state.services.get(service).and_then(|of| of.instances.get(&endpoint.node));
        let instance = of_node.and_then(|instances| instances.get(&endpoint.instance));
        let check = instance.and_then(|instance| failing_check(instance));
        let check = check.filter(|_| endpoint.state == EndpointState::Critical);
        let reason = check.unwrap_or_else(|| endpoint.state.reason().to_owned());
        format!("{} on {} is {reason}", endpoint.instance, endpoint.node)
    };
    list(endpoints.iter().map(cause), "; ")
}

fn failing_check(instance: &Instance) -> Option<String> {
    let (name, check) = instance.spec.checks.iter().find(|(_, check)| !check.passing)?;
    Some(format!("critical: check {name}: {}", check.output))
}
