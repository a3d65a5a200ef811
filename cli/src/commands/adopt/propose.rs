//! Generates a host file and a policy file from a host's observed sockets. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use mesh_core::intercept::Net;

use super::clusters::{self, Member, OtherHosts};
use super::observations::{Observations, service_name};
use crate::commands::service::adopt::templates::{address_line, transparent_line};

/// The contents of the proposed host file and policy file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Proposal {
    pub(super) host: String,
    pub(super) policy: String,
    /// Whether the host file mentions any service.
    pub(super) has_services: bool,
}

/// A service on this host.
struct LocalService<'a> {
    unit: &'a str,
    /// Whether the service is already in the mesh, so that only its additional upstreams are
    /// proposed.
    in_mesh: bool,
    port: Option<u16>,
    /// Its further ports and peers, if it is a member of a cluster.
    member: Option<&'a Member>,
    /// The names of the services it connects to.
    callees: BTreeSet<String>,
}

/// Proposes files for the observed services that are not in the mesh yet. `own_ips` holds this host's
/// addresses, and `instances` the address and service of each instance in the mesh.
pub(super) fn propose(
    (observed, others): (&Observations, &OtherHosts), own_ips: &BTreeSet<IpAddr>,
    instances: &[(SocketAddr, String)],
) -> Proposal {
    let known: BTreeMap<SocketAddr, String> = instances.iter().cloned().collect();
    let clustered = clusters::members((observed, others), own_ips, &known);
    let mut services: BTreeMap<String, LocalService<'_>> = BTreeMap::new();
    let mut by_port: BTreeMap<u16, String> = BTreeMap::new();
    // The service names of units that are already in the mesh.
    let mut members: BTreeMap<&str, String> = BTreeMap::new();
    for (unit, port) in &observed.listeners {
        let existing = own_ips.iter().find_map(|ip| known.get(&SocketAddr::new(*ip, *port)));
        if let Some(member) = existing {
            by_port.insert(*port, member.clone());
            members.entry(unit).or_insert_with(|| member.clone());
            continue;
        }
        let first = service_name(unit);
        // A unit that listens on several ports becomes several services, unless it is a member.
        let member = clustered.get(unit.as_str());
        let name = if services.contains_key(&first) && member.is_none() {
            format!("{first}-{port}")
        } else {
            first
        };
        by_port.insert(*port, name.clone());
        let port = Some(member.map_or(*port, |member| member.port));
        let callees = member.iter().map(|_| name.clone()).collect();
        let service = LocalService { unit, in_mesh: false, port, member, callees };
        services.insert(name, service);
    }
    // A unit without a listener can only be recognized by its name. Client-only instances all have
    // port 0, so `known` holds only one of them per host.
    let local_services = instances.iter().filter(|(address, _)| own_ips.contains(&address.ip()));
    let local_services: BTreeSet<&String> = local_services.map(|(_, service)| service).collect();
    let mut external: BTreeMap<String, SocketAddr> = BTreeMap::new();
    let mut undeclared = BTreeSet::new();
    for (unit, to) in &observed.outbound {
        let existing = to.ip().is_loopback() || own_ips.contains(&to.ip());
        let is_to_peer = !members.contains_key(unit.as_str())
            && clustered.get(unit.as_str()).is_some_and(|member| {
                member.has_port(to.port()) && member.peers.contains(&to.ip())
            });
        let callee = match (existing, by_port.get(&to.port()), known.get(to)) {
            // The connection goes to a virtual IP, so it already uses the mesh.
            _ if Net::NAMES.contains(mesh_core::intercept::without_alias(to.ip())) => continue,
            _ if is_to_peer => continue,
            (true, Some(name), _) | (false, _, Some(name)) => name.clone(),
            // The port does not belong to an application. It may be the agent's, for example.
            (true, None, _) => continue,
            // Its host has joined, so the port belongs into a service file there.
            (false, _, None) if known.keys().any(|instance| instance.ip() == to.ip()) => {
                undeclared.insert(format!("#   {} to {to}\n", service_name(unit)));
                continue;
            }
            (false, _, None) => {
                let name = format!("at-{}-{}", to.ip(), to.port()).replace(['.', ':'], "-");
                external.insert(name.clone(), *to);
                name
            }
        };
        let member = members.get(unit.as_str()).cloned();
        let caller = member.clone().unwrap_or_else(|| service_name(unit));
        let in_mesh = member.is_some() || local_services.contains(&caller);
        let caller = services.entry(caller);
        let new =
            LocalService { unit, in_mesh, port: None, member: None, callees: BTreeSet::new() };
        caller.or_insert(new).callees.insert(callee);
    }
    Proposal {
        host: render_host_file(&services, observed),
        policy: render_policy_file(&services, &external, observed, &by_port)
            + &render_undeclared(undeclared),
        has_services: !services.is_empty(),
    }
}

