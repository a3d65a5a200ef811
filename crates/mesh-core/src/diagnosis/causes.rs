//! Turns symptoms and problems into incidents: one for each cause, with what it affects.

use std::collections::{BTreeMap, BTreeSet};

use super::chains::{SymptomGraph, may_be_passed_on};
use super::context::{self, hosts_of};
use super::requests::{self, FailingFlows};
use super::{ProblemKind, RecentTraffic, STILL_SERVING, headline};
use crate::api::{
    Affected, AgentStatus, Event, Incident, IncidentList, NodeCondition, ProblemsResponse,
    TrafficProblem,
};
use crate::evidence::{AttemptOutcome, Change, Symptom, Symptoms};
use crate::name::{NodeName, ServiceName};
use crate::remedy;
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// A service that calls others is named only after this long, when their reports have arrived too.
const HOLD_OFF_MS: u64 = 12_000;
/// Silence within this time of the loss of an agent, or of another outage, is related to it.
const RELATED_MS: u64 = 45_000;

/// All that the servers know about traffic.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Observed<'a> {
    pub state: &'a ClusterState,
    pub agents: &'a [AgentStatus],
    pub conditions: &'a [NodeCondition],
    pub traffic: &'a RecentTraffic,
    pub symptoms: &'a Symptoms,
    /// The events of the last hours, oldest first.
    pub events: &'a [Event],
    pub now: UnixMillis,
}

impl<'a> Observed<'a> {
    pub fn new(
        state: &'a ClusterState, (agents, conditions): (&'a [AgentStatus], &'a [NodeCondition]),
        (traffic, symptoms): (&'a RecentTraffic, &'a Symptoms), events: &'a [Event],
        now: UnixMillis,
    ) -> Self {
        Self { state, agents, conditions, traffic, symptoms, events, now }
    }
}

/// What an incident is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cause<'a> {
    /// The problem at this index, which the catalog or a host shows.
    Known(usize),
    Service(&'a str),
    /// A caller that sends much more than usual, or gives up sooner.
    Caller(&'a str),
    /// The reports that would show it have not arrived yet.
    Unknown,
}

/// The symptoms of one cause.
#[derive(Default)]
struct Case<'a> {
    roots: Vec<&'a Symptom>,
    /// The symptoms that follow from those, the nearest first.
    links: Vec<&'a Symptom>,
    is_outage: bool,
}

struct Inquiry<'a> {
    observed: Observed<'a>,
    problems: &'a [TrafficProblem],
    graph: SymptomGraph<'a>,
    flows: &'a FailingFlows,
}

/// Returns the incidents: those that callers have observed, and then the rest of `problems`.
/// `is_visible` selects the traffic that may be described, by caller and destination.
#[doc(hidden)]
pub fn find_causes(
    observed: Observed<'_>, problems: &[TrafficProblem], is_visible: impl Fn([&String; 2]) -> bool,
) -> Vec<Incident> {
    let flows = requests::judge(observed.state, &observed.traffic.slots, observed.now, |_| true);
    let symptoms = relevant_symptoms(observed, &flows);
    let inquiry =
        Inquiry { observed, problems, graph: SymptomGraph::new(&symptoms), flows: &flows };
    let cases = inquiry.cases(&symptoms);
    let mut absorbed = BTreeSet::new();
    let mut incidents = Vec::new();
    for (cause, case) in &cases {
        absorbed.extend(if let Cause::Known(at) = cause { Some(*at) } else { None });
        // A service whose checks fail with what it calls has no fault of its own.
        let lacking =
            case.links.iter().filter(|it| it.outcome() == Some(AttemptOutcome::NoEndpoint));
        absorbed.extend(lacking.filter_map(|symptom| inquiry.unavailable(&symptom.dst)));
        incidents.extend(inquiry.incident(*cause, case, &is_visible));
    }
    let silences = inquiry.silences(&symptoms, &incidents, &is_visible);
    incidents.extend(silences);
    incidents.sort_by_key(|it| {
        (it.severity, it.problem.service.is_none() && it.problem.node.is_none(), it.problem.since)
    });
    let rest = problems.iter().enumerate().filter(|(at, _)| !absorbed.contains(at));
    incidents.extend(rest.map(|(_, problem)| Incident::new(problem.clone())));
    incidents
}

impl From<ProblemsResponse> for IncidentList {
    fn from(ProblemsResponse { problems, omitted }: ProblemsResponse) -> Self {
        Self { incidents: problems.into_iter().map(Incident::new).collect(), omitted }
    }
}

impl Incident {
    /// Creates one about which no more is known than `problem`.
    fn new(problem: TrafficProblem) -> Self {
        let (severity, context, affected) =
            (ProblemKind::severity_of(&problem.kind), Vec::new(), Vec::new());
        Self { problem, severity, is_observed: false, instance: None, context, affected }
    }
}

