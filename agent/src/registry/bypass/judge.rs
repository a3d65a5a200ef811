//! Decides which of a host's sockets bypass the mesh. Pure.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::RangeInclusive;

use mesh_core::api::Condition;
use mesh_core::diagnosis::{PLAINTEXT_BYPASS, PLAINTEXT_UNVERIFIED};
use mesh_core::intercept::{MemberRules, Net, Plaintext};
use mesh_core::name::ServiceName;

use crate::registry::{Host, Instance};

/// How many ports or clients a message names.
const LISTED_MAX: usize = 8;

/// A socket and its owner.
#[derive(Clone, Debug)]
pub(super) struct HostSocket {
    pub(super) local: SocketAddr,
    pub(super) remote: SocketAddr,
    /// The service whose `unit` or `user` owns it.
    pub(super) service: Option<ServiceName>,
    /// Its user and cgroup, unless the user is root or the agent's, which run many programs.
    pub(super) process: Option<(u32, u64)>,
}

/// One look at the host's sockets.
#[derive(Debug, Default)]
pub(super) struct SocketTable {
    pub(super) listening: Vec<HostSocket>,
    pub(super) connected: Vec<HostSocket>,
    /// `None` if the kernel does not list them.
    pub(super) udp: Option<Vec<HostSocket>>,
    /// The ports of clients.
    pub(super) ephemeral: Option<RangeInclusive<u16>>,
    /// The clients that may connect directly.
    pub(super) except_from: Vec<Net>,
}

impl SocketTable {
    /// Keeps the connections to other hosts that the previous look has `seen` too. The kernel lists
    /// sockets one by one, so a new one may lack its other end.
    pub(super) fn keep_lasting(&mut self, seen: &mut BTreeSet<(SocketAddr, SocketAddr)>) {
        let all = &self.connected;
        let ends: BTreeSet<_> = all.iter().map(|one| one.local).collect();
        let peers: BTreeSet<_> =
            all.iter().map(|one| (one.remote, one.local.ip().is_loopback())).collect();
        // The agent reaches an application from its caller's address by way of address translation.
        let is_translated =
            |one: &&HostSocket| one.remote.ip() == MemberRules::dialed_address(one.remote.ip());
        let translated: BTreeSet<_> =
            all.iter().filter(is_translated).map(|one| one.local.port()).collect();
        self.connected.retain(|one| {
            let is_redirected = peers.contains(&(one.local, true));
            let is_local = one.remote.ip().is_loopback() || ends.contains(&one.remote);
            !is_redirected && !is_local && !translated.contains(&one.remote.port())
        });
        let now = self.connected.iter().map(|one| (one.local, one.remote)).collect();
        let before = std::mem::replace(seen, now);
        self.connected.retain(|one| before.contains(&(one.local, one.remote)));
    }

    /// Returns the services that are connected to other hosts, each with such an address.
    pub(super) fn direct_calls(&self) -> BTreeSet<(&ServiceName, SocketAddr)> {
        let all = self.connected.iter().chain(self.udp.iter().flatten());
        all.filter_map(|one| Some((one.service.as_ref()?, one.remote))).collect()
    }

    /// Returns a warning for what contradicts `plaintext = "strict"`, and a notice for other instances.
    pub(super) fn conditions(&self, host: &Host) -> Vec<Condition> {
        let all = host.instances.values().filter(|instance| instance.network().is_none());
        let listed: BTreeSet<_> = all.clone().flat_map(|instance| ports_of(instance)).collect();
        let is_private = |instance: &Instance| !instance.public && instance.gateway.is_none();
        let mut found = Vec::new();
        for instance in all.filter(|instance| !instance.is_client_only() && is_private(instance)) {
            let is_strict = instance.plaintext == Some(Plaintext::Strict);
            let findings =
                [self.unlisted_ports(instance, &listed), self.open_connections(instance)];
            let sockets = self.udp.iter().flatten().filter(|one| {
                let port = one.local.port();
                is_strict
                    && one.service.as_ref() == Some(&instance.service)
                    && one.remote.port() == 0
                    && !one.local.ip().is_loopback()
                    && self.is_ephemeral(port)
                    && !listed.contains(&port)
                    && !instance.direct_ports.contains(&port)
            });
            // The kernel does not tell a listener there from the socket of a client.
            let ports = BTreeSet::from_iter(sockets.map(|one| one.local.port()));
            found.extend(list(ports.iter().map(u16::to_string)).map(|ports| {
                let message = format!(
                    "{} has UDP sockets on {ports}, which take plaintext from any host",
                    instance.service
                );
                Condition::notice("udp_socket", Some(instance.service.clone()), message)
            }));
            for (message, fix) in findings.into_iter().flatten() {
                let service = Some(instance.service.clone());
                let mut condition = match is_strict {
                    true => Condition::warning(PLAINTEXT_BYPASS, service, message, String::new()),
                    false => Condition::notice(PLAINTEXT_BYPASS, service, message),
                };
                condition.fix = fix;
                found.extend((!found.contains(&condition)).then_some(condition));
            }
        }
        if self.udp.is_none() && !host.instances.is_empty() {
            let message = "its UDP sockets cannot be listed: run `modprobe udp_diag`".to_owned();
            found.push(Condition::notice(PLAINTEXT_UNVERIFIED, None, message));
        }
        found
    }

