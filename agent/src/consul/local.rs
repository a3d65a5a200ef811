//! The read-only endpoints of `/v1/agent`. They show a client the instances on this host that it may
//! register, at their real addresses.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use http::StatusCode;
use mesh_core::api::CatalogNode;
use mesh_core::catalog::{ConsulService, InstanceSpec, Liveness};
use mesh_core::hostfile::InstanceDefinition;
use mesh_core::name::ServiceName;
use serde_json::{Value, json};

use super::catalog::NO_ADDRESS;
use super::checks::{CRITICAL, PASSING, WARNING, as_node_check, own_checks, service_checks};
use super::filter::{Filter, Shape};
use super::listed::Listed;
use super::read::no_catalog;
use super::request::{ConsulError, Params, Reply};
use super::rights::Rights;
use super::{ConsulDeps, json};
use crate::control::register::desired;

/// The release of Consul that the API presents itself as. Clients select features by it, and Nomad
/// places services only on 1.8 or later.
const CONSUL_VERSION: &str = "1.8.19";
const MAINTENANCE: &str = "maintenance";
/// Serf's states of a member.
const ALIVE: u8 = 1;
const FAILED: u8 = 4;

/// An instance on this host that Consul's API knows.
pub(super) struct LocalInstance {
    pub(super) spec: InstanceSpec,
    pub(super) address: IpAddr,
    pub(super) consul: Option<Box<ConsulService>>,
    /// The registration that it is, or that has taken it over.
    pub(super) registration: Option<Arc<InstanceDefinition>>,
}

impl LocalInstance {
    pub(super) fn listed(&self) -> Listed<'_> {
        Listed::new(&self.spec, self.consul.as_deref())
    }

    pub(super) fn is_listed(&self) -> bool {
        self.consul.as_ref().is_none_or(|consul| consul.is_listed())
    }

    pub(super) fn is_node_check(&self) -> bool {
        self.consul.as_ref().is_some_and(|consul| consul.node_check)
    }

    fn to_json(&self) -> Value {
        let (address, port) = (self.address.to_string(), self.spec.port);
        let host = self.consul.as_ref().map_or(Some(&address), |consul| consul.address.as_ref());
        json::agent_service(self.listed(), (host.map_or("", String::as_str), port))
    }
}

/// Returns the instances that have a port, were registered or were imported.
pub(super) fn instances(deps: &ConsulDeps) -> Vec<LocalInstance> {
    let host = deps.host.borrow().clone();
    let specs = desired(&host, &deps.health.borrow()).into_iter();
    let all = specs.filter_map(|(id, spec)| {
        let instance = host.instances.get(&id)?;
        let (consul, registration) =
            (instance.attributes.consul.clone(), instance.registration.clone());
        Some(LocalInstance { spec, address: instance.address, consul, registration })
    });
    all.filter(|one| !one.spec.is_client_only() || one.consul.is_some()).collect()
}

pub(super) fn services(
    deps: &ConsulDeps, rights: &Rights<'_>, params: &Params,
) -> Result<Value, ConsulError> {
    let filter = Filter::parse(params.get("filter").unwrap_or_default(), Shape::Service)?;
    let own = instances(deps).into_iter().filter(|one| rights.sees(one));
    let all = own.map(|one| (one.listed().id(), one.to_json()));
    Ok(all.filter(|(_, service)| filter.matches(service)).collect())
}

pub(super) fn checks(
    deps: &ConsulDeps, rights: &Rights<'_>, params: &Params,
) -> Result<Value, ConsulError> {
    let filter = Filter::parse(params.get("filter").unwrap_or_default(), Shape::Check)?;
    let mut all = json!({});
    for one in &instances(deps) {
        let (checks, listed) = match one.is_node_check() {
            true => (own_checks(one.listed()).into_iter().map(as_node_check).collect(), None),
            false if rights.sees(one) => (service_checks(one.listed()), Some(one.listed())),
            false => continue,
        };
        for check in checks {
            let value = json::check(&check, &deps.identity.node, listed, 0);
            if filter.matches(&value) {
                all[&check.label.id] = value;
            }
        }
    }
    Ok(all)
}

