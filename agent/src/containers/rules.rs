//! Generates the nftables table inside a container. Pure.
//!
//! Only DNS queries for the mesh's zones are redirected, so other names never depend on the agent. They
//! are recognized by their bytes. A resolver may send both kinds from one socket, so ours get a conntrack
//! zone of their own.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};

use mesh_core::intercept::{HOLD_QUEUES, HOLD_TTL, Net, Ports, with_stale_entry_rules};
use mesh_proxy::container_sockets::SocketPurpose;

use super::claim::Claim;
use super::grant::Grant;
use super::udp_replies;

const TABLE: &str = "inet mesh_container";
pub(super) const KUBELET_TABLE: &str = "inet mesh_kubelet";
/// The offset of a query's name from its UDP header, and the most bytes that may precede our zone.
const NAME_OFFSET: usize = 20;
const PREFIX_BYTES_MAX: usize = 128;
/// The tables of release 0.1.3 know a probe by this TTL, until a new helper has replaced them.
const KUBELET_TTL: u8 = 255;
const SYN: &str = "tcp flags & (syn | ack) == syn";
/// How many clients and ports a container counts at once, and for how long after the last attempt.
const COUNTS: &str = "size 256; flags dynamic, timeout; timeout 2m;";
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
    /// The container's ports that are published on the host.
    pub(super) published: &'a [u16],
    /// The lowest port that the kernel gives to its clients.
    pub(super) first_ephemeral: u16,
    /// The addresses from which the kubelet or Nomad may probe.
    pub(super) kubelet: &'a [IpAddr],
    /// The secret in their probes.
    pub(super) proof: u64,
    /// Whether its engine keeps networks apart, so that only containers on its own are neighbors.
    pub(super) is_isolated: bool,
    pub(super) hold: HoldAction,
}

/// How a handshake with a neighbor gets into the helper's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HoldAction {
    Queue,
    /// The kernel lacks nft_queue, so iptables queues what nftables marks.
    Mark,
}

impl HoldAction {
    fn statement(self, ttl: &str) -> String {
        match self {
            Self::Queue => format!("queue num {} bypass", HOLD_QUEUES.start),
            Self::Mark => format!("{ttl} set {HOLD_TTL}"),
        }
    }
}

/// Returns a script that the kernel accepts only if it has nft_queue.
pub(super) fn queue_check() -> String {
    format!("table {TABLE} {{\n{}}}\n", chain("hold", [HoldAction::Queue.statement("")]))
}

