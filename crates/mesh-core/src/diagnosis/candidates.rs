//! What can explain a trouble, and at what cost. Decision 0029 explains the constants.

use std::collections::{BTreeMap, BTreeSet};

use super::causes::Observed;
use super::chains::may_be_passed_on;
use super::changes::{Changes, RecentChange, Risk, Target};
use super::context::{hosts_of, lost_hosts, unreachable_from};
use super::explanations::Trouble;
use super::locations::Locations;
use crate::evidence::{AttemptOutcome, Call, Change, Fact, FactKind, Symptom};
use crate::name::{NodeName, ServiceName};
use crate::time::UnixMillis;

/// A fault of a service's own, and the same for a trouble that is too weak to be reported alone.
pub(super) const FAULT: f64 = 8.0;
pub(super) const WEAK_FAULT: f64 = 3.0;
/// A fault of a host, of a path or in policy.
const PLACE: f64 = 11.0;
/// A fault of a service that shows no symptom: one whose replies the mesh cannot read, and any
/// other.
const OPAQUE_NEIGHBOR: f64 = 10.0;
const NEIGHBOR: f64 = 13.0;
/// What the catalog or a host states, and a host whose agent has gone at the same time.
const STATED: f64 = 2.0;
const LEAST: f64 = 1.0;
/// For each service that is healthy where it should suffer too. It counts half beside
/// a measured fact, and for error responses.
const CONTRADICTION: f64 = 3.0;
/// The most such services that count beside a measured fact.
const BESIDE_FACT_MAX: usize = 2;
/// For each other caller of a dependency that does well. It may only read, so two count at most.
const SPARED_CALLER: f64 = 1.0;
/// For each service whose error responses are blamed on its host, unless it is healthy elsewhere.
const RESPONSE_BY_HOST: f64 = 2.0;
/// For a service that suffers at a strained host or link, but elsewhere too.
const PARTLY_THERE: f64 = 4.0;
/// For a fault that spares the other instances of its service.
const ONE_INSTANCE: f64 = 2.0;
/// A measured fact that began with the trouble. An older one counts half.
const FACT: f64 = 6.0;
const NEW_REPLIES: f64 = 4.0;
/// For a caller whose requests alone fail, and for one whose requests alone are refused.
const SOLE_SUFFERER: f64 = 2.0;
const SOLE_REFUSED: f64 = 3.0;
/// For a caller that is blamed for the delays of a service which nobody else calls.
const UNCOMPARED_DELAY: f64 = 3.0;
/// An explanation that costs less than this much more than the best is a suspect.
pub(super) const UNDECIDED: f64 = 2.5;

/// Troubles that begin within this time have one start.
pub(super) const TOGETHER_MS: u64 = 40_000;
/// A fact can begin this long before the trouble that it causes.
const FACT_LEAD_MS: u64 = 120_000;
/// A shortage of CPU on many hosts at once makes exchanges take this many microseconds at most.
const STARVED_US: u64 = 900_000;
/// Each further trouble is a fault of its own.
const TROUBLES_MAX: usize = 500;

/// What can be a cause. At equal cost, the earlier one wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Candidate<'a> {
    /// A host whose agent is gone.
    LostHost(&'a NodeName),
    /// The problem at this index.
    Stated(usize),
    /// The service of the trouble at this index, one of its instances, or the caller that floods
    /// it.
    Own(usize),
    /// The change to policy that was made at this time.
    Policy(UnixMillis),
    /// A service that is called, and shows no symptom.
    Dependency(&'a ServiceName),
    /// A service whose requests have changed.
    Caller(&'a str),
    Host(&'a NodeName),
    /// The network between two hosts.
    Path(&'a NodeName, &'a NodeName),
    /// All hosts that are short of CPU, such as the guests of one hypervisor.
    StarvedHosts,
}

/// A candidate, with what speaks for it.
#[derive(Clone, Copy)]
pub(super) struct Explanation<'a> {
    pub(super) candidate: Candidate<'a>,
    pub(super) fact: Option<&'a Fact>,
    pub(super) change: Option<&'a RecentChange>,
    pub(super) cost: f64,
}

/// A trouble that a candidate can explain.
pub(super) struct Claim<'a> {
    pub(super) trouble: usize,
    /// The explanation, if this trouble marks its start.
    pub(super) explanation: Explanation<'a>,
    /// What speaks against it in this trouble alone.
    pub(super) misfit: f64,
}

/// What all candidates are judged by.
pub(super) struct Evidence<'a> {
    observed: Observed<'a>,
    changes: &'a Changes,
    lost: BTreeMap<&'a NodeName, UnixMillis>,
    starved: BTreeMap<&'a NodeName, &'a Fact>,
    shortages: Vec<&'a Fact>,
    /// The services that have any symptom.
    troubled: BTreeSet<&'a str>,
}

