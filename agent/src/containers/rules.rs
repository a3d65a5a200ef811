//! Generates the nftables table inside a container. Pure.
//!
//! Only DNS queries for the mesh's zones are redirected, so other names never depend on the agent. They
//! are recognized by their bytes. A resolver may send both kinds from one socket, so ours get a conntrack
//! zone of their own.

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};

use mesh_core::intercept::{Net, Ports, with_stale_entry_rules};
use mesh_proxy::container_sockets::SocketPurpose;

use super::claim::Claim;
use super::grant::Grant;

const TABLE: &str = "inet mesh_container";
pub(super) const KUBELET_TABLE: &str = "inet mesh_kubelet";
/// The offset of a query's name from its UDP header, and the most bytes that may precede our zone.
const NAME_OFFSET: usize = 20;
const PREFIX_BYTES_MAX: usize = 128;
/// No forwarded packet has this TTL (RFC 5082).
const KUBELET_TTL: u8 = 255;
const NOT_SYN: &str = "tcp flags & (fin | syn | rst | ack) != syn";

/// The agent's settings that a container's rules depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AgentAddresses {
    pub(super) zones: Vec<String>,
    /// Its loopback listeners that containers get too.
    pub(super) listeners: Vec<SocketAddr>,
    /// The port of the instance addresses of Consul's API.
    pub(super) instance_port: Option<u16>,
}

/// The ports of the agent's listener and DNS socket on one loopback address of a container.
#[derive(Clone, Copy, Debug)]
pub(super) struct ListenerPorts {
    pub(super) ip: IpAddr,
    pub(super) tcp: u16,
    pub(super) dns: u16,
}

/// Everything that goes into a container's table.
pub(super) struct ContainerRules<'a> {
    pub(super) claim: &'a Claim,
    pub(super) grant: &'a Grant,
    pub(super) agent: &'a AgentAddresses,
    pub(super) ports: &'a [ListenerPorts],
    /// The addresses from which the kubelet or Nomad may probe.
    pub(super) kubelet: &'a [IpAddr],
}

/// Returns the mark of the sockets that the helper makes for `purpose`.
pub(super) fn mark(purpose: SocketPurpose) -> u32 {
    0x6d65_0000
        + match purpose {
            SocketPurpose::App => 1,
            SocketPurpose::Probe => 2,
            _ => 3,
        }
}

/// Returns a script that deletes a container's table, if it exists.
pub(super) fn removal() -> String {
    format!("table {TABLE}\ndelete table {TABLE}\n")
}

impl ContainerRules<'_> {
    /// Returns a script that replaces the table atomically.
    pub(super) fn script(&self) -> String {
        // With new sockets, the entries that lead to the old ones no longer match.
        let zone = self.ports.first().map_or(1, |ports| ports.dns);
        let raw = "type filter hook output priority -300; policy accept;";
        let inside = [SocketPurpose::App, SocketPurpose::Probe].map(mark);
        let chains = [
            chain("names", self.agent.zones.iter().flat_map(|name| zone_rules(name, zone))),
            chain("queries", [raw, "udp dport 53 jump names"]),
            chain("resolve", self.resolve(zone)),
            chain("outbound", self.outbound()),
            chain(
                "confine",
                [
                    "type filter hook output priority 0; policy accept;".to_owned(),
                    format!(
                        "meta mark {} oif != lo tcp flags syn reject with tcp reset",
                        set(inside)
                    ),
                ],
            ),
            chain("inbound", self.inbound()),
        ];
        let script = format!("{}table {TABLE} {{\n{}}}\n", removal(), chains.concat());
        // Only an intercepted connection can have the ports of one that is not.
        if self.grant.intercept.is_empty() { script } else { with_stale_entry_rules(script) }
    }

    fn resolve(&self, zone: u16) -> Vec<String> {
        let redirect = |ListenerPorts { ip, dns, .. }: &ListenerPorts| {
            let family = if ip.is_ipv4() { "ipv4" } else { "ipv6" };
            format!("meta nfproto {family} udp dport 53 ct original zone {zone} redirect to :{dns}")
        };
        let hook = "type nat hook output priority -110; policy accept;".to_owned();
        [hook].into_iter().chain(self.ports.iter().map(redirect)).collect()
    }

    fn outbound(&self) -> Vec<String> {
        let own = [SocketPurpose::App, SocketPurpose::Probe, SocketPurpose::Outside4].map(mark);
        let mut lines = vec![
            "type nat hook output priority -110; policy accept;".to_owned(),
            format!("{NOT_SYN} return"),
            format!("meta mark {} return", set(own)),
        ];
        let mut redirect = |is_ipv4: bool, to: String| {
            let ports = self.ports.iter().find(|ports| ports.ip.is_ipv4() == is_ipv4);
            lines.push(match ports {
                Some(ports) => format!("{} daddr {to} redirect to :{}", family(is_ipv4), ports.tcp),
                None => format!("{} daddr {to} drop", family(is_ipv4)),
            });
        };
        redirect(true, format!("{} meta l4proto tcp", set([Net::NAMES, Net::ALIASES])));
        let of_agent = self.agent.listeners.iter().filter(|at| !self.claim.listens_on(at.port()));
        for address in self.claim.addresses.keys().chain(of_agent) {
            redirect(address.is_ipv4(), format!("{} tcp dport {}", address.ip(), address.port()));
        }
        if let Some(port) = self.agent.instance_port {
            redirect(true, format!("127.128.0.0/10 tcp dport {port}"));
        }
        let exempt = self.grant.except.iter().chain(&Net::LOOPBACK);
        let exempt = Vec::from_iter(
            exempt.map(|net| format!("{} daddr {net} return", family(net.is_ipv4()))),
        );
        for net in &self.grant.intercept {
            redirect(net.is_ipv4(), format!("{net} meta l4proto tcp"));
        }
        // The exemptions precede only the intercepted networks.
        let at = lines.len() - self.grant.intercept.len();
        lines.splice(at..at, exempt.into_iter().chain(["fib daddr type local return".to_owned()]));
        lines
    }

    fn inbound(&self) -> Vec<String> {
        let mut lines = vec![
            "type filter hook input priority -10; policy accept;".to_owned(),
            format!("iif lo meta mark != {} accept", mark(SocketPurpose::Probe)),
            // With route_localnet, a neighbor could otherwise reach the listeners.
            "iif != lo ip daddr 127.0.0.0/8 drop".to_owned(),
        ];
        if self.claim.is_open {
            return lines;
        }
        for (family, addresses, ttl) in by_family(self.kubelet) {
            lines.push(format!("{family} saddr {addresses} {ttl} {KUBELET_TTL} accept"));
        }
        let direct = &self.claim.instance.options.direct_ports;
        if !direct.is_empty() {
            let ports = set(direct.iter().filter_map(|port| Ports::one(*port)));
            lines.push(format!("meta l4proto {{ tcp, udp }} th dport {ports} accept"));
        }
        lines.push("tcp flags & (syn | ack) == syn reject with tcp reset".to_owned());
        lines.push("meta l4proto udp ct state new reject".to_owned());
        lines
    }
}

