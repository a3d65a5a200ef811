//! Judges imports and standbys by what a call would meet there, and finds the services that have failed
//! over. The callers' probes outrank what a peer last said of itself.

use std::collections::{BTreeMap, BTreeSet};

use super::conditions::{IMPORT_UNREACHABLE, PEER_UNREACHABLE};
use super::endpoints::{causes, empty_subset, may_run_elsewhere, routes};
use super::replay::Replayed;
use super::{ProblemKind, has_endpoints, list};
use crate::access::Weakness;
use crate::api::{NodeCondition, TrafficProblem};
use crate::catalog::Liveness;
use crate::compile;
use crate::name::{Datacenter, NodeName, ServiceName, SubsetName};
use crate::policy::{PeerService, Protocol, UserSource};
use crate::recording::{DAY_MS, DecisionStage, History, RecordTarget};
use crate::remedy::{self, Remedy};
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// How far back requests are replayed against a standby, in milliseconds.
const REPLAYED_MS: u64 = 7 * DAY_MS;

/// What has been observed of imports and of the services that fail over.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct PeerEvidence<'a> {
    /// What agents report, including the results of their probes.
    pub conditions: &'a [NodeCondition],
    /// The services that were called recently, whether or not anyone declares them.
    pub called: Option<&'a BTreeSet<ServiceName>>,
    /// The recorded requests, and the present time.
    pub requests: Option<(&'a History, UnixMillis)>,
}

/// A cause and its fix.
type Fault = (String, Remedy);

/// The services that call one, each with its hosts.
type Callers<'a> = BTreeMap<&'a ServiceName, BTreeSet<&'a NodeName>>;

/// Finds the circuit breakers whose fallback admits what their service refuses.
pub(super) fn weak_fallbacks(state: &ClusterState) -> impl Iterator<Item = TrafficProblem> {
    state.policy.services.iter().filter_map(move |(name, policy)| {
        let fallback = policy.service.as_ref()?.fallback_service()?;
        let weakness =
            state.weaknesses(name, fallback).into_iter().find(|one| !one.admitted.is_empty())?;
        let message = format!(
            "the fallback {fallback} would admit requests that service {name} refuses: it {}",
            weakness.reason
        );
        let problem =
            ProblemKind::StandbyBroken.problem(message, remedy::match_rules(fallback, name));
        Some(TrafficProblem { service: Some(name.clone()), ..problem })
    })
}

/// Who uses which service.
pub(super) struct Standbys<'a> {
    state: &'a ClusterState,
    evidence: &'a PeerEvidence<'a>,
    /// Those that declare it as an upstream, or reach it through a route or a site.
    callers: BTreeMap<&'a ServiceName, Callers<'a>>,
    /// The standbys of each import, and of each service that may have any.
    standbys: BTreeMap<ServiceName, Vec<ServiceName>>,
    primaries: BTreeMap<ServiceName, Vec<ServiceName>>,
    /// The subsets of each service that routes send traffic to.
    subsets: BTreeMap<&'a ServiceName, BTreeSet<&'a SubsetName>>,
}

impl<'a> Standbys<'a> {
    /// Returns `None` for a mesh that has no import and no failover.
    pub(super) fn of(state: &'a ClusterState, evidence: &'a PeerEvidence<'a>) -> Option<Self> {
        let has_group = state.sameness_group().is_some();
        let is_used = |name: &ServiceName| may_run_elsewhere(state.view(), name);
        if !has_group && !state.policy.services.keys().any(is_used) {
            return None;
        }
        let callers = callers(state);
        let mut names = state.reachable_services();
        names.extend(callers.keys().copied().cloned());
        let with_standbys = |name: ServiceName| (name.clone(), state.standbys_of(&name));
        let standbys = BTreeMap::from_iter(names.into_iter().filter(is_used).map(with_standbys));
        let mut primaries = BTreeMap::<_, Vec<_>>::new();
        for (service, all) in &standbys {
            all.iter()
                .for_each(|to| primaries.entry(to.clone()).or_default().push(service.clone()));
        }
        let mut subsets = BTreeMap::<_, BTreeSet<_>>::new();
        for service in state.policy.services.keys() {
            let targets = routes(state, service).iter().flat_map(|route| &route.to);
            for to in targets.filter(|to| to.weight > 0) {
                subsets
                    .entry(to.service.as_ref().unwrap_or(service))
                    .or_default()
                    .extend(&to.subset);
            }
        }
        Some(Self { state, evidence, callers, standbys, primaries, subsets })
    }

