//! Proposes labels and rules for the running containers of Docker or Podman, from their sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use mesh_core::catalog::ContainerPlatform;
use mesh_core::name::ServiceName;
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};

use super::engine::{Engine, EngineError};
use super::grant::Grant;
use super::proc_net::TcpSocket;
use super::udp_replies::EPHEMERAL_PORTS_START;

/// A closed connection stays in the kernel's table for a minute, so short ones are seen too.
const SAMPLE_EVERY: Duration = Duration::from_secs(1);
const UNEXPLAINED_MAX: usize = 65_536;
const COMPOSE: &str = "com.docker.compose";

/// A running container with a network of its own.
#[derive(Debug, Default)]
struct Running {
    pid: u32,
    name: String,
    /// All of its labels.
    labels: BTreeMap<String, String>,
    addresses: Vec<IpAddr>,
    published: Vec<u16>,
    ports: BTreeSet<u16>,
    /// The mesh carries no UDP, so these must stay open.
    udp_ports: BTreeSet<u16>,
}

/// The index of a container, and its port.
type End = (usize, u16);

/// The connections between the containers.
#[derive(Debug, Default)]
struct Connections {
    /// The index of a caller, that of its callee, and the callee's port.
    calls: BTreeSet<(usize, usize, u16)>,
    /// Those with no known listener, which was open only for that connection.
    unexplained: BTreeSet<[End; 2]>,
}

/// Watches the containers of `platform` for `duration`. Returns the proposed files by name.
///
/// # Errors
/// Fails if the engine does not respond.
pub async fn discover(
    platform: ContainerPlatform, grant: &Grant, duration: Duration,
) -> io::Result<BTreeMap<String, String>> {
    let mut all = running(platform, grant).await.map_err(io::Error::other)?;
    let (mut seen, started_at) = (Connections::default(), Instant::now());
    loop {
        for index in 0..all.len() {
            let pid = all[index].pid;
            // The container may have ended, or have no IPv6.
            let read = |name| std::fs::read_to_string(format!("/proc/{pid}/net/{name}"));
            let [tcp, udp] = [["tcp", "tcp6"], ["udp", "udp6"]].map(|names| {
                let text = names.map(|name| read(name).unwrap_or_default()).concat();
                Vec::from_iter(text.lines().filter_map(TcpSocket::parse))
            });
            observe(&mut all, index, &tcp, &mut seen);
            all[index].udp_ports.extend(udp.iter().filter_map(udp_server_port));
        }
        if started_at.elapsed() >= duration {
            return propose(&all, &seen).map_err(io::Error::other);
        }
        sleep(SAMPLE_EVERY).await;
    }
}

async fn running(platform: ContainerPlatform, grant: &Grant) -> Result<Vec<Running>, EngineError> {
    let (engine, mut all) = (Engine::new(&grant.engine_socket(platform))?, Vec::new());
    for (id, _) in engine.running().await? {
        let Some(found) = engine.inspect(&id).await? else { continue };
        let container = found.container(platform, found.state.pid);
        all.push(Running {
            pid: found.state.pid,
            name: container.name,
            labels: found.labels(),
            addresses: found.interfaces().unwrap_or_default(),
            published: container.published,
            ..Running::default()
        });
    }
    all.retain(|one| !one.addresses.is_empty());
    Ok(all)
}

/// Notes the `sockets` of the container at `index`. Pure.
fn observe(all: &mut [Running], index: usize, sockets: &[TcpSocket], seen: &mut Connections) {
    let listening = sockets.iter().filter(|it| it.remote.is_none() && !it.local.ip().is_loopback());
    all[index].ports.extend(listening.map(|socket| socket.local.port()));
    let mut open = std::mem::take(&mut seen.unexplained);
    for TcpSocket { local, remote } in sockets {
        let Some(remote) = remote else { continue };
        let other = all.iter().position(|other| other.addresses.contains(&remote.ip()));
        let Some(other) = other.filter(|other| *other != index) else { continue };
        let (own, other) = ((index, local.port()), (other, remote.port()));
        open.insert([own.min(other), own.max(other)]);
    }
    for [first, second] in open {
        let mut ways = [(first.0, second), (second.0, first)].into_iter();
        if let Some((caller, (callee, port))) = ways.find(|(_, to)| all[to.0].ports.contains(&to.1))
        {
            seen.calls.insert((caller, callee, port));
        } else if seen.unexplained.len() < UNEXPLAINED_MAX {
            seen.unexplained.insert([first, second]);
        }
    }
}

impl Connections {
    /// Returns the caller and the listener of each connection to a port that was open only for it.
    /// A client learns of such a port in a call, as in passive FTP. In active FTP, the server
    /// connects back from a privileged port.
    fn passing(&self) -> impl Iterator<Item = (usize, End)> {
        self.unexplained.iter().map(|&[first, second]| {
            let likelihood = |from: End, to: End| {
                let calls = self.calls.range((from.0, to.0, 0)..=(from.0, to.0, u16::MAX));
                (from.1 < 1_024 && to.1 >= 1_024, calls.count() > 0, to.1 < from.1)
            };
            match likelihood(first, second) > likelihood(second, first) {
                true => (first.0, second),
                false => (second.0, first),
            }
        })
    }
}

