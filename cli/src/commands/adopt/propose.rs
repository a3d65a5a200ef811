//! Generates a host file and a policy file from a host's observed sockets. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use mesh_core::api::OwnedSocket;
use mesh_core::intercept::Net;

use crate::commands::service::adopt::templates::name_of;

/// Maximum number of listeners, outbound connections and callers recorded, each.
const OBSERVATIONS_MAX: usize = 10_000;

/// The deduplicated observations of a host's sockets.
#[derive(Debug, Default)]
pub(super) struct Observations {
    /// Ports that have a listener.
    used_ports: BTreeSet<u16>,
    /// Units and the ports they listen on.
    listeners: BTreeSet<(String, u16)>,
    /// Units and the addresses they connect to.
    outbound: BTreeSet<(String, SocketAddr)>,
    /// Local ports and the remote addresses that connect to them.
    callers: BTreeSet<(u16, IpAddr)>,
}

impl Observations {
    /// Adds the listeners and connections from one poll.
    pub(super) fn add(&mut self, listening: &[OwnedSocket], connected: &[OwnedSocket]) {
        let ports: BTreeSet<u16> = listening.iter().map(|socket| socket.local.port()).collect();
        self.used_ports.extend(&ports);
        for socket in listening {
            let Some(unit) = socket.unit.as_deref().filter(|unit| is_application(unit)) else {
                continue;
            };
            if self.listeners.len() < OBSERVATIONS_MAX
                && !EXCLUDED_PORTS.contains(&socket.local.port())
            {
                self.listeners.insert((unit.to_owned(), socket.local.port()));
            }
        }
        for socket in connected {
            // A connection between two local processes appears once for each end.
            if ports.contains(&socket.local.port()) {
                if socket.local.ip() != socket.remote.ip() && self.callers.len() < OBSERVATIONS_MAX
                {
                    self.callers.insert((socket.local.port(), socket.remote.ip()));
                }
                continue;
            }
            let Some(unit) = socket.unit.as_deref().filter(|unit| is_application(unit)) else {
                continue;
            };
            if self.outbound.len() < OBSERVATIONS_MAX
                && !EXCLUDED_PORTS.contains(&socket.remote.port())
            {
                self.outbound.insert((unit.to_owned(), socket.remote));
            }
        }
    }
}

/// Returns whether `unit` is an application, rather than part of systemd, SSH, the mesh or a login
/// session.
fn is_application(unit: &str) -> bool {
    let name = unit.rsplit('/').next().unwrap_or_default();
    let excluded = ["ssh.service", "sshd.service", "meshd.service", "mesh-agent.service"];
    name.ends_with(".service")
        && !name.starts_with("systemd-")
        && !name.starts_with("user@")
        && !excluded.contains(&name)
}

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
    /// The names of the services it connects to.
    callees: BTreeSet<String>,
}

/// Proposes files for the observed services that are not in the mesh yet. `own_ips` holds this host's
/// addresses, and `instances` the address and service of each instance in the mesh.
pub(super) fn propose(
    observed: &Observations, own_ips: &BTreeSet<IpAddr>, instances: &[(SocketAddr, String)],
) -> Proposal {
    let known: BTreeMap<SocketAddr, String> = instances.iter().cloned().collect();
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
        // A unit that listens on several ports becomes several services.
        let name = if services.contains_key(&first) { format!("{first}-{port}") } else { first };
        by_port.insert(*port, name.clone());
        let service =
            LocalService { unit, in_mesh: false, port: Some(*port), callees: BTreeSet::new() };
        services.insert(name, service);
    }
    // A unit without a listener can only be recognized by its name. Client-only instances all have
    // port 0, so `known` holds only one of them per host.
    let local_services = instances.iter().filter(|(address, _)| own_ips.contains(&address.ip()));
    let local_services: BTreeSet<&String> = local_services.map(|(_, service)| service).collect();
    let mut external: BTreeMap<String, SocketAddr> = BTreeMap::new();
    for (unit, to) in &observed.outbound {
        let existing = to.ip().is_loopback() || own_ips.contains(&to.ip());
        let callee = match (existing, by_port.get(&to.port()), known.get(to)) {
            // The connection goes to a virtual IP, so it already uses the mesh.
            _ if Net::NAMES.contains(to.ip()) => continue,
            (true, Some(name), _) | (false, _, Some(name)) => name.clone(),
            // The port does not belong to an application. It may be the agent's, for example.
            (true, None, _) => continue,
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
        let new = LocalService { unit, in_mesh, port: None, callees: BTreeSet::new() };
        caller.or_insert(new).callees.insert(callee);
    }
    Proposal {
        host: render_host_file(&services, &observed.used_ports),
        policy: render_policy_file(&services, &external, observed, &by_port),
        has_services: !services.is_empty(),
    }
}

fn service_name(unit: &str) -> String {
    let name = name_of(unit.rsplit('/').next().unwrap_or_default());
    if name.is_empty() { "unnamed".to_owned() } else { name }
}

fn render_host_file(
    services: &BTreeMap<String, LocalService<'_>>, used_ports: &BTreeSet<u16>,
) -> String {
    let mut free = (FIRST_PORT..=u16::MAX).filter(|port| !used_ports.contains(port));
    let mut out =
        "# /etc/mesh/services.d/host.toml: the services observed on this host.\n".to_owned();
    for (name, LocalService { unit, in_mesh, port, callees }) in services {
        let upstream = |callee: &String| {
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
            Some(port) => out += &format!("port = {port}\n"),
            None => out += "# No port: only outbound connections were observed.\n",
        }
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
        .filter_map(|(port, from)| Some(format!("#   {} from {from}\n", by_port.get(port)?)))
        .collect();
    if !remote_callers.is_empty() {
        out += &format!(
            "\n# Also called from other hosts: run `mesh adopt` there to identify the callers.\n{}",
            remote_callers.concat()
        );
    }
    out
}

/// SSH and DNS, which must keep working without the mesh.
const EXCLUDED_PORTS: [u16; 2] = [22, 53];
/// The first local port proposed for upstream listeners.
const FIRST_PORT: u16 = 9001;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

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
        let proposal = propose(&observed, &BTreeSet::from(["10.0.0.7".parse().unwrap()]), &known);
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
unit = \"/system.slice/nginx.service\"
upstreams = [
    { service = \"orders\", listen = \"127.0.0.1:9003\" },
]

[instance.nginx-443]
service = \"nginx-443\"
port = 443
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

# Also called from other hosts: run `mesh adopt` there to identify the callers.
#   nginx from 10.0.0.8
";
        assert_eq!(proposal.policy.split_once("\n\n").map(|parts| parts.1), Some(policy));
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
        let Proposal { host, policy, .. } = propose(&observed, &own_ips, &known);
        let want = "[instance.new]
service = \"new\"
port = 90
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
        let host = propose(&observed, &BTreeSet::from([address.ip()]), &known).host;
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
