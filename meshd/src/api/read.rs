//! Read handlers, with their consistency modes and blocking queries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::{
    AutopilotInfo, BundleResponse, Extended, InstanceHealth, NodeResponse, OutOfService,
    PolicyEntry, PolicyList, PolicyText, Ready, ServerHealth, ServerInfo, ServerStatus,
    ServerStatusExtras, ServiceResponse, ServiceSummary,
};
use mesh_core::api_routes::ApiRoute;
use mesh_core::catalog::{Instance, Node};
use mesh_core::command::FEATURE_LEVEL;
use mesh_core::compile;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::policy::{AccessMode, LimitScope, PolicyObject, SiteMode, text};
use mesh_core::resource::{Endpoint, ResourceKey};
use mesh_core::revision::Revision;
use mesh_core::state::ClusterState;
use mesh_core::state::{Mesh, MeshState};
use mesh_core::trust::Principal;
use mesh_core::why::{self, ExplainError, ExplainQuery, WhyError, WhyQuery};
use mesh_net::{clock, hash};
use mesh_raft::Role;
use tokio::time::{Instant, timeout_at};

use super::caller_key::CallerKey;
use super::error::{Failure, FailureKind};
use super::node_catalog::{self, CatalogAccess};
use super::rate_limit::WATCH_RETRY_SECONDS;
use super::request::ApiRequest;
use super::{HandlerResponse, audit, auth, logins, nodes, policy as policies, tokens};
use crate::controllers::autopilot;
use crate::controllers::backups::{self, Backups};
use crate::liveness;

/// Long enough for an election, while still responding within five seconds.
const CONSISTENT_MAX: Duration = Duration::from_secs(4);
const WAIT_DEFAULT: Duration = Duration::from_secs(60);
/// The default and maximum number of events per response.
const PAGE_MAX: usize = 1_000;

/// Handles a route that supports blocking queries.
pub(super) async fn blocking_read(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    check_freshness(request).await?;
    if let Some(index) = request.query.index {
        wait_for_change(request, index).await?;
        auth::reauthenticate(request)?;
        check_leader(request)?;
    }
    let state = request.server.node.cluster_state();
    if request.spec.id == ApiRoute::Servers {
        let healths = autopilot::view(&request.server.autopilot).await;
        return HandlerResponse::json(&servers(request, &state, &healths), state.revision);
    }
    render(request, &state)
}

/// Ensures that this server's state is as fresh as the request demands.
async fn check_freshness(request: &ApiRequest) -> Result<(), Failure> {
    if request.query.consistent {
        return Ok(request.server.node.linearizable(CONSISTENT_MAX).await?);
    }
    check_leader(request)
}

/// Fails while this server knows no leader, unless the request allows `stale` reads.
fn check_leader(request: &ApiRequest) -> Result<(), Failure> {
    if request.query.stale || request.server.node.leader().is_some() {
        return Ok(());
    }
    let text = "this server knows no leader: try another, or allow a stale read (--stale, or ?stale in the API)";
    Err(Failure::new(FailureKind::Unavailable, "no_leader", text))
}

/// Waits until the requested data has changed since `index`, or the wait time has passed.
///
/// Returns immediately if `index` is from another epoch, because a restore invalidates earlier
/// revisions.
async fn wait_for_change(request: &ApiRequest, index: Revision) -> Result<(), Failure> {
    let (server, principal) = (&request.server, &request.principal);
    let _caller_permit = server.rate_limits.acquire_watch(principal, request.address())?;
    let too_many = || {
        let text = "too many blocking queries wait on this server";
        Failure::new(FailureKind::TooManyRequests, "too_many_watches", text)
            .retry_after(WATCH_RETRY_SECONDS)
    };
    match principal {
        Principal::Anonymous | Principal::Service(_) | Principal::ExpiredNode(_) => {
            let caller = CallerKey::of(principal, request.address());
            let pool = &server.attempt_limits.anonymous_watches;
            let slot = pool.try_admit_with(caller, || {}).ok_or_else(too_many)?;
            slot.run(block(request, index)).await.ok_or_else(too_many)
        }
        Principal::Server(_)
        | Principal::Node(_)
        | Principal::Token { .. }
        | Principal::Operator { .. } => {
            let _permit = server.blocking_queries.try_acquire().map_err(|_| too_many())?;
            block(request, index).await;
            Ok(())
        }
    }
}

