//! The names under which agents subscribe to data that belongs to no service.
//!
//! Resources are keyed by service name, and released agents know no other key. These names are
//! therefore a wire format, which is written and recognized only here. None may be added.

use std::fmt;

use crate::name::{Datacenter, ServiceName};

const PEER_PREFIX: &str = "mesh-peer-";

/// Data that travels to agents as the options of an invented service.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PseudoService {
    /// The hosts of all external services.
    HostIndex,
    /// The roots and the deny list of a peer.
    PeerTrust(Datacenter),
}

impl PseudoService {
    /// Returns what the mesh uses `name` for, if anything.
    pub fn of(name: &ServiceName) -> Option<Self> {
        if name == index_service() {
            return Some(Self::HostIndex);
        }
        peer_of(name).map(Self::PeerTrust)
    }
}

impl fmt::Display for PseudoService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::HostIndex => f.write_str("the index of external hosts"),
            Self::PeerTrust(peer) => write!(f, "the certificates of a peer called {peer}"),
        }
    }
}

/// Returns the name under which agents subscribe to the index of hosts, and record host names.
pub fn index_service() -> &'static ServiceName {
    ServiceName::egress_hosts()
}

/// Returns the name under which agents subscribe to the trust of `peer`, unless that is too long.
pub fn trust_service(peer: &Datacenter) -> Option<ServiceName> {
    format!("{PEER_PREFIX}{peer}").parse().ok()
}

/// The inverse of [`trust_service`].
pub fn peer_of(service: &ServiceName) -> Option<Datacenter> {
    service.as_str().strip_prefix(PEER_PREFIX)?.parse().ok()
}

/// Returns a warning if a user's service is called `name`, which the mesh uses itself.
pub fn reserved_name_warning(name: &ServiceName) -> Option<String> {
    let purpose = PseudoService::of(name)?;
    Some(format!("the name {name} is reserved for {purpose}: rename the service"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::name;

    #[test]
    fn only_the_invented_names_are_recognized() {
        let cases = [
            ("mesh-egress-hosts", Some(PseudoService::HostIndex)),
            ("mesh-peer-west", Some(PseudoService::PeerTrust(name("west")))),
            ("mesh-peer", None),
            ("mesh-egress", None),
            ("my-mesh-peer-west", None),
        ];
        for (text, expected) in cases {
            assert_eq!(PseudoService::of(&name(text)), expected, "{text}");
        }
        assert_eq!(trust_service(&name("west")), Some(name("mesh-peer-west")));
    }
}