/// Returns the programs and their rules that queue the handshakes with a `HoldAction::Mark`.
pub(super) fn iptables_hold() -> [(&'static str, String); 2] {
    [("iptables-nft", "ttl"), ("ip6tables-nft", "hl")].map(|(program, ttl)| {
        let rule = format!(
            "INPUT -i lo -p tcp --tcp-flags SYN,ACK SYN,ACK -m {ttl} --{ttl}-eq {HOLD_TTL} \
             -j NFQUEUE --queue-num {} --queue-bypass",
            HOLD_QUEUES.start
        );
        (program, rule)
    })
}

/// Returns the mark of the sockets that the helper makes for `purpose`.
pub(super) fn mark(purpose: SocketPurpose) -> u32 {
    0x6d65_0000
        + match purpose {
            SocketPurpose::App => 1,
            SocketPurpose::Probe => 2,
            SocketPurpose::Neighbor4 | SocketPurpose::Neighbor6 => 4,
            _ => 3,
        }
}

/// Returns a script that deletes a container's tables.
pub(super) fn removal() -> String {
    [TABLE, udp_replies::TABLE].map(deletion).concat()
}

fn deletion(table: &str) -> String {
    format!("table {table}\ndelete table {table}\n")
}

/// Returns a script after which a container's table leaves all new connections alone.
pub(super) fn opening() -> String {
    let empty = |name| format!("add chain {TABLE} {name}\nflush chain {TABLE} {name}\n");
    format!("table {TABLE}\n{}", ["queries", "outbound", "inbound", "closed"].map(empty).concat())
}

/// Returns a script that closes all ports of a container, whatever else its table says.
pub(super) fn closing() -> String {
    let lines = ["type filter hook input priority -9; policy accept;", "iif lo accept"];
    // A UDP client that keeps its socket would otherwise be served for ever.
    let admitted = "meta l4proto udp ct direction original reject".to_owned();
    let lines = lines.map(str::to_owned).into_iter().chain(rejections()).chain([admitted]);
    format!("table {TABLE} {{\n{}}}\n", chain("closed", lines))
}

fn rejections() -> [String; 2] {
    [format!("{SYN} reject with tcp reset"), "meta l4proto udp ct state new reject".to_owned()]
}

/// Returns the command that lists a container's counts of direct connections over an IP `version`.
pub(super) fn counts_query(version: u8) -> String {
    format!("list set {TABLE} direct{version}")
}

/// Returns a script that changes the redirected addresses of a container from `old` to `new`.
pub(super) fn neighbor_changes(old: &BTreeSet<SocketAddr>, new: &BTreeSet<SocketAddr>) -> String {
    let mut script = String::new();
    for (verb, from, without) in [("delete", old, new), ("add", new, old)] {
        for (name, is_ipv4) in [("neighbors4", true), ("neighbors6", false)] {
            let own = from.difference(without).filter(|address| address.is_ipv4() == is_ipv4);
            let own = Vec::from_iter(own.map(|at| format!("{} . {}", at.ip(), at.port())));
            if !own.is_empty() {
                script += &format!("{verb} element {TABLE} {name} {}\n", set(own));
            }
        }
    }
    script
}

/// Returns the two fields of a SYN that hold `proof`. TCP ignores both without their flags.
fn proof_fields(proof: u64, verb: &str) -> String {
    format!("tcp ackseq {verb}{} tcp urgptr {verb}{}", proof as u32, (proof >> 32) as u16)
}

impl ContainerRules<'_> {
    /// Returns a script that replaces the table atomically.
    pub(super) fn script(&self) -> String {
        // With new sockets, the entries that lead to the old ones no longer match.
        let zone = self.ports.first().map_or(1, |ports| ports.dns);
        let raw = "type filter hook output priority -300; policy accept;";
        let inside = [SocketPurpose::App, SocketPurpose::Probe, SocketPurpose::Neighbor4].map(mark);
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
            chain("hold", self.hold()),
            neighbor_replies(),
            chain("inbound", self.inbound()),
        ];
        let sets = [4, 6].map(|version| {
            let address = format!("type ipv{version}_addr");
            format!(
                "\tset neighbors{version} {{ {address} . inet_service; }}\n\
                 \tset direct{version} {{ {address} . inet_proto . inet_service; {COUNTS} }}\n"
            )
        });
        let script = format!(
            "{}table {TABLE} {{\n{}{}}}\n",
            deletion(TABLE),
            sets.concat(),
            chains.concat()
        );
        // Only a connection that the agent passes on can have the ports of one that is redirected.
        let passes_on = !self.grant.intercept.is_empty() || self.grant.source.is_some();
        let script = if passes_on { with_stale_entry_rules(script) } else { script };
        let servers = self.published.iter().copied().chain([self.claim.instance.file.port]);
        let servers = servers.chain(self.claim.instance.options.attributes.further_ports());
        script + &udp_replies::script(self.first_ephemeral, servers)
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
        let own = [
            SocketPurpose::App,
            SocketPurpose::Probe,
            SocketPurpose::Outside4,
            SocketPurpose::Neighbor4,
        ]
        .map(mark);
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
        for (is_ipv4, name) in [(true, "neighbors4"), (false, "neighbors6")] {
            // An address on one of its own networks is its own next hop.
            let on_link = format!(" rt {} nexthop . tcp dport @{name}", family(is_ipv4));
            let on_link = if self.is_isolated { &on_link } else { "" };
            redirect(is_ipv4, format!(". tcp dport @{name}{on_link}"));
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
        lines.splice(at..at, exempt);
        // Its own addresses are exempt from those, and from the two sets of neighbors.
        lines.insert(at - 2, "fib daddr type local return".to_owned());
        lines
    }

    /// The listener's SYN-ACK has the dialed address as its source again.
    fn hold(&self) -> Vec<String> {
        let families = [(4, "ip", "127.0.0.1", "ip ttl"), (6, "ip6", "::1", "ip6 hoplimit")];
        let rules = families.map(|(version, ip, listener, ttl)| {
            format!(
                "iif lo tcp flags & (syn | ack) == syn | ack ct reply {ip} saddr {listener} \
                 {ip} saddr . tcp sport @neighbors{version} {}",
                self.hold.statement(ttl)
            )
        });
        let hook = "type filter hook input priority -160; policy accept;".to_owned();
        [hook].into_iter().chain(rules).collect()
    }

    fn inbound(&self) -> Vec<String> {
        let mut lines = vec![
            "type filter hook input priority -10; policy accept;".to_owned(),
            format!("iif lo meta mark != {} accept", mark(SocketPurpose::Probe)),
            // With route_localnet, a neighbor could otherwise reach the listeners.
            "iif != lo ip daddr 127.0.0.0/8 drop".to_owned(),
        ];
        for (family, addresses, _) in by_family(self.kubelet) {
            lines.push(format!(
                "{family} saddr {addresses} {} accept",
                proof_fields(self.proof, "")
            ));
        }
        lines.push(udp_replies::admission());
        for (version, family) in [(4, "ip"), (6, "ip6")] {
            let key = format!("{family} saddr . meta l4proto . th dport");
            for first in [SYN, "meta pkttype != broadcast meta l4proto udp ct state new"] {
                let packets = format!("iif != lo meta nfproto ipv{version} {first}");
                lines.push(format!("{packets} update @direct{version} {{ {key} counter }}"));
            }
        }
        if self.claim.is_open {
            return lines;
        }
        let direct = &self.claim.instance.options.direct_ports;
        if !direct.is_empty() {
            let ports = set(direct.iter().filter_map(|port| Ports::one(*port)));
            lines.push(format!("meta l4proto {{ tcp, udp }} th dport {ports} accept"));
        }
        if !self.claim.udp_ports.is_empty() {
            lines.push(format!("udp dport {} accept", set(&self.claim.udp_ports)));
        }
        lines.extend(rejections());
        lines
    }
}

