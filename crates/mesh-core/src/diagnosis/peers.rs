//! Finds peers that are stale, too old or missing, and policy about peers that has no effect.

use std::collections::BTreeSet;

use super::endpoints::routes;
use super::standbys::{PeerEvidence, Standbys};
use super::{ProblemKind, list};
use crate::api::{ImportInfo, PeerInfo, TrafficProblem};
use crate::feature::Feature;
use crate::name::{Datacenter, ServiceName};
use crate::peering::{PeerHealth, Peering};
use crate::policy::{PeerPolicy, PeerService, PolicyObject, RouteMatch, Source, name_at};
use crate::remedy::{self, Remedy};
use crate::state::ClusterState;
use crate::time::UnixMillis;

pub(super) fn problems(state: &ClusterState, evidence: &PeerEvidence<'_>) -> Vec<TrafficProblem> {
    let mut problems = Vec::new();
    for (name, peer) in state.peers().iter() {
        problems.extend(of_peer(name, peer));
        // The first fetch tells what the peer can do.
        if peer.mesh.digest != 0 && state.supports(Feature::ExportDetails) {
            problems.extend(too_old(state, name, peer).or_else(|| unshared(state, name, peer)));
        }
    }
    problems.extend(missing_peers(state));
    problems.extend(misleading_policy(state));
    problems.extend(super::standbys::weak_fallbacks(state));
    problems.extend(Standbys::of(state, evidence).into_iter().flat_map(|all| all.problems()));
    problems
}

/// Lists the peers, and the names whose token can still be used.
pub fn describe_peers(state: &ClusterState, now: UnixMillis) -> Vec<PeerInfo> {
    describe_observed_peers(state, &PeerEvidence::default(), now)
}

/// Like [`describe_peers`], and judges the imports by `evidence` too.
pub fn describe_observed_peers(
    state: &ClusterState, evidence: &PeerEvidence<'_>, now: UnixMillis,
) -> Vec<PeerInfo> {
    let (standbys, imports) = (Standbys::of(state, evidence), state.all_imports());
    let import = |(name, import): &(ServiceName, PeerService)| {
        let (standbys, endpoints) = (standbys.as_ref()?, state.imported_endpoints(name));
        let usable = endpoints.iter().filter(|one| one.state.usable());
        let is_listed = state.import(name).is_some() || !endpoints.is_empty();
        is_listed.then(|| ImportInfo {
            name: name.clone(),
            service: import.service.clone(),
            endpoints: endpoints.len() as u64,
            usable: if standbys.unreachable(name).is_some() { 0 } else { usable.count() as u64 },
            standby_for: standbys.primaries(name).to_vec(),
            problem: standbys.import_problem(name),
        })
    };
    let info = |name: &Datacenter, peer: Option<&Peering>, at| {
        let (fault, mesh) =
            (peer.and_then(|peer| peer.health.fault.clone()), peer.map(|peer| &peer.mesh));
        let label = if fault.is_some() { "stale" } else { peer.map_or("invited", |_| "active") };
        PeerInfo {
            name: name.clone(),
            state: label.to_owned(),
            at: fault.as_ref().map_or(at, |(since, _)| *since),
            error: fault.map(|(_, error)| error),
            trust_domain: mesh.map(|mesh| mesh.trust.trust_domain.clone()),
            addresses: mesh.map(|mesh| mesh.addresses.clone()).unwrap_or_default(),
            exports: state.exports(name).into_iter().collect(),
            offers: mesh.map(|mesh| mesh.exports.clone()).unwrap_or_default(),
            imports: imports
                .iter()
                .filter(|(_, one)| one.peer == *name)
                .filter_map(import)
                .collect(),
        }
    };
    let peers = state.peers().iter().map(|(name, peer)| info(name, Some(peer), peer.since));
    let open = state
        .peers()
        .invitations()
        .filter(|(_, one)| one.used_at.is_none() && now < one.expires_at);
    peers.chain(open.map(|(name, one)| info(name, None, one.expires_at))).collect()
}

/// Says what this mesh's policy needs that the peer `name` lacks.
fn too_old(state: &ClusterState, name: &Datacenter, peer: &Peering) -> Option<TrafficProblem> {
    if peer.mesh.supports(Feature::ExportDetails) {
        return None;
    }
    let is_member = state.sameness_group().is_some_and(|group| group.members.contains(name));
    let running = state.rollouts().iter().filter(|(_, record)| !record.phase.is_final());
    let running = running.map(|(service, _)| service);
    let called =
        Vec::from_iter(running.filter(|service| state.admits_any_caller_in(name, service)));
    let lacks = [
        is_member.then(|| "it shares only what its own [peer] table and rules name".to_owned()),
        state
            .trusts_any_users_of(name)
            .then(|| "its logins, API keys and quotas do not cross".to_owned()),
        (!called.is_empty())
            .then(|| format!("its calls do not reach the canary of {}", list(&called, ", "))),
    ];
    let lacks = Vec::from_iter(lacks.into_iter().flatten());
    let message = format!("peer {name} runs a release before 0.1.3, so {}", lacks.join(", and "));
    (!lacks.is_empty())
        .then(|| ProblemKind::PeerPolicy.problem(message, remedy::upgrade_peer_mesh(name)))
}

