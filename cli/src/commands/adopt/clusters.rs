//! Recognizes units that are members of a cluster: they talk to other hosts on ports on which they
//! listen themselves. Does no I/O.
//!
//! One host's view depends on who leads and who has dialed whom, so the views of all members are merged.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::observations::{Observations, service_name};

/// Ports that unrelated programs commonly share.
const WEB_PORTS: [u16; 4] = [80, 443, 8080, 8443];

/// A port from here on that not every member has was chosen by the kernel, as JMX does.
const EPHEMERAL_START: u16 = 32_768;

/// The listeners by which a cluster is known even if no member can be seen talking to another, and its
/// ports for members. Some of those are open only on a leader, or during a state transfer.
const KNOWN: [(&[u16], &[u16]); 4] = [
    (&[3306, 4567], &[4444, 4567, 4568]), // Galera
    (&[2181, 3888], &[2888, 3888]),       // ZooKeeper
    (&[9093, 9094], &[9094]),             // Alertmanager
    (&[4222, 6222], &[6222]),             // NATS
];

/// The views of other hosts, by their addresses.
pub(crate) type OtherHosts = BTreeMap<IpAddr, Observations>;

/// The ports of one member.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) port: u16,
    /// The further ports that clients were seen to use.
    ports: Vec<u16>,
    /// All others. Only the service itself may call them.
    member_ports: Vec<u16>,
    /// The addresses of the other members.
    pub(super) peers: BTreeSet<IpAddr>,
}

impl Member {
    pub(super) fn has_port(&self, port: u16) -> bool {
        self.port == port || self.ports.contains(&port) || self.member_ports.contains(&port)
    }

    /// Makes `port` the main one.
    pub(crate) fn set_port(&mut self, port: u16) {
        self.ports.push(std::mem::replace(&mut self.port, port));
        self.ports.sort_unstable();
        for list in [&mut self.ports, &mut self.member_ports] {
            list.retain(|other| *other != port);
        }
    }

    /// Returns the lines of a host file for its further ports.
    pub(crate) fn port_keys(&self) -> String {
        let keys = [("ports", &self.ports), ("member_ports", &self.member_ports)].into_iter();
        keys.filter(|(_, ports)| !ports.is_empty())
            .map(|(key, ports)| format!("{key} = {ports:?}\n"))
            .collect()
    }
}

/// Returns the members among the units in `observed`. `known` has the service at the address of each
/// instance in the mesh.
pub(crate) fn members<'a>(
    (observed, others): (&'a Observations, &OtherHosts), own_ips: &BTreeSet<IpAddr>,
    known: &BTreeMap<SocketAddr, String>,
) -> BTreeMap<&'a str, Member> {
    let units = BTreeSet::from_iter(observed.listeners.iter().map(|(unit, _)| unit.as_str()));
    let member = |unit| Some((unit, member(unit, (observed, others), own_ips, known)?));
    units.into_iter().filter_map(member).collect()
}

