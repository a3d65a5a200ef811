//! Gives an agent the part of the catalog that its services may read through Consul's HTTP API.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use mesh_core::api::{
    CatalogInstance, CatalogNode, CatalogPage, CatalogRequest, CatalogScope, CatalogSummary,
};
use mesh_core::catalog::{InstanceSpec, KeyHash, Node};
use mesh_core::hash::sha256;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::policy::ConsulPolicy;
use mesh_core::revision::Revision;
use mesh_core::state::ClusterState;
use mesh_core::state::{MeshState, ServiceInstances};

use super::HandlerResponse;
use super::error::Failure;
use super::nodes::calling_node;
use super::request::ApiRequest;

/// A page takes no further service once it has this many instances.
const PAGE_INSTANCES: usize = 1_000;

/// What the services on one node may see.
pub(super) struct CatalogAccess {
    node: NodeName,
    readers: BTreeMap<ServiceName, CatalogScope>,
    /// The union of the readers' scopes.
    scope: CatalogScope,
}

impl CatalogAccess {
    pub(super) fn of(request: &ApiRequest, state: &ClusterState) -> Result<Self, Failure> {
        let node = calling_node(request)?;
        let mut declared = BTreeMap::<&ServiceName, BTreeSet<ServiceName>>::new();
        for instance in state.instances_on(&node) {
            let InstanceSpec { service, upstreams, .. } = &instance.spec;
            declared.entry(service).or_default().extend(upstreams.iter().chain([service]).cloned());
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
        Ok(Self { node, readers, scope })
    }

    /// Returns the revision of the last change to this access or to what it shows.
    pub(super) fn modified(&self, state: &MeshState) -> Revision {
        let policy = state.policy.versions.get_max().map(|(_, version)| version.revision);
        let node = state.nodes.get(&self.node).map(|node| node.modified);
        let services = self.services(state).into_iter().map(|(_, entry)| entry.modified);
        services.chain(policy).chain(node).fold(state.trust_modified, Revision::max)
    }

    fn services<'a>(&self, state: &'a MeshState) -> Vec<(&'a ServiceName, &'a ServiceInstances)> {
        let entries: &mut dyn Iterator<Item = _> = match &self.scope {
            CatalogScope::All => &mut state.services.iter(),
            CatalogScope::Only(names) => {
                &mut names.iter().filter_map(|name| state.services.get_key_value(name))
            }
        };
        entries.map(|(name, entry)| (name, &**entry)).collect()
    }
}

pub(super) fn summary(
    request: &ApiRequest, state: &ClusterState,
) -> Result<HandlerResponse, Failure> {
    let access = CatalogAccess::of(request, state)?;
    let node = state.nodes.get(&access.node);
    let services = access.services(state).into_iter().filter(|(_, of)| !of.instances.is_empty());
    let leader = request.server.node.leader().and_then(|name| state.servers.get(&name));
    let summary = CatalogSummary {
        node: describe(node.ok_or_else(|| Failure::not_found("node", &access.node))?),
        services: services.map(|(name, entry)| (name.clone(), entry.modified)).collect(),
        readers: access.readers,
        leader: leader.map(|server| server.raft_address.clone()),
        servers: state.servers.values().map(|server| server.raft_address.clone()).collect(),
        active_root: state.mesh.as_ref().map(|mesh| KeyHash(sha256(&mesh.ca.root.0))),
    };
    HandlerResponse::json(&summary, state.revision)
}

pub(super) fn page(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let CatalogRequest { services } = request.json()?;
    let state = request.server.node.cluster_state();
    let access = CatalogAccess::of(request, &state)?;
    let (mut page, mut count) = (CatalogPage::default(), 0);
    for service in services {
        let is_visible = access.scope.contains(service.as_str());
        let found = if is_visible { instances(&state, &service) } else { Vec::new() };
        count += found.len();
        page.services.insert(service, found);
        if count >= PAGE_INSTANCES {
            break;
        }
    }
    HandlerResponse::json(&page, state.revision)
}

fn instances(state: &MeshState, service: &ServiceName) -> Vec<CatalogInstance> {
    state
        .instances(service)
        .filter(|instance| !instance.spec.is_client_only())
        .filter_map(|instance| {
            let spec = InstanceSpec { upstreams: Vec::new(), ..instance.spec.clone() };
            Some(CatalogInstance { node: describe(state.nodes.get(&instance.node)?), spec })
        })
        .collect()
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
