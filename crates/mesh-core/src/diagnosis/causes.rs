//! Turns symptoms and problems into incidents: one for each cause, with what it affects.

use std::collections::{BTreeMap, BTreeSet};

use super::candidates::Candidate;
use super::chains::{SymptomGraph, may_be_passed_on};
use super::changes::Changes;
use super::context::{self, hosts_of};
use super::explanations::{self, Trouble, Verdict};
use super::requests::{self, FailingFlows};
use super::{IncidentKey, ProblemKind, RecentTraffic, headline, unfelt, verdicts};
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

/// Where a chain of symptoms ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Origin<'a> {
    /// At a service, and perhaps at the problem with this index, which the catalog or a host
    /// states.
    Service(&'a str, Option<usize>),
    /// At a caller that sends much more than usual, or gives up sooner.
    Caller(&'a str),
    /// The reports that would show it have not arrived yet.
    Unknown,
}

/// The symptoms of one origin, or of one cause.
#[derive(Default)]
struct Case<'a> {
    roots: Vec<&'a Symptom>,
    /// The symptoms that follow from those, the nearest first.
    links: Vec<&'a Symptom>,
    is_firm: bool,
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
    let changes = if symptoms.is_empty() { Changes::default() } else { Changes::new(observed) };
    let graph = SymptomGraph::new(&symptoms, &observed.symptoms.calls);
    let inquiry = Inquiry { observed, problems, graph, flows: &flows };
    let mut cases = inquiry.cases(&symptoms);
    let unknown = cases.remove(&Origin::Unknown).filter(|case| case.is_outage);
    let mut incidents = Vec::from_iter(unknown.and_then(|it| inquiry.unknown(&it, &is_visible)));
    let (troubles, cases): (Vec<_>, Vec<_>) = cases
        .into_iter()
        .filter_map(|(origin, case)| Some((inquiry.trouble(origin, &case)?, case)))
        .unzip();
    let mut absorbed = BTreeSet::new();
    for verdict in explanations::choose(observed, &changes, &troubles) {
        let case = Case::merge(verdict.troubles.iter().map(|at| &cases[*at]));
        absorbed.extend(verdict.troubles.iter().filter_map(|at| troubles[*at].stated));
        // A service whose checks fail with what it calls has no fault of its own.
        let lacking =
            case.links.iter().filter(|it| it.outcome() == Some(AttemptOutcome::NoEndpoint));
        absorbed.extend(lacking.filter_map(|symptom| inquiry.unavailable(&symptom.dst)));
        incidents.extend(inquiry.incident(&verdict, &troubles, &case, &is_visible));
    }
    let silences =
        unfelt::silences(observed, &changes, &symptoms, problems, &incidents, &is_visible);
    incidents.extend(silences);
    incidents.extend(unfelt::lossy_paths(observed, problems, &incidents));
    for node in context::lost_hosts(observed).into_keys() {
        let own = incidents.iter_mut().find(|it| is_of_host(&it.problem, node));
        absorbed.extend(own.into_iter().flat_map(|it| inquiry.absorb_problems_of(node, it)));
    }
    incidents.sort_by_key(|it| {
        (it.severity, it.problem.service.is_none() && it.problem.node.is_none(), it.problem.since)
    });
    let mut incidents = merge_by_subject(incidents);
    incidents.extend(unfelt::crash_loops(observed, &incidents, &is_visible));
    let told = BTreeSet::from_iter(incidents.iter().map(|it| it.problem.message.clone()));
    let rest = problems
        .iter()
        .enumerate()
        .filter(|(at, it)| !absorbed.contains(at) && !told.contains(&it.message));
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
    pub(super) fn new(problem: TrafficProblem) -> Self {
        let (severity, context, affected) =
            (ProblemKind::severity_of(&problem.kind), Vec::new(), Vec::new());
        Self {
            problem,
            severity,
            is_observed: false,
            instance: None,
            context,
            affected,
            may_return: false,
            is_delay: false,
            other_end: None,
        }
    }
}

/// Returns the symptoms from exchanges and flows, without those that the state shows to be
/// unfelt.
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

impl<'a> Case<'a> {
    fn merge<'b>(cases: impl Iterator<Item = &'b Self>) -> Self
    where
        'a: 'b,
    {
        let mut all = Self::default();
        for case in cases {
            all.roots.extend(&case.roots);
            case.links.iter().for_each(|link| add_new(&mut all.links, link));
            all.is_outage |= case.is_outage;
        }
        all
    }

    fn since(&self) -> Option<UnixMillis> {
        self.roots.iter().map(|symptom| symptom.since).min()
    }
}