/// Returns the symptoms from exchanges and flows, without those that the state shows to be harmless.
fn relevant_symptoms(observed: Observed<'_>, flows: &FailingFlows) -> Vec<Symptom> {
    let state = observed.state;
    let gateways = BTreeSet::from_iter(state.sites().map(|site| site.gateway.as_str()));
    let mut all = Vec::from_iter(flows.symptoms.iter().cloned());
    for mut symptom in observed.symptoms.all.iter().cloned() {
        let edge = (symptom.src.clone(), symptom.dst.to_string());
        let is_relevant = match (&symptom.instance, symptom.outcome()) {
            (Some(_), Some(AttemptOutcome::Denied)) => false,
            // Its checks, a drain or a rollback have dealt with it.
            (Some((node, id)), _) => context::is_in_service(state, &symptom.dst, node, id),
            // Flows tell a mistake from a deny rule or a rejected end user.
            (None, Some(AttemptOutcome::Denied)) => flows.denied.contains(&edge),
            (None, _) if symptom.change == Change::Silent => !flows.active.contains(&edge),
            (None, _) => state.has_service(&symptom.dst),
        };
        // Anyone outside can give up requests.
        let is_given_up = symptom.outcome() == Some(AttemptOutcome::Abandoned)
            || matches!(symptom.change, Change::Impatient { .. });
        symptom.is_firm &=
            !is_given_up || !gateways.contains(symptom.src.as_str()) && symptom.instance.is_none();
        all.extend(is_relevant.then_some(symptom));
    }
    all
}

impl<'a> Inquiry<'a> {
    fn cases(&self, symptoms: &'a [Symptom]) -> BTreeMap<Cause<'a>, Case<'a>> {
        let mut cases = BTreeMap::<Cause<'a>, Case<'a>>::new();
        for symptom in symptoms.iter().filter(|it| it.is_firm && it.change != Change::Silent) {
            let (chain, is_outage) = (self.graph.follow(symptom), is_outage(symptom));
            for &root in &chain.roots {
                let case = cases.entry(self.cause(root)).or_default();
                case.is_outage |= is_outage;
                add_new(&mut case.roots, root);
                chain.links_to(root).into_iter().for_each(|link| add_new(&mut case.links, link));
            }
        }
        cases.retain(|cause, case| *cause != Cause::Unknown || case.is_outage);
        cases
    }

