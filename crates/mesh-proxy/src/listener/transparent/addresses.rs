//! Maps destination addresses to services, because applications with fixed addresses connect to
//! instances and not to services.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};

use arc_swap::ArcSwapOption;
use hashbrown::HashMap;
use mesh_core::name::{InstanceId, NodeName, ServiceName};
use mesh_core::resource::{Endpoint, ExternalHost};

use crate::listener::virtual_ip;
use crate::outbound::Destination;
use crate::state::members::{HostPath, InstanceTarget};
use crate::state::model::ProxyConfig;

/// The destinations of one config by address. It is rebuilt when a lookup uses a different config.
#[derive(Debug, Default)]
pub(crate) struct AddressIndex(ArcSwapOption<CachedAddresses>);

#[derive(Debug)]
struct CachedAddresses {
    /// Held so that no other config can be allocated at the same address.
    config: Weak<ProxyConfig>,
    destinations: Destinations,
}

#[derive(Debug, Default)]
struct Destinations {
    exact: HashMap<SocketAddr, Destination>,
    ranges: ByRange<Destination>,
    removed: ByRange<(ServiceName, NodeName)>,
}

type ByRange<T> = HashMap<IpAddr, Vec<(RangeInclusive<u16>, T)>>;

impl Destinations {
    fn get(&self, address: SocketAddr) -> Option<Destination> {
        self.exact.get(&address).cloned().or_else(|| {
            let (port, mut ranges) = (address.port(), self.ranges.get(&address.ip())?.iter());
            let (_, destination) = ranges.find(|(range, _)| range.contains(&port))?;
            Some(Destination { port, ..destination.clone() })
        })
    }
}

impl AddressIndex {
    /// Returns what is at `address` in `config`.
    pub(crate) fn find(
        &self, config: &Arc<ProxyConfig>, address: SocketAddr,
    ) -> Option<Destination> {
        self.read(config, |destinations| destinations.get(address))
    }

    /// Returns the service that listened at `address` on a removed node, and that node.
    pub(crate) fn removed(
        &self, config: &Arc<ProxyConfig>, address: SocketAddr,
    ) -> Option<(ServiceName, NodeName)> {
        self.read(config, |destinations| {
            let mut ranges = destinations.removed.get(&address.ip())?.iter();
            ranges.find(|(range, _)| range.contains(&address.port())).map(|(_, host)| host.clone())
        })
    }

    fn read<T>(&self, config: &Arc<ProxyConfig>, read: impl FnOnce(&Destinations) -> T) -> T {
        if let Some(cached) = &*self.0.load()
            && cached.config.as_ptr() == Arc::as_ptr(config)
        {
            return read(&cached.destinations);
        }
        let destinations = build_index(config);
        let found = read(&destinations);
        self.0.store(Some(Arc::new(CachedAddresses {
            config: Arc::downgrade(config),
            destinations,
        })));
        found
    }
}

/// Builds the map. In order of precedence, it contains the addresses in this host's files, the
/// services' virtual IPs, the addresses that instances listen on, and external services that policy
/// specifies by IP address. If two instances share an address, a usable one wins, then the one
/// whose host holds the address, then the first by name.
fn build_index(config: &ProxyConfig) -> Destinations {
    let (snapshot, mut found) = (&config.snapshot, HashMap::new());
    let mut add = |ip: IpAddr, port, destination: Destination| {
        found.entry(SocketAddr::new(ip.to_canonical(), port)).or_insert(destination);
    };
    for dial in snapshot.hosted.values().flat_map(|instance| &instance.dials) {
        add(dial.at.ip(), dial.at.port(), dial.service.clone().into());
    }
    for (service, endpoints) in &snapshot.endpoints {
        let Some((ip, routes)) = endpoints.address.zip(snapshot.routes.get(service)) else {
            continue;
        };
        for dialed in virtual_ip::ports(endpoints, routes, config.service(service)) {
            let port = config.further_port(service, dialed);
            add(ip.into(), dialed, Destination { port, ..service.clone().into() });
        }
    }
    // A host that has died goes on claiming its floating address for a while.
    let is_elsewhere = |ip, node| config.local.holders.get(&ip).is_some_and(|at| at != node);
    let mut former = Vec::new();
    for usable in [true, false] {
        for (service, endpoints) in
            snapshot.endpoints.iter().filter(|(name, _)| !snapshot.is_import(name))
        {
            for one in endpoints.endpoints.iter().filter(|one| one.state.usable() == usable) {
                for (ip, path) in paths(config, service, one) {
                    let ports =
                        instance_ports(config, (service, &one.node, &one.instance), one.port);
                    for (dialed, destination) in ports {
                        let port = path.map_or(destination.port, |_| dialed);
                        let destination = Destination { path, port, ..destination };
                        match is_elsewhere(ip, &one.node) {
                            true => former.push((ip, dialed, destination)),
                            false => add(ip, dialed, destination),
                        }
                    }
                }
            }
        }
        former.drain(..).for_each(|(ip, port, destination)| add(ip, port, destination));
    }
    for one in snapshot.hosted.values().filter(|one| !one.address.ip().is_loopback()) {
        let ports = instance_ports(
            config,
            (&one.service, &snapshot.host.node, &one.id),
            one.address.port(),
        );
        ports.for_each(|(port, destination)| add(one.address.ip(), port, destination));
    }
    for (service, routes) in &snapshot.routes {
        for host in routes.outside.iter().flat_map(|outside| ExternalHost::expand(&outside.hosts)) {
            if let Ok(ip) = host.name().parse() {
                let address = Some(SocketAddr::new(ip, host.port()));
                add(ip, host.port(), Destination { address, ..service.clone().into() });
            }
        }
    }
    // An address in a peer may be another host's here, so policy must vouch for it, and it comes last.
    for (service, settings) in config.services() {
        let is_routed =
            settings.import.is_some() && (settings.clustered || settings.is_counterpart);
        let endpoints = snapshot.endpoints.get(service).filter(|_| is_routed);
        for one in endpoints.into_iter().flat_map(|all| &all.endpoints) {
            let ports = instance_ports(config, (service, &one.node, &one.instance), one.port);
            ports.for_each(|(port, destination)| add(one.address.ip(), port, destination));
        }
    }
    Destinations { exact: found, ranges: port_ranges(config), removed: removed_hosts(config) }
}