impl<'a> Evidence<'a> {
    pub(super) fn new(observed: Observed<'a>, changes: &'a Changes) -> Self {
        let facts = observed.symptoms.facts.iter().filter(|fact| fact.service.is_none());
        let starved = facts.filter(|fact| fact.is_of_cpu());
        let harms = observed.symptoms.all.iter().filter(|symptom| symptom.is_harm());
        Self {
            observed,
            changes,
            lost: lost_hosts(observed),
            starved: starved.map(|fact| (&fact.node, fact)).collect(),
            shortages: shortages(observed),
            troubled: harms.map(|symptom| symptom.dst.as_str()).collect(),
        }
    }

    /// Returns every way to explain `trouble`, whose index is `at`.
    pub(super) fn claims(&self, at: usize, trouble: &Trouble<'a>) -> Vec<Claim<'a>> {
        let everywhere = Locations::new(self.observed, trouble, |_| true);
        let mut all = Vec::from_iter(self.lost_hosts(trouble, &everywhere).map(|it| (it, 0.0)));
        let places = Locations::new(self.observed, trouble, |node| !self.lost.contains_key(node));
        if let Some(problem) = trouble.stated {
            all.push((Explanation::new(Candidate::Stated(problem), STATED), 0.0));
        } else if trouble.root.is_harm() && at < TROUBLES_MAX {
            let misfit = places.misfit_of_service();
            all.push((self.own(at, trouble, &places), places.misfit_of_instances()));
            let wide = self.policy(trouble).into_iter().chain(self.neighbors(trouble));
            all.extend(wide.map(|explanation| (explanation, misfit)));
            all.extend(self.hosts(trouble, &places).chain(self.paths(trouble, &places)));
            all.extend(self.starved_hosts(trouble, &places).map(|explanation| (explanation, 0.0)));
        } else {
            all.push((self.own(at, trouble, &places), 0.0));
            all.extend(self.policy(trouble).map(|explanation| (explanation, 0.0)));
        }
        let claim = |(explanation, misfit): (Explanation<'a>, f64)| {
            let explanation = Explanation { cost: explanation.cost.max(LEAST), ..explanation };
            Claim { trouble: at, explanation, misfit }
        };
        all.into_iter().map(claim).collect()
    }

    fn own(&self, at: usize, trouble: &Trouble<'a>, places: &Locations<'a>) -> Explanation<'a> {
        let root = trouble.root;
        let service = if root.is_harm() { root.dst.as_str() } else { &root.src };
        let is_own = |fact: &Fact| {
            fact.service.as_ref().is_some_and(|it| it.as_str() == service)
                && places.includes(&fact.node) && (!root.is_error_response() || matches!(fact.kind, FactKind::Memory | FactKind::Io))
                // All cgroups wait on a host that is short of something.
                && !self.facts(|it| it.node == fact.node && it.service.is_none())
                    .any(|it| it.kind == fact.kind && it.kind != FactKind::Killed)
        };
        // A host that leaves takes a part of the service's capacity with it.
        let hosts = hosts_of(self.observed.state, &root.dst).into_iter().filter(|_| root.is_harm());
        let targets = hosts.map(|node| Target::Host(node.to_string()));
        let targets = targets.chain([Target::Service(service.to_owned())]);
        Explanation::new(
            Candidate::Own(at),
            FAULT + if places.is_confined() { ONE_INSTANCE } else { 0.0 },
        )
        .with_change(self.change(targets, None, trouble))
        .with_fact(self.facts(is_own).next(), trouble)
    }