/// Explains why `service` must stay open. Its `ports` are only a sample of their range.
fn passing_note(service: &ServiceName, ports: &BTreeSet<u16>) -> Option<String> {
    let (first, last) = ports.first().zip(ports.last())?;
    Some(format!(
        "{service} opens ports for single connections, as FTP does (seen: {first} to {last}).\n  \
         Keep its label mesh.plaintext until you have added their whole range to mesh.ports.\n"
    ))
}

/// Returns the port of a UDP `socket` that is neither connected nor at a port for clients.
fn udp_server_port(socket: &TcpSocket) -> Option<u16> {
    let is_unconnected = socket.remote.is_none_or(|remote| remote.port() == 0);
    let port = socket.local.port();
    (is_unconnected && !socket.local.ip().is_loopback() && port < EPHEMERAL_PORTS_START)
        .then_some(port)
}

impl Running {
    /// Returns its project and service in Compose.
    fn compose(&self) -> Option<(&str, &str)> {
        let label = |key| self.labels.get(&format!("{COMPOSE}.{key}")).map(String::as_str);
        label("project").zip(label("service"))
    }

    /// A name that several projects use gets that of its project before it.
    fn service(&self, all: &[Self]) -> Option<ServiceName> {
        let name = match (self.labels.get("mesh.service"), self.compose()) {
            (Some(claimed), _) => claimed.clone(),
            (None, None) => self.name.clone(),
            (None, Some((project, name))) => {
                let mut others = all.iter().filter_map(Self::compose);
                let is_shared = others.any(|other| other.1 == name && other.0 != project);
                if is_shared { format!("{project}-{name}") } else { name.to_owned() }
            }
        };
        let plain = name.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        let plain = plain.trim_matches('-');
        plain.parse().or_else(|_| format!("container-{plain}").parse()).ok()
    }

    /// Returns whether its Compose file says that it needs `other`, which it may call only rarely.
    fn depends_on(&self, other: &Self) -> bool {
        let Some((own, other)) = self.compose().zip(other.compose()) else { return false };
        let all = self.labels.get(&format!("{COMPOSE}.depends_on")).map_or("", String::as_str);
        own.0 == other.0 && all.split(',').any(|it| it.split(':').next() == Some(other.1))
    }

    /// Returns its published ports, and its UDP ports.
    fn direct_ports(&self) -> Vec<String> {
        let is_tcp = |port: &&u16| self.ports.contains(port) || !self.udp_ports.contains(port);
        let both = BTreeSet::from_iter(self.published.iter().filter(is_tcp));
        let udp = self.udp_ports.iter().filter(|port| !both.contains(port));
        both.iter().map(ToString::to_string).chain(udp.map(|port| format!("{port}/udp"))).collect()
    }

    /// Its ports stay open, so that services can join one at a time. The main port is a
    /// `called` one.
    fn proposed_labels(&self, service: &ServiceName, called: Option<u16>) -> Map<String, Value> {
        let list =
            |ports: BTreeSet<&u16>| Vec::from_iter(ports.iter().map(ToString::to_string)).join(",");
        let main = called.or(self.ports.first().copied());
        let if_serving = |text: &str| main.map(|_| text.to_owned()).unwrap_or_default();
        let labels = [
            ("service", service.to_string()),
            ("port", list(main.iter().collect())),
            ("ports", list(self.ports.iter().filter(|port| Some(**port) != main).collect())),
            ("direct_ports", self.direct_ports().join(",")),
            ("plaintext", "permissive".to_owned()),
            ("transparent", if_serving("true")),
        ];
        let given = labels.into_iter().filter(|(_, text)| !text.is_empty());
        given.map(|(key, text)| (format!("mesh.{key}"), text.into())).collect()
    }
}