/// Returns the addresses of `endpoint`, each with the path that a link to it must take. There is
/// none to this host's own advertised address, and only a transparent service has one to another
/// host's.
fn paths(
    config: &ProxyConfig, service: &ServiceName, endpoint: &Endpoint,
) -> impl Iterator<Item = (IpAddr, Option<HostPath>)> + use<> {
    let needs_path =
        config.service(service).is_transparent() && endpoint.node != config.snapshot.host.node;
    let advertised = endpoint.address.ip().to_canonical();
    config.addresses_of(service, endpoint).into_iter().map(move |dialed| {
        (dialed, (needs_path || dialed != advertised).then_some(HostPath { source: None, dialed }))
    })
}

fn removed_hosts(config: &ProxyConfig) -> ByRange<(ServiceName, NodeName)> {
    let mut found = ByRange::new();
    for (service, settings) in config.services() {
        for (node, host) in &settings.removed_hosts {
            for ip in &host.addresses {
                let ranges = host.ports.iter().map(|(first, last)| *first..=*last);
                let ranges = ranges.map(|range| (range, (service.clone(), node.clone())));
                found.entry(*ip).or_default().extend(ranges);
            }
        }
    }
    found
}

/// Returns the ranges of ports. An application announces such a port for one connection, so at its
/// own address it always means that instance.
fn port_ranges(config: &ProxyConfig) -> ByRange<Destination> {
    let mut found = ByRange::new();
    for (service, settings) in config.services() {
        let Some(all) = config.snapshot.endpoints.get(service) else { continue };
        for one in all.endpoints.iter().filter(|_| !settings.instances.is_empty()) {
            let Some(attributes) = settings.attributes(&one.node, &one.instance) else { continue };
            for range in attributes.ranges() {
                let (node, instance) = (one.node.clone(), one.instance.clone());
                let target = Arc::new(InstanceTarget { service: service.clone(), node, instance });
                let name = all.address.map(|ip| (ip.into(), None, None));
                let on_node = paths(config, service, one).filter(|_| !attributes.unix_socket);
                let on_node = on_node.map(|(ip, path)| (ip, path, Some(Arc::clone(&target))));
                for (ip, path, instance) in name.into_iter().chain(on_node) {
                    let destination = Destination { instance, path, ..service.clone().into() };
                    found.entry(ip).or_default().push((range.clone(), destination));
                }
            }
        }
    }
    found
}

/// Returns the TCP ports of an instance, and what each stands for. That is the instance itself in a
/// clustered or transparent service and at one of `member_ports`, and otherwise its service.
fn instance_ports<'a>(
    config: &'a ProxyConfig,
    (service, node, instance): (&'a ServiceName, &'a NodeName, &'a InstanceId), main: u16,
) -> impl Iterator<Item = (u16, Destination)> + 'a {
    let settings = config.service(service);
    let attributes = settings.attributes(node, instance);
    let on_node = attributes.filter(|of| !of.unix_socket);
    let further = on_node.into_iter().flat_map(|of| of.further_ports()).map(|port| (port, port));
    let main =
        attributes.is_none_or(|of| !of.unix_socket && !of.egress_gateway).then_some((main, 0));
    main.into_iter().chain(further).map(move |(dialed, port)| {
        let is_member = settings.pins_addresses()
            || attributes.is_some_and(|attributes| attributes.member_ports.contains(&port));
        let target = || InstanceTarget {
            service: service.clone(),
            node: node.clone(),
            instance: instance.clone(),
        };
        (
            dialed,
            Destination {
                instance: is_member.then(|| Arc::new(target())),
                port,
                ..service.clone().into()
            },
        )
    })
}

