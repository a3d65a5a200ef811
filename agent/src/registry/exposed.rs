//! Finds ports of local services that are reachable without going through the agent.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::intercept::Plaintext;
use mesh_core::stream::ExposedPort;
use mesh_net::local_app::probe_port_with;
use mesh_proxy::container_sockets::probe_as_neighbor;
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{Host, HostState};

/// How often ports are probed for exposure, and below how often while one is exposed.
const EXPOSURE_PROBE_INTERVAL: Duration = Duration::from_secs(60);
const EXPOSED_RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// For this long after the agent's start, probes are as frequent as while a port is exposed. At
/// boot, applications begin to listen after the agent.
const STARTUP_PERIOD: Duration = Duration::from_secs(120);

/// The timeout for one probe. The address is local, so it accepts or refuses immediately.
const EXPOSURE_PROBE_TIMEOUT: Duration = Duration::from_millis(250);

/// The ports that are known to be exposed, and those that must be probed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExposurePlan {
    /// Ports that are exposed according to their own declaration.
    pub exposed: Vec<ExposedPort>,
    /// Ports that are exposed if they accept a connection.
    pub to_try: Vec<ExposedPort>,
}

/// Classifies the ports of `host`, whose agent is reached at `advertised`. Pure.
///
/// An application on a non-loopback address can be reached directly, unless nftables blocks that
/// because of `plaintext = "strict"`. One that declares loopback may still be listening on all
/// addresses.
pub fn plan(host: &HostState, advertised: IpAddr) -> ExposurePlan {
    classify(&host.clone().into(), advertised)
}

/// Like `plan`, with the further ports, and without the instances that are public or listen on a
/// Unix socket or in a container.
fn classify(host: &Host, advertised: IpAddr) -> ExposurePlan {
    let mut plan = ExposurePlan::default();
    let listening = host.instances.iter().filter(|(_, instance)| {
        let has_own_port = instance.socket.is_none() && instance.network().is_none();
        !instance.is_client_only() && !instance.public && has_own_port
    });
    let ports = listening.flat_map(|(id, declared)| {
        let further = declared.attributes.further_ports();
        [declared.port].into_iter().chain(further).map(move |port| (id, declared, port))
    });
    let ports = Vec::from_iter(ports);
    // The rules close a port for all instances that have it.
    let strict = ports.iter().filter(|(_, one, _)| one.plaintext == Some(Plaintext::Strict));
    let strict = Vec::from_iter(strict.map(|(_, _, port)| *port));
    for (id, declared, port) in ports {
        let address = SocketAddr::new(declared.address, port);
        let port = |address| ExposedPort { instance: id.clone(), address };
        if !address.ip().is_loopback() {
            // Adoption closes the ports of transparent instances without that key.
            let may_be_closed = strict.contains(&address.port()) || declared.attributes.transparent;
            let list = if may_be_closed { &mut plan.to_try } else { &mut plan.exposed };
            list.push(port(address));
            continue;
        }
        let external = SocketAddr::new(advertised, address.port());
        let other = host.instances.values().any(|other| other.listen_address() == external);
        // If another instance has that address, a probe would reach that one.
        if !advertised.is_loopback() && !other {
            plan.to_try.push(port(external));
        }
    }
    plan
}

/// Publishes the exposed ports until `shutdown`. They are probed whenever `host` or `advertised`
/// changes and every minute, or every five seconds while one is exposed, so that a fix shows up
/// quickly.
pub async fn run(
    host: watch::Receiver<Arc<HostState>>, advertised: watch::Receiver<Option<IpAddr>>,
    exposed: watch::Sender<Vec<ExposedPort>>, shutdown: CancellationToken,
) {
    Host::follow(host, |host| watch_ports(host, advertised, exposed, shutdown)).await;
}