    fn cause(&self, root: &'a Symptom) -> Cause<'a> {
        if !root.is_harm() {
            return Cause::Caller(&root.src);
        }
        let (service, Observed { symptoms, now, .. }) = (root.dst.as_str(), self.observed);
        let own = self.graph.of(service).filter(|other| may_be_passed_on(other));
        let is_recent = own.map(|other| other.since).all(|since| now.since(since) < HOLD_OFF_MS);
        let is_denied = root.outcome() == Some(AttemptOutcome::Denied);
        let known = || self.unavailable(&root.dst).or_else(|| self.host_fault(root));
        match known().filter(|_| !is_denied) {
            Some(at) => Cause::Known(at),
            None if may_be_passed_on(root) && is_recent && symptoms.callers.contains(service) => {
                Cause::Unknown
            }
            None => Cause::Service(service),
        }
    }

    /// Returns the problem that leaves `service` without an endpoint or a secret.
    fn unavailable(&self, service: &ServiceName) -> Option<usize> {
        use ProblemKind::{EmptySubset, MemberDown, MissingSecret, NoEndpoint};
        self.problems.iter().position(|problem| {
            problem.service.as_ref() == Some(service)
                && is_of(problem, &[NoEndpoint, EmptySubset, MemberDown, MissingSecret])
        })
    }

    /// Returns the outage of a host that explains `root`.
    fn host_fault(&self, root: &Symptom) -> Option<usize> {
        use ProblemKind::{ClusterUnsupported, DuplicateAgent, HostOutage, UnreachableHost};
        let (state, service) = (self.observed.state, &root.dst);
        let hosts = root
            .instance
            .as_ref()
            .map_or_else(|| hosts_of(state, service), |(node, _)| BTreeSet::from([node]));
        let calls = |other: &ServiceName| {
            state.instances(service).any(|it| it.spec.upstreams.contains(other))
        };
        let is_answer = matches!(
            root.outcome(),
            Some(
                AttemptOutcome::ServerError
                    | AttemptOutcome::GrpcStatus
                    | AttemptOutcome::InjectedFault
            )
        );
        self.problems.iter().position(|problem| {
            let is_related = problem.service.as_ref().is_none_or(|it| it == service || calls(it));
            problem.node.as_ref().is_some_and(|node| hosts.contains(node))
                && (is_of(problem, &[HostOutage, ClusterUnsupported]) && is_related
                    || is_of(problem, &[UnreachableHost, DuplicateAgent]) && !is_answer)
        })
    }

    fn incident(
        &self, cause: Cause<'a>, case: &Case<'a>, is_visible: &impl Fn([&String; 2]) -> bool,
    ) -> Option<Incident> {
        let root = self.clearest(case)?;
        let since = case.roots.iter().map(|symptom| symptom.since).min()?;
        let shows = |symptom: &Symptom| is_visible([&symptom.src, &symptom.dst.to_string()]);
        let problem = match cause {
            Cause::Known(at) => self.problems.get(at)?.clone(),
            Cause::Unknown => ProblemKind::FailingRequests.problem(
                "requests are failing, and the reports that show where it begins are on their way"
                    .to_owned(),
                remedy::await_cause(),
            ),
            Cause::Service(_) | Cause::Caller(_) if !case.roots.iter().any(|it| shows(it)) => {
                headline::of_other_team(root, case.is_outage)
            }
            Cause::Service(_) | Cause::Caller(_) => self.problem(root, case),
        };
        let mut incident = Incident::new(TrafficProblem { since: Some(since), ..problem });
        incident.is_observed = true;
        incident.affected = self.affected(case, incident.problem.service.as_ref());
        incident.affected.retain(|it| it.is_site || is_visible([&it.name, &it.name]));
        let is_own = case.roots.iter().any(|symptom| shows(symptom));
        if is_own && cause != Cause::Unknown {
            let is_named = matches!(cause, Cause::Service(_));
            incident.instance = root.instance.clone().filter(|_| is_named).map(|(_, id)| id);
            incident.context = context::of(self.observed, &self.graph, root, &incident.problem);
        }
        let is_shown = is_own || matches!(cause, Cause::Known(_));
        (is_shown || incident.affected.iter().any(|it| !it.is_site)).then_some(incident)
    }

    /// Returns the symptom that says most about the cause of `case`.
    fn clearest(&self, case: &Case<'a>) -> Option<&'a Symptom> {
        let rank = |symptom: &Symptom| {
            // Callers that give up, or time out, are waiting for something that is slow.
            let is_vague = symptom.outcome() == Some(AttemptOutcome::Abandoned)
                || matches!(symptom.change, Change::Stuck { .. });
            (!is_vague, symptom.outcome().is_some(), !symptom.is_of_flows)
        };
        let order = |a: &&Symptom, b: &&Symptom| {
            (a.is_firm, rank(a)).cmp(&(b.is_firm, rank(b))).then(a.rate.total_cmp(&b.rate))
        };
        let best = case.roots.iter().copied().max_by(order)?;
        let is_alike = |other: &&Symptom| other.outcome().is_some() == best.outcome().is_some();
        let mut same = self.graph.of(best.dst.as_str()).filter(|it| it.is_harm()).filter(is_alike);
        let of_instance =
            same.clone().filter(|it| it.instance.is_some() && it.rate >= best.rate / 2.0);
        // Exchanges have the usual figures, which flows lack.
        let with_past = same
            .find(|it| !it.is_of_flows && (&it.src, it.outcome()) == (&best.src, best.outcome()));
        let is_refined = best.is_harm() && may_be_passed_on(best) || best.instance.is_some();
        let refined = of_instance.max_by(|a, b| a.rate.total_cmp(&b.rate)).or(with_past);
        Some(refined.filter(|_| is_refined).unwrap_or(best))
    }

    fn problem(&self, root: &Symptom, case: &Case<'a>) -> TrafficProblem {
        let of_flows = self.flows.problems.get(&root.dst).filter(|_| {
            root.is_of_flows || !may_be_passed_on(root) && root.is_harm() && root.instance.is_none()
        });
        let mut edges = case.roots.iter().copied().chain(self.graph.of(root.dst.as_str()));
        let edge =
            edges.find(|it| !it.src.is_empty() && it.outcome() == root.outcome() && it.is_harm());
        let edge = if root.src.is_empty() { edge.unwrap_or(root) } else { root };
        of_flows
            .cloned()
            .unwrap_or_else(|| headline::of(self.observed.state, root, edge, case.is_outage))
    }

    /// Lists the services on the way to the cause, their callers and the sites of those.
    fn affected(&self, case: &Case<'a>, cause: Option<&ServiceName>) -> Vec<Affected> {
        let mut all: Vec<Affected> = Vec::new();
        let mut add = |name: &str, is_site: bool, effect: String| match all
            .iter_mut()
            .find(|it| it.name == name && it.is_site == is_site)
        {
            Some(known) if known.effect.is_empty() => known.effect = effect,
            Some(_) => {}
            None if name.is_empty() || !is_site && cause.is_some_and(|it| it.as_str() == name) => {}
            None => all.push(Affected { name: name.to_owned(), is_site, effect }),
        };
        let symptoms = || case.roots.iter().chain(&case.links).filter(|it| it.is_harm());
        for symptom in symptoms() {
            add(symptom.dst.as_str(), false, headline::effect(symptom));
            add(&symptom.src, false, String::new());
        }
        for site in self.observed.state.sites() {
            let is_hit = |symptom: &&Symptom| {
                symptom.src == site.gateway.as_str()
                    && site.destinations().any(|to| *to == symptom.dst)
            };
            if symptoms().any(is_hit) {
                add(site.name.as_str(), true, String::new());
            }
        }
        all
    }

    /// Reports the callers that have fallen silent, unless one of `incidents` is the reason.
    fn silences(
        &self, symptoms: &'a [Symptom], incidents: &[Incident],
        is_visible: &impl Fn([&String; 2]) -> bool,
    ) -> Vec<Incident> {
        let is_silent = |symptom: &&Symptom| symptom.change == Change::Silent;
        let first = symptoms.iter().filter(is_silent).filter(|symptom| {
            !self.graph.of(&symptom.src).any(|other| is_silent(&other))
                && is_visible([&symptom.src, &symptom.dst.to_string()])
        });
        let mut by_caller = BTreeMap::new();
        for symptom in first {
            let Ok(caller) = symptom.src.parse::<ServiceName>() else { continue };
            let is_near = |since: UnixMillis| since.0.abs_diff(symptom.since.0) <= RELATED_MS;
            let is_own = |problem: &TrafficProblem| problem.service.as_ref() == Some(&caller);
            let involves = |it: &Incident| {
                is_own(&it.problem) || it.affected.iter().any(|one| one.name == symptom.src)
            };
            let is_explained = self.problems.iter().any(is_own)
                || incidents.iter().any(|it| involves(it) && it.problem.since.is_some_and(is_near));
            let problem = match self.lost_host(&caller, is_near) {
                _ if is_explained => continue,
                Some(node) => headline::of_lost_caller(symptom, &caller, node),
                None if symptom.is_firm
                    && context::is_unplanned(self.observed, &caller, symptom) =>
                {
                    headline::of(self.observed.state, symptom, symptom, false)
                }
                None => continue,
            };
            let mut incident =
                Incident::new(TrafficProblem { since: Some(symptom.since), ..problem });
            incident.is_observed = true;
            by_caller.entry(caller).or_insert(incident);
        }
        by_caller.into_values().collect()
    }

    /// Returns a host of `caller`, if the agents of all are gone and the last went at a time that `is_near`.
    fn lost_host(
        &self, caller: &ServiceName, is_near: impl Fn(UnixMillis) -> bool,
    ) -> Option<&'a NodeName> {
        let Observed { state, agents, conditions, .. } = self.observed;
        let hosts = BTreeSet::from_iter(state.instances(caller).map(|instance| &instance.node));
        let own = agents.iter().filter(|agent| hosts.contains(&agent.node));
        let last = own.clone().max_by_key(|agent| agent.seen)?;
        let is_planned = state.nodes.get(&last.node)?.drained.is_some()
            || state.groups().group_of(&last.node).is_some();
        let is_alive = |agent: &AgentStatus| {
            agent.connected
                || conditions
                    .iter()
                    .any(|it| it.node == agent.node && it.condition.kind == STILL_SERVING)
        };
        // If no agent is connected, the servers are more likely to be cut off than the callers.
        let is_lost = !own.clone().any(is_alive) && agents.iter().any(|agent| agent.connected);
        (is_lost && !is_planned && is_near(last.seen)).then_some(&last.node)
    }
}

/// Returns whether most of a caller's calls fail. Flows alone know which denials count, and exchanges
/// alone see into a connection.
fn is_outage(symptom: &Symptom) -> bool {
    let Change::Outcomes { outcome, code, .. } = symptom.change else { return false };
    let is_total = symptom.instance.is_none() && !symptom.is_of_route;
    symptom.is_of_flows
        || is_total && symptom.mostly_fails() && (symptom.is_tcp || outcome.is_failure(code))
}

fn is_of(problem: &TrafficProblem, kinds: &[ProblemKind]) -> bool {
    kinds.iter().any(|kind| kind.as_str() == problem.kind)
}

fn add_new<'a>(all: &mut Vec<&'a Symptom>, symptom: &'a Symptom) {
    if !all.iter().any(|known| std::ptr::eq(*known, symptom)) {
        all.push(symptom);
    }
}