    /// Returns the change to the policy of either end, if it may have caused `trouble`.
    fn policy(&self, trouble: &Trouble<'a>) -> Option<Explanation<'a>> {
        use AttemptOutcome::{CircuitOpen, Denied, InjectedFault, Unknown};
        let root = trouble.root;
        let by_mesh = [CircuitOpen, Denied, InjectedFault, Unknown];
        let is_by_mesh = root.outcome().is_some_and(|outcome| by_mesh.contains(&outcome));
        let targets = [Target::Policy(root.dst.to_string()), Target::Mesh];
        let found = self.change(targets, is_by_mesh.then_some(Risk::Release), trouble);
        // If policy empties a subset, the catalog states that.
        let found = found.filter(|_| root.outcome() != Some(AttemptOutcome::NoEndpoint));
        Some(Explanation::new(Candidate::Policy(found?.0.at), PLACE).with_change(found))
    }

    /// Returns the callees and the caller that may cause `trouble` without a symptom of their own.
    fn neighbors(&self, trouble: &Trouble<'a>) -> Vec<Explanation<'a>> {
        let (root, calls) = (trouble.root, self.observed.symptoms.calls.iter());
        let calls = calls.filter(|call| trouble.since.since(call.active_at) <= TOGETHER_MS);
        let released = |service: &str| {
            let found = self.change([Target::Service(service.to_owned())], None, trouble);
            found.filter(|(change, _)| change.risk == Risk::Release)
        };
        let dependency = |call: &'a Call| {
            let others = calls.clone().filter(|other| other.dst == call.dst);
            let spared = others.filter(|other| !self.troubled.contains(other.src.as_str()));
            let cost = if call.is_tcp { OPAQUE_NEIGHBOR } else { NEIGHBOR }
                + SPARED_CALLER * spared.take(2).count() as f64
                - if call.has_new_replies { NEW_REPLIES } else { 0.0 };
            Explanation::new(Candidate::Dependency(&call.dst), cost)
                .with_change(released(call.dst.as_str()))
        };
        let callees = calls.clone().filter(|it| it.src == root.dst.as_str() && it.dst != root.dst);
        let is_failure = may_be_passed_on(root) && root.outcome().is_some();
        let mut found = Vec::from_iter(callees.filter(|_| is_failure).map(dependency));
        let alike = trouble.symptoms.iter().filter(|it| it.outcome() == root.outcome());
        let callers = alike.map(|symptom| symptom.src.as_str());
        let callers = BTreeSet::from_iter(callers.filter(|caller| !caller.is_empty()));
        if let (Some(caller), 1, true) = (callers.first(), callers.len(), may_be_passed_on(root)) {
            let is_sole = calls.clone().any(|call| call.dst == root.dst && call.src != *caller);
            let cost = NEIGHBOR
                - if is_sole { SOLE_SUFFERER } else { 0.0 }
                - if root.is_refusal() { SOLE_REFUSED } else { 0.0 }
                + if root.is_delay() && !is_sole { UNCOMPARED_DELAY } else { 0.0 };
            let blamed =
                Explanation::new(Candidate::Caller(caller), cost).with_change(released(caller));
            // A common caller is no evidence by itself.
            found.extend((blamed.cost < NEIGHBOR).then_some(blamed));
        }
        found
    }

    fn lost_hosts(
        &self, trouble: &Trouble<'a>, places: &Locations<'a>,
    ) -> impl Iterator<Item = Explanation<'a>> {
        use AttemptOutcome::{Denied, InjectedFault, NoEndpoint, Unreachable};
        let (root, since) = (trouble.root, trouble.since);
        let hosts = hosts_of(self.observed.state, &root.dst);
        let are_all_lost = hosts.iter().all(|node| self.lost.contains_key(node));
        let is_answered = root.is_error_response()
            || !root.is_harm()
            || matches!(root.outcome(), Some(Denied | InjectedFault));
        // Calls to a host that is gone keep failing in these ways, whenever they are made.
        let is_lasting = matches!(root.outcome(), Some(NoEndpoint | Unreachable));
        let explains = move |node: &&NodeName| {
            self.lost.get(node).is_some_and(|lost_at| {
                lost_at.since(since) <= TOGETHER_MS
                    && (is_lasting || since.since(*lost_at) <= FACT_LEAD_MS)
                    && (are_all_lost || places.misfit_of_host(node).is_some())
            })
        };
        let lost = hosts.into_iter().filter(move |node| !is_answered && explains(node));
        lost.map(|node| Explanation::new(Candidate::LostHost(node), LEAST))
    }