/// Returns the health of the instance with the ID `name`, or of all with that service name. The status
/// code tells a load balancer the worst of their checks and the node's.
pub(super) fn health(
    deps: &ConsulDeps, rights: &Rights<'_>, name: &str, is_by_id: bool, params: &Params,
) -> Reply {
    let catalog = deps.catalog.borrow().clone();
    let scope = catalog.as_ref().and_then(|catalog| catalog.summary.readers.get(rights.caller));
    let all = instances(deps);
    let is_wanted = |own: &&LocalInstance| {
        let is_visible = scope.is_some_and(|scope| scope.contains(own.spec.service.as_str()));
        (rights.sees(own) || is_visible && own.is_listed())
            && if is_by_id { own.listed().id() == name } else { own.listed().name() == name }
    };
    let is_drained = catalog.as_ref().is_some_and(|catalog| catalog.summary.node.drained.is_some());
    let (statuses, mut entries): (Vec<_>, Vec<_>) = (all.iter().filter(is_wanted))
        .map(|own| {
            let of_node =
                all.iter().filter(|it| it.is_node_check()).flat_map(|it| own_checks(it.listed()));
            let of_node = of_node.map(|check| (as_node_check(check), None));
            let of_service =
                service_checks(own.listed()).into_iter().map(|check| (check, Some(own.listed())));
            let checks = Vec::from_iter(of_node.chain(of_service));
            let statuses = checks.iter().map(|(check, _)| {
                if check.kind == MAINTENANCE { MAINTENANCE } else { check.status }
            });
            let status = worst(statuses.chain(is_drained.then_some(MAINTENANCE)));
            let checks = checks
                .iter()
                .map(|(check, listed)| json::check(check, &deps.identity.node, *listed, 0));
            let checks = Value::from_iter(checks);
            (
                status,
                json!({ "AggregatedStatus": status, "Service": own.to_json(), "Checks": checks }),
            )
        })
        .unzip();
    let (status, text) = match worst(statuses.into_iter()) {
        _ if entries.is_empty() && is_by_id => {
            (StatusCode::NOT_FOUND, format!("ServiceId {name} not found"))
        }
        _ if entries.is_empty() => (StatusCode::NOT_FOUND, format!("ServiceName {name} Not Found")),
        PASSING => (StatusCode::OK, PASSING.to_owned()),
        WARNING => (StatusCode::TOO_MANY_REQUESTS, WARNING.to_owned()),
        other => (StatusCode::SERVICE_UNAVAILABLE, other.to_owned()),
    };
    if params.get("format") == Some("text") {
        return Reply { status, body: text.into(), is_raw: true, ..Reply::default() };
    }
    let missing = || json!({ "AggregatedStatus": CRITICAL, "Service": null, "Checks": null });
    let body = if is_by_id { entries.pop().unwrap_or_else(missing) } else { entries.into() };
    Reply { status, ..body.into() }
}

fn worst(statuses: impl Iterator<Item = &'static str>) -> &'static str {
    let rank =
        |status: &&str| [WARNING, CRITICAL, MAINTENANCE].iter().position(|bad| bad == status);
    statuses.max_by_key(rank).unwrap_or(PASSING)
}

/// Returns the servers, this node, and the nodes of the instances that `caller` may see.
pub(super) fn members(deps: &ConsulDeps, caller: &ServiceName) -> Result<Value, ConsulError> {
    let catalog = deps.catalog.borrow().clone().ok_or_else(no_catalog)?;
    let scope = catalog.summary.readers.get(caller);
    let services = catalog.services.iter();
    let visible = services.filter(|(name, _)| scope.is_some_and(|it| it.contains(name.as_str())));
    let instances = visible.flat_map(|(_, service)| &service.instances);
    let hosted = instances.filter(|(ip, one)| *ip != NO_ADDRESS || one.spec.is_client_only());
    let nodes = hosted.map(|(_, one)| &one.node).chain([&catalog.summary.node]);
    let mut all: BTreeMap<_, _> =
        nodes.map(|it| (it.name.as_str(), node_member(deps, it))).collect();
    for (name, address) in &catalog.extras.members {
        let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
        let address = (host.trim_matches(['[', ']']), port.parse().unwrap_or(0));
        all.insert(name.as_str(), member(deps, (name.as_str(), "consul"), address, ALIVE));
    }
    Ok(all.into_values().collect())
}

/// Every value must be an object, because Go clients decode the response as a map of maps.
pub(super) fn describe_agent(deps: &ConsulDeps, rights: &Rights<'_>) -> Result<Value, ConsulError> {
    let catalog = deps.catalog.borrow().clone().ok_or_else(no_catalog)?;
    let (node, revision) =
        (&catalog.summary.node, concat!("mesh-agent ", env!("CARGO_PKG_VERSION")));
    let own: Vec<_> = instances(deps).into_iter().filter(|one| rights.sees(one)).collect();
    let checks: usize = own.iter().map(|one| own_checks(one.listed()).len()).sum();
    Ok(json!({
        "Config": {
            "Datacenter": deps.identity.datacenter,
            "NodeName": node.name,
            "NodeID": json::node_id(&node.name),
            "Revision": revision,
            "Server": false,
            "Version": CONSUL_VERSION,
        },
        "DebugConfig": {},
        "Member": node_member(deps, node),
        "Meta": json::node_meta(node),
        "Stats": {
            "agent": { "checks": checks.to_string(), "services": own.len().to_string() },
            "build": { "prerelease": "", "revision": revision, "version": CONSUL_VERSION },
            "consul": {
                "known_servers": catalog.summary.servers.len().to_string(),
                "leader_addr": catalog.summary.leader.as_deref().unwrap_or_default(),
                "server": "false",
            },
        },
    }))
}

fn node_member(deps: &ConsulDeps, node: &CatalogNode) -> Value {
    let status = if node.liveness == Liveness::Gone { FAILED } else { ALIVE };
    let address: SocketAddr = node.address;
    member(deps, (node.name.as_str(), "node"), (&address.ip().to_string(), address.port()), status)
}

fn member(
    deps: &ConsulDeps, (name, role): (&str, &str), address: (&str, u16), status: u8,
) -> Value {
    let (build, dc) = (format!("{CONSUL_VERSION}:mesh"), &deps.identity.datacenter);
    let tags = json!({ "build": build, "dc": dc, "role": role, "vsn": "2" });
    json!({ "Name": name, "Addr": address.0, "Port": address.1, "Tags": tags, "Status": status })
}
