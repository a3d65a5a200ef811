//! Finds the services, hosts and decisions that a policy change affects.

use std::collections::BTreeSet;

use super::decider::{Decider, options};
use super::observed::Observations;
use super::widening::{self, ServiceSettings};
use crate::api::RecordCoverage;
use crate::compile::{self, EdgeIndex, Touched};
use crate::name::{NodeName, ServiceName};
use crate::peering::PeerStore;
use crate::policy::{ObjectChange, Origin, Site};
use crate::recording::{Condition, DecisionStage, History, PolicyWatch, RecordTarget};
use crate::resource::{ServiceAccess, ServiceRoutes};
use crate::revision::Revision;
use crate::state::{ClusterState, MeshState, StateExtensions};
use crate::time::UnixMillis;

/// The difference between two compiled policies.
#[derive(Debug)]
pub struct PolicyComparison {
    pub(super) before: ClusterState,
    pub(super) after: ClusterState,
    pub(super) decisions: Vec<ChangedDecision>,
    /// The services whose configuration changes.
    pub services: BTreeSet<ServiceName>,
    /// Changes that can fail requests, but whose effect a replay does not show.
    pub not_replayed: Vec<String>,
    /// The targets whose requests `review` needs for those.
    reviewed: BTreeSet<RecordTarget>,
}

#[derive(Debug)]
pub(super) struct ChangedDecision {
    pub(super) target: RecordTarget,
    pub(super) before: Decider,
    pub(super) after: Decider,
    /// A changed setting under which any request may fail, whatever the rules and routes are.
    pub(super) setting: Option<&'static str>,
    /// The conditions that a request is for a host that its site no longer has.
    pub(super) removed_hosts: Vec<Condition>,
}

impl PolicyComparison {
    /// Compares the policy of `before` with that of `after`.
    pub fn new(before: MeshState, after: MeshState) -> Self {
        Self::with_peers(before, after, &PeerStore::default())
    }

    /// Like `new`, for a mesh that has `peers`.
    pub fn with_peers(before: MeshState, after: MeshState, peers: &PeerStore) -> Self {
        let extensions = StateExtensions { peers: peers.clone(), ..StateExtensions::default() };
        Self::with_extensions(before, after, &extensions)
    }

    /// Like `new`, for a mesh that has the peers and the keys of instances in `extensions`.
    pub fn with_extensions(
        before: MeshState, after: MeshState, extensions: &StateExtensions,
    ) -> Self {
        let touched = match compile::touched(&before, &after) {
            Touched::Services(services) => services,
            Touched::All => {
                before.service_names().into_iter().chain(after.service_names()).collect()
            }
        };
        let (old_sites, new_sites) = (EdgeIndex::new(&before), EdgeIndex::new(&after));
        let (decisions, services, not_replayed, reviewed) = Default::default();
        let [before, after] = [before, after].map(|core| {
            let mut state = ClusterState::from(core);
            state.extensions.peers = extensions.peers.clone();
            state.extensions.instance_attributes = extensions.instance_attributes.clone();
            state.extensions.peers.own_name = state.own_member_name().cloned();
            state
        });
        let mut comparison = Self { before, after, decisions, services, not_replayed, reviewed };
        for service in &touched {
            comparison.compare_service(service, (&old_sites, &new_sites));
        }
        for site in old_sites.sites() {
            comparison.compare_site(site, new_sites.site(&site.name));
        }
        let added = new_sites.sites().filter(|site| old_sites.site(&site.name).is_none());
        comparison.services.extend(added.map(|site| site.gateway.clone()));
        let coverage = RecordCoverage { from: UnixMillis(0), to: UnixMillis(0), gaps: Vec::new() };
        let history = History::new(0);
        let nothing = Observations::new(&comparison.before, &history, &coverage);
        let (findings, reviewed) = super::review::run(&comparison, &nothing);
        let not_replayed = findings.into_iter().map(|finding| finding.id).collect();
        Self { not_replayed, reviewed, ..comparison }
    }

    /// Adds the services of those `changes` that take effect outside of rules and routes.
    pub fn add_tables(&mut self, changes: &[ObjectChange]) {
        let tables = ["rollout.", "quota.", "scale.", "meter.", "external.", "site."];
        let changes =
            changes.iter().filter(|one| tables.iter().any(|kind| one.id.starts_with(kind)));
        self.services.extend(changes.filter_map(|change| change.service.clone()));
    }

    /// Returns the hosts that run an affected service or declare it as an upstream.
    pub fn hosts(&self) -> BTreeSet<NodeName> {
        let instances = self.before.services.keys().flat_map(|name| self.before.instances(name));
        let affected = instances.filter(|instance| {
            let mut services = instance.spec.upstreams.iter().chain([&instance.spec.service]);
            services.any(|service| self.services.contains(service))
        });
        affected.map(|instance| instance.node.clone()).collect()
    }