/// Finds the shared services with policy of their own that the member `name` does not share in return.
fn unshared(state: &ClusterState, name: &Datacenter, peer: &Peering) -> Option<TrafficProblem> {
    state
        .sameness_group()
        .filter(|group| group.members.contains(name) && peer.health.fault.is_none())?;
    let configured = state.policy.services.iter().filter(|(_, entry)| entry.has_policy());
    let shared = configured.map(|(service, _)| service).filter(|it| state.is_shared_with(name, it));
    let (named, too_long): (Vec<_>, Vec<_>) = shared.partition(|it| name_at(*it, name).is_some());
    let is_missing = |service: &&ServiceName| {
        name_at(*service, name).is_some_and(|import| state.counterpart_details(&import).is_none())
    };
    let missing = Vec::from_iter(named.into_iter().filter(is_missing));
    let (message, fix) = match (&missing[..], &too_long[..]) {
        ([], []) => return None,
        ([], [first, ..]) => (
            format!(
                "service {first} cannot reach {name}, because {first}-at-{name} has more than 63 characters"
            ),
            remedy::rename_shared_service(),
        ),
        _ => (
            format!("peer {name} does not share {} with this mesh", list(missing, ", ")),
            remedy::apply_same_policy(name),
        ),
    };
    Some(ProblemKind::PeerPolicy.problem(message, fix))
}

/// Finds the meshes that policy shares something with, but that are not peers.
fn missing_peers(state: &ClusterState) -> Vec<TrafficProblem> {
    let tables = state.tables::<PeerPolicy>().filter(|it| it.trust_users || !it.export.is_empty());
    let exported = tables.map(|table| &table.name).filter(|name| state.peers().get(name).is_none());
    let own = state.own_member_name();
    let members = state.members_without_peering().into_iter().filter(|name| Some(*name) != own);
    let problem = |name: &Datacenter| {
        let is_member = state.members_without_peering().contains(&name);
        let doubt = if is_member && own.is_none() { ", unless it is this mesh" } else { "" };
        let message = format!("policy shares services with {name}, which is not a peer{doubt}");
        ProblemKind::PeerPolicy.problem(message, remedy::add_peer(name))
    };
    BTreeSet::from_iter(exported.chain(members)).into_iter().map(problem).collect()
}

fn of_peer(name: &Datacenter, peer: &Peering) -> Vec<TrafficProblem> {
    let problem = |message, fix| ProblemKind::PeerStale.problem(message, fix);
    let mut problems = Vec::new();
    if peer.health.is_removed() {
        problems.push(problem(
            format!("peer {name} is stale: {}", PeerHealth::REMOVED),
            remedy::peer_again(name),
        ));
    } else if let Some((since, error)) = &peer.health.fault {
        problems.push(problem(
            format!("peer {name} is stale since {since}, so its endpoints and revocations no longer arrive: {error}"),
            if error == PeerHealth::CLOCKS_DIFFER { remedy::synchronize_peer() } else { remedy::reach_peer(name) },
        ));
    } else if peer.mesh.is_stale {
        problems.push(problem(
            format!("peer {name} cannot fetch from this mesh's servers"),
            remedy::check_peer(),
        ));
    }
    if peer.health.is_clock_off {
        let message = format!(
            "the clock of peer {name} differs from this mesh's, so certificates may be rejected"
        );
        problems.push(problem(message, remedy::synchronize_peer()));
    }
    problems
}

/// Finds the rules that name a peer's service by its certificate, and exports that have no effect.
fn misleading_policy(state: &ClusterState) -> Vec<TrafficProblem> {
    let mut problems = Vec::new();
    let mut add = |service: &ServiceName, message: String, fix: Remedy| {
        problems.push(TrafficProblem {
            service: Some(service.clone()),
            ..ProblemKind::PeerPolicy.problem(message, fix)
        });
    };
    let has_peers = state.peers().iter().next().is_some();
    for object in state.policy_objects().take_while(|_| has_peers) {
        let PolicyObject::Rule(rule) = object else { continue };
        for source in rule.callers() {
            let Source::Spiffe(id) = source else { continue };
            if let Some((peer, name)) = state.local_id(id).as_ref().and_then(|id| id.as_service()) {
                let message = format!(
                    "{} names {id}, but only a deny rule matches a peer in that form",
                    rule.id
                );
                add(&rule.id.service, message, remedy::name_peer_service(name, peer, &rule.origin));
            }
        }
    }
    for table in state.tables::<PeerPolicy>() {
        let fix = remedy::remove_export(&table.origin);
        for name in table.export.iter().filter_map(|glob| glob.exact_name()?.parse().ok()) {
            let catch_all =
                routes(state, &name).iter().find(|route| route.matches == RouteMatch::default());
            let reason = if !state.is_exportable(&name) {
                "it does not run in this mesh"
            } else if catch_all.is_some_and(|route| {
                route.to.iter().all(|to| to.service.as_ref().is_some_and(|to| *to != name))
            }) {
                "its routes lead to none of its own instances"
            } else {
                continue;
            };
            add(
                &name,
                format!("peer {} cannot call service {name}: {reason}", table.name),
                fix.clone(),
            );
        }
    }
    problems
}