/// Returns the chains that lead an application's replies back to a socket of the agent that has a
/// neighbor's address. A reply is addressed to the container itself until it has passed loopback,
/// so no routing rule is needed.
fn neighbor_replies() -> String {
    let mark = mark(SocketPurpose::Neighbor4);
    let rules = |hook: &str, value: fn(&str) -> String| {
        let rule = |ip| format!("ct mark {mark} ct direction reply {ip} daddr set {}", value(ip));
        [format!("{hook} priority -150; policy accept;"), rule("ip"), rule("ip6")]
    };
    let divert = rules("type route hook output", |ip| format!("{ip} saddr"));
    let divert = divert.into_iter().chain([format!("meta mark {mark} ct mark set {mark}")]);
    let restore = rules("type filter hook prerouting", |ip| format!("ct original {ip} saddr"));
    chain("divert", divert) + &chain("restore", restore)
}

/// Returns the script for the host's table, with which root's connections to `pods` prove their origin.
/// A client of a NodePort also arrives from the node's address, but lacks the secret of each pod.
///
/// Workloads on the host's network run in `cgroups`. The kernel binds a rule to the number of a cgroup.
pub(super) fn kubelet_script(proofs: &[(IpAddr, u64)], cgroups: &[(&str, u64)]) -> String {
    let pods = &Vec::from_iter(BTreeSet::from_iter(proofs.iter().map(|(address, _)| *address)));
    let prove = Vec::from_iter(proofs.iter().map(|(address, proof)| {
        let (family, fields) = (family(address.is_ipv4()), proof_fields(*proof, "set "));
        format!("{SYN} {family} daddr {address} meta skuid 0 {fields}")
    }));
    let removal = deletion(KUBELET_TABLE);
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
        chain("probes", [hook("output"), lower.clone(), workloads, raise, prove].concat()),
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
