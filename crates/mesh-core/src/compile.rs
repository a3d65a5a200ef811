//! Compiles the replicated state into per-service resources. All functions are pure.
//!
//! A resource depends only on one service's policy and instances. A change is therefore compiled
//! once for each affected service, and all subscribed agents share the encoded result. The
//! exceptions are sites, end users and shared policy, for which an apply also marks the dependent
//! services as changed.
//!
//! `ClusterState::agent_config` is all that an agent receives: a resource, and what the `parts` add
//! to it. The functions here that take a bare `MeshState` compile only the resource, and lack the
//! policy index.

mod affected;
mod agent;
mod downgrade;
mod edge;
mod edge_parts;
mod egress;
mod idle_pools;
mod lower;
mod mandatory;
mod parts;
mod peer_users;
mod peering;
mod released;
mod rollout;
mod standby;

use std::net::SocketAddr;

pub use affected::{Touched, touched};
pub use agent::{AgentConfig, OpenSecret};
pub(crate) use edge::site_routes;
pub use edge_parts::{EdgeItems, EdgeUpdate};
pub use released::{EdgeIndex, MeteringIndex};

use crate::catalog::{Health, Instance, Liveness};
use crate::identity::SpiffeId;
use crate::name::{ServiceName, SubsetName};
use crate::policy::{
    AccessMode, External, Limit, PeerService, Protocol, Route, Rule, RuleKind, ServicePolicy,
    Target,
};
use crate::resource::{
    Backend, CompiledLimit, CompiledRoute, CompiledRule, Endpoint, EndpointState, ExternalService,
    Resource, ResourceKey, ServiceAccess, ServiceEndpoints, ServiceRoutes,
};
use crate::revision::Revision;
use crate::state::{MeshState, PolicyOfService, PolicyView};

/// The default request timeout, in milliseconds.
pub const TIMEOUT_MS_DEFAULT: u64 = Protocol::Http.default_timeout_ms();
/// The default timeout for a gRPC call, in milliseconds. It is the maximum that policy allows.
pub const GRPC_TIMEOUT_MS_DEFAULT: u64 = Protocol::Grpc.default_timeout_ms();
/// The default connect timeout, in milliseconds.
pub const CONNECT_TIMEOUT_MS_DEFAULT: u64 = 2_000;

/// Compiles the resource for `key` at the state's revision, or returns `None` before `mesh server init`.
/// An unknown service has routes and access rules (deny by default) but no endpoints.
pub fn resource(state: &MeshState, key: &ResourceKey) -> Option<Resource> {
    resource_of(state.view(), key)
}

fn resource_of(state: PolicyView<'_>, key: &ResourceKey) -> Option<Resource> {
    match key {
        ResourceKey::Bundle => state.bundle().map(Resource::Bundle),
        ResourceKey::Routes(service) => {
            routes_of(state, service).map(Box::new).map(Resource::Routes)
        }
        ResourceKey::Endpoints(service) => Some(Resource::Endpoints(endpoints(&state, service))),
        ResourceKey::Access(service) => access_of(state, service).map(Resource::Access),
    }
}

/// Returns the revision of the last change that affected the resource for `key`.
pub fn modified(state: &MeshState, key: &ResourceKey) -> Revision {
    modified_of(state.view(), key)
}

pub(crate) fn modified_of(view: PolicyView<'_>, key: &ResourceKey) -> Revision {
    let of_parts = parts::PARTS.iter().filter_map(|part| part.revision(view, key));
    of_parts.fold(own_revision(&view, key), Revision::max)
}

/// Returns the revision of the last change to the service of `key`, or to the bundle.
fn own_revision(state: &MeshState, key: &ResourceKey) -> Revision {
    // An unknown service may have been removed, and its revision must never go backwards.
    let first = Revision::new(state.revision.epoch, 0);
    let forgotten = state.services_forgotten.map_or(first, |forgotten| forgotten.max(first));
    let policy =
        |service| state.policy.services.get(service).map_or(forgotten, |entry| entry.modified);
    let instances = |service| state.services.get(service).map_or(forgotten, |entry| entry.modified);
    match key {
        ResourceKey::Bundle => state.trust_modified,
        // Access also depends on the mesh-wide mode, and the routes of an external service embed
        // its access rules.
        ResourceKey::Routes(service) | ResourceKey::Access(service) => {
            policy(service).max(state.access_modified.unwrap_or(Revision::ZERO))
        }
        // Subsets are defined in policy, so policy changes affect endpoints too.
        ResourceKey::Endpoints(service) => policy(service).max(instances(service)),
    }
}

/// Compiles the routes of `service`, or returns `None` before `mesh server init`.
pub fn routes(state: &MeshState, service: &ServiceName) -> Option<ServiceRoutes> {
    routes_of(state.view(), service)
}