/// Does the waiting for `wait_for_change`, once the query is admitted.
async fn block(request: &ApiRequest, index: Revision) {
    let node = &request.server.node;
    let wait = request.query.wait.unwrap_or(WAIT_DEFAULT);
    let deadline = Instant::now() + wait + jitter(wait);
    let mut changed = node.changed();
    // Computed once. A change to the policy ends the wait.
    let is_catalog = request.spec.id == ApiRoute::CatalogSummary;
    let catalog =
        is_catalog.then(|| CatalogAccess::of(request, &node.cluster_state()).ok()).flatten();
    loop {
        changed.borrow_and_update();
        let state = node.state();
        let other_epoch = state.revision.epoch != index.epoch;
        let last_change = catalog
            .as_ref()
            .map_or_else(|| modified(request, &state), |it| it.modified(&node.cluster_state()));
        if other_epoch || last_change > index {
            return;
        }
        // Both branches are cancel safe.
        tokio::select! {
            result = timeout_at(deadline, changed.changed()) => if !matches!(result, Ok(Ok(()))) {
                return;
            },
            () = request.server.stop.cancelled() => return,
        }
    }
}

/// Returns up to a sixteenth of `wait`, so that queries that started together do not time out
/// together.
fn jitter(wait: Duration) -> Duration {
    let mut byte = [0];
    let random = aws_lc_rs::rand::fill(&mut byte).map_or(0, |()| u32::from(byte[0]));
    wait / 16 * random / 255
}

/// Returns the revision of the last change to the requested data, or the state's revision if that
/// is not tracked.
fn modified(request: &ApiRequest, state: &MeshState) -> Revision {
    let policy_modified = || {
        let services = state.policy.services.values().map(|entry| entry.modified).max();
        // Include versions that changed no service or removed one.
        let version = state.policy.versions.get_max().map(|(_, version)| version.revision);
        services.max(version).unwrap_or(Revision::ZERO)
    };
    let service_modified = |name: ServiceName| {
        let routes = compile::modified(state, &ResourceKey::Routes(name.clone()));
        routes.max(compile::modified(state, &ResourceKey::Endpoints(name)))
    };
    match request.spec.id {
        ApiRoute::Bundle => state.trust_modified,
        ApiRoute::Audit => audit::modified(state, &request.query),
        ApiRoute::Service | ApiRoute::Health => {
            request.name().map_or(state.revision, service_modified)
        }
        ApiRoute::Policy | ApiRoute::PolicyObject | ApiRoute::PolicyVersion => policy_modified(),
        // The version list shows whether the last version is pending confirmation, which can end
        // without a new version.
        _ => state.revision,
    }
}

fn render(request: &ApiRequest, state: &ClusterState) -> Result<HandlerResponse, Failure> {
    let revision = state.revision;
    match request.spec.id {
        ApiRoute::Bundle => HandlerResponse::json(&bundle(state)?, revision),
        ApiRoute::Tokens => {
            HandlerResponse::json(&tokens::list(state, request.client_level), revision)
        }
        ApiRoute::Logins => HandlerResponse::json(&logins::list(state), revision),
        ApiRoute::PolicyVersions => {
            HandlerResponse::json(&policies::page(state, &request.query), revision)
        }
        ApiRoute::PolicyVersion => {
            HandlerResponse::json(&policies::texts(state, request.name()?)?, revision)
        }
        ApiRoute::Audit => {
            let mut page = audit::page(state, &request.query);
            page.entries
                .iter_mut()
                .for_each(|entry| super::visibility::redact(&request.principal, entry));
            HandlerResponse::json(&page, revision)
        }
        ApiRoute::OwnSources => {
            let node = nodes::calling_node(request)?;
            HandlerResponse::json(&super::sources::assignments(state, &node), revision)
        }
        ApiRoute::CatalogSummary => node_catalog::summary(request, state),
        ApiRoute::OwnAttributes => HandlerResponse::json(
            &nodes::attributes_on(state, &nodes::calling_node(request)?),
            revision,
        ),
        ApiRoute::OwnInstances => {
            HandlerResponse::json(&instances_on(state, &nodes::calling_node(request)?), revision)
        }
        ApiRoute::Nodes => {
            let all: Vec<&Node> = state.nodes.values().map(Arc::as_ref).collect();
            HandlerResponse::json(&all, revision)
        }
        ApiRoute::Node => {
            let name: NodeName = request.name()?;
            let node = state.nodes.get(&name).ok_or_else(|| Failure::not_found("node", &name))?;
            let (node, instances) = (Node::clone(node), instances_on(state, &name));
            HandlerResponse::json(&NodeResponse { node, instances }, revision)
        }
        ApiRoute::Services => {
            let names = state.service_names();
            let all: Vec<_> = names.iter().map(|name| summary(state, name)).collect();
            HandlerResponse::json(&all, revision)
        }
        ApiRoute::Service => HandlerResponse::json(&service(state, &request.name()?)?, revision),
        ApiRoute::Health => {
            HandlerResponse::json(&health(state, &request.name()?, request.query.passing), revision)
        }
        ApiRoute::Policy => HandlerResponse::json(&policy(state), revision),
        ApiRoute::PolicyObject => {
            let id = request.query.id.as_deref();
            let id = id.ok_or_else(|| Failure::field("id", "id is missing, expected ?id=..."))?;
            HandlerResponse::json(&policy_object(state, id)?, revision)
        }
        other => {
            let text = format!("route {other:?} is not a blocking read");
            Err(Failure::new(FailureKind::Internal, "internal", text))
        }
    }
}

