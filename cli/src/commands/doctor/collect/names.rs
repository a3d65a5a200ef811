//! Collects facts about how mesh names resolve, both through the agent's DNS server and through the
//! system resolver.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use mesh_agent::config::Config;
use mesh_core::api::ProxyView;
use tokio::net::{UdpSocket, lookup_host};
use tokio::time::timeout;

use super::CONNECT;
use crate::agent_socket::{self, AgentRequest};
use crate::commands::doctor::dns::{DnsResponse, encode_query, parse_response};
use crate::commands::doctor::facts::{DnsFacts, Observed};

const RESOLVE: Duration = Duration::from_secs(6);
/// Maximum number of names queried to find one that resolves.
const NAMES_TRIED: usize = 16;
/// Maximum size of a DNS response over UDP.
const DNS_BYTES_MAX: usize = 4096;

/// Queries the agent's DNS server and the system resolver.
pub(crate) async fn names(config: &Config) -> DnsFacts {
    let zone = config.dns_zone.clone();
    let services = match config.socket.as_deref() {
        Some(socket) => services(socket).await,
        None => Vec::new(),
    };
    let nameservers = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    probe_resolvers(config.dns, zone, &services, nameservers_in(&nameservers)).await
}

async fn probe_resolvers(
    listener: Option<SocketAddr>, zone: String, services: &[String], nameservers: Vec<String>,
) -> DnsFacts {
    let mut facts = DnsFacts {
        listener,
        responds: Err("it is disabled".to_owned()),
        sample: None,
        resolved: Err("not queried".to_owned()),
        nameservers,
        zone,
    };
    let Some(listener) = listener else { return facts };
    facts.responds = query_dns(listener, &facts.zone).await.map(drop);
    if facts.responds.is_err() {
        return facts;
    }
    for service in services.iter().take(NAMES_TRIED) {
        let name = format!("{service}.{}", facts.zone);
        let Ok(reply) = query_dns(listener, &name).await else { continue };
        if let Some(address) = reply.addresses.first() {
            facts.resolved = resolve(&name).await;
            facts.sample = Some((name, IpAddr::V4(*address)));
            break;
        }
    }
    facts
}

/// Returns the services that this host may call, according to its agent.
async fn services(socket: &Path) -> Vec<String> {
    let view: Result<ProxyView, _> = agent_socket::query_agent(socket, &AgentRequest::Proxy).await;
    let routes = view.map(|view| view.routes).unwrap_or_default();
    routes.iter().map(|routes| routes.service.to_string()).collect()
}

/// Queries the DNS server at `to` for the addresses of `name`.
async fn query_dns(to: SocketAddr, name: &str) -> Observed<DnsResponse> {
    let exchange = async {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
        // Connect the socket, so that a closed port fails immediately.
        socket.connect(to).await?;
        let question = encode_query(QUERY_ID, name).ok_or(std::io::ErrorKind::InvalidInput)?;
        socket.send(&question).await?;
        let mut bytes = vec![0; DNS_BYTES_MAX];
        let len = socket.recv(&mut bytes).await?;
        bytes.truncate(len);
        Ok::<_, std::io::Error>(parse_response(QUERY_ID, &bytes))
    };
    match timeout(CONNECT, exchange).await {
        Ok(Ok(Some(DnsResponse { code: REFUSED, .. }))) => {
            Err(format!("it responded with REFUSED for {name}"))
        }
        Ok(Ok(Some(reply))) => Ok(reply),
        Ok(Ok(None)) => Err("its response is malformed".to_owned()),
        Ok(Err(reason)) => Err(reason.to_string()),
        Err(_) => Err(format!("no response within {CONNECT:?}")),
    }
}

/// Resolves `name` with the system resolver.
async fn resolve(name: &str) -> Observed<Vec<IpAddr>> {
    match timeout(RESOLVE, lookup_host((name, 0))).await {
        Ok(Ok(found)) => Ok(found.map(|address| address.ip()).collect()),
        Ok(Err(reason)) => Err(reason.to_string()),
        Err(_) => Err(format!("no response within {RESOLVE:?}")),
    }
}

/// Parses the nameservers from the contents of a resolv.conf(5).
fn nameservers_in(text: &str) -> Vec<String> {
    let server = |line: &str| {
        let mut words = line.split_whitespace();
        (words.next() == Some("nameserver")).then(|| words.next().map(str::to_owned))?
    };
    text.lines().filter_map(server).collect()
}

/// Each query has its own socket, so a fixed ID is enough.
const QUERY_ID: u16 = 0x6d65;
const REFUSED: u8 = 5;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn nameservers_are_read() {
        let conf = "# x\nnameserver 127.0.0.53\n nameserver  10.0.0.2\noptions edns0\nnameserver\n";
        assert_eq!(nameservers_in(conf), ["127.0.0.53", "10.0.0.2"]);
    }

    /// Probes a mock DNS server that resolves the `localhost` zone, then a closed port.
    #[tokio::test]
    async fn known_name_is_sent_to_both_resolvers() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let at = server.local_addr().unwrap();
        let answering = async {
            loop {
                let mut bytes = vec![0; 512];
                let (len, from) = server.recv_from(&mut bytes).await.unwrap();
                bytes.truncate(len);
                let known = bytes.windows(9).any(|part| part == b"localhost");
                (bytes[2], bytes[3], bytes[7]) = (0x84, 0, u8::from(known));
                if known {
                    bytes.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 127, 0, 0, 1]);
                }
                server.send_to(&bytes, from).await.unwrap();
            }
        };
        let services = ["db".to_owned(), "localhost".to_owned()];
        // Every name in the `localhost` zone resolves to this host (RFC 6761 §6.3).
        let looked = probe_resolvers(Some(at), "localhost".to_owned(), &services, Vec::new());
        let names = tokio::select! { names = looked => names, () = answering => unreachable!() };
        assert_eq!(names.responds, Ok(()));
        let (name, address) = names.sample.unwrap();
        assert_eq!((name.as_str(), address), ("db.localhost", [127, 0, 0, 1].into()));
        println!("this host's resolver says {:?}", names.resolved);
        drop(server);
        let names = probe_resolvers(Some(at), "mesh".to_owned(), &services, Vec::new()).await;
        assert!(names.responds.unwrap_err().contains("refused"));
    }
}