fn routes_of(view: PolicyView<'_>, service: &ServiceName) -> Option<ServiceRoutes> {
    if let Some(import) = view.implicit_import(service) {
        return implicit_routes(view, service, &import);
    }
    let state = view.state;
    let entry = state.policy.services.get(service);
    let effective = view.effective_policy(service);
    let policy = effective.as_deref();
    let timeout_ms = request_timeout_ms(policy);
    let resilience = policy.map(|p| p.resilience.clone()).unwrap_or_default();
    let routes = policy.map_or(&[][..], |p| &p.routes);
    let compiled = routes
        .iter()
        .zip(0..)
        .map(|(route, index)| {
            let mut compiled = compile_route(state, service, route, index, timeout_ms)?;
            compiled.resilience = route.resilience.over(&resilience);
            Some(compiled)
        })
        .collect::<Option<_>>()?;
    // A default that suits this mesh may be shorter than the round trips to a peer.
    let import = state.import(service);
    let connecting = if import.is_some() { state.service_policy(service) } else { policy };
    let connect_timeout_ms =
        connecting.and_then(|p| p.connect_timeout_ms).unwrap_or(CONNECT_TIMEOUT_MS_DEFAULT);
    let external = entry.and_then(|entry| entry.external.as_ref());
    let compile_external = |(external, _): &(External, u64)| {
        Some(Box::new(ExternalService {
            hosts: external.hosts.iter().map(|host| host.without_status()).collect(),
            tls: external.tls.clone(),
            connect_timeout_ms,
            access: access_of(view, service)?,
        }))
    };
    Some(ServiceRoutes {
        service: service.clone(),
        id: match import {
            Some(PeerService { peer, service }) => {
                SpiffeId::service(&state.mesh.as_ref()?.trust_domain, peer, service)
            }
            None => state.service_id(state.egress_gateway(service).unwrap_or(service))?,
        },
        revision: modified_of(view, &ResourceKey::Routes(service.clone())),
        protocol: policy.and_then(|p| p.protocol),
        timeout_ms,
        connect_timeout_ms,
        balance: policy.map(|p| p.balance.clone()).unwrap_or_default(),
        resilience,
        fault: policy.and_then(|p| p.fault.clone()),
        trace: policy.and_then(|p| p.trace),
        path_allows: policy.map(|p| p.path_allows).unwrap_or_default(),
        origin: state.service_policy(service).map(|p| p.origin.clone()),
        version: entry.map_or(0, |entry| entry.service_version),
        routes: compiled,
        outside: external.and_then(compile_external),
    })
}

/// An implicit import has the settings of its service, whose routes have already been followed.
fn implicit_routes(
    view: PolicyView<'_>, name: &ServiceName, PeerService { peer, service }: &PeerService,
) -> Option<ServiceRoutes> {
    let mut own = routes_of(view, service)?;
    own.balance.locality = None;
    Some(ServiceRoutes {
        service: name.clone(),
        id: SpiffeId::service(&view.mesh.as_ref()?.trust_domain, peer, service),
        revision: modified_of(view, &ResourceKey::Routes(name.clone())),
        connect_timeout_ms: own.connect_timeout_ms.max(CONNECT_TIMEOUT_MS_DEFAULT),
        fault: None,
        routes: Vec::new(),
        outside: None,
        ..own
    })
}

fn request_timeout_ms(policy: Option<&ServicePolicy>) -> u64 {
    // gRPC clients set their own deadlines, and streams can be idle for a long time.
    let default_timeout_ms = match policy.and_then(|p| p.protocol) {
        Some(Protocol::Grpc) => GRPC_TIMEOUT_MS_DEFAULT,
        Some(Protocol::Tcp | Protocol::Http | Protocol::Http2) | None => TIMEOUT_MS_DEFAULT,
    };
    policy.and_then(|p| p.timeout_ms).unwrap_or(default_timeout_ms)
}

fn compile_route(
    state: &MeshState, service: &ServiceName, route: &Route, index: u32, timeout_ms: u64,
) -> Option<CompiledRoute> {
    let backend = |target: &Target| {
        let to = target.service.as_ref().unwrap_or(service);
        Some(Backend {
            service: to.clone(),
            id: state.service_id(to)?,
            subset: target.subset.clone(),
            weight: target.weight,
        })
    };
    Some(CompiledRoute {
        index,
        matches: route.matches.clone(),
        backends: route.to.iter().map(backend).collect::<Option<_>>()?,
        timeout_ms: route.timeout_ms.unwrap_or(timeout_ms),
        resilience: route.resilience.clone(),
        steering: route.steering.clone(),
        origin: route.origin.clone(),
    })
}

/// Compiles the endpoints of `service`, sorted by node and instance.
pub fn endpoints(state: &MeshState, service: &ServiceName) -> ServiceEndpoints {
    let policy = state.policy.services.get(service).and_then(|entry| entry.service.as_ref());
    // The endpoints of an import are not in this part of the state.
    let is_local = state.import(service).is_none();
    let listening =
        state.instances(service).filter(|instance| is_local && !instance.spec.is_client_only());
    let mut endpoints: Vec<Endpoint> =
        listening.filter_map(|one| to_endpoint(state, policy, one)).collect();
    if is_local {
        idle_pools::add(state, service, &mut endpoints);
    }
    // Earlier builds may still run, and must get nothing even while the serving one is down.
    if policy.is_some_and(|policy| state.has_release_subsets(policy)) {
        let others = endpoints.iter_mut().filter(|endpoint| endpoint.subsets.is_empty());
        others.for_each(|endpoint| endpoint.state = EndpointState::Draining);
    }
    ServiceEndpoints {
        service: service.clone(),
        revision: modified(state, &ResourceKey::Endpoints(service.clone())),
        endpoints,
        address: state.address_of(service),
    }
}

