//! Finds the external services that cannot be reached through their gateways or by their names.

use super::{ProblemKind, list};
use crate::api::TrafficProblem;
use crate::name::ServiceName;
use crate::remedy;
use crate::secret::SecretId;
use crate::state::ClusterState;

pub(super) fn problems(state: &ClusterState) -> Vec<TrafficProblem> {
    let services = state.policy.services.keys();
    let mut problems: Vec<_> = services.flat_map(|service| of_service(state, service)).collect();
    let index = state.host_index();
    if !index.omitted().is_empty() {
        let services = list(index.omitted(), ", ");
        problems.push(ProblemKind::NoEndpoint.problem(
            format!(
                "there are too many external hosts, so those of {services} cannot be dialed by name"
            ),
            remedy::reduce_hosts(),
        ));
    }
    problems
}

fn of_service(state: &ClusterState, service: &ServiceName) -> Vec<TrafficProblem> {
    let Some((egress, gateway)) = state.egress(service).zip(state.egress_gateway(service)) else {
        return Vec::new();
    };
    let mut problems = Vec::new();
    if state.usable_egress_gateways(service) == 0 {
        problems.push(ProblemKind::NoEndpoint.problem(
            format!("external service {service} leaves through {gateway}, which has no usable egress gateway"),
            remedy::start_egress_gateway(gateway),
        ));
    }
    for name in egress.secrets() {
        let secret = state.secrets().get(gateway, &SecretId::Named(name.clone()));
        if !secret.is_some_and(|secret| secret.meta.send_to.contains(service)) {
            problems.push(ProblemKind::MissingSecret.problem(
                format!("external service {service} needs the secret {name}, which {gateway} lacks or may not send to it"),
                super::secrets::share(state, name, gateway.as_str(), service),
            ));
        }
    }
    problems
        .into_iter()
        .map(|one| TrafficProblem { service: Some(service.clone()), ..one })
        .collect()
}