    pub(super) fn problems(&self) -> Vec<TrafficProblem> {
        let lost = self.state.peers().iter().filter_map(|(peer, _)| self.lost_peer(peer));
        let of_service = |(name, standbys): (&ServiceName, &Vec<ServiceName>)| {
            let service = Some(name.clone());
            let found = self.of_service(name, standbys).into_iter();
            found.map(move |one| TrafficProblem { service: service.clone(), ..one })
        };
        lost.chain(self.standbys.iter().flat_map(of_service)).collect()
    }

    /// Returns the services that fail over to `standby`.
    pub(super) fn primaries(&self, standby: &ServiceName) -> &[ServiceName] {
        self.primaries.get(standby).map_or(&[], Vec::as_slice)
    }

    /// Returns why calls to the import `name` would fail, or would not go there.
    pub(super) fn import_problem(&self, name: &ServiceName) -> Option<String> {
        let mut primaries = self.primaries(name).iter();
        let as_standby = || primaries.find_map(|service| self.standby_fault(service, name));
        self.fault(name, name).or_else(as_standby).map(|(cause, _)| cause)
    }

    /// Returns why no caller reaches the import `name`, if their probes show that.
    pub(super) fn unreachable(&self, name: &ServiceName) -> Option<&'a NodeCondition> {
        let peer = self.state.import_of(name)?.peer;
        let reports = Vec::from_iter(self.evidence.conditions.iter().filter(|one| {
            one.condition.kind == IMPORT_UNREACHABLE && one.condition.service.as_ref() == Some(name)
                || is_about_peer(one, &peer)
        }));
        let services = self.primaries(name).iter().chain([name]);
        let mut hosts = services.flat_map(|one| self.callers_of(one)).flat_map(|(_, hosts)| hosts);
        // An older agent reports neither kind.
        let is_stale = self.state.peers().get(&peer).is_some_and(|it| it.health.fault.is_some());
        let is_general = is_stale || hosts.all(|host| reports.iter().any(|one| one.node == **host));
        reports.first().copied().filter(|_| is_general)
    }

    /// Reports once for all its services that hosts cannot reach `peer`.
    fn lost_peer(&self, peer: &Datacenter) -> Option<TrafficProblem> {
        let reports =
            Vec::from_iter(self.evidence.conditions.iter().filter(|it| is_about_peer(it, peer)));
        let NodeCondition { condition, .. } = reports.first()?;
        let hosts = list(reports.iter().map(|one| &one.node), ", ");
        let message =
            format!("calls from {hosts} could not go to peer {peer}: {}", condition.message);
        Some(ProblemKind::StandbyBroken.problem(message, remedy::reach_peer_hosts(peer)))
    }

    fn callers_of(
        &self, service: &ServiceName,
    ) -> impl Iterator<Item = (&&'a ServiceName, &BTreeSet<&'a NodeName>)> + use<'_, 'a> {
        self.callers.get(service).into_iter().flatten()
    }

    fn of_service(&self, name: &ServiceName, standbys: &[ServiceName]) -> Vec<TrafficProblem> {
        let state = self.state;
        // A member of the group in which the service does not run is no standby, and no fault.
        let runs = |to: &&ServiceName| {
            state.import(to).is_some()
                || state.import_of(to).is_none()
                || !state.imported_endpoints(to).is_empty()
        };
        let standbys = Vec::from_iter(
            standbys.iter().filter(runs).map(|to| (to, self.standby_fault(name, to))),
        );
        let is_down =
            |to: &ServiceName| self.weakness(name, to).or_else(|| self.fault(to, name)).is_some();
        let mut reached =
            standbys.iter().map(|(to, _)| *to).take_while(|to| !self.turns_away(name, to));
        let working = reached.find(|to| !is_down(to));
        let is_called = self.callers_of(name).next().is_some()
            || self.evidence.called.is_some_and(|called| {
                called.contains(name) && has_endpoints(state, name)
                    || standbys.iter().any(|(to, _)| called.contains(*to))
            });
        let is_elsewhere = state.standbys(name).is_empty() && !has_endpoints(state, name);
        let own = self.fault(name, name).and_then(|(cause, fix)| match working {
            // It may never have run here. The callers that have seen it go report that.
            Some(_) if is_elsewhere => None,
            Some(to) if is_called => Some(
                ProblemKind::FailedOver
                    .problem(format!("service {name} has failed over to {to}: {cause}"), fix),
            ),
            None if is_called => {
                let others = standbys
                    .iter()
                    .filter_map(|(to, fault)| Some(format!("; {to}: {}", fault.as_ref()?.0)));
                let others = String::from_iter(others.take(2));
                Some(
                    ProblemKind::NoEndpoint
                        .problem(format!("service {name} is called, but {cause}{others}"), fix),
                )
            }
            _ if state.import(name).is_some() && self.primaries(name).is_empty() => Some(
                ProblemKind::StandbyBroken
                    .problem(format!("calls to {name} would fail: {cause}"), fix),
            ),
            _ => None,
        });
        let is_in_lost_peer = |to: &ServiceName| {
            let peer = state.import_of(to).map(|import| import.peer);
            peer.zip(self.unreachable(to))
                .is_some_and(|(peer, report)| is_about_peer(report, &peer))
        };
        // Policy may be applied before its services are deployed.
        let is_used = is_called || has_endpoints(state, name);
        let broken =
            standbys.iter().filter(|(to, _)| is_used && !is_in_lost_peer(to)).filter_map(
                |(to, fault)| {
                    let (cause, fix) = fault.clone()?;
                    Some(ProblemKind::StandbyBroken.problem(
                        format!("service {name} could not fail over to {to}: {cause}"),
                        fix,
                    ))
                },
            );
        let of_subset = |subset: &&SubsetName| {
            let problem = empty_subset(state, name, subset)?;
            let mut standbys = standbys.iter().map(|(to, _)| *to);
            let Some(to) = standbys.find(|to| !is_down(to) && self.has_subset(to, subset)) else {
                return Some(problem);
            };
            let message = format!("subset {subset} of service {name} has failed over to {to}");
            Some(ProblemKind::FailedOver.problem(message, remedy::see_service(name)))
        };
        let subsets = self.subsets.get(name).into_iter().flatten().filter_map(of_subset);
        own.into_iter().chain(subsets).chain(broken).chain(self.misdeclared(name)).collect()
    }

    /// Returns whether calls go to `standby` and are refused there. They do not move on after that.
    fn turns_away(&self, service: &ServiceName, standby: &ServiceName) -> bool {
        let Some(known) = self.state.imported(standby) else { return false };
        let mut callers = self.callers_of(service).map(|(caller, _)| *caller);
        known.usable() > 0
            && callers.any(|caller| !known.admits(caller) && self.state.may_admit(service, caller))
            && self.weakness(service, standby).is_none()
            && self.unreachable(standby).is_none()
    }

    fn has_subset(&self, standby: &ServiceName, subset: &SubsetName) -> bool {
        self.state.import_of(standby).is_none()
            || self
                .state
                .standby_endpoints(standby, Some(subset))
                .iter()
                .any(|one| one.state.usable())
    }

    /// Returns a subset that routes need of `service`, and that `standby` lacks.
    fn missing_subset(&self, service: &ServiceName, standby: &ServiceName) -> Option<Fault> {
        let subset = self.subsets.get(service)?.iter().find(|it| !self.has_subset(standby, it))?;
        let PeerService { peer, service } = self.state.import_of(standby)?;
        let cause = format!("its subset {subset} has no usable endpoint");
        Some((cause, remedy::see_remote_service(service, peer)))
    }

    /// Returns why `standby` would not take the calls that `service` takes.
    fn standby_fault(&self, service: &ServiceName, standby: &ServiceName) -> Option<Fault> {
        let foreign = || self.foreign_users(service, standby);
        // No rule there could make up for the users of another mesh.
        let weakness = self.weakness(service, standby).map(|own| foreign().unwrap_or(own));
        (weakness.or_else(|| self.fault(standby, service)))
            .or_else(|| self.missing_subset(service, standby))
            .or_else(foreign)
            .or_else(|| self.refusals(service, standby))
    }

    /// Returns why the callers of `called` cannot use `service`, which is that or a standby of it.
    fn fault(&self, service: &ServiceName, called: &ServiceName) -> Option<Fault> {
        let state = self.state;
        let Some(import) = &state.import_of(service) else {
            let endpoints = compile::endpoints(state, service).endpoints;
            let cause = if endpoints.is_empty() {
                "no instance is registered".to_owned()
            } else {
                causes(state, service, &endpoints)
            };
            let fix = match endpoints.is_empty() {
                true => remedy::register_instance(service),
                false => remedy::see_service(service),
            };
            let fault = (format!("it has no usable endpoint: {cause}"), fix);
            return endpoints.iter().all(|one| !one.state.usable()).then_some(fault);
        };
        let PeerService { peer, service: remote } = import;
        let Some(record) = state.peers().get(peer) else {
            return Some((format!("there is no peer {peer}"), remedy::add_peer(peer)));
        };
        if record.health.is_removed() {
            return Some((
                format!("{peer} has removed this mesh as a peer"),
                remedy::peer_again(peer),
            ));
        }
        let Some(known) = state.peers().service(import) else {
            let cause = format!("{peer} does not export {remote} to this mesh");
            return Some((cause, remedy::export_service(peer)));
        };
        let (ours, theirs) = (self.protocol(service), known.protocol.unwrap_or_default());
        let callers = self.callers_of(called).map(|(caller, _)| *caller);
        // The service's own rules refuse them too.
        let is_admitted =
            |caller: &&ServiceName| called == service || state.may_admit(called, caller);
        let refused =
            Vec::from_iter(callers.filter(|caller| !known.admits(caller)).filter(is_admitted));
        if ours.is_http() != theirs.is_http() {
            Some((
                format!("{import} has the protocol {theirs}"),
                remedy::set_protocol(theirs, service),
            ))
        } else if state.imported_endpoints(service).iter().all(|one| !one.state.usable()) {
            Some((
                format!("{import} has no usable endpoint"),
                remedy::see_remote_service(remote, peer),
            ))
        } else if let Some(NodeCondition { node, condition }) = self.unreachable(service) {
            let cause = format!(
                "its callers cannot reach {import}, as {node} reports: {}",
                condition.message
            );
            Some((cause, remedy::reach_peer_hosts(peer)))
        } else if !refused.is_empty() || known.allowed.is_empty() && state.import(service).is_some()
        {
            let who =
                if refused.is_empty() { "any service".to_owned() } else { list(refused, ", ") };
            let fix = match state.import(service) {
                Some(_) => remedy::allow_remote_callers(peer, remote),
                None => remedy::share_callers(peer, remote),
            };
            Some((format!("the rules of {import} do not admit {who} of this mesh"), fix))
        } else {
            None
        }
    }

    fn protocol(&self, service: &ServiceName) -> Protocol {
        self.state.routes(service).and_then(|routes| routes.protocol).unwrap_or_default()
    }

    /// Finds what is wrong with the import `name` although its calls may pass.
    fn misdeclared(&self, name: &ServiceName) -> Option<TrafficProblem> {
        let (state, import) = (self.state, self.state.import_of(name)?);
        let clustered = |service| state.view().options_or_default(service).clustered;
        let (ours, known) = (self.protocol(name), state.imported(name));
        let theirs = known.map_or(ours, |known| known.protocol.unwrap_or_default());
        let is_cluster = known.and_then(|it| it.details.as_ref()).is_some_and(|it| it.is_clustered);
        let (message, fix) = if let Some(instance) = state.instances(name).next() {
            let node = &instance.node;
            let text = format!(
                "the instance of {name} on {node} gets no traffic, because that name imports {import}"
            );
            (text, remedy::rename_import())
        } else if state.import(name).is_none() {
            return None;
        } else if ours != theirs && ours.is_http() == theirs.is_http() {
            (
                format!("{name} has the protocol {ours}, but {import} has {theirs}"),
                remedy::set_protocol(theirs, name),
            )
        } else if is_cluster && clustered(&import.service) && !clustered(name) {
            let text = format!(
                "the members of {} cannot dial those of {import} by their addresses",
                import.service
            );
            (text, remedy::import_members(name, &import.service))
        } else {
            return None;
        };
        Some(ProblemKind::PeerPolicy.problem(message, fix))
    }

    /// Returns why callers that `service` admits do not fail over to `standby`.
    fn weakness(&self, service: &ServiceName, standby: &ServiceName) -> Option<Fault> {
        let all = self.state.weaknesses(service, standby);
        let Weakness { admitted, reason, .. } = all.iter().find(|one| !one.admitted.is_empty())?;
        let cause = format!(
            "calls from {} do not go there, because it would admit requests that {service} refuses: it {reason}",
            list(admitted, ", ")
        );
        Some((cause, self.match_rules(service, standby)))
    }

    fn match_rules(&self, service: &ServiceName, standby: &ServiceName) -> Remedy {
        match (self.state.import_of(standby), self.state.imported(standby)) {
            (Some(import), Some(known)) if known.access.is_none() => {
                remedy::upgrade_peer(&import.peer)
            }
            (Some(import), _) if self.state.import(standby).is_none() => {
                remedy::apply_same_policy(&import.peer)
            }
            (Some(PeerService { peer, service: remote }), _) => {
                remedy::match_remote_rules(peer, remote, service)
            }
            (None, _) => remedy::match_rules(standby, service),
        }
    }

    /// Returns why the two do not accept the same logins and API keys.
    fn foreign_users(&self, service: &ServiceName, standby: &ServiceName) -> Option<Fault> {
        let (peer, known) = (self.state.import_of(standby)?.peer, self.state.imported(standby)?);
        let users = || self.state.view().options_or_default(service).users.values();
        if !known.has_local_users || users().all(|source| matches!(source, UserSource::Jwt(_))) {
            return None;
        }
        let theirs = known.access.as_deref().filter(|access| access.trusts_users);
        let cause = match theirs {
            None => "the API keys and login sessions of this mesh are not valid there".to_owned(),
            Some(theirs) => {
                let ours = self.state.access_summary(service, None)?.key_issuers;
                let issuer = ours.symmetric_difference(&theirs.key_issuers).next()?;
                format!("only one of them accepts the API keys of the mesh {issuer}")
            }
        };
        Some((cause, remedy::trust_users(peer)))
    }

    /// Returns what `standby` would refuse or drop of the requests that `service` gets.
    fn refusals(&self, service: &ServiceName, standby: &ServiceName) -> Option<Fault> {
        let state = self.state;
        state.imported(standby).is_none_or(|known| known.access.is_some()).then_some(())?;
        let (ours, theirs) = (state.protection(service)?, state.protection(standby)?);
        let target = RecordTarget { service: service.clone(), stage: DecisionStage::Access };
        let recorded = self.evidence.requests.and_then(|(all, now)| Some((all.get(&target)?, now)));
        let mut worst = None;
        let mut callers = BTreeSet::from_iter(
            self.callers_of(service).filter_map(|(it, _)| state.service_id(it)),
        );
        for ((caller, kind), requests) in recorded
            .into_iter()
            .flat_map(|(all, now)| all.since(UnixMillis(now.0.saturating_sub(REPLAYED_MS))))
        {
            if kind.denied || state.own_service(caller).is_none() {
                continue;
            }
            callers.insert(caller.clone());
            if !ours.is_within(&theirs, caller) {
                worst =
                    worst.max(Some((ours.replay(&theirs, caller, kind), requests, caller, kind)));
            }
        }
        let name = |caller| state.own_service(caller).map(ToString::to_string).unwrap_or_default();
        let cause = match worst.filter(|(result, ..)| *result != Replayed::Admitted) {
            Some((result, requests, caller, kind)) => format!(
                "its rules {} refuse {} from {}, of which {requests} are on record",
                if result == Replayed::Refused { "would" } else { "may" },
                if kind.is_connection() {
                    "connections".to_owned()
                } else {
                    format!("{} {}", kind.method, kind.path)
                },
                name(caller),
            ),
            None => {
                let proxy =
                    callers.iter().find(|it| ours.trusts_proxy(it) && !theirs.trusts_proxy(it))?;
                format!(
                    "its trusted_proxies lacks {}, so its application would not see the clients' addresses",
                    name(proxy)
                )
            }
        };
        Some((cause, self.match_rules(service, standby)))
    }
}