fn render_host_file(
    services: &BTreeMap<String, LocalService<'_>>, observed: &Observations,
) -> String {
    let mut free = (FIRST_PORT..=u16::MAX).filter(|port| !observed.used_ports.contains(port));
    let mut out =
        "# /etc/mesh/services.d/host.toml: the services observed on this host.\n".to_owned();
    for (name, LocalService { unit, in_mesh, port, member, callees }) in services {
        let upstream = |callee: &String| {
            if member.is_some() && callee == name {
                return Some(format!("    \"{callee}\",\n"));
            }
            let port = free.next()?;
            Some(format!("    {{ service = \"{callee}\", listen = \"127.0.0.1:{port}\" }},\n"))
        };
        let upstreams: String = callees.iter().filter_map(upstream).collect();
        if *in_mesh {
            out += &format!("\n# {name} is already in the mesh. Add these to its upstreams:\n");
            upstreams.lines().for_each(|line| out += &format!("# {line}\n"));
            continue;
        }
        out += &format!("\n[instance.{name}]\nservice = \"{name}\"\n");
        match port {
            Some(port) => {
                let bound = observed.bound.get(port).cloned().unwrap_or_default();
                let (address, transparent) = (address_line(&bound), transparent_line(&bound));
                out += &format!("port = {port}\n{address}{transparent}");
            }
            None => out += "# No port: only outbound connections were observed.\n",
        }
        out.extend(member.map(Member::port_keys));
        out += &format!("unit = {}\n", toml::Value::from(*unit));
        // Calls are denied as ambiguous unless the services of one unit share an identity.
        let main = service_name(unit);
        if *name != main && services.get(&main).is_some_and(|other| other.unit == *unit) {
            out += &format!("calls_as = \"{main}\"\n");
        }
        if !upstreams.is_empty() {
            out += &format!("upstreams = [\n{upstreams}]\n");
        }
    }
    out
}

fn render_policy_file(
    services: &BTreeMap<String, LocalService<'_>>, external: &BTreeMap<String, SocketAddr>,
    observed: &Observations, by_port: &BTreeMap<u16, String>,
) -> String {
    let mut out =
        "# For `mesh apply`: allows only the connections that were observed.\n".to_owned();
    for (name, address) in external {
        out += &format!(
            "\n# External until its host joins the mesh.\n[external.{name}]\nhosts = [\"{address}\"]\n"
        );
    }
    for (name, service) in services {
        let Some(member) = service.member else { continue };
        let peers = Vec::from_iter(member.peers.iter().map(IpAddr::to_string)).join(", ");
        let peers = if peers.is_empty() { "other hosts" } else { &peers };
        out += &format!(
            "\n# {name} talks to its own ports on {peers}.\n\
             [service.{name}]\nprotocol = \"tcp\"\nclustered = true\n"
        );
    }
    let mut callers: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (caller, service) in services {
        for callee in &service.callees {
            callers.entry(callee).or_default().push(caller);
        }
    }
    for (callee, from) in callers {
        let from: Vec<String> = from.iter().map(|name| format!("\"{name}\"")).collect();
        out += &format!("\n[[allow.{callee}]]\nfrom = [{}]\n", from.join(", "));
    }
    let remote_callers: Vec<String> = observed
        .callers
        .iter()
        .filter_map(|(port, from)| {
            let name = by_port.get(port)?;
            let member = services.get(name).and_then(|service| service.member);
            member
                .is_none_or(|member| !member.peers.contains(from))
                .then(|| format!("#   {name} from {from}\n"))
        })
        .collect();
    if !remote_callers.is_empty() {
        out += &format!(
            "\n# Also called from other hosts: run `mesh service discover` there to identify the callers.\n{}",
            remote_callers.concat()
        );
    }
    out
}

fn render_undeclared(calls: BTreeSet<String>) -> String {
    let heading = "\n# These calls go to ports that hosts of the mesh do not declare: add them to \
        `ports` there.\n";
    let heading = (!calls.is_empty()).then(|| heading.to_owned());
    heading.into_iter().chain(calls).collect()
}

