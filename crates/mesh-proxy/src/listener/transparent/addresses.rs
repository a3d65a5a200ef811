//! Maps destination addresses to services, because applications with fixed addresses connect to
//! instances and not to services.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

use arc_swap::ArcSwapOption;
use hashbrown::HashMap;
use mesh_core::name::ServiceName;
use mesh_core::resource::ExternalHost;
use mesh_core::snapshot::ProxySnapshot;

use crate::listener::virtual_ip;

/// The address-to-service map of one snapshot. It is rebuilt when a lookup uses a different
/// snapshot.
#[derive(Debug, Default)]
pub(super) struct AddressIndex(ArcSwapOption<CachedAddresses>);

#[derive(Debug)]
struct CachedAddresses {
    /// Held so that no other snapshot can be allocated at the same address.
    snapshot: Weak<ProxySnapshot>,
    services: HashMap<SocketAddr, ServiceName>,
}

impl AddressIndex {
    /// Returns the service that is at `address` in `snapshot`.
    pub(super) fn find(
        &self, snapshot: &Arc<ProxySnapshot>, address: SocketAddr,
    ) -> Option<ServiceName> {
        if let Some(cached) = &*self.0.load()
            && cached.snapshot.as_ptr() == Arc::as_ptr(snapshot)
        {
            return cached.services.get(&address).cloned();
        }
        let services = build_index(snapshot);
        let found = services.get(&address).cloned();
        self.0.store(Some(Arc::new(CachedAddresses {
            snapshot: Arc::downgrade(snapshot),
            services,
        })));
        found
    }
}

/// Builds the map. In order of precedence, it contains the addresses in this host's files, the
/// services' virtual IPs, the addresses that instances listen on, and external services that policy
/// specifies by IP address. If two instances share an address, a usable one wins, then the first by
/// name.
fn build_index(snapshot: &ProxySnapshot) -> HashMap<SocketAddr, ServiceName> {
    let mut found = HashMap::new();
    let mut add = |ip: IpAddr, port, service: &ServiceName| {
        let address = SocketAddr::new(ip.to_canonical(), port);
        found.entry(address).or_insert_with(|| service.clone());
    };
    for dial in snapshot.hosted.values().flat_map(|instance| &instance.dials) {
        add(dial.at.ip(), dial.at.port(), &dial.service);
    }
    for (service, endpoints) in &snapshot.endpoints {
        let Some((ip, routes)) = endpoints.address.zip(snapshot.routes.get(service)) else {
            continue;
        };
        virtual_ip::ports(endpoints, routes)
            .into_iter()
            .for_each(|port| add(ip.into(), port, service));
    }
    for usable in [true, false] {
        for (service, endpoints) in &snapshot.endpoints {
            let these = endpoints.endpoints.iter().filter(|one| one.state.usable() == usable);
            these.for_each(|one| add(one.address.ip(), one.port, service));
        }
    }
    for instance in snapshot.hosted.values().filter(|one| !one.address.ip().is_loopback()) {
        add(instance.address.ip(), instance.address.port(), &instance.service);
    }
    for (service, routes) in &snapshot.routes {
        for host in routes.outside.iter().flat_map(|outside| ExternalHost::expand(&outside.hosts)) {
            if let Ok(ip) = host.name().parse() {
                add(ip, host.port(), service);
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use mesh_core::name::InstanceId;
    use mesh_core::resource::{Endpoint, EndpointState, ServiceEndpoints};
    use mesh_core::snapshot::{DialledUpstream, Health, HostedInstance};

    use super::*;
    use crate::testing::empty;

    fn snapshot_with(endpoints: &[(&str, &str, u16, EndpointState)]) -> Arc<ProxySnapshot> {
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
        Arc::new(snapshot)
    }

    #[test]
    fn host_file_can_map_unused_address_to_service() {
        let (healthy, addresses) = (EndpointState::Healthy, AddressIndex::default());
        let mut snapshot = (*snapshot_with(&[("db", "10.0.0.5", 5432, healthy)])).clone();
        let at = "10.0.0.100:5432".parse().unwrap();
        assert_eq!(addresses.find(&Arc::new(snapshot.clone()), at), None);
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
        let found = addresses.find(&Arc::new(snapshot), at);
        assert_eq!(found, "db".parse().ok());
    }

    #[test]
    fn instance_address_maps_to_its_service() {
        let addresses = AddressIndex::default();
        let at = |snapshot: &Arc<ProxySnapshot>, address: &str| {
            let found = addresses.find(snapshot, address.parse().unwrap());
            found.map(|service| service.to_string())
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
