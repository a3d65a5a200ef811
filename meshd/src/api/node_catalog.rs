//! Gives an agent the part of the catalog that its services may read through Consul's HTTP API.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use mesh_core::api::{
    AgentlessChange, CatalogInstance, CatalogNode, CatalogPage, CatalogPageExtras, CatalogRequest,
    CatalogScope, CatalogSummary, CatalogSummaryExtras, Companion, Extended, ExternalListing,
    RegistrarScope,
};
use mesh_core::catalog::{Health, InstanceSpec, KeyHash, Liveness, Node};
use mesh_core::command::TableChange;
use mesh_core::consul::labels;
use mesh_core::hash::sha256;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::policy::{ConsulPolicy, RegistrarGrant, name_at};
use mesh_core::resource::{Endpoint, EndpointState};
use mesh_core::revision::Revision;
use mesh_core::state::ClusterState;

use super::HandlerResponse;
use super::error::{Failure, FailureKind};
use super::nodes::{calling_node, write_table};
use super::request::ApiRequest;

/// A page takes no further service once it has this many instances.
const PAGE_INSTANCES: usize = 1_000;

/// What the services on one node may see.
pub(super) struct CatalogAccess {
    node: NodeName,
    readers: BTreeMap<ServiceName, CatalogScope>,
    /// The union of the readers' scopes.
    scope: CatalogScope,
    /// Whether the agent can show external services and instances without a port.
    is_extended: bool,
}

impl CatalogAccess {
    pub(super) fn of(request: &ApiRequest, state: &ClusterState) -> Result<Self, Failure> {
        let node = calling_node(request)?;
        let mut declared = BTreeMap::<&ServiceName, BTreeSet<ServiceName>>::new();
        for instance in state.instances_on(&node) {
            let InstanceSpec { service, upstreams, .. } = &instance.spec;
            declared.entry(service).or_default().extend(upstreams.iter().chain([service]).cloned());
        }
        for visible in declared.values_mut() {
            let others =
                visible.iter().flat_map(|name| [state.counterparts(name), state.standbys_of(name)]);
            let imports = others.flatten().filter(|name| state.import_of(name).is_some());
            visible.extend(Vec::from_iter(imports));
        }
        let hosted: Vec<_> = declared.keys().copied().collect();
        for grant in state.tables::<RegistrarGrant>() {
            let Some(visible) = declared.get_mut(&grant.by) else { continue };
            let is_granted = |name: &ServiceName| grant.services.iter().any(|it| it.matches(name));
            visible.extend(hosted.iter().copied().filter(|name| is_granted(name)).cloned());
        }
        let granted: Vec<_> = state.tables::<ConsulPolicy>().flat_map(|one| &one.catalog).collect();
        let mut scope = CatalogScope::Only(declared.values().flatten().cloned().collect());
        let mut readers = BTreeMap::new();
        for (service, visible) in declared {
            if granted.iter().any(|pattern| pattern.matches(service)) {
                scope = CatalogScope::All;
                readers.insert(service.clone(), CatalogScope::All);
            } else {
                readers.insert(service.clone(), CatalogScope::Only(visible));
            }
        }
        let is_extended = CatalogPageExtras::FEATURE.is_supported_at(request.client_level);
        Ok(Self { node, readers, scope, is_extended })
    }

    /// Returns the revision of the last change to this access or to what it shows.
    pub(super) fn modified(&self, state: &ClusterState) -> Revision {
        let policy = state.policy.versions.get_max().map(|(_, version)| version.revision);
        let node = state.nodes.get(&self.node).map(|node| node.modified);
        let services = self.services(state).into_iter().map(|(_, modified, _)| modified);
        services
            .chain(policy)
            .chain(node)
            .chain(state.agentless_modified())
            .fold(state.trust_modified, Revision::max)
    }