    fn hosts(
        &self, trouble: &Trouble<'a>, places: &Locations<'a>,
    ) -> impl Iterator<Item = (Explanation<'a>, f64)> {
        let is_response = trouble.root.is_error_response();
        let is_possible = !has_known_reason(trouble.root) && !trouble.root.is_refusal();
        places.hosts().into_iter().filter(move |_| is_possible).filter_map(move |node| {
            // A host slows the calls that it makes too, but cannot make others respond with errors.
            let serves = places.misfit_of_host(node);
            let calls = || places.misfit(|cell| cell.node == *node || cell.from == *node);
            let misfit = serves.or_else(|| calls().filter(|_| !is_response));
            let healthy = |from, to| self.observed.symptoms.places.healthy(from, to);
            let spared = match (healthy(None, Some(node)), serves) {
                // The mesh cannot see errors in the replies of a TCP service.
                (served, _) if is_response => served.http,
                (served, Some(_)) => served.all,
                (served, None) => served.all + healthy(Some(node), None).all,
            };
            let shortages = self.shortages.iter().copied().filter(|fact| fact.node == *node);
            let mut facts = shortages.filter(|fact| !(fact.is_of_cpu() && is_response));
            let fact = facts.next().or_else(|| self.lossy_host(node).filter(|_| !is_response));
            let explanation = Explanation::new(Candidate::Host(node), PLACE)
                .with_change(self.change([Target::Host(node.to_string())], None, trouble))
                .with_fact(fact, trouble);
            // A service may suffer on a strained host, and everywhere from the services there.
            let is_partly_there =
                explanation.fact.is_some() && !is_response && places.includes(node);
            let Some(misfit) = misfit else {
                return is_partly_there.then_some((explanation, PARTLY_THERE));
            };
            let explanation = explanation.with_contradictions(spared, is_response);
            let is_doubtful = is_response && !places.is_confined();
            Some((explanation, misfit + if is_doubtful { RESPONSE_BY_HOST } else { 0.0 }))
        })
    }

    /// Returns a fact about a link of `node`, if its links to several hosts are bad.
    fn lossy_host(&self, node: &NodeName) -> Option<&'a Fact> {
        let other_end = |fact: &'a Fact| match fact.kind.peer() {
            Some(peer) if fact.node == *node => Some((peer, fact)),
            Some(peer) if peer == node => Some((&fact.node, fact)),
            _ => None,
        };
        let links = BTreeMap::from_iter(self.observed.symptoms.facts.iter().filter_map(other_end));
        links.values().next().copied().filter(|_| links.len() > 1)
    }

    fn paths(
        &self, trouble: &Trouble<'a>, places: &Locations<'a>,
    ) -> impl Iterator<Item = (Explanation<'a>, f64)> {
        let is_possible = !trouble.root.is_error_response() && !has_known_reason(trouble.root);
        // An instance is slow too if its own calls take a bad path.
        let lossy = self.facts(|it| it.kind.peer().is_some()).filter_map(|fact| {
            let (a, b) = (&fact.node, fact.kind.peer()?);
            let is_there = places.includes(a) || places.includes(b);
            is_there.then_some((a.min(b), a.max(b)))
        });
        let lossy = BTreeSet::from_iter(lossy);
        let paths = BTreeSet::from_iter(places.paths().into_iter().chain(lossy.clone()));
        paths.into_iter().filter(move |_| is_possible).filter_map(move |(a, b)| {
            let is_on_path = |x: &NodeName, y: &NodeName| (x, y) == (a, b) || (x, y) == (b, a);
            let misfit = places.misfit(|cell| is_on_path(&cell.from, &cell.node));

            let healthy =
                |from, to| self.observed.symptoms.places.healthy(Some(from), Some(to)).all;
            let is_of_path = |it: &Fact| it.kind.peer().is_some_and(|to| is_on_path(&it.node, to));
            let fact = self.facts(is_of_path).next();
            // A link that has been closed retransmits nothing.
            let is_cut = |from, to| unreachable_from(self.observed, &[from].into()).contains(to);
            let cost =
                PLACE - if fact.is_none() && (is_cut(a, b) || is_cut(b, a)) { FACT } else { 0.0 };
            let explanation =
                Explanation::new(Candidate::Path(a, b), cost).with_fact(fact, trouble);
            let Some(misfit) = misfit else {
                return lossy.contains(&(a, b)).then_some((explanation, PARTLY_THERE));
            };
            Some((explanation.with_contradictions(healthy(a, b) + healthy(b, a), false), misfit))
        })
    }

    fn starved_hosts(
        &self, trouble: &Trouble<'a>, places: &Locations<'a>,
    ) -> Option<Explanation<'a>> {
        let is_delay = matches!(trouble.root.change, Change::Slow { us, .. } if us <= STARVED_US);
        let hosts = hosts_of(self.observed.state, &trouble.root.dst);
        let mut hit = hosts.into_iter().filter(|node| places.includes(node)).peekable();
        let fact = *self.starved.get(*hit.peek()?)?;
        let is_covered = hit.all(|node| self.starved.contains_key(node));
        // Only the services that need much CPU suffer, so the others contradict nothing.
        let cost = FAULT + UNDECIDED / 2.0;
        let explanation =
            Explanation { fact: Some(fact), ..Explanation::new(Candidate::StarvedHosts, cost) };
        (is_delay && is_covered && self.starved.len() > 1).then_some(explanation)
    }

    /// Returns the facts about shortages, kills and restarts that `is_wanted`, the gravest first.
    fn facts(&self, is_wanted: impl Fn(&Fact) -> bool) -> impl Iterator<Item = &'a Fact> {
        self.observed.symptoms.facts.iter().filter(move |it| it.is_strain() && is_wanted(it))
    }

    /// Returns the likeliest change to one of `targets`, and its weight. `risk` replaces its own.
    fn change(
        &self, targets: impl IntoIterator<Item = Target>, risk: Option<Risk>, trouble: &Trouble<'a>,
    ) -> Option<(&'a RecentChange, f64)> {
        let all = targets.into_iter().flat_map(|target| self.changes.of(&target));
        let weighed = all.map(|it| (it, it.weight(risk.unwrap_or(it.risk), trouble.since)));
        let likely = weighed.filter(|(_, weight)| *weight > 0.0);
        likely.max_by(|a, b| a.1.total_cmp(&b.1).then(b.0.at.cmp(&a.0.at)))
    }
}

