//! Finds the calls that rules allow, but that the mesh does not carry.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{ProblemKind, revocations};
use crate::api::{NodeCondition, TrafficProblem};
use crate::intercept::SSH_PORT;
use crate::name::{NodeName, ServiceName};
use crate::remedy;
use crate::state::ClusterState;
use crate::why::{NOT_CARRIED_PREFIX, WhyResponse};

/// The kind of condition with which an agent reports that calls to transparent services go
/// directly.
pub const NOT_REDIRECTED: &str = "not_redirected";
/// The kind of condition for a client that a strict port has refused. Its subject is the client's
/// address.
pub const PLAINTEXT_REFUSED: &str = "plaintext_refused";

/// A host of the mesh whose connection a strict port has refused.
struct RefusedHost<'a> {
    caller: &'a NodeName,
    address: IpAddr,
    service: &'a ServiceName,
    /// The host that has refused it.
    callee: &'a NodeName,
}

impl RefusedHost<'_> {
    fn describe(&self) -> String {
        let Self { caller, address, service, callee } = self;
        format!(
            "{caller} ({address}) connects to {service} on {callee} without the mesh, which \
             plaintext = \"strict\" refuses (seen in the last two minutes)"
        )
    }
}

/// Returns a warning for each such host. Any other client may be a port scan, and stays a notice.
pub(super) fn refused_hosts(
    state: &ClusterState, conditions: &[NodeCondition],
) -> Vec<TrafficProblem> {
    let mut seen = BTreeSet::new();
    // The callee's agent itself warns about a member that is not intercepted.
    let refused = refusals(state, conditions)
        .filter(|host| {
            state.is_transparent(host.service) || !state.is_host(host.caller, host.service)
        })
        .filter(|host| seen.insert((host.caller, host.service)));
    let problem = |host: RefusedHost<'_>| {
        let fix = match state.is_transparent(host.service) {
            true if state.is_redirected_on(host.caller, host.service) => {
                remedy::confirm_address(host.caller, host.service)
            }
            true if state.adoption_of(host.callee).plan.closed.contains(host.service) => {
                remedy::adopt_caller()
            }
            true => remedy::allow_host(host.caller, host.service),
            false => remedy::redirect_service(host.service, host.caller),
        };
        let problem = ProblemKind::HostWarning.problem(host.describe(), fix);
        TrafficProblem {
            service: Some(host.service.clone()),
            node: Some(host.caller.clone()),
            ..problem
        }
    };
    refused.map(problem).collect()
}

fn refusals<'a>(
    state: &'a ClusterState, conditions: &'a [NodeCondition],
) -> impl Iterator<Item = RefusedHost<'a>> {
    let reports = conditions.iter().filter(|report| report.condition.kind == PLAINTEXT_REFUSED);
    reports.filter_map(|NodeCondition { node, condition }| {
        let address = condition.subject.as_ref()?.parse().ok()?;
        let caller = state.node_at(&address).filter(|caller| *caller != node)?;
        Some(RefusedHost { caller, address, service: condition.service.as_ref()?, callee: node })
    })
}

/// Makes `response`, which is about a call to `service`, say so if the mesh would not carry that
/// call.
pub fn check_carried(
    state: &ClusterState, conditions: &[NodeCondition], service: &ServiceName,
    response: &mut WhyResponse,
) {
    if let Some(cause) = revocations::of_call(state, response) {
        response.allowed = false;
        match response.backends.iter().any(|it| it.weight > 0 && !it.decision.allowed) {
            true => response.notes.push(cause),
            false => response.notes.insert(0, format!("{NOT_CARRIED_PREFIX}{cause}")),
        }
        return;
    }
    let caller = &response.caller;
    let is_calling = |node: &NodeName| {
        caller.as_node() == Some(node)
            || state.own_service(caller).is_some_and(|service| state.is_host(node, service))
    };
    let mut instances = state.instances(service).peekable();
    let is_ssh =
        instances.peek().is_some() && instances.all(|instance| instance.spec.port == SSH_PORT);
    let ssh = is_ssh.then(|| format!("{service} listens on port 22, which is never redirected"));
    let direct = conditions.iter().filter(|NodeCondition { node, condition }| {
        condition.kind == NOT_REDIRECTED
            && is_calling(node)
            && state.is_transparent(service)
            && condition.service.as_ref().is_none_or(|named| named == service)
    });
    let direct = direct.map(|report| format!("on {}, {}", report.node, report.condition.message));
    let refused = refusals(state, conditions)
        .filter(|refusal| refusal.service == service && is_calling(refusal.caller));
    let unaware = unaware_host(state, response, service).map(|node| {
        format!("{node} calls {service} directly, because no rule names a caller there")
    });
    let refused = refused.map(|host| host.describe());
    let cause = ssh.into_iter().chain(direct).chain(unaware.clone()).chain(refused).next();
    if !response.allowed {
        let note = |cause| format!("{cause}: only plaintext = \"strict\" refuses such a call");
        response.notes.extend(unaware.map(note));
    } else if let Some(cause) = cause {
        response.allowed = false;
        response.notes.insert(0, format!("{NOT_CARRIED_PREFIX}{cause}"));
    } else if let Some(node) = caller.as_node().filter(|_| state.is_transparent(service)) {
        response.notes.push(format!(
            "this holds for calls to an address of {service}; a call to its name also needs \
             local_callers = \"node\" in agent.toml on {node}"
        ));
    }
}

/// Returns a host of the caller that does not redirect `service`, although that is transparent.
fn unaware_host(
    state: &ClusterState, response: &WhyResponse, service: &ServiceName,
) -> Option<NodeName> {
    if !state.is_transparent(service) {
        return None;
    }
    let instances = state.own_service(&response.caller).map(|caller| state.instances(caller));
    let hosts = instances.into_iter().flatten().map(|instance| &instance.node);
    let mut hosts = hosts.chain(response.caller.as_node());
    hosts.find(|node| !state.is_redirected_on(node, service)).cloned()
}