impl<'a> Inquiry<'a> {
    /// Follows the firm symptoms to their origins. The others can only support an explanation.
    fn cases(&self, symptoms: &'a [Symptom]) -> BTreeMap<Origin<'a>, Case<'a>> {
        let mut cases = BTreeMap::<Origin<'a>, Case<'a>>::new();
        for symptom in symptoms.iter().filter(|it| it.is_firm && it.change != Change::Silent) {
            let (chain, is_outage) = (self.graph.follow(symptom), is_outage(symptom));
            for &root in &chain.roots {
                let case = cases.entry(self.origin(root)).or_default();
                (case.is_firm, case.is_outage) = (true, case.is_outage || is_outage);
                add_new(&mut case.roots, root);
                chain.links_to(root).into_iter().for_each(|link| add_new(&mut case.links, link));
            }
        }
        let origins =
            BTreeSet::from_iter(cases.values().flat_map(|it| &it.roots).map(|it| &it.dst));
        let rest = symptoms.iter().filter(|it| it.is_harm() && !origins.contains(&it.dst));
        // What a service passes on does not make one of its instances worse than the others.
        let is_own =
            |it: &&'a Symptom| it.instance.is_some() || self.graph.follow(it).links.is_empty();
        for symptom in rest.filter(|_| !origins.is_empty()).filter(is_own) {
            cases
                .entry(Origin::Service(symptom.dst.as_str(), None))
                .or_default()
                .roots
                .push(symptom);
        }
        cases
    }

    fn origin(&self, root: &'a Symptom) -> Origin<'a> {
        if !root.is_harm() {
            return Origin::Caller(&root.src);
        }
        let (service, Observed { symptoms, now, .. }) = (root.dst.as_str(), self.observed);
        let own = self.graph.of(service).filter(|other| may_be_passed_on(other));
        let is_recent = own.map(|other| other.since).all(|since| now.since(since) < HOLD_OFF_MS);
        let is_denied = root.outcome() == Some(AttemptOutcome::Denied);
        let of_hosts = || self.host_fault(root).or_else(|| self.unreachable_callee(root));
        let known = || self.unavailable(&root.dst).or_else(of_hosts);
        match known().filter(|_| !is_denied) {
            None if may_be_passed_on(root) && is_recent && symptoms.callers.contains(service) => {
                Origin::Unknown
            }
            stated => Origin::Service(service, stated),
        }
    }

    fn trouble(&self, origin: Origin<'a>, case: &Case<'a>) -> Option<Trouble<'a>> {
        let root = self.clearest(case)?;
        let symptoms = self.graph.of(root.dst.as_str()).filter(|it| it.is_harm()).collect();
        let stated = if let Origin::Service(_, stated) = origin { stated } else { None };
        // A symptom that is not firm may be older than the trouble, and have nothing to do with it.
        let firm = case.roots.iter().filter(|symptom| symptom.is_firm);
        let since = firm.map(|symptom| symptom.since).min().unwrap_or(root.since);
        Some(Trouble { root, symptoms, since, is_firm: case.is_firm, stated })
    }

