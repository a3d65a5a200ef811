//! The settings of the proxy that come from `agent.toml`.

use std::net::SocketAddr;
use std::time::Duration;

use crate::upstream::pool::LinkLimits;

/// How to treat a local caller that is identified but matches no service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LocalCallers {
    /// Deny its requests.
    #[default]
    Deny,
    /// Send its requests with the node's identity.
    Node,
}

/// The limits on every wait and queue in the proxy.
#[derive(Clone, Copy, Debug)]
pub struct ProxyLimits {
    /// The maximum number of concurrent connections per listener.
    pub connections_max: usize,
    /// The timeout for a TLS handshake and for a link's greeting.
    pub handshake: Duration,
    /// The timeout for receiving request headers, measured from their first byte.
    pub head: Duration,
    /// The idle timeout of a keep-alive connection. It is longer than that of most clients, because
    /// a request is lost if the proxy closes the connection just as the client sends on it.
    pub rest: Duration,
    /// A connection with no traffic in either direction is closed after this duration.
    pub idle: Duration,
    /// How long shutdown waits for requests in flight.
    pub drain: Duration,
    /// How long the first request to an undeclared service waits for its routes.
    pub first_use: Duration,
    /// Limits for links to other agents.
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

/// Settings of the transparent listener, which receives the connections that nftables redirects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransparentSettings {
    /// The listen address on 127.0.0.1. If the host has IPv6, the proxy also listens on the same
    /// port of ::1.
    pub address: SocketAddr,
    /// Whether connections to addresses that belong to no mesh service are passed through
    /// unchanged.
    pub passes: bool,
}
