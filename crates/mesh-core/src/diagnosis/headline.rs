//! Says in one sentence what a cause does, and chooses the next step.

use std::collections::BTreeSet;

use super::context::hosts_with;
use super::requests::UNKNOWN;
use super::{ProblemKind, list};
use crate::api::TrafficProblem;
use crate::evidence::{AttemptOutcome, Change, Symptom, format_share, format_time};
use crate::name::{NodeName, ServiceName};
use crate::remedy::{self, Remedy};
use crate::state::MeshState;

/// The effect on a service that has no instance left.
pub(super) const NO_ENDPOINT: &str = "no usable endpoint";

/// Describes `symptom`. `edge` is one of the same kind that has a caller and a route.
pub(super) fn of(
    state: &MeshState, symptom: &Symptom, edge: &Symptom, is_outage: bool,
) -> TrafficProblem {
    let Symptom { src, dst, instance, .. } = symptom;
    let hosts = hosts_with(state, symptom);
    let on_hosts = on_hosts(&hosts);
    let subject = match instance {
        Some((_, id)) => format!("instance {id} of service {dst}{on_hosts}"),
        None => format!("service {dst}{on_hosts}"),
    };
    let calls = match symptom.route.as_ref().filter(|_| symptom.is_of_route) {
        Some(route) => format!("{route} requests"),
        None if symptom.is_tcp => "exchanges".to_owned(),
        None => "requests".to_owned(),
    };
    let usually =
        |usual: Option<String>| usual.map(|it| format!(" (usually {it})")).unwrap_or_default();
    let message = match symptom.change {
        Change::Outcomes { outcome: outcome @ AttemptOutcome::Backlogged, share, .. } => {
            format!("{subject} is slow: {} of {calls} {}", format_share(share), outcome.describe(0))
        }
        Change::Outcomes { outcome, code, share, usual } => {
            let calls = if outcome.is_close() { "new connections" } else { &calls };
            let from = if outcome == AttemptOutcome::Denied {
                format!(" from {src}")
            } else {
                String::new()
            };
            // The usual closes include those after a reply, which say nothing about a fault.
            let usual = usual.filter(|usual| !outcome.is_close() || *usual < 0.9 * share);
            let (share, usual) = (format_share(share), usually(usual.map(format_share)));
            format!(
                "{subject} is failing: {share} of {calls}{from} {}{usual}",
                outcome.describe(code)
            )
        }
        Change::Slow { share, us, usual_us } => {
            let (share, time, usual) =
                (format_share(share), format_time(us), usually(usual_us.map(format_time)));
            format!("{subject} is slow: {share} of {calls} take about {time}{usual}")
        }
        Change::Stuck { waiting } => {
            format!("{subject} hangs: {waiting} {calls} have waited for over 5 s, and few end")
        }
        Change::Impatient { share, us } => format!(
            "service {src} gives up {} of its {calls} to {dst} after about {}, although {dst} usually takes longer",
            format_share(share),
            format_time(us)
        ),
        Change::Surge { .. } => load(symptom),
        Change::Silent => format!(
            "service {src} has stopped calling {dst} (usually {:.1} calls per second)",
            symptom.usual_rate
        ),
    };
    let problem =
        kind_of(symptom, is_outage).problem(message, next_step(state, symptom, edge, &on_hosts));
    let (service, node) = match symptom.is_harm() {
        true => (Some(dst.clone()), hosts.first().filter(|_| hosts.len() == 1).copied().cloned()),
        false => (src.parse().ok(), None),
    };
    TrafficProblem { service, node, ..problem }
}

/// Returns where a service runs, to follow its name.
pub(super) fn on_hosts(hosts: &BTreeSet<&NodeName>) -> String {
    if hosts.is_empty() { String::new() } else { format!(" on {}", list(hosts, ", ")) }
}

/// Describes a surge.
pub(super) fn load(Symptom { src, dst, change, rate, .. }: &Symptom) -> String {
    let factor = if let Change::Surge { factor } = change { *factor } else { 1.0 };
    format!(
        "service {src} sends {factor:.1} times its usual load to {dst}: {rate:.0} calls per second"
    )
}

/// Names a cause whose traffic the reader may not see.
pub(super) fn of_other_team(name: &str, symptom: &Symptom, is_outage: bool) -> TrafficProblem {
    let message = format!("service {name}, which belongs to another team, affects yours");
    let problem = kind_of(symptom, is_outage).problem(message, remedy::ask_team(name));
    TrafficProblem { service: name.parse().ok(), ..problem }
}

/// Describes a `caller` whose calls have ended together with the agent on `node`.
pub(super) fn of_lost_caller(
    symptom: &Symptom, caller: &ServiceName, node: &NodeName,
) -> TrafficProblem {
    let message = format!(
        "{node}: its agent is gone, so service {caller} cannot call {} (usually {:.1} calls per second)",
        symptom.dst, symptom.usual_rate
    );
    let problem = ProblemKind::HostOutage.problem(message, remedy::start_host(node));
    TrafficProblem { node: Some(node.clone()), ..problem }
}

