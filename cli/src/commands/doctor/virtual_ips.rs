//! Collects facts about the ports of virtual IPs, for which the agent competes with programs that
//! listen on all addresses.

use mesh_agent::config::Config;
use mesh_core::api::{NameStatus, ProxyView};
use mesh_core::intercept::Net;
use mesh_sys::sock_diag::{Diag, TcpState};

use crate::agent_socket::{AgentRequest, query_agent};
use crate::util::subprocess;

/// The units of common web servers, which listen on port 80 of all addresses by default.
const WEB_SERVERS: [&str; 6] = [
    "nginx.service",
    "apache2.service",
    "httpd.service",
    "haproxy.service",
    "caddy.service",
    "traefik.service",
];

/// Facts about the ports of virtual IPs.
#[derive(Clone, Debug, Default)]
pub(super) struct VirtualIpFacts {
    /// The services that this host calls by name.
    pub(super) names: Vec<NameStatus>,
    /// Whether the agent listens on port 80 of a virtual IP.
    pub(super) holds_http_port: bool,
    /// The web servers that failed. Collected only if the agent holds port 80.
    pub(super) failed_web_servers: Vec<String>,
}

/// Returns `None` if DNS is off or the agent cannot be queried, which other checks report.
pub(super) async fn collect(config: &Config) -> Option<VirtualIpFacts> {
    let socket = config.socket.as_deref().filter(|_| config.dns.is_some())?;
    let view: ProxyView = query_agent(socket, &AgentRequest::Proxy).await.ok()?;
    let holds_http_port = holds_http_port().unwrap_or(false);
    let failed_web_servers = if holds_http_port { failed_web_servers().await } else { Vec::new() };
    Some(VirtualIpFacts { names: view.names, holds_http_port, failed_web_servers })
}

/// Returns `None` if the kernel does not list its sockets.
fn holds_http_port() -> Option<bool> {
    let listeners = Diag::open().ok()?.list(TcpState::LISTEN).ok()?;
    let mut addresses = listeners.iter().map(|socket| socket.local);
    Some(addresses.any(|address| address.port() == 80 && Net::NAMES.contains(address.ip())))
}

async fn failed_web_servers() -> Vec<String> {
    let list = ["list-units", "--state=failed", "--plain", "--no-legend"];
    let args = [&list[..], &WEB_SERVERS[..]].concat();
    let Ok(output) = subprocess::query("systemctl", &args).await else { return Vec::new() };
    let units = output.stdout.split_whitespace().filter(|word| WEB_SERVERS.contains(word));
    let mut units: Vec<String> = units.map(str::to_owned).collect();
    units.dedup();
    units
}
