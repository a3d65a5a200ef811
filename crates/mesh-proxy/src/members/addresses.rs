//! The addresses at which `connect` must show whether a member listens. Pure.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use mesh_core::name::ServiceName;
use mesh_core::resource::{Endpoint, EndpointState};

use crate::listener::transparent::addresses::AddressIndex;
use crate::listener::virtual_ip;
use crate::outbound::Destination;
use crate::state::model::ProxyConfig;

/// Returns the addresses of all members and of their services, each with a range of ports.
pub(super) fn held_addresses(config: &ProxyConfig) -> BTreeSet<(IpAddr, u16, u16)> {
    let mut held = BTreeSet::new();
    let one_port = |address: SocketAddr| (address.ip(), address.port(), address.port());
    for service in clustered(config) {
        // Loopback is never intercepted.
        let remote = endpoints(config, service).filter(|one| !one.address.ip().is_loopback());
        for Endpoint { node, instance, address, port, .. } in remote.clone() {
            let (ip, attributes) =
                (address.ip(), config.service(service).attributes(node, instance));
            let ports = attributes.into_iter().flat_map(|of| of.further_ports()).chain([*port]);
            held.extend(ports.map(|port| (ip, port, port)));
            let ranges = attributes.into_iter().flat_map(|of| of.ranges());
            let name = config.snapshot.endpoints.get(service).and_then(|all| all.address);
            for (range, ip) in ranges
                .flat_map(|range| [(range.clone(), Some(ip)), (range, name.map(IpAddr::from))])
            {
                held.extend(ip.map(|ip| (ip, *range.start(), *range.end())));
            }
        }
        if remote.count() > 0 {
            held.extend(service_addresses(config, service).into_iter().map(one_port));
        }
    }
    held
}

/// Returns what `address` stands for, if that is a clustered service or one of its members.
pub(super) fn destination(
    config: &Arc<ProxyConfig>, index: &AddressIndex, address: SocketAddr,
) -> Option<Destination> {
    let mut explicit = config.snapshot.hosted.values().flat_map(|instance| &instance.upstreams);
    let explicit = explicit.find(|one| one.listen == address).map(|one| one.service.clone().into());
    explicit
        .or_else(|| index.find(config, address))
        .filter(|to| config.service(&to.service).clustered)
}

/// Returns the members that could take a connection to `destination`, the healthy ones first.
pub(super) fn candidates(config: &ProxyConfig, destination: &Destination) -> Vec<Endpoint> {
    let is_dialed = |one: &&Endpoint| {
        let dialed = destination.instance.as_ref();
        dialed.is_none_or(|target| (&target.node, &target.instance) == (&one.node, &one.instance))
    };
    let mut all =
        Vec::from_iter(endpoints(config, &destination.service).filter(is_dialed).cloned());
    all.sort_by_key(|one| one.state != EndpointState::Healthy);
    all
}

/// Returns the addresses at which local callers reach `service`, unless they would
/// get a response without a member: over HTTP, by a route or from a fallback.
fn service_addresses(config: &ProxyConfig, service: &ServiceName) -> Vec<SocketAddr> {
    let snapshot = &config.snapshot;
    let (Some(endpoints), Some(routes)) =
        (snapshot.endpoints.get(service), snapshot.routes.get(service))
    else {
        return Vec::new();
    };
    let has_fallback =
        routes.resilience.circuit.as_ref().is_some_and(|circuit| circuit.fallback.is_some());
    if routes.protocol.unwrap_or_default().is_http() || !routes.routes.is_empty() || has_fallback {
        return Vec::new();
    }
    let ports = virtual_ip::ports(endpoints, routes, config.service(service)).into_iter();
    let mut all: Vec<SocketAddr> =
        ports.filter_map(|port| Some((endpoints.address?, port).into())).collect();
    for instance in snapshot.hosted.values() {
        all.extend(
            instance.upstreams.iter().filter(|one| one.service == *service).map(|one| one.listen),
        );
        all.extend(instance.dials.iter().filter(|one| one.service == *service).map(|one| one.at));
    }
    all
}

fn clustered(config: &ProxyConfig) -> impl Iterator<Item = &ServiceName> {
    config.services().filter(|(_, settings)| settings.clustered).map(|(service, _)| service)
}

pub(super) fn endpoints<'a>(
    config: &'a ProxyConfig, service: &ServiceName,
) -> impl Iterator<Item = &'a Endpoint> + Clone + use<'a> {
    let all = config.snapshot.endpoints.get(service).into_iter().flat_map(|of| &of.endpoints);
    all.filter(|one| !one.is_idle_pool())
}