#[cfg(test)]
mod tests {
    use mesh_core::resource::{Endpoint, EndpointState, ServiceEndpoints};
    use mesh_core::snapshot::{DialledUpstream, Health, HostedInstance, ProxySnapshot};

    use super::*;
    use crate::testing::empty;

    fn snapshot_with(endpoints: &[(&str, &str, u16, EndpointState)]) -> Arc<ProxyConfig> {
        let mut snapshot = empty();
        for (service, node, port, state) in endpoints {
            let service: ServiceName = service.parse().unwrap();
            let endpoint = Endpoint {
                instance: "i-1".parse().unwrap(),
                node: "n-1".parse().unwrap(),
                address: SocketAddr::new(node.parse().unwrap(), 7443),
                weight: 100,
                zone: None,
                subsets: Vec::new(),
                state: *state,
                port: *port,
            };
            let revision = snapshot.revision;
            let of = ServiceEndpoints {
                service: service.clone(),
                revision,
                endpoints: vec![endpoint],
                address: None,
            };
            snapshot.endpoints.insert(service, Arc::new(of));
        }
        config(snapshot)
    }

    fn config(snapshot: ProxySnapshot) -> Arc<ProxyConfig> {
        ProxyConfig::for_test(Arc::new(snapshot), Default::default())
    }

    #[test]
    fn address_means_the_instance_in_a_cluster_and_at_a_member_port() {
        let mut options = mesh_core::resource::ProxyOptions::DEFAULT;
        let of_node = options.instances.entry("n-1".parse().unwrap()).or_default();
        let attributes = of_node.entry("i-1".parse().unwrap()).or_default();
        (attributes.ports, attributes.member_ports) = ([2].into(), [3].into());
        let base = snapshot_with(&[("db", "10.0.0.5", 1, EndpointState::Critical)]);
        for (clustered, pinned) in [(false, [false, false, true]), (true, [true; 3])] {
            options.clustered = clustered;
            let options = [("db".parse().unwrap(), options.clone())].into();
            let config = ProxyConfig::for_test(Arc::clone(&base.snapshot), options);
            let find = |port| AddressIndex::default().find(&config, ([10, 0, 0, 5], port).into());
            assert_eq!([1, 2, 3].map(|port| find(port).unwrap().instance.is_some()), pinned);
            assert_eq!([1, 2, 3].map(|port| find(port).unwrap().port), [0, 2, 3]);
            assert_eq!(find(4), None);
        }
    }

    #[test]
    fn host_file_can_map_unused_address_to_service() {
        let (healthy, addresses) = (EndpointState::Healthy, AddressIndex::default());
        let mut snapshot = (*snapshot_with(&[("db", "10.0.0.5", 5432, healthy)]).snapshot).clone();
        let at = "10.0.0.100:5432".parse().unwrap();
        assert_eq!(addresses.find(&config(snapshot.clone()), at), None);
        let id: InstanceId = "shop-1".parse().unwrap();
        let instance = HostedInstance {
            id: id.clone(),
            service: "shop".parse().unwrap(),
            address: "127.0.0.1:80".parse().unwrap(),
            health: Health::Passing,
            exclusive: true,
            upstreams: Vec::new(),
            dials: vec![DialledUpstream { service: "db".parse().unwrap(), at }],
        };
        snapshot.hosted.insert(id, Arc::new(instance));
        let found = addresses.find(&config(snapshot), at).map(|found| found.service);
        assert_eq!(found, "db".parse().ok());
    }

    #[test]
    fn instance_address_maps_to_its_service() {
        let addresses = AddressIndex::default();
        let at = |snapshot: &Arc<ProxyConfig>, address: &str| {
            let found = addresses.find(snapshot, address.parse().unwrap());
            found.map(|found| found.service.to_string())
        };
        let (healthy, gone) = (EndpointState::Healthy, EndpointState::Gone);
        let first =
            snapshot_with(&[("db", "10.0.0.5", 5432, healthy), ("old", "10.0.0.6", 80, gone)]);
        assert_eq!(at(&first, "10.0.0.5:5432").as_deref(), Some("db"));
        assert_eq!(at(&first, "10.0.0.5:7443"), None, "the agent's own port belongs to no service");
        assert_eq!(at(&first, "10.0.0.6:80").as_deref(), Some("old"), "though it is gone");
        let moved =
            snapshot_with(&[("new", "10.0.0.6", 80, healthy), ("a-old", "10.0.0.6", 80, gone)]);
        assert_eq!(at(&moved, "10.0.0.6:80").as_deref(), Some("new"), "the usable instance wins");
        assert_eq!(at(&moved, "10.0.0.5:5432"), None, "the snapshot is another one");
    }
}