/// The first local port proposed for upstream listeners.
const FIRST_PORT: u16 = 9001;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::api::OwnedSocket;
    use mesh_core::{hostfile, policy};

    use super::*;

    fn socket_of(unit: &str, local: &str, remote: &str) -> OwnedSocket {
        let unit = (!unit.is_empty()).then(|| format!("/system.slice/{unit}"));
        OwnedSocket { unit, local: local.parse().unwrap(), remote: remote.parse().unwrap() }
    }

    fn listener_of(unit: &str, local: &str) -> OwnedSocket {
        socket_of(unit, local, "0.0.0.0:0")
    }

    fn checked_proposal(listening: &[OwnedSocket], connected: &[OwnedSocket]) -> Proposal {
        let mut observed = Observations::default();
        observed.add(listening, connected);
        observed.add(listening, connected);
        let known = [("10.0.0.3:5432".parse().unwrap(), "sql".to_owned())];
        let proposal = propose(
            (&observed, &OtherHosts::new()),
            &BTreeSet::from(["10.0.0.7".parse().unwrap()]),
            &known,
        );
        let files = policy::text::parse("policy.toml", &proposal.policy).unwrap();
        assert_eq!(policy::text::check(&[files]), [], "{}", proposal.policy);
        let read = hostfile::parse_definitions("host.toml", &proposal.host);
        assert!(read.is_ok(), "{}\n{read:?}", proposal.host);
        let instances = read.iter().flatten().map(|one| (&one.file, &one.options));
        assert_eq!(hostfile::identity_conflicts(instances), [], "{}", proposal.host);
        proposal
    }

    #[test]
    fn observations_produce_valid_files() {
        let listening = [
            listener_of("nginx.service", "0.0.0.0:80"),
            listener_of("nginx.service", "0.0.0.0:443"),
            listener_of("orders.service", "127.0.0.1:8081"),
            listener_of("ssh.service", "0.0.0.0:22"),
            listener_of("mesh-agent.service", "0.0.0.0:7443"),
            listener_of("", "127.0.0.1:9001"),
        ];
        let connected = [
            socket_of("nginx.service", "127.0.0.1:40000", "127.0.0.1:8081"),
            socket_of("orders.service", "127.0.0.1:8081", "127.0.0.1:40000"),
            socket_of("orders.service", "10.0.0.7:40001", "10.0.0.3:5432"),
            socket_of("batch.service", "10.0.0.7:40002", "10.0.0.9:6379"),
            socket_of("batch.service", "127.0.0.1:40003", "127.0.0.1:7443"),
            socket_of("nginx.service", "10.0.0.7:80", "10.0.0.8:50000"),
            socket_of("ssh.service", "10.0.0.7:22", "10.0.0.8:50001"),
        ];
        let proposal = checked_proposal(&listening, &connected);
        let host = "[instance.batch]
service = \"batch\"
# No port: only outbound connections were observed.
unit = \"/system.slice/batch.service\"
upstreams = [
    { service = \"at-10-0-0-9-6379\", listen = \"127.0.0.1:9002\" },
]

[instance.nginx]
service = \"nginx\"
port = 80
transparent = true
unit = \"/system.slice/nginx.service\"
upstreams = [
    { service = \"orders\", listen = \"127.0.0.1:9003\" },
]

[instance.nginx-443]
service = \"nginx-443\"
port = 443
transparent = true
unit = \"/system.slice/nginx.service\"
calls_as = \"nginx\"

[instance.orders]
service = \"orders\"
port = 8081
unit = \"/system.slice/orders.service\"
upstreams = [
    { service = \"sql\", listen = \"127.0.0.1:9004\" },
]
";
        assert_eq!(proposal.host.split_once("\n\n").map(|parts| parts.1), Some(host));
        let policy = "# External until its host joins the mesh.
[external.at-10-0-0-9-6379]
hosts = [\"10.0.0.9:6379\"]

[[allow.at-10-0-0-9-6379]]
from = [\"batch\"]

[[allow.orders]]
from = [\"nginx\"]

[[allow.sql]]
from = [\"orders\"]

# Also called from other hosts: run `mesh service discover` there to identify the callers.
#   nginx from 10.0.0.8
";
        assert_eq!(proposal.policy.split_once("\n\n").map(|parts| parts.1), Some(policy));
    }

    #[test]
    fn unit_that_talks_to_its_own_ports_becomes_one_clustered_service() {
        let mq = ["4369", "5672", "15672", "25672"]
            .map(|port| listener_of("mq.service", &format!("0.0.0.0:{port}")));
        let listening = [
            &mq[..],
            &[
                listener_of("nginx.service", "0.0.0.0:443"),
                listener_of("pool.service", "0.0.0.0:5432"),
            ],
        ]
        .concat();
        let connected = [
            socket_of("mq.service", "10.0.0.7:0", "10.0.0.8:4369"),
            socket_of("mq.service", "10.0.0.7:0", "10.0.0.8:25672"),
            socket_of("mq.service", "10.0.0.7:25672", "10.0.0.8:0"),
            socket_of("mq.service", "10.0.0.7:5672", "10.0.0.9:0"),
            socket_of("nginx.service", "10.0.0.7:0", "10.0.0.4:443"),
            socket_of("pool.service", "10.0.0.7:0", "10.0.0.3:5432"),
        ];
        let Proposal { host, policy, .. } = checked_proposal(&listening, &connected);
        let want = "port = 5672\ntransparent = true\nmember_ports = [4369, 15672, 25672]\n\
                    unit = \"/system.slice/mq.service\"\nupstreams = [\n    \"mq\",\n]\n";
        assert!(host.contains(want) && host.matches("[instance.").count() == 3, "{host}");
        assert!(
            policy.contains("[service.mq]\nprotocol = \"tcp\"\nclustered = true\n"),
            "{policy}"
        );
        assert!(policy.contains("[[allow.mq]]\nfrom = [\"mq\"]"), "{policy}");
        assert!(
            policy.matches("clustered").count() == 1 && !policy.contains("at-10-0-0-8"),
            "{policy}"
        );
    }

    #[test]
    fn known_services_are_not_declared_again() {
        let mut observed = Observations::default();
        let listening =
            [listener_of("nginx.service", "0.0.0.0:80"), listener_of("new.service", "0.0.0.0:90")];
        let connected = [
            socket_of("nginx.service", "127.0.0.1:0", "127.0.0.1:90"),
            socket_of("nginx.service", "127.0.0.1:0", "127.64.0.1:90"),
            socket_of("new.service", "127.0.0.1:0", "127.0.0.1:80"),
            socket_of("shop.service", "127.0.0.1:0", "127.0.0.1:90"),
        ];
        observed.add(&listening, &connected);
        let address = |port| SocketAddr::from(([10, 0, 0, 7], port));
        let known = [(address(80), "pages"), (address(8080), "shop")]
            .map(|(address, name)| (address, name.to_owned()));
        let own_ips = BTreeSet::from([address(0).ip()]);
        let Proposal { host, policy, .. } =
            propose((&observed, &OtherHosts::new()), &own_ips, &known);
        let want = "[instance.new]
service = \"new\"
port = 90
transparent = true
unit = \"/system.slice/new.service\"
upstreams = [
    { service = \"pages\", listen = \"127.0.0.1:9001\" },
]

# pages is already in the mesh. Add these to its upstreams:
#     { service = \"new\", listen = \"127.0.0.1:9002\" },

# shop is already in the mesh. Add these to its upstreams:
#     { service = \"new\", listen = \"127.0.0.1:9003\" },
";
        assert_eq!(host.split_once("\n\n").map(|parts| parts.1), Some(want));
        let rules =
            "\n[[allow.new]]\nfrom = [\"pages\", \"shop\"]\n\n[[allow.pages]]\nfrom = [\"new\"]\n";
        assert!(policy.ends_with(rules), "{policy}");
    }

    #[test]
    fn all_client_only_instances_are_recognized() {
        let mut observed = Observations::default();
        let units = ["backup.service", "report.service"];
        observed.add(&[], &units.map(|unit| socket_of(unit, "10.0.0.7:40000", "10.0.0.3:5432")));
        let address = SocketAddr::from(([10, 0, 0, 7], 0));
        let known = ["backup", "report"].map(|name| (address, name.to_owned()));
        let host =
            propose((&observed, &OtherHosts::new()), &BTreeSet::from([address.ip()]), &known).host;
        assert_eq!(host.matches("is already in the mesh").count(), 2, "{host}");
        assert!(!host.contains("[instance."), "{host}");
    }

    #[test]
    fn no_observations_still_produce_both_files() {
        let proposal = checked_proposal(&[], &[]);
        assert_eq!((proposal.host.lines().count(), proposal.policy.lines().count()), (1, 1));
    }

    #[test]
    fn ipv6_addresses_and_odd_units_get_valid_names() {
        let connected = [
            socket_of("-.service", "[::1]:40000", "[2001:db8::1]:443"),
            socket_of("a@b.service", "[::1]:40001", "[2001:db8::1]:443"),
        ];
        let proposal = checked_proposal(&[], &connected);
        assert!(proposal.policy.contains("hosts = [\"[2001:db8::1]:443\"]"), "{}", proposal.policy);
    }
}
