//! What this host has learned about the services whose addresses it redirects.
//!
//! State kind: *derived*. The agent stores it, so that the redirects stay as they are after a
//! restart without servers, or while a callee is down.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use mesh_core::name::{NodeName, ServiceName};
use serde::{Deserialize, Serialize};

/// The part of the redirects that does not come with the servers' configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LocalDestinations {
    /// The transparent services that have a rule for this node.
    pub(crate) node_callees: BTreeSet<ServiceName>,
    /// The addresses at which an agent has presented the certificate of each service.
    pub(crate) confirmed: BTreeMap<ServiceName, BTreeSet<IpAddr>>,
    /// The host at which each address was confirmed last, unless it is that host's advertised one.
    /// Such an address may float.
    pub(crate) holders: BTreeMap<IpAddr, NodeName>,
    /// The addresses that this host has called, and that no longer mean their service and holder.
    pub(crate) moved: BTreeMap<SocketAddr, (ServiceName, NodeName)>,
    /// Whether the firewall may have redirects of this agent.
    pub(crate) is_redirecting: bool,
    /// The transparent services that this host still calls directly, during their adoption.
    pub(crate) paused: BTreeSet<ServiceName>,
    /// The local services that an admin has adopted, each with the clients that this host's
    /// firewall has admitted to its port.
    pub(crate) adopted: BTreeMap<ServiceName, BTreeSet<IpAddr>>,
    /// Those whose audit on this host has not ended, even if their other instances enforce rules.
    pub(crate) auditing: BTreeSet<ServiceName>,
    /// Those whose port refuses direct connections.
    pub(crate) closed: BTreeSet<ServiceName>,
    /// Whether nothing is redirected, because the host is leaving the mesh.
    #[serde(skip)]
    pub(crate) is_suspended: bool,
    /// The local services that are about to leave the mesh, and when each withdrawal lapses. `None`
    /// stands for the whole host.
    #[serde(skip)]
    pub(crate) withdrawals: BTreeMap<Option<ServiceName>, Instant>,
}

impl LocalDestinations {
    /// Returns whether new calls to and from the local `service` are to go directly.
    pub fn is_withdrawn(&self, service: &ServiceName) -> bool {
        self.withdrawals.keys().any(|leaving| leaving.as_ref().is_none_or(|name| name == service))
    }

    /// Returns whether the adopted `service` takes calls only through the mesh.
    pub fn is_closed(&self, service: &ServiceName) -> bool {
        self.closed.contains(service)
    }

    /// Returns whether this host is leaving the mesh, or has left it.
    pub(crate) fn is_leaving(&self) -> bool {
        self.is_suspended || self.withdrawals.contains_key(&None)
    }
}