/// Like `run`, with all keys of the instances.
pub(crate) async fn watch_ports(
    mut host: watch::Receiver<Arc<Host>>, mut advertised: watch::Receiver<Option<IpAddr>>,
    exposed: watch::Sender<Vec<ExposedPort>>, shutdown: CancellationToken,
) {
    let started_at = tokio::time::Instant::now();
    loop {
        let state = host.borrow_and_update().clone();
        // Without a known address, there is nowhere to probe for a bypass.
        let address = *advertised.borrow_and_update();
        let plan = classify(&state, address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)));
        let probing = async { [probe_ports(plan).await, probe_containers(&state).await].concat() };
        let Some(found) = shutdown.run_until_cancelled(probing).await else { return };
        exposed.send_if_modified(|current| {
            let changed = *current != found;
            for port in found.iter().filter(|port| !current.contains(port)) {
                let (instance, address) = (&port.instance, port.address);
                tracing::warn!(%instance, %address, "port is reachable without going through the agent");
            }
            if changed {
                current.clone_from(&found);
            }
            changed
        });
        let pause = if exposed.borrow().is_empty() && started_at.elapsed() >= STARTUP_PERIOD {
            EXPOSURE_PROBE_INTERVAL
        } else {
            EXPOSED_RECHECK_INTERVAL
        };
        // Cancel safe: no branch consumes anything.
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
            changed = host.changed() => if changed.is_err() { return },
            changed = advertised.changed() => if changed.is_err() { return },
        }
    }
}

async fn probe_ports(plan: ExposurePlan) -> Vec<ExposedPort> {
    let mut found = plan.exposed;
    for port in plan.to_try {
        // A port whose probe gets no answer is not known to be closed. Docker's translation does that.
        let probed = timeout(EXPOSURE_PROBE_TIMEOUT, connect_as_remote(port.address)).await;
        if !matches!(probed, Ok(Err(_))) {
            found.push(port);
        }
    }
    found.sort();
    found
}

/// Returns the ports that the neighbors of containers reach.
async fn probe_containers(host: &Host) -> Vec<ExposedPort> {
    let mut found = Vec::new();
    for (id, instance) in &host.instances {
        let Some(key) = instance.network().filter(|_| !instance.is_client_only()) else { continue };
        let ports = [instance.port].into_iter().chain(instance.attributes.further_ports());
        for port in Vec::from_iter(ports.filter(|port| !instance.direct_ports.contains(port))) {
            // The helper's failure is reported by itself, and its rules outlast it.
            let probed = timeout(EXPOSURE_PROBE_TIMEOUT, probe_as_neighbor(key, port)).await;
            if let Ok(Ok(Some(address))) = probed {
                found.push(ExposedPort { instance: id.clone(), address });
            }
        }
    }
    found
}

/// Connects to `address` on this host as a remote host would. The mesh's nftables rules treat a
/// connection from loopback to a non-loopback address as remote.
async fn connect_as_remote(address: SocketAddr) -> std::io::Result<()> {
    let (socket, from) = match address {
        SocketAddr::V4(_) => (TcpSocket::new_v4()?, IpAddr::V4(Ipv4Addr::LOCALHOST)),
        SocketAddr::V6(_) => (TcpSocket::new_v6()?, IpAddr::V6(Ipv6Addr::LOCALHOST)),
    };
    socket.bind(SocketAddr::new(from, 0))?;
    probe_port_with(socket, address).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use super::*;
    use crate::registry::tests::host;

    #[test]
    fn ports_are_classified_by_listen_address() {
        let host = host(
            "[instance.a]\nservice = \"a\"\nport = 80\n\
             [instance.b]\nservice = \"b\"\nport = 81\naddress = \"10.0.0.7\"\n\
             [instance.c]\nservice = \"c\"\nport = 81\n\
             [instance.d]\nservice = \"d\"\nport = 82\naddress = \"10.0.0.7\"\nplaintext = \"strict\"\n",
        );
        let port = |id: &str, address: &str| ExposedPort {
            instance: id.parse().unwrap(),
            address: address.parse().unwrap(),
        };
        let found = plan(&host.to_state(), "10.0.0.7".parse().unwrap());
        assert_eq!(found.exposed, [port("b", "10.0.0.7:81")]);
        let tried = [port("a", "10.0.0.7:80"), port("d", "10.0.0.7:82")];
        assert_eq!(found.to_try, tried, "c's external address belongs to b");
        let local = plan(&host.to_state(), "127.0.0.1".parse().unwrap());
        assert_eq!(local.to_try, tried[1..], "a loopback advertise address adds no probes");
    }
}
