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
    taken: BTreeSet<u16>,
    /// Units and the ports they listen on.
    listeners: BTreeSet<(String, u16)>,
    /// Units and the addresses they connect to.
    calls: BTreeSet<(String, SocketAddr)>,
    /// Local ports and the remote addresses that connect to them.
    callers: BTreeSet<(u16, IpAddr)>,
}

impl Observations {
    /// Adds the listeners and connections from one poll.
    pub(super) fn add(&mut self, listening: &[OwnedSocket], connected: &[OwnedSocket]) {
        let ports: BTreeSet<u16> = listening.iter().map(|one| one.local.port()).collect();
        self.taken.extend(&ports);
        for one in listening {
            let Some(unit) = one.unit.as_deref().filter(|unit| is_application(unit)) else {
                continue;
            };
            if self.listeners.len() < OBSERVATIONS_MAX
                && !EXCLUDED_PORTS.contains(&one.local.port())
            {
                self.listeners.insert((unit.to_owned(), one.local.port()));
            }
        }
        for one in connected {
            // A connection between two local processes appears once for each end.
            if ports.contains(&one.local.port()) {
                if one.local.ip() != one.remote.ip() && self.callers.len() < OBSERVATIONS_MAX {
                    self.callers.insert((one.local.port(), one.remote.ip()));
                }
                continue;
            }
            let Some(unit) = one.unit.as_deref().filter(|unit| is_application(unit)) else {
                continue;
            };
            if self.calls.len() < OBSERVATIONS_MAX && !EXCLUDED_PORTS.contains(&one.remote.port()) {
                self.calls.insert((unit.to_owned(), one.remote));
            }
        }
    }
}

/// Returns whether `unit` is an application, rather than part of systemd, SSH, the mesh or a login
/// session.
fn is_application(unit: &str) -> bool {
    let name = unit.rsplit('/').next().unwrap_or_default();
    let others = ["ssh.service", "sshd.service", "meshd.service", "mesh-agent.service"];
    name.ends_with(".service")
        && !name.starts_with("systemd-")
        && !name.starts_with("user@")
        && !others.contains(&name)
}

/// The contents of the proposed host file and policy file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Proposal {
    pub(super) host: String,
    pub(super) policy: String,
}

/// A service on this host.
struct LocalService<'a> {
    unit: &'a str,
    /// Whether the service is already in the mesh, so that only its additional upstreams are
    /// proposed.
    is_known: bool,
    port: Option<u16>,
    /// The names of the services it connects to.
    calls: BTreeSet<String>,
}

/// Proposes files for the observed services that are not in the mesh yet. `own` holds this host's
/// addresses, and `known` maps addresses to the mesh services that the servers know.
pub(super) fn propose(
    seen: &Observations, own: &BTreeSet<IpAddr>, known: &BTreeMap<SocketAddr, String>,
) -> Proposal {
    let mut services: BTreeMap<String, LocalService<'_>> = BTreeMap::new();
    let mut by_port: BTreeMap<u16, String> = BTreeMap::new();
    // The service names of units that are already in the mesh.
    let mut members: BTreeMap<&str, String> = BTreeMap::new();
    for (unit, port) in &seen.listeners {
        let here = own.iter().find_map(|ip| known.get(&SocketAddr::new(*ip, *port)));
        if let Some(member) = here {
            by_port.insert(*port, member.clone());
            members.entry(unit).or_insert_with(|| member.clone());
            continue;
        }
        let first = service_name(unit);
        // A unit that listens on several ports becomes several services.
        let name = if services.contains_key(&first) { format!("{first}-{port}") } else { first };
        by_port.insert(*port, name.clone());
        let service =
            LocalService { unit, is_known: false, port: Some(*port), calls: BTreeSet::new() };
        services.insert(name, service);
    }
    // A unit without a listener can only be recognized by its name.
    let others = known.iter().filter(|(at, _)| own.contains(&at.ip()));
    let others: BTreeSet<&String> = others.map(|(_, service)| service).collect();
    let mut outside: BTreeMap<String, SocketAddr> = BTreeMap::new();
    for (unit, to) in &seen.calls {
        let here = to.ip().is_loopback() || own.contains(&to.ip());
        let callee = match (here, by_port.get(&to.port()), known.get(to)) {
            // The connection goes to a virtual IP, so it already uses the mesh.
            _ if Net::NAMES.contains(to.ip()) => continue,
            (true, Some(name), _) | (false, _, Some(name)) => name.clone(),
            // The port does not belong to an application. It may be the agent's, for example.
            (true, None, _) => continue,
            (false, _, None) => {
                let name = format!("at-{}-{}", to.ip(), to.port()).replace(['.', ':'], "-");
                outside.insert(name.clone(), *to);
                name
            }
        };
        let member = members.get(unit.as_str()).cloned();
        let caller = member.clone().unwrap_or_else(|| service_name(unit));
        let is_known = member.is_some() || others.contains(&caller);
        let caller = services.entry(caller);
        let new = LocalService { unit, is_known, port: None, calls: BTreeSet::new() };
        caller.or_insert(new).calls.insert(callee);
    }
    Proposal {
        host: render_host_file(&services, &seen.taken),
        policy: render_policy_file(&services, &outside, seen, &by_port),
    }
}

