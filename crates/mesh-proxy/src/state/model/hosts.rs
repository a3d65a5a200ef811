//! The addresses and ports at which callers dial an endpoint without the mesh.

use std::net::IpAddr;

use mesh_core::catalog::HostAddresses;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::resource::Endpoint;

use super::ProxyConfig;

impl ProxyConfig {
    /// Returns whether `service` is known to speak HTTP.
    pub(crate) fn is_http(&self, service: &ServiceName) -> bool {
        let protocol = self.snapshot.routes.get(service).and_then(|routes| routes.protocol);
        protocol.is_some_and(|protocol| protocol.is_http())
    }

    /// Returns the endpoints of `service` that run.
    pub(crate) fn endpoints_of<'a>(
        &'a self, service: &ServiceName,
    ) -> impl Iterator<Item = &'a Endpoint> + Clone + use<'a> {
        let all = self.snapshot.endpoints.get(service).into_iter().flat_map(|all| &all.endpoints);
        all.filter(|endpoint| !endpoint.is_idle_pool())
    }

    /// Returns the addresses that the host of `endpoint` claims for it.
    pub(crate) fn claimed_addresses(
        &self, service: &ServiceName, endpoint: &Endpoint,
    ) -> Vec<IpAddr> {
        let mut all = match self.service(service).addresses.get(&endpoint.node) {
            Some(reported) => reported.of(&endpoint.instance).iter().copied().collect(),
            None => vec![endpoint.address.ip().to_canonical()],
        };
        all.retain(|address| HostAddresses::is_claimable(*address));
        all
    }

    /// Returns those of the claimed addresses at which an agent has shown the service's
    /// certificate, and those that have just moved to it from another service.
    pub(crate) fn confirmed_addresses(
        &self, service: &ServiceName, endpoint: &Endpoint,
    ) -> Vec<IpAddr> {
        let confirmed = self.local.confirmed.get(service);
        let mut all = self.claimed_addresses(service, endpoint);
        all.retain(|address| {
            confirmed.is_some_and(|confirmed| confirmed.contains(address))
                || self.has_moved(*address, &endpoint.node)
        });
        all
    }

    /// Returns whether `address` was confirmed at another host than `claimant`, which has given it
    /// up. Its calls then stay redirected, instead of meeting a closed port.
    fn has_moved(&self, address: IpAddr, claimant: &NodeName) -> bool {
        let holder = self.local.holders.get(&address).filter(|holder| *holder != claimant);
        holder.is_some_and(|holder| {
            let mut claims = self.services().filter_map(|(_, of)| of.addresses.get(holder));
            !claims.any(|claims| claims.host.contains(&address))
        })
    }

    /// Returns the addresses that mean `endpoint` to a connection that reaches the agent: the
    /// confirmed ones, and the advertised one unless a transparent instance listens elsewhere.
    pub(crate) fn addresses_of(&self, service: &ServiceName, endpoint: &Endpoint) -> Vec<IpAddr> {
        let advertised = endpoint.address.ip().to_canonical();
        let mut all = self.confirmed_addresses(service, endpoint);
        let listens_there = !self.service(service).is_transparent()
            || self.claimed_addresses(service, endpoint).contains(&advertised);
        if listens_there && !all.contains(&advertised) {
            all.push(advertised);
        }
        all
    }

    /// Returns the ports of `endpoint` on its host, as ranges with their first and last port.
    pub(crate) fn host_ports(&self, service: &ServiceName, endpoint: &Endpoint) -> Vec<(u16, u16)> {
        let keys = self.service(service).attributes(&endpoint.node, &endpoint.instance);
        if keys.is_some_and(|keys| keys.unix_socket || keys.egress_gateway) {
            return Vec::new();
        }
        let single = keys.into_iter().flat_map(|keys| keys.further_ports()).chain([endpoint.port]);
        let ranges = keys.into_iter().flat_map(|keys| keys.ranges());
        single.map(|port| (port, port)).chain(ranges.map(|range| range.into_inner())).collect()
    }
}