    /// Returns the problems that follow from the loss of `node`, and adds their services to
    /// `incident`.
    fn absorb_problems_of(&self, node: &NodeName, incident: &mut Incident) -> Vec<usize> {
        use ProblemKind::{NoEndpoint, UnreachableHost};
        let mut absorbed = Vec::new();
        for (at, problem) in self.problems.iter().enumerate() {
            let is_only_there =
                |it: &&ServiceName| hosts_of(self.observed.state, it) == [node].into();
            let service = problem.service.as_ref().filter(|_| is_of(problem, &[NoEndpoint]));
            if let Some(name) = service.filter(is_only_there).map(ServiceName::to_string) {
                incident.affected.retain(|it| it.is_site || it.name != name);
                let effect = headline::NO_ENDPOINT.to_owned();
                incident.affected.insert(0, Affected { name, is_site: false, effect });
                absorbed.push(at);
            } else if is_of(problem, &[UnreachableHost]) && problem.node.as_ref() == Some(node) {
                absorbed.push(at);
            }
        }
        absorbed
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
        let hosts = context::hosts_with(state, root);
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

    /// Returns the problem of a host that the service of `root` calls, and cannot reach from where
    /// it fails. A caller that gives up while it connects leaves no symptom on that edge.
    fn unreachable_callee(&self, root: &Symptom) -> Option<usize> {
        let Observed { state, symptoms, .. } = self.observed;
        let is_unreachable = |it: &TrafficProblem| is_of(it, &[ProblemKind::UnreachableHost]);
        (may_be_passed_on(root) && self.problems.iter().any(is_unreachable)).then_some(())?;
        let cut_off = context::unreachable_from(self.observed, &context::hosts_with(state, root));
        let calls = symptoms.calls.iter().filter(|call| call.src == root.dst.as_str());
        let is_needed = |node: &NodeName| {
            cut_off.contains(node)
                && calls.clone().any(|it| hosts_of(state, &it.dst).contains(node))
        };
        self.problems.iter().position(|it| is_unreachable(it) && it.node.iter().any(is_needed))
    }

    fn unknown(
        &self, case: &Case<'a>, is_visible: &impl Fn([&String; 2]) -> bool,
    ) -> Option<Incident> {
        let message =
            "requests are failing, and the reports that show where it begins are on their way";
        let problem =
            ProblemKind::FailingRequests.problem(message.to_owned(), remedy::await_cause());
        let incident = self.observed_incident(problem, case, is_visible);
        incident.affected.iter().any(|it| !it.is_site).then_some(incident)
    }

    fn observed_incident(
        &self, problem: TrafficProblem, case: &Case<'a>, is_visible: &impl Fn([&String; 2]) -> bool,
    ) -> Incident {
        let mut incident = Incident::new(TrafficProblem { since: case.since(), ..problem });
        incident.is_observed = true;
        incident.affected = self.affected(case, incident.problem.service.as_ref());
        incident.affected.retain(|it| it.is_site || is_visible([&it.name, &it.name]));
        incident
    }

    fn incident(
        &self, verdict: &Verdict<'a>, troubles: &[Trouble<'a>], case: &Case<'a>,
        is_visible: &impl Fn([&String; 2]) -> bool,
    ) -> Option<Incident> {
        let (observed, cause, root) = (self.observed, &verdict.cause, self.clearest(case)?);
        let shows = |symptom: &&Symptom| is_visible([&symptom.src, &symptom.dst.to_string()]);
        let is_own = case.roots.iter().any(shows);
        let victims = BTreeSet::from_iter(case.roots.iter().map(|symptom| &symptom.dst));
        let indirect = verdicts::problem(observed, cause, &victims, root, case.is_outage);
        let is_direct = indirect.is_none();
        let problem = match (cause.candidate, indirect) {
            (Candidate::Stated(at), _) => self.problems.get(at)?.clone(),
            (_, Some(problem)) if is_own || problem.service.is_none() => problem,
            (_, Some(problem)) => {
                headline::of_other_team(problem.service?.as_str(), root, case.is_outage)
            }
            (_, None) if is_own => self.problem(root, case),
            (_, None) => {
                let name = if root.is_harm() { root.dst.as_str() } else { &root.src };
                headline::of_other_team(name, root, case.is_outage)
            }
        };
        let mut incident = self.observed_incident(problem, case, is_visible);
        let is_stated = matches!(cause.candidate, Candidate::Stated(_) | Candidate::LostHost(_));
        let is_by_application =
            root.outcome() != Some(AttemptOutcome::NoEndpoint) && may_be_passed_on(root);
        incident.may_return = !is_stated && is_by_application;
        incident.is_delay = root.is_delay();
        if let Candidate::Path(_, other) = cause.candidate {
            incident.other_end = Some(other.clone());
        }
        if is_own && !matches!(cause.candidate, Candidate::LostHost(_)) {
            let instance = root.instance.clone().filter(|_| is_direct && !is_stated);
            incident.instance = instance.map(|(_, id)| id);
            let (ending, suspects) = verdicts::suspects(observed, verdict, troubles, root);
            let figures = (!is_direct && shows(&root)).then(|| self.problem(root, case).message);
            let context = context::of(observed, &self.graph, root, &incident.problem);
            let since = verdict.troubles.iter().map(|at| troubles[*at].since).min()?;
            let change = cause.change.map(|change| change.describe(since));
            incident.problem.message.push_str(&ending);
            incident.context =
                figures.into_iter().chain(context).chain(change).chain(suspects).collect();
        }
        (is_own || is_stated || incident.affected.iter().any(|it| !it.is_site)).then_some(incident)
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
}

/// Keeps the first incident of each cause, and adds to it what the others affect.
fn merge_by_subject(incidents: Vec<Incident>) -> Vec<Incident> {
    let (mut merged, mut indexes) = (Vec::<Incident>::new(), BTreeMap::new());
    for incident in incidents {
        let at = *indexes.entry(IncidentKey::of(&incident)).or_insert(merged.len());
        match merged.get_mut(at) {
            Some(Incident { affected, .. }) => {
                let is_new = |new: &Affected| affected.iter().all(|it| it.name != new.name);
                let more = Vec::from_iter(incident.affected.into_iter().filter(is_new));
                affected.extend(more);
            }
            None => merged.push(incident),
        }
    }
    merged
}

/// Returns whether most of a caller's calls fail. Flows alone know which denials count, and
/// exchanges alone see into a connection.
fn is_outage(symptom: &Symptom) -> bool {
    let Change::Outcomes { outcome, code, .. } = symptom.change else { return false };
    let is_total = symptom.instance.is_none() && !symptom.is_of_route;
    symptom.is_of_flows
        || is_total && symptom.mostly_fails() && (symptom.is_tcp || outcome.is_failure(code))
        || is_total && symptom.mostly_fails() && symptom.is_refusal()
}

pub(super) fn is_of_host(problem: &TrafficProblem, node: &NodeName) -> bool {
    problem.service.is_none() && problem.node.as_ref() == Some(node)
}

pub(super) fn is_of(problem: &TrafficProblem, kinds: &[ProblemKind]) -> bool {
    kinds.iter().any(|kind| kind.as_str() == problem.kind)
}

fn add_new<'a>(all: &mut Vec<&'a Symptom>, symptom: &'a Symptom) {
    if !all.iter().any(|known| std::ptr::eq(*known, symptom)) {
        all.push(symptom);
    }
}
