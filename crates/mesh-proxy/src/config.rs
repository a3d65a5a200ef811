//! The settings of the proxy that come from `agent.toml`.

use std::net::SocketAddr;
use std::time::Duration;

use crate::upstream::pool::LinkLimits;

/// What a caller that is known but matches no service may do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LocalCallers {
    /// Nothing.
    #[default]
    Deny,
    /// Call as the node.
    Node,
}

/// What bounds the proxy; every wait and queue of it.
#[derive(Clone, Copy, Debug)]
pub struct ProxyLimits {
    /// Connections accepted by one listener at a time.
    pub connections_max: usize,
    /// For a TLS handshake, and a link's greeting.
    pub handshake: Duration,
    /// For the head of a request, from its first byte on.
    pub head: Duration,
    /// How long a kept connection may rest. Longer than clients usually keep theirs, for one that
    /// is closed here just as the client sends on it is a lost request.
    pub rest: Duration,
    /// A connection on which nothing moves either way is closed after this.
    pub idle: Duration,
    /// At shutdown, for what is in flight.
    pub drain: Duration,
    /// How long a first use of an undeclared service waits for its routes.
    pub first_use: Duration,
    /// Of links to other agents.
    pub links: LinkLimits,
}

impl Default for ProxyLimits {
    fn default() -> Self {
        Self {
            connections_max: 8_000,
            handshake: Duration::from_secs(5),
            head: Duration::from_secs(10),
            rest: Duration::from_secs(75),
            idle: Duration::from_secs(3600),
            drain: Duration::from_secs(5),
            first_use: Duration::from_secs(2),
            links: LinkLimits::default(),
        }
    }
}

/// Where connections arrive that the packet filter redirects, and what becomes of some.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redirected {
    /// On 127.0.0.1. The same port of ::1 is listened on as well, if the host has IPv6.
    pub address: SocketAddr,
    /// Whether those to addresses where no service of the mesh is go on there as they are.
    pub passes: bool,
}