fn to_endpoint(
    state: &MeshState, policy: Option<&ServicePolicy>, instance: &Instance,
) -> Option<Endpoint> {
    let node = state.nodes.get(&instance.node)?;
    let endpoint_state = match (node.liveness, instance.spec.health) {
        // This holds even after the lease expires. An instance that left gracefully does not count
        // as missing, so it causes no failover to other zones.
        (_, Health::Draining) => EndpointState::Draining,
        (_, Health::Passing) if node.drained.is_some() => EndpointState::Draining,
        (Liveness::Gone, _) => EndpointState::Gone,
        (_, Health::Critical) => EndpointState::Critical,
        (Liveness::Suspect, Health::Passing) => EndpointState::Suspect,
        (Liveness::Alive, Health::Passing) => EndpointState::Healthy,
    };
    Some(Endpoint {
        instance: instance.spec.id.clone(),
        node: instance.node.clone(),
        address: SocketAddr::new(node.address, node.port),
        weight: instance.spec.weight,
        zone: node.zone.clone(),
        subsets: policy.map_or_else(Vec::new, |policy| subsets_of(policy, instance)),
        state: endpoint_state,
        port: instance.spec.port,
    })
}

pub(crate) fn subsets_of(policy: &ServicePolicy, instance: &Instance) -> Vec<SubsetName> {
    policy
        .subsets
        .iter()
        .filter(|(_, subset)| crate::consul::labels::selects(&subset.meta, &instance.spec.meta))
        .map(|(name, _)| name.clone())
        .collect()
}

/// Compiles the access rules and limits of `service`, or returns `None` before `mesh server init`.
pub fn access(state: &MeshState, service: &ServiceName) -> Option<ServiceAccess> {
    access_of(state.view(), service)
}

fn access_of(view: PolicyView<'_>, service: &ServiceName) -> Option<ServiceAccess> {
    let state = view.state;
    let mesh = state.mesh.as_ref()?;
    let entry = state.policy.services.get(service);
    let effective = view.effective_policy(service);
    let policy = effective.as_deref();
    let rules = view.effective_rules(service);
    let own_version = entry.map_or(0, |entry| latest_version(entry));
    let mut access = ServiceAccess {
        service: service.clone(),
        id: state.service_id(service)?,
        revision: modified_of(view, &ResourceKey::Access(service.clone())),
        protocol: policy.and_then(|p| p.protocol),
        mode: policy.and_then(|p| p.access).unwrap_or(mesh.access),
        version: rules.iter().map(|(_, version)| *version).fold(own_version, u64::max),
        rules: compile_rules(&rules),
        limits: entry.map_or_else(Vec::new, |entry| compile_limits(entry)),
        path_allows: policy.map(|p| p.path_allows).unwrap_or_default(),
    };
    if let Some(group) = view.group_sharing(service) {
        let grants = access.rules.iter_mut().filter(|rule| rule.id.kind == RuleKind::Allow);
        grants.for_each(|rule| group.widen(&mut rule.from));
    }
    if access.mode == AccessMode::Audit {
        mandatory::enforce(&mut access, &view.pattern_rules(service), || view.exported_to(service));
    }
    Some(access)
}

/// Returns the latest version among the files that configure the service.
fn latest_version(entry: &PolicyOfService) -> u64 {
    let rules = entry.rules.iter().map(|(_, version)| *version);
    let limits = entry.limits.iter().map(|(_, version)| *version);
    let external = entry.external.iter().map(|(_, version)| *version);
    rules.chain(limits).chain(external).fold(entry.service_version, u64::max)
}

fn compile_rules(rules: &[(Rule, u64)]) -> Vec<CompiledRule> {
    let of_kind = |kind: RuleKind| rules.iter().filter(move |(rule, _)| rule.id.kind == kind);
    of_kind(RuleKind::Deny)
        .chain(of_kind(RuleKind::Allow))
        .map(|(rule, version)| CompiledRule {
            id: rule.id.clone(),
            from: rule.from.clone(),
            http: rule.http.clone(),
            mode: rule.mode,
            origin: rule.origin.clone(),
            version: *version,
        })
        .collect()
}

fn compile_limits(entry: &PolicyOfService) -> Vec<CompiledLimit> {
    let compile = |(limit, version): &(Limit, u64)| CompiledLimit {
        id: limit.id.clone(),
        rate: limit.rate,
        burst: limit.burst.unwrap_or(limit.rate.count()),
        scope: limit.scope,
        key: limit.key.clone(),
        http: limit.http.clone(),
        origin: limit.origin.clone(),
        version: *version,
    };
    entry.limits.iter().map(compile).collect()
}

#[cfg(test)]
mod tests;