    /// Returns the visible services with their revisions, and whether they have anything to list.
    fn services(&self, state: &ClusterState) -> Vec<(ServiceName, Revision, bool)> {
        let names = match &self.scope {
            CatalogScope::All => {
                let known = state.services.keys().chain(state.discoveries().map(|(name, _)| name));
                let imports = state.all_imports().into_iter().map(|(name, _)| name);
                known
                    .cloned()
                    .chain(imports)
                    .chain(
                        state.sameness_group().into_iter().flat_map(|_| state.reachable_services()),
                    )
                    .collect()
            }
            CatalogScope::Only(names) => names.clone(),
        };
        let registered = |name: &ServiceName| state.services.get(name).map(|of| of.modified);
        let configured = |name: &ServiceName| state.policy.services.get(name).map(|of| of.modified);
        let describe = |name: ServiceName| {
            let has_instances = state.instances(&name).next().is_some();
            let standbys = if self.is_extended { state.standbys_of(&name) } else { Vec::new() };
            let (modified, is_listed) = if self.is_extended && state.discovery(&name).is_some() {
                (configured(&name), true)
            } else if self.is_extended && state.import_of(&name).is_some() {
                (configured(&name).max(registered(&name)), true)
            } else if standbys.is_empty() {
                (registered(&name), has_instances)
            } else {
                let all = standbys.iter().chain([&name]);
                let modified = all.filter_map(|one| configured(one).max(registered(one))).max();
                (modified, true)
            };
            Some((name, modified?, is_listed))
        };
        names.into_iter().filter_map(describe).collect()
    }
}

pub(super) fn summary(
    request: &ApiRequest, state: &ClusterState,
) -> Result<HandlerResponse, Failure> {
    let access = CatalogAccess::of(request, state)?;
    let node = state.nodes.get(&access.node);
    let node = node.ok_or_else(|| Failure::not_found("node", &access.node))?;
    let services = access.services(state).into_iter().filter(|(_, _, is_listed)| *is_listed);
    let leader = request.server.node.leader().and_then(|name| state.servers.get(&name));
    let summary = CatalogSummary {
        node: describe(node),
        services: services.map(|(name, modified, _)| (name, modified)).collect(),
        readers: access.readers,
        leader: leader.map(|server| server.raft_address.clone()),
        servers: state.servers.values().map(|server| server.raft_address.clone()).collect(),
        active_root: state.mesh.as_ref().map(|mesh| KeyHash(sha256(&mesh.ca.root.0))),
    };
    let extras = || {
        let mut extras = CatalogSummaryExtras::default();
        extras.node_policy = Some(node.policy.services.clone());
        let servers = state.servers.values();
        extras.members = servers.map(|one| (one.name.clone(), one.raft_address.clone())).collect();
        extras.peers = state.peers().iter().map(|(name, _)| name.clone()).collect();
        let imports =
            summary.services.keys().filter_map(|name| Some((name, state.import_of(name)?)));
        extras.imports = imports.map(|(name, of)| (name.clone(), (of.peer, of.service))).collect();
        for grant in state.tables::<RegistrarGrant>() {
            let mut scope = RegistrarScope::default();
            (scope.services, scope.networks) = (grant.services.clone(), grant.networks.clone());
            scope.node = grant.node;
            // The agent also asks about a registrar that it has not registered yet.
            extras
                .registrars
                .extend(node.policy.allows(&grant.by).then(|| (grant.by.clone(), scope)));
        }
        extras.agentless = Vec::from_iter(state.agentless_nodes().filter_map(|node| {
            let is_own = node.registrar.as_ref().is_some_and(|by| summary.readers.contains_key(by));
            match is_own || access.scope == CatalogScope::All {
                true => Some(node.clone()),
                false => node.restricted(|service| access.scope.contains(service.as_str())),
            }
        }));
        extras
    };
    let response = Extended::for_level(request.client_level, &summary, extras);
    HandlerResponse::json(&response, state.revision)
}

pub(super) async fn change_agentless(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let change: AgentlessChange = request.json()?;
    let state = request.server.node.cluster_state();
    if let Some(reason) = state.agentless_refusal(&request.principal, &change) {
        return Err(Failure::new(FailureKind::Forbidden, "forbidden", reason));
    }
    write_table(request, TableChange::Agentless(Box::new(change))).await
}

pub(super) fn page(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let CatalogRequest { services } = request.json()?;
    let state = request.server.node.cluster_state();
    let access = CatalogAccess::of(request, &state)?;
    let (mut page, mut extras, mut count) =
        (CatalogPage::default(), CatalogPageExtras::default(), 0);
    for service in services {
        let mut found = Vec::new();
        match state.discovery(&service).filter(|_| access.is_extended) {
            _ if !access.scope.contains(service.as_str()) => {}
            Some(discovery) => {
                let mut listing = ExternalListing::default();
                listing.name.clone_from(&discovery.query.service);
                listing.tags.clone_from(&discovery.query.tags);
                listing.endpoints = discovery.permitted().cloned().collect();
                count += listing.endpoints.len();
                extras.external.insert(service.clone(), listing);
            }
            None if access.is_extended && state.import_of(&service).is_some() => {
                found = imported(&state, &service, &service, &mut extras);
            }
            None => {
                found = instances(&state, &service, access.is_extended, &mut extras);
                if let Some(standby) =
                    state.serving_standby(&service).filter(|_| access.is_extended)
                {
                    found = match state.import_of(&standby) {
                        Some(_) => imported(&state, &standby, &service, &mut extras),
                        None => instances(&state, &standby, true, &mut extras),
                    };
                    found.iter_mut().for_each(|one| one.spec.service = service.clone());
                }
            }
        }
        count += found.len();
        page.services.insert(service, found);
        if count >= PAGE_INSTANCES {
            break;
        }
    }
    HandlerResponse::json(
        &Extended::for_level(request.client_level, page, || extras),
        state.revision,
    )
}