    /// Returns an outage for each instance that the agent dials on loopback, although it listens
    /// only elsewhere. A service that `keeps_address` is dialed where its caller has connected.
    pub(super) fn unreachable_listeners(
        &self, host: &Host, keeps_address: impl Fn(&ServiceName) -> bool,
    ) -> Vec<Condition> {
        let outage = |instance: &Instance| {
            let on_port =
                self.listening.iter().filter(|socket| socket.local.port() == instance.port);
            let bound = Vec::from_iter(on_port.map(|socket| socket.local.ip()));
            let is_elsewhere = bound.iter().all(|ip| !ip.is_loopback() && !ip.is_unspecified());
            let (Instance { id, service, port, .. }, ip) = (instance, bound.first()?);
            let message = format!(
                "calls to {service} fail, because {id} listens on {}, but its service file lacks \
                 address = \"{ip}\"",
                SocketAddr::new(*ip, *port)
            );
            let fix = format!("add that line to [instance.{id}] in {}", instance.source.display());
            (is_elsewhere && !keeps_address(service))
                .then(|| Condition::outage("wrong_address", Some(service.clone()), message, fix))
        };
        let is_on_host =
            |instance: &Instance| instance.network().is_none() && instance.socket.is_none();
        let dialed = host.instances.values().filter(|instance| {
            instance.address.is_loopback() && is_on_host(instance) && instance.gateway.is_none()
        });
        dialed.filter_map(|instance| outage(instance)).collect()
    }

    fn is_ephemeral(&self, port: u16) -> bool {
        self.ephemeral.as_ref().is_some_and(|all| all.contains(&port))
    }

    /// Describes the ports that other hosts reach in plaintext, whatever `plaintext` says.
    fn unlisted_ports(
        &self, instance: &Instance, listed: &BTreeSet<u16>,
    ) -> Option<(String, String)> {
        let main = self.listening.iter().find(|one| one.local.port() == instance.port);
        let process = main.and_then(|one| one.process);
        let is_open = |one: &&HostSocket| {
            let is_own = match &one.service {
                Some(service) => *service == instance.service,
                None => process.is_some() && one.process == process,
            };
            is_own
                && !one.local.ip().is_loopback()
                && !instance.direct_ports.contains(&one.local.port())
        };
        let tcp = self.listening.iter().filter(is_open).map(|one| one.local.port());
        let tcp = tcp.filter(|port| !listed.contains(port)).map(|port| (port, "tcp"));
        let udp = self.udp.iter().flatten().filter(is_open).filter(|one| one.remote.port() == 0);
        let udp = udp
            .map(|one| one.local.port())
            .filter(|port| listed.contains(port) || !self.is_ephemeral(*port));
        let ports: BTreeSet<_> = tcp.chain(udp.map(|port| (port, "udp"))).collect();
        let ports = list(ports.iter().map(|(port, protocol)| format!("{port}/{protocol}")))?;
        Some((
            format!("{} also listens on {ports}, where no rule applies and nothing is encrypted", instance.service),
            "bind those ports to loopback, or list them in its service file: in ports or member_ports for the mesh to carry TCP, or in direct_ports to accept that".to_owned(),
        ))
    }

    fn open_connections(&self, instance: &Instance) -> Option<(String, String)> {
        // A port in a range may also be the source port of any program.
        let open = self.listening.iter().map(|one| one.local.port());
        let open = open.filter(|port| instance.attributes.has_port(*port));
        let ports: BTreeSet<_> =
            instance.attributes.further_ports().chain([instance.port]).chain(open).collect();
        let direct = self.connected.iter().filter(|one| {
            ports.contains(&one.local.port())
                && !self.except_from.iter().any(|net| net.contains(one.remote.ip()))
        });
        let clients: BTreeSet<_> = direct.map(|one| (one.remote.ip(), one.local.port())).collect();
        let clients =
            list(clients.iter().map(|(from, port)| format!("from {from} to port {port}")))?;
        Some((
            format!(
                "{} has open plaintext connections that bypass the mesh: {clients}",
                instance.service
            ),
            "restart those clients, so that they connect through their agents".to_owned(),
        ))
    }
}