/// Returns a Compose file for each project, a label file for each other container, rules and notes.
/// Pure.
fn propose(
    all: &[Running], seen: &Connections,
) -> Result<BTreeMap<String, String>, serde_norway::Error> {
    let services = Vec::from_iter(all.iter().map(|one| one.service(all)));
    let (mut files, mut projects) = (BTreeMap::new(), BTreeMap::<&str, Value>::new());
    let mut callers = BTreeMap::<&ServiceName, BTreeSet<&str>>::new();
    let mut passing = BTreeMap::<&ServiceName, BTreeSet<u16>>::new();
    for (caller, (callee, port)) in seen.passing() {
        let Some((from, service)) = services[caller].as_ref().zip(services[callee].as_ref()) else {
            continue;
        };
        callers.entry(service).or_default().insert(from.as_str());
        // The two ends of a connection through the mesh have different ports.
        if ![caller, callee].iter().all(|at| all[*at].labels.contains_key("mesh.service")) {
            passing.entry(service).or_default().insert(port);
        }
    }
    let notes = String::from_iter(passing.iter().filter_map(|it| passing_note(it.0, it.1)));
    files.extend((!notes.is_empty()).then(|| ("notes.txt".to_owned(), notes)));
    for (one, service) in all.iter().zip(&services) {
        let Some(service) = service else { continue };
        let incoming = seen.calls.iter().filter(|call| services[call.1].as_ref() == Some(service));
        let dependents = (0..all.len()).filter(|at| all[*at].depends_on(one));
        let dependents = dependents.filter(|_| !one.ports.is_empty());
        for caller in incoming.clone().map(|call| call.0).chain(dependents) {
            let name = services[caller].as_ref().map(ServiceName::as_str);
            callers.entry(service).or_default().extend(name);
        }
        let labels = one.proposed_labels(service, incoming.map(|call| call.2).min());
        match one.compose() {
            _ if one.labels.contains_key("mesh.service") => {}
            Some((project, name)) => {
                projects.entry(project).or_default()["services"][name] =
                    json!({ "labels": labels });
            }
            None => {
                let line =
                    |(key, text): (&String, &Value)| Some(format!("{key}={}\n", text.as_str()?));
                files.insert(format!("{service}.labels"), labels.iter().filter_map(line).collect());
            }
        }
    }
    for (project, file) in projects {
        let name = project.replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "-");
        files.insert(format!("compose.{name}.yaml"), serde_norway::to_string(&file)?);
    }
    for (service, from) in callers {
        let rules: &mut String = files.entry("policy.toml".to_owned()).or_default();
        let gap = if rules.is_empty() { "" } else { "\n" };
        let _infallible =
            writeln!(rules, "{gap}[[allow.{service}]]\nfrom = {:?}", Vec::from_iter(from));
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    fn socket(local: &str, remote: &str) -> TcpSocket {
        TcpSocket { local: local.parse().unwrap(), remote: remote.parse().ok() }
    }

    #[test]
    fn ports_for_single_connections_are_noted_for_their_listener() {
        let noted = |own: u16, other: u16| {
            let mut all = [(1, "client"), (2, "ftp")].map(|(last, name)| Running {
                name: name.into(),
                addresses: vec![[10, 0, 0, last].into()],
                ..Running::default()
            });
            let dialed =
                |own, other| socket(&format!("10.0.0.1:{own}"), &format!("10.0.0.2:{other}"));
            let mut seen = Connections::default();
            // The client is read before the server's listener is known.
            observe(&mut all, 0, &[dialed(33_000, 21), dialed(own, other)], &mut seen);
            observe(&mut all, 1, &[socket("0.0.0.0:21", "")], &mut seen);
            let mut files = propose(&all, &seen).unwrap();
            assert!(files["policy.toml"].contains("[[allow.ftp]]\nfrom = [\"client\"]"));
            files.remove("notes.txt").unwrap_or_default()
        };
        assert_eq!(noted(33_001, 21), "");
        let passive = noted(33_001, 50_000);
        assert!(passive.starts_with("ftp opens") && passive.contains("50000"), "{passive}");
        let active = noted(33_001, 20);
        assert!(active.starts_with("client opens") && active.contains("33001"), "{active}");
    }

    #[test]
    fn calls_and_dependencies_become_rules() {
        let running = |last: u8, project: &str, service: &str, needs: &str| {
            let labels = [("project", project), ("service", service), ("depends_on", needs)];
            let labels = labels.map(|(key, text)| (format!("{COMPOSE}.{key}"), text.to_owned()));
            let addresses = vec![[10, 0, 0, last].into()];
            Running { labels: labels.into(), addresses, ..Running::default() }
        };
        let mut all = [
            running(1, "shop", "db", ""),
            running(2, "shop", "My_App", "db:service_started:false"),
            running(3, "hr", "db", ""),
            Running {
                name: "job".into(),
                addresses: vec![[10, 0, 0, 4].into()],
                ..Running::default()
            },
        ];
        let sockets = [
            socket("0.0.0.0:5432", ""),
            socket("0.0.0.0:80", ""),
            socket("127.0.0.11:3", ""),
            socket("10.0.0.1:5432", "10.0.0.4:40000"),
        ];
        let mut seen = Connections::default();
        observe(&mut all, 0, &sockets, &mut seen);
        let udp = [
            ("0.0.0.0:8125", "0.0.0.0:0"),
            ("0.0.0.0:40000", "0.0.0.0:0"),
            ("10.0.0.1:9", "10.0.0.2:53"),
        ];
        all[0].udp_ports.extend(udp.iter().filter_map(|it| udp_server_port(&socket(it.0, it.1))));
        let files = propose(&all, &seen).unwrap();
        assert_eq!(files["policy.toml"], "[[allow.shop-db]]\nfrom = [\"job\", \"my-app\"]\n");
        assert_eq!(files["job.labels"], "mesh.plaintext=permissive\nmesh.service=job\n");
        let shop: Value = serde_norway::from_str(&files["compose.shop.yaml"]).unwrap();
        let labels = &shop["services"]["db"]["labels"];
        assert_eq!([&labels["mesh.port"], &labels["mesh.ports"]], ["5432", "80"]);
        assert_eq!(labels["mesh.direct_ports"], "8125/udp");
        assert_eq!(shop["services"]["My_App"]["labels"]["mesh.service"], "my-app");
    }
}