pub(super) fn ready(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (node, state) = (&request.server.node, request.server.node.state());
    let reason = match (state.mesh.is_some(), node.leader().is_some()) {
        (false, _) => Some("the state has not arrived yet"),
        (true, false) => Some("no leader is known"),
        (true, true) => None,
    };
    let response = Ready { ready: reason.is_none(), reason: reason.map(str::to_owned) };
    if response.ready {
        return HandlerResponse::json(&response, state.revision);
    }
    Err(Failure::new(FailureKind::Unavailable, "not_ready", response.reason.unwrap_or_default()))
}

pub(super) fn status(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let status = server_status(request)?;
    let extras = || {
        let mut extras = ServerStatusExtras::default();
        extras.supported_feature_level = Some(FEATURE_LEVEL);
        extras
    };
    let response = Extended::for_level(request.client_level, &status, extras);
    HandlerResponse::json(&response, status.revision)
}

/// Returns the status of this server.
pub(super) fn server_status(request: &ApiRequest) -> Result<ServerStatus, Failure> {
    let (node, applied) = (&request.server.node, request.server.node.reported_state());
    let state = &applied.state;
    let mesh = mesh(state)?;
    let raft = node.metrics();
    let role = match raft.role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
        Role::Stopped => "stopped",
    };
    let instances = state.services.values().flat_map(|entry| entry.instances.values());
    let mut warnings =
        crate::auth::token_expiry::warnings(&request.server.node.cluster_state(), clock::now());
    warnings.extend(backups::warning(raft.checkpoint_bytes));
    Ok(ServerStatus {
        server: node.name().clone(),
        id: node.id(),
        leader: node.leader(),
        term: raft.term,
        role: role.to_owned(),
        revision: state.revision,
        applied_index: applied.index,
        state_hash: hex::encode(applied.hash),
        trust_domain: mesh.trust_domain.clone(),
        datacenter: mesh.datacenter.clone(),
        access: mesh.access,
        policy_version: state.policy.version,
        feature_level: state.feature_level,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        nodes: state.nodes.len() as u64,
        services: state.service_names().len() as u64,
        instances: instances.map(|of_node| of_node.len() as u64).sum(),
        certificate_ends: Some(request.server.credentials.svid.current().not_after),
        autopilot: Some(autopilot_info(&request.server.autopilot.rules)),
        backups: request.server.backups.as_deref().map(Backups::info),
        warnings,
    })
}

fn autopilot_info(rules: &autopilot::Rules) -> AutopilotInfo {
    AutopilotInfo {
        dead_after_seconds: rules.dead_after_ms.map(|ms| ms / 1000),
        stable_after_seconds: rules.stable_after_ms / 1000,
        voters_min: rules.voters_min as u64,
    }
}

