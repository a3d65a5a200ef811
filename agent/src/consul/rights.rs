//! Decides what a client may register, and where that may point.
//!
//! The agent connects to whatever is registered. A registration may therefore point only to this host
//! or to a network that policy grants, and not to a port of the agent or of another service.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use mesh_core::api::RegistrarScope;
use mesh_core::catalog::{ConsulService, ServiceGlob};
use mesh_core::name::ServiceName;
use mesh_proxy::container_sockets;
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::ConsulDeps;
use super::local::LocalInstance;
use super::request::{ConsulError, invalid};
use crate::host_addresses::is_own;
use crate::registry::Instance;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// A client with its `[[consul.register]]` grant.
pub(super) struct Rights<'a> {
    deps: &'a ConsulDeps,
    pub(super) caller: &'a ServiceName,
    /// The key of the container network that the client is in, and that all its addresses refer to.
    pub(super) network: Option<&'a str>,
    scope: RegistrarScope,
    /// The services that this node may host, if the servers have said.
    node_policy: Option<Vec<ServiceGlob>>,
}

impl<'a> Rights<'a> {
    pub(super) fn of(deps: &'a ConsulDeps, caller: &'a ServiceName) -> Self {
        let catalog = deps.catalog.borrow();
        let extras = catalog.as_ref().map(|catalog| &catalog.extras);
        let scope = extras.and_then(|it| it.registrars.get(caller)).cloned().unwrap_or_default();
        Self {
            deps,
            caller,
            network: None,
            scope,
            node_policy: extras.and_then(|it| it.node_policy.clone()),
        }
    }

    pub(super) fn manages(&self, service: &ServiceName) -> bool {
        service == self.caller || self.scope.services.iter().any(|glob| glob.matches(service))
    }

    pub(super) fn sees(&self, instance: &LocalInstance) -> bool {
        instance.is_listed() && self.manages(&instance.spec.service)
    }

    /// Returns whether the grant under which `instance` was registered has been withdrawn.
    pub(super) fn has_lost(&self, instance: &LocalInstance) -> bool {
        let Some(registration) = &instance.registration else { return false };
        let checks = registration.options.checks.values().filter_map(|check| check.address);
        let is_granted = self.manages(&instance.spec.service)
            && (self.scope.node || !instance.is_node_check())
            && checks.chain([registration.file.address]).all(|ip| self.may_point_to(ip));
        self.node_policy.is_some() && !is_granted
    }

    /// Returns the service that the client registers as `name`.
    pub(super) fn service_named(&self, name: &str) -> Result<ServiceName, ConsulError> {
        let Some(service) = ConsulService::mesh_name(name) else {
            return invalid(format!(
                "Invalid service name {name:?}, expected at most 63 letters, digits and separators"
            ));
        };
        let (caller, node) = (self.caller, &self.deps.identity.node);
        if !self.manages(&service) {
            return Err(ConsulError::Denied(format!(
                "this process belongs to {caller}, and cannot register {name:?} without a [[consul.register]] table that has by = \"{caller}\" and services = [\"{service}\"]"
            )));
        }
        if service != *caller && !self.node_policy.iter().flatten().any(|it| it.matches(&service)) {
            return Err(ConsulError::Denied(format!(
                "node {node} may not host {service}: an admin can run `mesh node allow {node} {service}`"
            )));
        }
        Ok(service)
    }

    pub(super) fn check_node(&self) -> Result<(), ConsulError> {
        self.scope.node.then_some(()).ok_or_else(|| {
            ConsulError::Denied(format!(
                "node checks and node maintenance affect all services of the host, so they need a [[consul.register]] table that has by = \"{}\" and node = true",
                self.caller
            ))
        })
    }

    /// Resolves `host` to an address that a registration may point to. IPv4 is preferred.
    pub(super) async fn resolve(&self, host: &str) -> Result<IpAddr, ConsulError> {
        if let Some(key) = self.network {
            // Only the container's own resolver knows a name such as that of its Compose service.
            let has = |ip| timeout(LOOKUP_TIMEOUT, container_sockets::has_address(key, ip));
            return match host.parse() {
                Ok(ip) if !matches!(has(ip).await, Ok(Ok(true))) => invalid(format!(
                    "Invalid service address {host:?}, expected one of the container's own, and no published port"
                )),
                _ => Ok(Ipv4Addr::LOCALHOST.into()),
            };
        }
        let resolved =
            timeout(LOOKUP_TIMEOUT, lookup_host((host, 0))).await.ok().and_then(Result::ok);
        let addresses = resolved.into_iter().flatten().map(|address| address.ip().to_canonical());
        addresses.filter(|ip| self.may_point_to(*ip)).min().ok_or_else(|| {
            ConsulError::Invalid(format!(
                "Invalid service address {host:?}, expected an address of this host, or one in the networks of a [[consul.register]] table"
            ))
        })
    }

    /// Checks that a registration of `service` may point to `port` at `ip`.
    pub(super) fn check_port(
        &self, service: &ServiceName, ip: IpAddr, port: u16,
    ) -> Result<(), ConsulError> {
        if port == 0 || self.network.is_some() || !is_own(ip) {
            return Ok(());
        }
        let is_taken = self.deps.host.borrow().instances.values().any(|instance| {
            let is_shared = [service, self.caller].contains(&&instance.service)
                || (instance.registration.is_some() && self.manages(&instance.service));
            is_agent_port(instance, port)
                || (!is_shared
                    && instance.network().is_none()
                    && is_application_port(instance, port))
        });
        if is_taken || self.deps.agent_ports.contains(&port) {
            return Err(ConsulError::Denied(format!(
                "port {port} belongs to the agent, a pool or another service"
            )));
        }
        Ok(())
    }

    fn may_point_to(&self, ip: IpAddr) -> bool {
        let is_granted =
            !ip.is_unspecified() && self.scope.networks.iter().any(|it| it.contains(ip));
        is_granted || is_own(ip)
    }
}

/// Returns whether the agent listens on `port` for an instance, or keeps it for a slot of its pool.
fn is_agent_port(instance: &Instance, port: u16) -> bool {
    let upstreams = instance.upstreams.iter().filter_map(|upstream| upstream.listen.as_ref());
    let gateway =
        instance.gateway.iter().flat_map(|of| of.tcp.iter().chain(&of.http).chain(&of.https));
    upstreams.chain(gateway).any(|listener| listener.port() == port)
        || instance.pool.as_ref().is_some_and(|pool| pool.ports.contains(&port))
}

/// Returns whether an instance serves requests, metrics or health checks on `port`.
fn is_application_port(instance: &Instance, port: u16) -> bool {
    let ports = [instance.port].into_iter().chain(instance.attributes.all_ports());
    let ports = ports.chain(instance.metrics.iter().map(|metrics| metrics.port));
    // A check of the whole node may probe any program, and a container has ports of its own.
    let is_node_check = instance.attributes.consul.as_ref().is_some_and(|it| it.node_check);
    let checks = instance.checks.iter().filter(|_| !is_node_check).filter_map(|check| check.port);
    ports.chain(checks).any(|own| own == port)
        && (instance.registration.is_none() || is_own(instance.address))
}