    /// Returns the targets whose decisions change.
    pub fn targets(&self) -> impl Iterator<Item = &RecordTarget> {
        self.decisions.iter().map(|decision| &decision.target)
    }

    /// Returns the targets whose requests the replay or the review needs.
    pub fn needed_targets(&self) -> Vec<RecordTarget> {
        Vec::from_iter(BTreeSet::from_iter(self.targets().chain(&self.reviewed).cloned()))
    }

    /// Returns the watches that make agents record the candidate's conditions for `seconds`.
    pub fn watches(&self, seconds: u64) -> impl Iterator<Item = PolicyWatch> {
        self.decisions.iter().map(move |ChangedDecision { target, after, .. }| PolicyWatch {
            target: target.clone(),
            matchers: after.matchers.clone(),
            seconds,
        })
    }

    fn compare_service(
        &mut self, service: &ServiceName, edges: (&EdgeIndex, &EdgeIndex),
    ) -> Option<()> {
        let (before, after) = (&self.before, &self.after);
        let ((old_access, old), (new_access, new)) =
            (compiled(before, service)?, compiled(after, service)?);
        let (old_options, new_options) = (options(before, service), options(after, service));
        let subsets = |state: &ClusterState| {
            let endpoints = compile::endpoints(state, service).endpoints;
            endpoints.into_iter().map(|endpoint| endpoint.subsets).collect::<Vec<_>>()
        };
        let issuers = |index: &EdgeIndex, state: &ClusterState| {
            index.edge(state, service).map(|edge| edge.issuers).unwrap_or_default()
        };
        let (old_subsets, new_subsets) = (subsets(before), subsets(after));
        let setting = widening::of_service(
            &ServiceSettings {
                routes: &old,
                options: &old_options,
                issuers: issuers(edges.0, before),
            },
            &ServiceSettings {
                routes: &new,
                options: &new_options,
                issuers: issuers(edges.1, after),
            },
        );
        let is_same = (&old_access, &old, &old_options, &old_subsets)
            == (&new_access, &new, &new_options, &new_subsets);
        let peers = |state: &ClusterState| {
            let vouching = Vec::from_iter(state.vouching_peers(service).cloned());
            (state.standbys_of(service), vouching)
        };
        if is_same && setting.is_none() && peers(before) == peers(after) {
            return None;
        }
        let access = (Decider::for_access(before, service)?, Decider::for_access(after, service)?);
        let routes = (Decider::for_routes(before, service)?, Decider::for_routes(after, service)?);
        self.services.insert(service.clone());
        // The calls of an import are on record only where they are routed.
        let is_import = old_options.import.is_some();
        self.add(service, DecisionStage::Access, access, setting.filter(|_| !is_import), &[]);
        self.add(service, DecisionStage::Route, routes, setting.filter(|_| is_import), &[]);
        Some(())
    }

    fn compare_site(&mut self, old: &Site, new: Option<&Site>) -> Option<()> {
        let removed = Site { to: None, routes: Vec::new(), ..old.clone() };
        let new = new.unwrap_or(&removed);
        let setting = widening::of_site(old, new);
        let deciders =
            (Decider::for_site(&self.before, old)?, Decider::for_site(&self.after, new)?);
        let removed = Vec::from_iter(old.hosts.iter().filter(|host| !new.hosts.contains(host)));
        self.add(&old.gateway, DecisionStage::Site(old.name.clone()), deciders, setting, &removed);
        Some(())
    }

    fn add(
        &mut self, service: &ServiceName, stage: DecisionStage,
        (before, after): (Decider, Decider), setting: Option<&'static str>,
        removed_hosts: &[&String],
    ) {
        if setting.is_some() || !removed_hosts.is_empty() || !before.is_equivalent(&after) {
            self.services.insert(service.clone());
            let target = RecordTarget { service: service.clone(), stage };
            let removed_hosts = removed_hosts.iter().map(|it| Condition::for_host(it)).collect();
            self.decisions.push(ChangedDecision { target, before, after, setting, removed_hosts });
        }
    }
}

/// Compiles `service` without versions and positions, which change with every edit of its file.
fn compiled(state: &ClusterState, service: &ServiceName) -> Option<(ServiceAccess, ServiceRoutes)> {
    let (mut access, mut routes) = (state.access(service)?, state.routes(service)?);
    (access.revision, access.version) = (Revision::ZERO, 0);
    (routes.revision, routes.version, routes.origin) = (Revision::ZERO, 0, None);
    let rules = access.rules.iter_mut().map(|rule| (&mut rule.origin, &mut rule.version));
    let limits = access.limits.iter_mut().map(|limit| (&mut limit.origin, &mut limit.version));
    for (origin, version) in rules.chain(limits) {
        erase(origin);
        *version = 0;
    }
    routes.routes.iter_mut().for_each(|route| erase(&mut route.origin));
    if let Some(external) = &mut routes.outside {
        external.access = access.clone();
    }
    Some((access, routes))
}

fn erase(origin: &mut Origin) {
    *origin = Origin::default();
}