fn member(
    unit: &str, (observed, others): (&Observations, &OtherHosts), own_ips: &BTreeSet<IpAddr>,
    known: &BTreeMap<SocketAddr, String>,
) -> Option<Member> {
    let name = service_name(unit);
    let twins = others.iter().filter(|(_, view)| !view.ports_of(unit).is_empty());
    let views = Vec::from_iter(twins.clone().map(|(_, view)| view).chain([observed]));
    let by_host = Vec::from_iter(views.iter().map(|view| view.ports_of(unit)));
    let has_callers =
        |port: &u16| views.iter().flat_map(|view| &view.callers).any(|caller| caller.0 == *port);
    let is_fixed = |port: &u16| {
        *port < EPHEMERAL_START
            || has_callers(port)
            || by_host.len() > 1 && by_host.iter().all(|ports| ports.contains(port))
    };
    let mut listening = BTreeSet::from_iter(by_host.iter().flatten().copied().filter(is_fixed));
    let is_kind =
        |(signs, _): &&(&[u16], &[u16])| signs.iter().all(|port| listening.contains(port));
    let of_kind = KNOWN.iter().find(is_kind).map_or(&[][..], |(_, ports)| ports);
    listening.extend(of_kind);

    let dialed = views.iter().flat_map(|view| &view.outbound).filter(|(from, to)| {
        from == unit && is_private(to.ip()) && known.get(to).is_none_or(|service| *service == name)
    });
    let callers = views.iter().flat_map(|view| &view.callers).copied();
    // Of two members, often only one connects to the other.
    let runs_it = |ip: IpAddr| known.iter().any(|(at, service)| at.ip() == ip && *service == name);
    let accepted = callers.clone().filter(|(port, from)| runs_it(*from) || of_kind.contains(port));
    let links = dialed.map(|(_, to)| (to.port(), to.ip())).chain(accepted);
    let links = links.filter(|(port, _)| listening.contains(port) && !WEB_PORTS.contains(port));
    let (mut between, mut peers): (BTreeSet<u16>, BTreeSet<IpAddr>) =
        links.filter(|(_, ip)| !own_ips.contains(ip) || views.len() > 1).unzip();
    between.extend(of_kind);
    peers.extend(twins.map(|(ip, _)| *ip));
    peers.retain(|ip| !own_ips.contains(ip));

    let is_client = |from: &IpAddr| !peers.contains(from) && !own_ips.contains(from);
    let has_clients =
        |port: &u16| callers.clone().any(|(to, from)| to == *port && is_client(&from));
    let port = *listening.iter().min_by_key(|port| (!has_clients(port), between.contains(port)))?;
    let (ports, member_ports) =
        listening.into_iter().filter(|other| *other != port).partition(has_clients);
    (!between.is_empty()).then_some(Member { port, ports, member_ports, peers })
}

pub(super) fn is_private(ip: IpAddr) -> bool {
    match ip {
        // 100.64.0.0/10 is common in VPNs.
        IpAddr::V4(ip) => ip.is_private() || matches!(ip.octets(), [100, 64..128, ..]),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIT: &str = "/system.slice/db.service";

    fn ip(host: usize) -> IpAddr {
        [10, 0, 0, host as u8].into()
    }

    /// Returns what each of three hosts proposes. `links` has a caller, a callee and its port.
    fn proposals(
        ports: [&[u16]; 3], links: &[(usize, usize, u16)], is_merged: bool,
    ) -> Vec<String> {
        let view = |host: usize| {
            let mut view = Observations::default();
            view.listeners.extend(ports[host].iter().map(|port| (UNIT.to_owned(), *port)));
            for (from, to, port) in links.iter().copied() {
                view.outbound
                    .extend((from == host).then(|| (UNIT.to_owned(), (ip(to), port).into())));
                view.callers.extend((to == host).then(|| (port, ip(from))));
            }
            view
        };
        let propose = |host: usize| {
            let others = (0..3)
                .filter(|other| is_merged && *other != host)
                .map(|other| (ip(other), view(other)));
            let found = member(
                UNIT,
                (&view(host), &others.collect()),
                &[ip(host)].into(),
                &BTreeMap::new(),
            );
            found
                .map(|member| format!("{} {}", member.port, member.port_keys()))
                .unwrap_or_default()
        };
        (0..3).map(propose).collect()
    }

    #[test]
    fn every_member_proposes_the_same() {
        let ports: [&[u16]; 3] =
            [&[7000, 7002, 40_001], &[7000, 7001, 7002, 36_043], &[7000, 7002, 41_000]];
        let links = [(0, 1, 7001), (2, 1, 7001), (1, 0, 7002), (2, 0, 7002), (9, 2, 7000)];
        assert_eq!(proposals(ports, &links, true), ["7000 member_ports = [7001, 7002]\n"; 3]);
    }

    #[test]
    fn known_software_needs_no_other_view() {
        let zookeeper: [&[u16]; 3] =
            [&[2181, 3888, 40_001], &[2181, 2888, 3888, 36_043], &[2181, 3888]];
        let links = [(0, 1, 2888), (2, 1, 2888), (1, 0, 3888)];
        assert_eq!(proposals(zookeeper, &links, false), ["2181 member_ports = [2888, 3888]\n"; 3]);
        let galera = proposals([&[3306, 4567]; 3], &[(1, 0, 4567), (2, 1, 4567)], false);
        assert_eq!(galera, ["3306 member_ports = [4444, 4567, 4568]\n"; 3]);
    }

    #[test]
    fn replicas_that_do_not_talk_are_no_cluster() {
        assert_eq!(proposals([&[7000]; 3], &[(9, 0, 7000)], true), [""; 3]);
    }
}