pub(super) fn events(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let max = request.query.limit.and_then(|limit| usize::try_from(limit).ok());
    let max = max.map_or(PAGE_MAX, |max| max.min(PAGE_MAX));
    let mut events = request.server.events.after(request.query.after.unwrap_or(0), max);
    events.events.retain(|event| super::visibility::is_event_visible(&request.principal, event));
    HandlerResponse::json(&events, request.server.node.state().revision)
}

pub(super) async fn agents(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let agents = if request.query.stale {
        Ok(request.server.liveness.agents.all())
    } else {
        liveness::all_agents(&request.server.liveness).await
    };
    let agents =
        agents.map_err(|error| Failure::new(FailureKind::Unavailable, "no_leader", error))?;
    HandlerResponse::json(&agents, request.server.node.state().revision)
}

pub(super) async fn why(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (query, state) = (request.json::<WhyQuery>()?, request.server.node.cluster_state());
    let weighted = state.with_rollout_weights([&query.to]);
    let mut response = why::why_indexed(&state.with_core(weighted), &query, true).map_err(
        |error| match error {
            WhyError::NotInitialised => Failure::not_initialised(),
            WhyError::Path(_) => Failure::field("http.path", error.to_string()),
        },
    )?;
    annotate(&state, &mut response);
    check_carried(request, &state, &query.to, &mut response).await;
    HandlerResponse::json(&response, state.revision)
}

pub(super) async fn explain(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (query, state) = (request.json::<ExplainQuery>()?, request.server.node.cluster_state());
    let weighted = state.with_all_rollout_weights();
    let mut response =
        why::explain_indexed(&state.with_core(weighted), state.secrets(), &query, clock::now())
            .map_err(|error| match error {
                ExplainError::Call(WhyError::NotInitialised) => Failure::not_initialised(),
                ExplainError::Call(WhyError::Path(_)) | ExplainError::Url(_) => {
                    Failure::field("target", error.to_string())
                }
            })?;
    response.call.iter_mut().for_each(|call| annotate(&state, call));
    if let (why::ExplainTarget::Call(call), Some(inner)) = (&query.target, &mut response.call) {
        check_carried(request, &state, &call.to, inner).await;
        response.allowed &= inner.allowed;
    }
    HandlerResponse::json(&response, state.revision)
}

/// Corrects the verdict on a call to `service` by what the hosts report.
pub(super) async fn check_carried(
    request: &ApiRequest, state: &ClusterState, service: &ServiceName,
    response: &mut why::WhyResponse,
) {
    let conditions = match response.allowed {
        true => request.server.liveness.all_conditions().await,
        false => Vec::new(),
    };
    mesh_core::diagnosis::check_carried(state, &conditions, service, response);
}

pub(super) fn why_host(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (query, state) =
        (request.json::<why::WhyHostQuery>()?, request.server.node.cluster_state());
    if query.host.is_wildcard() {
        return Err(Failure::field("host", "expected a host name, not a wildcard".to_owned()));
    }
    let mut response = why::explain_host(&state, &query).map_err(|_| Failure::not_initialised())?;
    response.call.iter_mut().for_each(|call| annotate(&state, call));
    HandlerResponse::json(&response, state.revision)
}

/// Adds what only the replicated tables know to an explanation.
pub(super) fn annotate(state: &ClusterState, response: &mut why::WhyResponse) {
    super::rollouts::annotate(state, response);
    crate::usage::quotas::annotate(state, response, clock::now());
}

pub(super) fn mesh(state: &MeshState) -> Result<&Mesh, Failure> {
    state.mesh.as_deref().ok_or_else(Failure::not_initialised)
}

fn bundle(state: &MeshState) -> Result<BundleResponse, Failure> {
    let mesh = mesh(state)?;
    let bundle = state.bundle().ok_or_else(Failure::not_initialised)?;
    Ok(BundleResponse {
        trust_domain: mesh.trust_domain.clone(),
        datacenter: mesh.datacenter.clone(),
        roots_pem: crate::credentials::roots_pem(state),
        fingerprints: bundle.roots.iter().map(|root| hex::encode(hash::sha256(&root.0))).collect(),
        revision: state.revision,
    })
}