impl<'a> Explanation<'a> {
    fn new(candidate: Candidate<'a>, cost: f64) -> Self {
        Self { candidate, fact: None, change: None, cost }
    }

    fn with_change(self, found: Option<(&'a RecentChange, f64)>) -> Self {
        found.map_or(self, |(it, weight)| Self {
            change: Some(it),
            cost: self.cost - weight,
            ..self
        })
    }

    fn with_fact(self, fact: Option<&'a Fact>, trouble: &Trouble<'_>) -> Self {
        // What begins later may be a consequence.
        let Some(fact) = fact.filter(|it| it.since.since(trouble.since) <= TOGETHER_MS) else {
            return self;
        };
        let weight =
            if trouble.since.since(fact.since) <= FACT_LEAD_MS { FACT } else { FACT / 2.0 };
        Self { fact: Some(fact), cost: self.cost - weight, ..self }
    }

    fn with_contradictions(self, count: usize, is_response: bool) -> Self {
        let each =
            if self.fact.is_some() || is_response { CONTRADICTION / 2.0 } else { CONTRADICTION };
        let count = if self.fact.is_some() { count.min(BESIDE_FACT_MAX) } else { count };
        Self { cost: self.cost + each * count as f64, ..self }
    }
}

/// Returns the shortages that set a host apart from the others, the gravest first.
fn shortages(Observed { symptoms, agents, .. }: Observed<'_>) -> Vec<&Fact> {
    use FactKind::{Cpu, Io, Memory, Steal, Throttled};
    let throttled = symptoms.facts.iter().filter(|fact| fact.kind == Throttled);
    let throttled = BTreeSet::from_iter(throttled.map(|fact| &fact.node));
    let of_hosts = symptoms.facts.iter().filter(|fact| fact.service.is_none());
    let mut found = Vec::new();
    for kind in [Memory, Steal, Cpu, Io] {
        let short = Vec::from_iter(of_hosts.clone().filter(|fact| fact.kind == kind));
        if short.len() == 1 || 2 * short.len() <= agents.len() {
            // The tasks of a unit that has used up its quota count as waiting on the host too.
            found.extend(
                short.into_iter().filter(|it| kind != Cpu || !throttled.contains(&it.node)),
            );
        }
    }
    found
}

/// Returns whether an agent has stated the reason, so that no host or path is to blame.
fn has_known_reason(symptom: &Symptom) -> bool {
    matches!(symptom.outcome(), Some(AttemptOutcome::Denied | AttemptOutcome::InjectedFault))
        || symptom.named_cause().is_some()
}