/// Returns the instances that Consul's API lists, and adds their further fields to `extras`.
fn instances(
    state: &ClusterState, service: &ServiceName, is_extended: bool, extras: &mut CatalogPageExtras,
) -> Vec<CatalogInstance> {
    let mut found = Vec::new();
    for instance in state.instances(service) {
        let (consul, has_port) = (state.consul_service(instance), !instance.spec.is_client_only());
        let is_listed = consul.map_or(has_port, |it| it.is_listed() && (has_port || is_extended));
        let Some(node) = state.nodes.get(&instance.node).filter(|_| is_listed) else { continue };
        let mut consul = consul.cloned();
        // Another program may have the container's port on the node.
        if has_port && state.attributes(instance).is_some_and(|of| of.container.is_some()) {
            consul.get_or_insert_default().address = Some(format!("{service}.mesh"));
        }
        if let Some(consul) = consul {
            let of_node = extras.consul.entry(node.name.clone()).or_default();
            of_node.insert(instance.spec.id.clone(), consul);
        }
        let spec = InstanceSpec { upstreams: Vec::new(), ..instance.spec.clone() };
        found.push(CatalogInstance { node: describe(node), spec });
    }
    found
}

/// Returns the endpoints of `import` as instances of `service`. Peers share no meta or checks, and only
/// the members of a group share tags.
fn imported(
    state: &ClusterState, import: &ServiceName, service: &ServiceName,
    extras: &mut CatalogPageExtras,
) -> Vec<CatalogInstance> {
    let endpoints = state.imported_endpoints(import).iter().filter(|one| !one.is_idle_pool());
    let mut found = Vec::new();
    for endpoint in endpoints {
        let mut instance = as_instance(service, endpoint);
        let attributes = state.imported_attributes(import, endpoint);
        let mut consul = attributes.and_then(|of| of.consul.as_deref()).cloned();
        if attributes.is_some_and(|of| of.unix_socket) {
            consul.get_or_insert_default().address = Some(format!("{service}.mesh"));
        }
        // A page has these by node and ID, which an instance of this mesh may have too.
        let peer = state.import_of(import).map(|import| import.peer);
        if let Some((mut consul, id)) =
            consul.zip(peer.and_then(|peer| name_at(&endpoint.instance, &peer)))
        {
            labels::put(
                &mut instance.spec.meta,
                labels::TAGS,
                &std::mem::take(&mut consul.dns_tags),
            );
            extras.consul.entry(endpoint.node.clone()).or_default().insert(id.clone(), consul);
            instance.spec.id = id;
        }
        found.push(instance);
    }
    found
}

fn as_instance(service: &ServiceName, endpoint: &Endpoint) -> CatalogInstance {
    let (liveness, health) = match endpoint.state {
        EndpointState::Healthy => (Liveness::Alive, Health::Passing),
        EndpointState::Suspect => (Liveness::Suspect, Health::Passing),
        EndpointState::Critical => (Liveness::Alive, Health::Critical),
        EndpointState::Draining => (Liveness::Alive, Health::Draining),
        EndpointState::Gone => (Liveness::Gone, Health::Passing),
    };
    let node = CatalogNode {
        name: endpoint.node.clone(),
        address: endpoint.address,
        zone: None,
        liveness,
        drained: None,
    };
    let spec = InstanceSpec {
        id: endpoint.instance.clone(),
        service: service.clone(),
        port: endpoint.port,
        weight: endpoint.weight,
        meta: BTreeMap::new(),
        upstreams: Vec::new(),
        health,
        checks: BTreeMap::new(),
    };
    CatalogInstance { node, spec }
}

fn describe(node: &Node) -> CatalogNode {
    CatalogNode {
        name: node.name.clone(),
        address: SocketAddr::new(node.address, node.port),
        zone: node.zone.clone(),
        liveness: node.liveness,
        drained: node.drained.clone(),
    }
}