/// Says in a few words what the callers of an affected service see.
pub(super) fn effect(symptom: &Symptom) -> String {
    match symptom.change {
        _ if symptom.instance.is_some() => String::new(),
        Change::Outcomes { outcome: AttemptOutcome::NoEndpoint, .. } => NO_ENDPOINT.to_owned(),
        Change::Outcomes { outcome: AttemptOutcome::Backlogged, .. } => "slow".to_owned(),
        Change::Outcomes { .. } if symptom.is_of_route => "errors on one route".to_owned(),
        Change::Outcomes { share, .. } => format!("{} errors", format_share(share)),
        Change::Slow { us, .. } => format!("slow, {}", format_time(us)),
        Change::Stuck { .. } => "hangs".to_owned(),
        Change::Impatient { .. } | Change::Surge { .. } | Change::Silent => String::new(),
    }
}

pub(super) fn kind_of(symptom: &Symptom, is_outage: bool) -> ProblemKind {
    match symptom.change {
        _ if is_outage => ProblemKind::FailingRequests,
        Change::Outcomes { outcome: AttemptOutcome::Backlogged, .. } => ProblemKind::SlowResponses,
        Change::Outcomes { .. } | Change::Impatient { .. } => ProblemKind::ElevatedErrors,
        Change::Slow { .. } | Change::Stuck { .. } => ProblemKind::SlowResponses,
        Change::Surge { .. } => ProblemKind::TrafficSurge,
        Change::Silent => ProblemKind::TrafficStopped,
    }
}

fn next_step(state: &MeshState, symptom: &Symptom, edge: &Symptom, on_hosts: &str) -> Remedy {
    use AttemptOutcome::{
        Abandoned, CircuitOpen, ConnectFailed, Denied, InjectedFault, NoEndpoint, ServerError,
        Unreachable,
    };
    let (service, request) = (&symptom.dst, Request::new(&edge.src, edge.route.as_deref()));
    let tap = |status: &str| request.tap(service.as_str(), status);
    let has_delay = state.service_policy(service).is_some_and(|policy| {
        let of_routes = policy.routes.iter().filter_map(|route| route.steering.fault.as_ref());
        policy.fault.iter().chain(of_routes).any(|fault| fault.delay.is_some())
    });
    match symptom.outcome() {
        _ if !symptom.is_harm() => remedy::check_caller(&symptom.src),
        Some(InjectedFault) => remedy::remove_fault(service),
        None if has_delay => remedy::remove_fault(service),
        Some(Denied) => remedy::see_rejections(service),
        Some(NoEndpoint) => remedy::see_service(service),
        Some(ConnectFailed | Unreachable) => super::requests::fix_connect(state, service, tap("")),
        Some(CircuitOpen) => remedy::see_error(tap("")),
        _ if symptom.is_tcp => remedy::check_server(service, on_hosts),
        None | Some(Abandoned) => remedy::see_slow(service),
        Some(ServerError) => remedy::read_log(service, on_hosts, tap(" --status 5xx")),
        Some(_) => remedy::read_log(service, on_hosts, tap("")),
    }
}

/// A request that failed. Agents supply its texts, so it keeps only what is safe to paste into a
/// shell.
pub(super) struct Request<'a> {
    pub(super) caller: Option<&'a str>,
    line: Option<(&'a str, &'a str)>,
}

impl<'a> Request<'a> {
    pub(super) fn new(caller: &'a str, route: Option<&'a str>) -> Self {
        let is_safe = |(method, path): &(&str, &str)| {
            path.starts_with('/')
                && method.bytes().all(|byte| byte.is_ascii_uppercase())
                && path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/_.-*".contains(&byte))
        };
        let line = route.and_then(|route| route.split_once(' ')).filter(is_safe);
        Self {
            caller: (caller.parse::<ServiceName>().is_ok() && caller != UNKNOWN).then_some(caller),
            line,
        }
    }

    /// Returns the method and an example of the path, as arguments of `mesh why`.
    pub(super) fn example(&self) -> Option<String> {
        self.line.map(|(method, path)| format!(" {method} {}", path.replace('*', "1")))
    }

    /// Returns the arguments of `mesh traffic tap` that select such requests to `service`.
    pub(super) fn tap(&self, service: &str, status: &str) -> String {
        let ends =
            self.caller.map_or(service.to_owned(), |caller| format!("{caller} --to {service}"));
        let prefix = self
            .line
            .and_then(|(_, path)| path.split("/*").next())
            .filter(|it| it.len() > 1 && !it.contains('*'));
        let path = prefix.map(|prefix| format!(" --path {prefix}")).unwrap_or_default();
        format!("{ends}{path}{status}")
    }
}
