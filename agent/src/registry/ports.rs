//! Detects instances that need the same port as a gateway, and registrations through Consul's API
//! that have the port of another service. Pure.
//!
//! A failed bind does not suffice to find them: a gateway that binds an application's port first
//! would receive that application's traffic.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use mesh_core::consul::labels;
use mesh_core::hostfile::InstanceDefinition;
use mesh_core::name::InstanceId;

/// By port, the addresses of the instances that were accepted so far.
#[derive(Default)]
pub(super) struct PortClaims<'a>(BTreeMap<u16, Vec<(SocketAddr, &'a InstanceDefinition)>>);

impl<'a> PortClaims<'a> {
    /// Claims all addresses of `instance`, or none and returns the conflict.
    pub(super) fn claim(&mut self, instance: &'a InstanceDefinition) -> Result<(), String> {
        if instance.options.network().is_some() {
            return Ok(());
        }
        for address in addresses(instance) {
            for (taken, owner) in self.0.get(&address.port()).into_iter().flatten() {
                let has_gateway =
                    instance.options.gateway.is_some() || owner.options.gateway.is_some();
                let overlaps = covers(taken.ip(), address.ip()) || covers(address.ip(), taken.ip());
                let is_registered = instance.file.meta.contains_key(labels::ID);
                if is_registered
                    && overlaps
                    && owner.file.service != instance.file.service
                    && owner.file.service != *super::registered::owner(instance)
                    && !owner.file.meta.contains_key(labels::ID)
                {
                    let id = &instance.file.id;
                    return Err(format!(
                        "instance.{id} was registered at {address} through Consul's API, but instance.{} has {taken}: run `mesh service remove {id}`",
                        owner.file.id
                    ));
                }
                if has_gateway && overlaps && owner.file.id != instance.file.id {
                    return Err(format!(
                        "instance.{} needs {address}, but instance.{} has {taken}: change one port, or give the gateway an address of its own",
                        instance.file.id, owner.file.id
                    ));
                }
            }
        }
        for address in addresses(instance) {
            self.0.entry(address.port()).or_default().push((address, instance));
        }
        Ok(())
    }
}

/// Returns the applications' addresses, where no upstream may listen: it would take the port as soon
/// as the application restarts. Only what an administrator has declared counts, and pools have their
/// own check.
pub(super) fn reserved_addresses<'a>(
    instances: impl IntoIterator<Item = &'a InstanceDefinition>,
) -> BTreeMap<SocketAddr, InstanceId> {
    let declared = instances.into_iter().filter(|InstanceDefinition { file, options }| {
        options.container.is_none()
            && options.slot_of.is_none()
            && !file.meta.contains_key(labels::ID)
    });
    declared
        .flat_map(|one| application_addresses(one).map(|at| (at, one.file.id.clone())))
        .collect()
}

fn addresses(instance: &InstanceDefinition) -> impl Iterator<Item = SocketAddr> {
    agent_addresses(instance).chain(application_addresses(instance))
}

/// Returns the addresses on which the agent listens for `instance`.
pub(super) fn agent_addresses(instance: &InstanceDefinition) -> impl Iterator<Item = SocketAddr> {
    let gateway = instance.options.gateway.iter();
    let public = gateway.flat_map(|of| of.https.iter().chain(&of.http).chain(&of.tcp));
    public.copied().chain(listen_addresses(instance))
}

pub(super) fn listen_addresses(instance: &InstanceDefinition) -> impl Iterator<Item = SocketAddr> {
    instance.file.upstreams.iter().filter_map(|upstream| upstream.listen)
}

fn application_addresses(instance: &InstanceDefinition) -> impl Iterator<Item = SocketAddr> {
    let InstanceDefinition { file, options } = instance;
    let port = (!file.is_client_only() && options.socket.is_none()).then_some(file.port);
    let ports = port.into_iter().chain(options.attributes.all_ports());
    ports.map(|port| SocketAddr::new(file.address, port))
}

/// Returns whether a listener on `bound` receives connections to `dialed`.
pub(super) fn covers(bound: IpAddr, dialed: IpAddr) -> bool {
    bound == dialed
        || bound == Ipv6Addr::UNSPECIFIED
        || (bound.is_unspecified() && dialed.is_ipv4())
}

#[cfg(test)]
mod tests {
    use mesh_core::hostfile::parse_definitions;

    use super::*;

    #[test]
    fn overlap_with_a_gateway_is_a_conflict_in_either_order() {
        let gateway = |address: &str| format!("gateway = {{ http = \"{address}\" }}");
        let upstream = "port = 1\nupstreams = [{ service = \"c\", listen = \"127.0.0.1:8000\" }]";
        let cases = [
            (gateway("[::]:80"), gateway("10.0.0.1:80"), true),
            (gateway("[::]:80"), gateway("[::]:81"), false),
            (gateway("0.0.0.0:80"), gateway("[::1]:80"), false),
            (gateway("0.0.0.0:80"), "port = 80".to_owned(), true),
            (gateway("10.0.0.1:80"), "port = 80".to_owned(), false),
            (gateway("127.0.0.1:8000"), upstream.to_owned(), true),
            ("port = 80".to_owned(), "port = 80".to_owned(), false),
        ];
        let parse = |id: &str, keys: &str| {
            let text = format!("[instance.{id}]\nservice = \"{id}\"\n{keys}\n");
            parse_definitions("test.toml", &text).unwrap().remove(0)
        };
        for (a, b, is_conflict) in cases {
            for [first, second] in
                [[parse("a", &a), parse("b", &b)], [parse("b", &b), parse("a", &a)]]
            {
                let mut claims = PortClaims::default();
                claims.claim(&first).unwrap();
                assert_eq!(claims.claim(&second).is_err(), is_conflict, "{a} and {b}");
            }
        }
    }
}