/// Returns the script for the host's table, with which root's connections to `pods` prove their origin.
/// A client of a NodePort also arrives from the node's address, and any program can choose its TTL.
///
/// Workloads on the host's network run in `cgroups`. The kernel binds a rule to the number of a cgroup.
pub(super) fn kubelet_script(pods: &[IpAddr], cgroups: &[(&str, u64)]) -> String {
    let removal = format!("table {KUBELET_TABLE}\ndelete table {KUBELET_TABLE}\n");
    let for_pods = |action: &dyn Fn(&str) -> String| {
        let rule = |(family, addresses, ttl)| {
            format!("tcp flags syn {family} daddr {addresses} {}", action(ttl))
        };
        Vec::from_iter(by_family(pods).map(rule))
    };
    let lower = for_pods(&|ttl| format!("{ttl} {KUBELET_TTL} {ttl} set {}", KUBELET_TTL - 1));
    let raise = for_pods(&|ttl| format!("meta skuid 0 {ttl} set {KUBELET_TTL}"));
    let workloads = Vec::from_iter(cgroups.iter().map(|(path, number)| {
        let level = path.split('/').count();
        format!("tcp flags syn socket cgroupv2 level {level} \"{path}\" return # {number}")
    }));
    // After DNAT, because Nomad probes a port of the host.
    let hook = |name: &str| vec![format!("type filter hook {name} priority 0; policy accept;")];
    let chains = [
        chain("probes", [hook("output"), lower.clone(), workloads, raise].concat()),
        chain("forwarded", [hook("forward"), lower].concat()),
    ];
    let table = format!("table {KUBELET_TABLE} {{\n{}}}\n", chains.concat());
    if pods.is_empty() { removal } else { removal + &table }
}

/// Returns each family of `addresses`, its set of them, and its name for the TTL.
fn by_family(addresses: &[IpAddr]) -> impl Iterator<Item = (&str, String, &str)> {
    [(true, "ip ttl"), (false, "ip6 hoplimit")].into_iter().filter_map(|(is_ipv4, ttl)| {
        let own = Vec::from_iter(addresses.iter().filter(|ip| ip.is_ipv4() == is_ipv4));
        (!own.is_empty()).then(|| (family(is_ipv4), set(&own), ttl))
    })
}

/// Returns the rules that find the DNS zone `name` at the end of a query's name, in any case.
fn zone_rules(name: &str, conntrack_zone: u16) -> impl Iterator<Item = String> + use<> {
    let labels =
        name.split('.').flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes()));
    let wire = Vec::from_iter(labels.chain([0]));
    (NAME_OFFSET..=NAME_OFFSET + PREFIX_BYTES_MAX).map(move |offset| {
        let matches = wire.chunks(8).enumerate().map(|(index, chunk)| {
            let mask = |byte: &u8| if byte.is_ascii_lowercase() { 0xdf } else { 0xff };
            let masks: String = chunk.iter().map(|byte| format!("{:02x}", mask(byte))).collect();
            let bytes: String =
                chunk.iter().map(|byte| format!("{:02x}", byte & mask(byte))).collect();
            format!(
                "@th,{},{} & 0x{masks} == 0x{bytes} ",
                (offset + 8 * index) * 8,
                chunk.len() * 8
            )
        });
        format!("{}ct original zone set {conntrack_zone} return", String::from_iter(matches))
    })
}

fn family(is_ipv4: bool) -> &'static str {
    if is_ipv4 { "ip" } else { "ip6" }
}

fn chain(name: &str, lines: impl IntoIterator<Item = impl Display>) -> String {
    let lines: String = lines.into_iter().map(|line| format!("\t\t{line}\n")).collect();
    format!("\tchain {name} {{\n{lines}\t}}\n")
}

fn set(items: impl IntoIterator<Item = impl ToString>) -> String {
    format!("{{ {} }}", Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(", "))
}