/// Returns the TCP ports that an instance's file accounts for.
fn ports_of(instance: &Instance) -> Vec<u16> {
    instance.attributes.all_ports().chain([instance.port]).collect()
}

fn list(items: impl ExactSizeIterator<Item = String>) -> Option<String> {
    let more = items.len().checked_sub(LISTED_MAX + 1).map(|more| format!("and {} more", more + 1));
    let all = Vec::from_iter(items.take(LISTED_MAX).chain(more));
    (!all.is_empty()).then(|| all.join(", "))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::api::Severity;

    use super::*;
    use crate::registry::tests::host;

    const DB: &str = "[instance.db]\nservice = \"db\"\nport = 7000\nplaintext = \"strict\"\n";

    fn socket(local: &str, remote: &str, uid: u32) -> HostSocket {
        let (local, remote) = (local.parse().unwrap(), remote.parse().unwrap());
        HostSocket { local, remote, service: None, process: (uid != 0).then_some((uid, 1)) }
    }

    fn messages(mut table: SocketTable, file: &str) -> Vec<(Severity, String)> {
        table.listening.push(socket("0.0.0.0:7000", "0.0.0.0:0", 5));
        table.udp.get_or_insert_default();
        let mut seen = table.connected.iter().map(|one| (one.local, one.remote)).collect();
        table.keep_lasting(&mut seen);
        let found = table.conditions(&host(file));
        found.into_iter().map(|one| (one.severity, one.message)).collect()
    }

    #[test]
    fn only_the_services_own_open_ports_are_reported() {
        let any = "0.0.0.0:0";
        let table = || SocketTable {
            listening: vec![
                socket("0.0.0.0:7001", any, 5),
                socket("127.0.0.1:7002", any, 5),
                socket("0.0.0.0:22", any, 0),
                socket("0.0.0.0:7003", any, 6),
            ],
            udp: Some(vec![socket("0.0.0.0:7000", any, 5), socket("0.0.0.0:40000", any, 5)]),
            ephemeral: Some(32_768..=60_999),
            ..SocketTable::default()
        };
        let [(severity, message)] = &messages(table(), DB)[..] else { panic!("not one") };
        assert!(*severity == Severity::Warning && message.contains("on 7000/udp, 7001/tcp, where"));
        let lenient = messages(table(), &DB.replace("strict", "permissive"));
        assert_eq!(lenient[0].0, Severity::Notice);
    }

    #[test]
    fn connections_of_the_agent_and_of_exempt_clients_are_not_reported() {
        let dialed = format!("{}:20001", MemberRules::dialed_address([10, 0, 0, 3].into()));
        let connected = vec![
            socket("10.0.0.1:7000", "10.0.0.2:50000", 5),
            socket("10.0.0.1:7000", "10.0.0.3:50001", 5),
            socket("127.0.0.1:50001", &dialed, 0),
            socket("10.0.0.1:7000", "10.0.0.1:50002", 5),
            socket("10.0.0.1:50002", "10.0.0.1:7000", 0),
            socket("10.0.0.1:7000", "10.9.0.9:50003", 5),
        ];
        let except_from = vec!["10.9.0.0/16".parse().unwrap()];
        let found = messages(SocketTable { connected, except_from, ..SocketTable::default() }, DB);
        assert!(
            matches!(&found[..], [(_, one)] if one.ends_with("mesh: from 10.0.0.2 to port 7000"))
        );
    }

    #[test]
    fn intercepted_connection_is_no_direct_call() {
        let of_web =
            |local| HostSocket { service: "web".parse().ok(), ..socket(local, "1.1.1.1:443", 5) };
        let connected =
            vec![of_web("10.0.0.1:50000"), socket("127.0.0.1:15001", "10.0.0.1:50000", 0)];
        let (mut table, mut seen) = (SocketTable::default(), BTreeSet::new());
        for (more, calls) in [(None, 0), (None, 0), (Some(50_001), 0), (Some(50_001), 1)] {
            table.connected.clone_from(&connected);
            table.connected.extend(more.map(|_| of_web("10.0.0.1:50001")));
            table.keep_lasting(&mut seen);
            assert_eq!(table.direct_calls().len(), calls);
        }
    }
}