fn is_about_peer(report: &NodeCondition, peer: &Datacenter) -> bool {
    report.condition.kind == PEER_UNREACHABLE
        && report.condition.subject.as_deref() == Some(peer.as_str())
}

/// Returns the callers of each service.
fn callers(state: &ClusterState) -> BTreeMap<&ServiceName, Callers<'_>> {
    let mut declared = BTreeMap::<_, Callers<'_>>::new();
    let is_live = |node| state.nodes.get(node).is_some_and(|node| node.liveness != Liveness::Gone);
    let instances = state.services.keys().flat_map(|service| state.instances(service));
    for instance in instances.filter(|instance| is_live(&instance.node)) {
        for upstream in instance.spec.upstreams.iter() {
            let hosts = declared.entry(upstream).or_default().entry(&instance.spec.service);
            hosts.or_default().insert(&instance.node);
        }
    }
    for site in state.sites() {
        let hosts = state.instances(&site.gateway).map(|instance| &instance.node);
        let hosts = BTreeSet::from_iter(hosts.filter(|node| is_live(*node)));
        // With the same files in every mesh, a gateway may run only in others.
        let is_here = state.sameness_group().is_none() || !hosts.is_empty();
        for to in site.destinations().filter(|_| is_here) {
            declared.entry(to).or_default().insert(&site.gateway, hosts.clone());
        }
    }
    let mut callers = declared.clone();
    for (service, direct) in &declared {
        for to in
            routes(state, service).iter().flat_map(|route| &route.to).filter(|to| to.weight > 0)
        {
            let all = callers.entry(to.service.as_ref().unwrap_or(service)).or_default();
            direct.iter().for_each(|(caller, hosts)| all.entry(caller).or_default().extend(hosts));
        }
    }
    callers
}
