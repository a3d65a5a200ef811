//! The addresses at which `connect` must show whether an instance listens. Pure.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use mesh_core::intercept::{Net, alias_of, without_alias};
use mesh_core::name::ServiceName;
use mesh_core::resource::{Endpoint, EndpointState};

use crate::listener::transparent::addresses::AddressIndex;
use crate::listener::virtual_ip;
use crate::outbound::Destination;
use crate::state::model::{ProxyConfig, ServiceConfig};

/// An address with the first and last port of a range.
type AddressRange = (IpAddr, u16, u16);

/// Returns the addresses of all clustered and transparent services, and of their instances.
pub(super) fn held_addresses(config: &ProxyConfig) -> BTreeSet<AddressRange> {
    let mut held = BTreeSet::new();
    for (service, settings) in config.services().filter(|(_, settings)| settings.pins_addresses()) {
        let all = config.endpoints_of(service);
        // Loopback is never intercepted.
        let remote = all.clone().filter(|endpoint| !endpoint.address.ip().is_loopback());
        for endpoint in remote.clone() {
            let addresses = match settings.clustered {
                true => config.addresses_of(service, endpoint),
                false => config.confirmed_addresses(service, endpoint),
            };
            for (first, last) in config.host_ports(service, endpoint) {
                held.extend(addresses.iter().map(|ip| (*ip, first, last)));
            }
        }
        held.extend(removed_addresses(settings));
        let is_reachable = remote.count() > 0 || settings.is_transparent() && all.count() == 0;
        if is_reachable && connects_first(config, service) {
            let mut explicit =
                config.snapshot.hosted.values().flat_map(|instance| &instance.upstreams);
            let explicit = explicit.by_ref().filter(|upstream| upstream.service == *service);
            held.extend(explicit.map(|upstream| one_port(upstream.listen)));
            for (ip, first, last) in name_addresses(config, service) {
                let alias = match ip {
                    IpAddr::V4(name) if Net::NAMES.contains(ip) => alias_of(name).into(),
                    _ => ip,
                };
                held.extend([(ip, first, last), (alias, first, last)]);
            }
        }
    }
    held
}

/// Returns the addresses that stand for the whole `service`: its virtual IP, and those in `at`.
pub(crate) fn name_addresses(config: &ProxyConfig, service: &ServiceName) -> Vec<AddressRange> {
    let (snapshot, settings) = (&config.snapshot, config.service(service));
    let dials = snapshot.hosted.values().flat_map(|instance| &instance.dials);
    let mut all =
        Vec::from_iter(dials.filter(|dial| dial.service == *service).map(|dial| one_port(dial.at)));
    if let (Some(endpoints), Some(routes)) =
        (snapshot.endpoints.get(service), snapshot.routes.get(service))
        && let Some(ip) = endpoints.address.map(IpAddr::from)
    {
        let ports = virtual_ip::ports(endpoints, routes, settings).into_iter();
        all.extend(ports.map(|port| (ip, port, port)));
        let ranges = settings.all_attributes().flat_map(|keys| keys.ranges());
        all.extend(ranges.map(|range| (ip, *range.start(), *range.end())));
    }
    all
}

/// Returns where the service of `settings` listened on hosts that were removed.
pub(crate) fn removed_addresses(settings: &ServiceConfig) -> impl Iterator<Item = AddressRange> {
    settings.removed_hosts.values().flat_map(|host| {
        let with_ports = |ip| host.ports.iter().map(move |(first, last)| (ip, *first, *last));
        host.addresses.iter().copied().flat_map(with_ports)
    })
}

fn one_port(address: SocketAddr) -> AddressRange {
    (address.ip(), address.port(), address.port())
}

/// Returns whether a connection to the name of `service` succeeds only if an instance accepts it.
/// An HTTP caller gets a response anyway. For a cluster, only its own members are asked.
fn connects_first(config: &ProxyConfig, service: &ServiceName) -> bool {
    let Some(routes) = config.snapshot.routes.get(service) else { return false };
    let has_fallback =
        routes.resilience.circuit.as_ref().is_some_and(|circuit| circuit.fallback.is_some());
    let leads_elsewhere = !routes.routes.is_empty() || has_fallback;
    !routes.protocol.unwrap_or_default().is_http()
        && (config.service(service).is_transparent() || !leads_elsewhere)
}

/// Returns what `address` stands for, if that is a clustered or transparent service or its
/// instance.
pub(super) fn destination(
    config: &Arc<ProxyConfig>, index: &AddressIndex, address: SocketAddr,
) -> Option<Destination> {
    let mut explicit = config.snapshot.hosted.values().flat_map(|instance| &instance.upstreams);
    let explicit = explicit.find(|one| one.listen == address).map(|one| one.service.clone().into());
    explicit
        .or_else(|| index.find(config, (without_alias(address.ip()), address.port()).into()))
        .filter(|to| config.service(&to.service).pins_addresses())
}

/// Returns the instances that could take a connection to `destination`, the healthy ones first.
pub(super) fn candidates(config: &ProxyConfig, destination: &Destination) -> Vec<Endpoint> {
    let is_dialed = |one: &&Endpoint| {
        let dialed = destination.instance.as_ref();
        dialed.is_none_or(|target| (&target.node, &target.instance) == (&one.node, &one.instance))
    };
    let mut all =
        Vec::from_iter(config.endpoints_of(&destination.service).filter(is_dialed).cloned());
    all.sort_by_key(|one| one.state != EndpointState::Healthy);
    all
}