/// Returns the recorded servers, with this server's view of the membership and the leader's view of
/// their health.
pub(super) fn servers(
    request: &ApiRequest, state: &MeshState, healths: &BTreeMap<u64, ServerHealth>,
) -> Vec<ServerInfo> {
    let members = request.server.node.members();
    let info = |record: &Arc<mesh_core::command::ServerRecord>| {
        let member = members.iter().find(|member| member.id == record.id);
        ServerInfo {
            name: record.name.clone(),
            id: record.id,
            api_address: record.api_address.clone(),
            raft_address: record.raft_address.clone(),
            voter: member.is_some_and(|member| member.voter),
            leader: member.is_some_and(|member| member.leader),
            feature_level: record.feature_level,
            health: healths.get(&record.id).cloned(),
        }
    };
    state.servers.values().map(info).collect()
}

fn instances_on(state: &MeshState, node: &NodeName) -> Vec<Instance> {
    state.instances_on(node).map(|instance| Instance::clone(instance)).collect()
}

fn summary(state: &ClusterState, name: &ServiceName) -> ServiceSummary {
    let effective = state.effective_policy(name);
    let service_policy = effective.as_deref();
    let mut endpoints = endpoints(state, name);
    let leaving = state.instances(name).filter(|one| one.spec.is_leaving()).count();
    endpoints.retain(|endpoint| !endpoint.is_idle_pool());
    let mesh_access = state.mesh.as_ref().map_or(AccessMode::Enforce, |mesh| mesh.access);
    let routes = compile::modified(state, &ResourceKey::Routes(name.clone()));
    ServiceSummary {
        service: name.clone(),
        protocol: service_policy.and_then(|service_policy| service_policy.protocol),
        access: service_policy
            .and_then(|service_policy| service_policy.access)
            .unwrap_or(mesh_access),
        healthy: endpoints.iter().filter(|endpoint| endpoint.state.usable()).count() as u64,
        instances: endpoints.len().saturating_sub(leaving) as u64,
        rules: state.effective_rules(name).len() as u64,
        modified: routes.max(compile::modified(state, &ResourceKey::Endpoints(name.clone()))),
        out: out_of_service(state, name),
    }
}

/// Returns the endpoints of the service `name`, or those of the peer if it is an import.
fn endpoints(state: &ClusterState, name: &ServiceName) -> Vec<Endpoint> {
    match state.import_of(name) {
        Some(_) => state.imported_endpoints(name).to_vec(),
        None => compile::endpoints(state, name).endpoints,
    }
}

fn out_of_service(state: &MeshState, name: &ServiceName) -> Vec<OutOfService> {
    let out = |instance: &Arc<Instance>| {
        let reason = instance.spec.out().reason()?;
        let (node, instance) = (instance.node.clone(), instance.spec.id.clone());
        Some(OutOfService { node, instance, reason })
    };
    state.instances(name).filter(|one| !one.spec.is_leaving()).filter_map(out).collect()
}

fn service(state: &ClusterState, name: &ServiceName) -> Result<ServiceResponse, Failure> {
    if !state.service_names().contains(name) {
        return Err(Failure::not_found("service", name));
    }
    let mut objects: Vec<PolicyObject> =
        state.policy.services.get(name).map_or_else(Vec::new, |p| {
            let service_policy = p.service.iter().cloned().map(PolicyObject::Service);
            let rules = p.rules.iter().map(|(rule, _)| PolicyObject::Rule(rule.clone()));
            let limits = p.limits.iter().map(|(limit, _)| PolicyObject::Limit(limit.clone()));
            let external = p.external.iter().map(|(one, _)| PolicyObject::External(one.clone()));
            service_policy.chain(external).chain(rules).chain(limits).collect()
        });
    let tables = state.policy_objects().filter(|one| matches!(one, PolicyObject::Extension(_)));
    objects.extend(tables.filter(|table| table.service() == name).cloned());
    objects.extend(
        state.pattern_rules(name).into_iter().map(|(rule, _)| PolicyObject::from(rule.clone())),
    );
    objects.extend(state.defaults().cloned().map(PolicyObject::from));
    let sites = state.sites().filter(|site| site.gateway == *name);
    objects.extend(sites.map(|site| PolicyObject::Site(Box::new(site.clone()))));
    Ok(ServiceResponse {
        summary: summary(state, name),
        id: state.service_id(name).ok_or_else(Failure::not_initialised)?,
        endpoints: endpoints(state, name),
        instances: state.instances(name).map(|instance| Instance::clone(instance)).collect(),
        policy: text::print(&state.with_options(objects)),
    })
}

