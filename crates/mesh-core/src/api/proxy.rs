//! What the proxy of one host does right now, as its agent tells it.

use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::name::{NodeName, ServiceName};
use crate::policy::{LimitId, Rate};
use crate::resource::{Endpoint, ServiceRoutes};
use crate::revision::Revision;

/// The answer to `mesh proxy`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ProxyView"))]
pub struct ProxyView {
    /// The host.
    pub node: NodeName,
    /// What is in force.
    pub revision: Revision,
    /// Threads that carry calls.
    pub workers: u64,
    /// Connections and exchanges open now, of both sides.
    pub open: u64,
    /// How the services are called that this host may call.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<crate::schema::OpaqueObject>"))]
    pub routes: Vec<ServiceRoutes>,
    /// Where they are.
    pub endpoints: Vec<SeenEndpoint>,
    /// The limits of the services that it runs.
    pub limits: Vec<HeldLimit>,
    /// What is left for retries, of services that policy has any for.
    pub retries: Vec<RetriesLeft>,
    /// How services fare as a whole, of those that policy counts calls of.
    #[serde(default)]
    pub circuits: Vec<SeenCircuit>,
    /// The services that are called by name there.
    pub names: Vec<SeenName>,
}

/// The TCP sockets of a host that say who calls whom.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "HostSockets"))]
pub struct HostSockets {
    /// Those that listen.
    pub listening: Vec<OwnedSocket>,
    /// Connections, without the port of the end that nobody listens on.
    pub connected: Vec<OwnedSocket>,
}

/// A socket, and whose it is.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "OwnedSocket"))]
pub struct OwnedSocket {
    /// The cgroup path of the unit whose process made it, such as `/system.slice/web.service`; `None`
    /// if it is in none.
    pub unit: Option<String>,
    /// Its own end.
    pub local: SocketAddr,
    /// The other end; port 0 of a listener.
    pub remote: SocketAddr,
}

/// A service that is called by name, and where that leads on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "SeenName"))]
pub struct SeenName {
    /// The service.
    pub service: ServiceName,
    /// Its address, the same on every host.
    pub address: Ipv4Addr,
    /// The ports that are open there.
    pub ports: Vec<u16>,
    /// Which ports are not, and why.
    pub problem: Option<String>,
}

/// An endpoint, and what this host learned of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "SeenEndpoint"))]
pub struct SeenEndpoint {
    /// The service.
    pub service: ServiceName,
    /// The endpoint, as servers tell it.
    pub endpoint: Endpoint,
    /// Its weight as it counts now: less than the endpoint's own in a slow start, by the worker that
    /// gives it the least. `None` from agents that do not tell.
    #[serde(default)]
    pub weight_now: Option<u32>,
    /// Calls that are on their way there, of all workers.
    pub in_flight: u64,
    /// Its latency as it counts now, in microseconds: that of the worker with the highest. None
    /// went there yet if there is none.
    pub latency_us: Option<u64>,
    /// For how many more milliseconds this host leaves it out, since it failed more than others.
    pub ejected_ms: Option<u64>,
    /// What it did to be left out.
    pub ejected_for: Option<String>,
}

/// What this host may still send again to a service. Each call earns a part of a retry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "RetriesLeft"))]
pub struct RetriesLeft {
    /// The service.
    pub service: ServiceName,
    /// How many retries.
    pub left: u32,
    /// How many can be saved up.
    pub most: u32,
}

/// A service, and what this host asks of it at once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "SeenCircuit"))]
pub struct SeenCircuit {
    /// The service.
    pub service: ServiceName,
    /// Whether calls pass.
    pub state: CircuitState,
    /// If none do, for how many more milliseconds.
    pub open_ms: Option<u64>,
    /// Calls under way.
    pub under_way: u32,
    /// The most there may be.
    pub most: u32,
}

/// Whether calls of a service pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "CircuitState"))]
pub enum CircuitState {
    /// They do.
    Closed,
    /// None does: too many failed.
    Open,
    /// A few do, to see how they fare.
    HalfOpen,
}

/// A limit, as this host counts it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "HeldLimit"))]
pub struct HeldLimit {
    /// Its id.
    pub id: LimitId,
    /// How often.
    pub rate: Rate,
    /// For one over the mesh: this host's share of it, in parts of [`crate::share::WHOLE`].
    pub share: Option<u32>,
    /// Whether that comes from a server, and its time is not over; always for a limit of this host.
    pub leased: bool,
    /// How many keys are counted apart.
    pub keys: u64,
}