fn service_name(unit: &str) -> String {
    let name = name_of(unit.rsplit('/').next().unwrap_or_default());
    if name.is_empty() { "unnamed".to_owned() } else { name }
}

fn render_host_file(
    services: &BTreeMap<String, LocalService<'_>>, taken: &BTreeSet<u16>,
) -> String {
    let mut free = (FIRST_PORT..=u16::MAX).filter(|port| !taken.contains(port));
    let mut out =
        "# /etc/mesh/services.d/host.toml: the services observed on this host.\n".to_owned();
    for (name, LocalService { unit, is_known, port, calls }) in services {
        let upstream = |callee: &String| {
            let port = free.next()?;
            Some(format!("    {{ service = \"{callee}\", listen = \"127.0.0.1:{port}\" }},\n"))
        };
        let upstreams: String = calls.iter().filter_map(upstream).collect();
        if *is_known {
            out += &format!("\n# {name} is already in the mesh. Add these to its upstreams:\n");
            upstreams.lines().for_each(|line| out += &format!("# {line}\n"));
            continue;
        }
        out += &format!("\n[instance.{name}]\nservice = \"{name}\"\n");
        match port {
            Some(port) => out += &format!("port = {port}\n"),
            None => {
                out +=
                    "port = 9 # placeholder: no listener was observed, only outbound connections\n"
            }
        }
        out += &format!("unit = {}\n", toml::Value::from(*unit));
        if !upstreams.is_empty() {
            out += &format!("upstreams = [\n{upstreams}]\n");
        }
    }
    out
}

fn render_policy_file(
    services: &BTreeMap<String, LocalService<'_>>, outside: &BTreeMap<String, SocketAddr>,
    seen: &Observations, by_port: &BTreeMap<u16, String>,
) -> String {
    let mut out =
        "# For `mesh apply`: allows only the connections that were observed.\n".to_owned();
    for (name, at) in outside {
        out += &format!(
            "\n# External until its host joins the mesh.\n[external.{name}]\nhosts = [\"{at}\"]\n"
        );
    }
    let mut callers: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (caller, service) in services {
        for callee in &service.calls {
            callers.entry(callee).or_default().push(caller);
        }
    }
    for (callee, from) in callers {
        let from: Vec<String> = from.iter().map(|name| format!("\"{name}\"")).collect();
        out += &format!("\n[[allow.{callee}]]\nfrom = [{}]\n", from.join(", "));
    }
    let others: Vec<String> = seen
        .callers
        .iter()
        .filter_map(|(port, from)| Some(format!("#   {} from {from}\n", by_port.get(port)?)))
        .collect();
    if !others.is_empty() {
        out += &format!(
            "\n# Also called from other hosts: run `mesh adopt` there to identify the callers.\n{}",
            others.concat()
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
        let mut seen = Observations::default();
        seen.add(listening, connected);
        seen.add(listening, connected);
        let known = BTreeMap::from([("10.0.0.3:5432".parse().unwrap(), "sql".to_owned())]);
        let proposal = propose(&seen, &BTreeSet::from(["10.0.0.7".parse().unwrap()]), &known);
        let files = policy::text::parse("policy.toml", &proposal.policy).unwrap();
        assert_eq!(policy::text::check(&[files]), [], "{}", proposal.policy);
        let read = hostfile::parse("host.toml", &proposal.host);
        assert!(read.is_ok(), "{}\n{read:?}", proposal.host);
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
port = 9 # placeholder: no listener was observed, only outbound connections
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
        let mut seen = Observations::default();
        let listening =
            [listener_of("nginx.service", "0.0.0.0:80"), listener_of("new.service", "0.0.0.0:90")];
        let connected = [
            socket_of("nginx.service", "127.0.0.1:0", "127.0.0.1:90"),
            socket_of("nginx.service", "127.0.0.1:0", "127.64.0.1:90"),
            socket_of("new.service", "127.0.0.1:0", "127.0.0.1:80"),
            socket_of("shop.service", "127.0.0.1:0", "127.0.0.1:90"),
        ];
        seen.add(&listening, &connected);
        let at = |port| SocketAddr::from(([10, 0, 0, 7], port));
        let known = [(at(80), "pages"), (at(8080), "shop")].map(|(at, name)| (at, name.to_owned()));
        let own = BTreeSet::from([at(0).ip()]);
        let Proposal { host, policy } = propose(&seen, &own, &known.into());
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