fn health(state: &MeshState, name: &ServiceName, passing: bool) -> Vec<InstanceHealth> {
    // Both are sorted by node and instance. The endpoints only lack the instances whose node is
    // unknown.
    let mut endpoints = compile::endpoints(state, name).endpoints.into_iter().peekable();
    let to_health = |instance: &Arc<Instance>| {
        let same = |e: &Endpoint| e.node == instance.node && e.instance == instance.spec.id;
        let endpoint = endpoints.next_if(same)?;
        let shown = !passing || endpoint.state.usable();
        shown.then(|| InstanceHealth { instance: Instance::clone(instance), endpoint })
    };
    state.instances(name).filter_map(to_health).collect()
}

fn policy(state: &MeshState) -> PolicyList {
    let mut objects: Vec<PolicyEntry> = state
        .policy
        .files
        .values()
        .flat_map(|applied| {
            applied.file.objects.iter().map(|object| PolicyEntry {
                id: object.id(),
                origin: object.origin().clone(),
                version: applied.version,
                summary: summarize_object(object),
            })
        })
        .collect();
    objects.sort_by(|a, b| a.id.cmp(&b.id));
    PolicyList { version: state.policy.version, objects }
}

fn summarize_object(object: &PolicyObject) -> String {
    match object {
        PolicyObject::Service(policy) => {
            let protocol = policy.protocol.map_or("undeclared", |protocol| protocol.as_str());
            let (routes, subsets) = (policy.routes.len(), policy.subsets.len());
            format!("{protocol}, {routes} routes, {subsets} subsets")
        }
        PolicyObject::Rule(rule) => {
            let from: Vec<String> = rule.from.iter().map(ToString::to_string).collect();
            let what = match rule.http.len() {
                0 => "everything".to_owned(),
                count => format!("{count} HTTP matches"),
            };
            format!("{} {}: {what}", rule.id.kind.as_str(), from.join(", "))
        }
        PolicyObject::Site(site) => match site.mode {
            SiteMode::Tcp(port) => format!("port {port} of gateway {}", site.gateway),
            SiteMode::Acme(_)
            | SiteMode::Secret(_)
            | SiteMode::Passthrough
            | SiteMode::Plaintext => {
                format!("{} at gateway {}", site.hosts.join(", "), site.gateway)
            }
        },
        PolicyObject::Issuer(issuer) => issuer.url.clone(),
        PolicyObject::Extension(extension) => extension.table().summary(),
        PolicyObject::Acme(provider) => provider.directory.clone(),
        PolicyObject::Options(one) => object
            .table()
            .map_or_else(|| text::option_keys(&one.options).join(", "), |table| table.summary()),
        PolicyObject::External(external) => {
            let hosts: Vec<String> = external.hosts.iter().map(ToString::to_string).collect();
            format!("outside, at {}", hosts.join(", "))
        }
        PolicyObject::Limit(limit) => {
            let scope = match limit.scope {
                LimitScope::Host => "each host",
                LimitScope::Mesh(_) => "the mesh",
            };
            format!("{} over {scope}", limit.rate)
        }
    }
}

fn policy_object(state: &ClusterState, id: &str) -> Result<PolicyText, Failure> {
    let objects = state.policy.files.values().flat_map(|applied| &applied.file.objects);
    let found = objects.into_iter().find(|object| object.id() == id);
    let object = found.ok_or_else(|| Failure::not_found("policy object", id))?;
    let text = text::print(&state.with_options([object.clone()]));
    Ok(PolicyText { id: id.to_owned(), text, version: state.policy.version })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, name};

    #[test]
    fn each_instance_is_shown_with_its_own_endpoint() {
        let mut world = World::new();
        for (node, key) in [("n-1", 1), ("n-2", 2), ("n-3", 3)] {
            world.node(node, &["*"], key);
            world.host(node, "a", "web", &[]);
            world.host(node, "b", "web", &[]);
        }
        // The instances on this node have no endpoints.
        world.state.nodes.remove("n-2");
        let shown = health(&world.state, &name("web"), false);
        assert_eq!(shown.len(), 4);
        for InstanceHealth { instance, endpoint } in shown {
            assert_eq!((endpoint.node, endpoint.instance), (instance.node, instance.spec.id));
        }
    }
}
