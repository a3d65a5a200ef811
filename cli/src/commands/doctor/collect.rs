//! Collects the facts for `mesh doctor`. Changes nothing, and every probe has a short timeout.

pub(super) mod host;
pub(super) mod names;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use mesh_agent::config::Config as AgentConfig;
use mesh_core::api::ProxyView;
use mesh_core::limits::POLICY_FILE_BYTES_MAX;
use mesh_core::name::NodeName;
use mesh_core::unit::UnitPath;
use mesh_net::clock::now;
use mesh_net::files::read_bounded;
use mesh_net::telemetry::Chain;
use mesh_proxy::attest::Callers;
use meshd::args::Action;
use meshd::config::Config as ServerConfig;
use rustix::fs::{CWD, Mode, OFlags, openat, statvfs};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::facts::{
    AgentFacts, AgentProbe, ClusterFacts, DiskFacts, Observed, PortFacts, ServerFacts,
};
use crate::agent_socket::{self, AgentRequest};
use crate::commands::status;
use crate::commands::status::problems::{Problem, quorum_problems};
use crate::commands::status::render::MeshHealth;
use crate::context::Context;
use crate::error::{CliError, Exit};
use crate::util::files::{read_config_or_empty, sets_nothing};
use crate::util::host_name::raw_host_name;

/// The number of writes that are timed.
const SYNC_SAMPLES: usize = 15;
/// Timeout for a connection or a direct DNS query. `RESOLVE` applies to the system resolver.
const CONNECT: Duration = Duration::from_secs(2);
/// Maximum number of remote agents probed.
const AGENTS_TRIED: usize = 32;

/// Reads the agent's configuration the way the agent does. Returns `None` if there is none, or only
/// the packaged default.
pub(super) fn agent_config(path: &Path) -> Option<Observed<AgentConfig>> {
    let args = config_args("mesh-agent", path).filter(|_| !is_as_packaged(path))?;
    let read = mesh_agent::args::read_extended(args, &raw_host_name()).map(|(config, _)| config);
    Some(read.map_err(|error| Chain(&error).to_string()))
}

/// Reads the server's configuration the way the server does. Returns `None` if this host has no
/// configuration or no server.
pub(super) fn server_config(path: &Path) -> Option<Observed<ServerConfig>> {
    let args = config_args("meshd", path)?;
    let is_empty = |dir: &Path| match std::fs::read_dir(dir) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    Some(match meshd::args::read_with_options(args, &raw_host_name()).map(|(action, _)| action) {
        Ok(Action::Run(config)) if is_as_packaged(path) && is_empty(&config.data_dir) => {
            return None;
        }
        Ok(Action::Run(config)) => Ok(config),
        // These arguments cannot select any other action.
        Ok(Action::Init(_) | Action::Join(_)) => Err("unexpected init or join action".to_owned()),
        Err(error) => Err(Chain(&error).to_string()),
    })
}

fn is_as_packaged(settings: &Path) -> bool {
    read_config_or_empty(settings).is_ok_and(|text| sets_nothing(&text))
}

/// Returns the command line that makes `daemon` read `path`, or `None` if the file does not exist.
fn config_args(daemon: &str, path: &Path) -> Option<[OsString; 3]> {
    let is_absent = |error: io::Error| error.kind() == io::ErrorKind::NotFound;
    let absent = std::fs::metadata(path).is_err_and(is_absent);
    (!absent).then(|| [daemon.into(), "--config".into(), path.into()])
}

/// Collects facts about the local agent.
pub(super) async fn agent(config: &AgentConfig) -> AgentFacts {
    let (probe, open_files) = probe_agent(config).await;
    let host_files = match &probe {
        AgentProbe::NoResponse => host_files(&config.services_dir),
        // A running agent reports these problems itself, if its status is accessible.
        AgentProbe::Status(_) | AgentProbe::Inaccessible(_) => Vec::new(),
    };
    let listeners =
        [("inbound", Some(config.inbound)), ("http", config.http), ("admin", config.admin)];
    let listeners = listeners.into_iter().filter_map(|(key, addr)| Some((key, addr?)));
    AgentFacts {
        socket: config.socket.as_deref().unwrap_or(Path::new("(off)")).display().to_string(),
        probe,
        open_files,
        max_connections: config.limits.connections,
        ports: ports(listeners).await,
        servers: join_all(config.servers.iter().map(|server| probe_server(server))).await,
        upstream_agents: probe_other_agents(config).await,
        host_file_errors: host_files,
        idle_units: idle_units(config),
        pool_faults: super::pools::faults(&config.services_dir).await,
        disk: disk(&config.data_dir, false).await,
    }
}

/// Connects to the agents of this host's upstream services, and has the local agent send full-size
/// packets over a link to each. No other check detects a firewall or a wrong MTU between hosts.
async fn probe_other_agents(config: &AgentConfig) -> Vec<(String, Observed<()>)> {
    let Some(socket) = config.socket.as_deref() else { return Vec::new() };
    let view: Result<ProxyView, _> = agent_socket::query_agent(socket, &AgentRequest::Proxy).await;
    let endpoints = view.map(|view| view.endpoints).unwrap_or_default().into_iter();
    let remote = endpoints
        .map(|seen| seen.endpoint)
        .filter(|endpoint| endpoint.node != config.node && endpoint.state.usable());
    let agents: BTreeMap<_, _> = remote.map(|endpoint| (endpoint.node, endpoint.address)).collect();
    let tested = agent_socket::query_agent(socket, &AgentRequest::TestLinks).await;
    let errors: Observed<BTreeMap<NodeName, String>> = tested.map_err(|error| {
        format!("TCP connects, but this host's agent cannot test the link: {error}")
    });
    let probe = async |(node, addr)| {
        let link = errors.clone().and_then(|errors| errors.get(&node).cloned().map_or(Ok(()), Err));
        (format!("{node} at {addr}"), connect(addr).await.and(link))
    };
    join_all(agents.into_iter().take(AGENTS_TRIED).map(probe)).await
}

async fn probe_agent(config: &AgentConfig) -> (AgentProbe, Observed<u64>) {
    let Some(socket) = config.socket.as_deref() else {
        let error = "the agent's socket is disabled (`socket` in agent.toml)".to_owned();
        return (AgentProbe::Inaccessible(error.clone()), Err(error));
    };
    match agent_socket::query_agent(socket, &AgentRequest::Status).await {
        Ok(status) => {
            let pid = agent_socket::pid(socket).await;
            (AgentProbe::Status(Box::new(status)), pid.and_then(open_files))
        }
        Err(error) if error.exit() == Exit::Unavailable => {
            (AgentProbe::NoResponse, Err(error.to_string()))
        }
        Err(error) => (AgentProbe::Inaccessible(error.to_string()), Err(error.to_string())),
    }
}

/// Returns the open file limit of process `pid` (proc_pid_limits(5)).
fn open_files(pid: i32) -> Observed<u64> {
    let path = format!("/proc/{pid}/limits");
    let table =
        std::fs::read_to_string(&path).map_err(|error| format!("cannot read {path}: {error}"))?;
    let line = table.lines().find_map(|line| line.strip_prefix("Max open files"));
    match line.and_then(|line| line.split_whitespace().next()) {
        Some("unlimited") => Ok(u64::MAX),
        Some(soft) => soft.parse().map_err(|_| format!("unexpected value in {path}: {soft:?}")),
        None => Err(format!("{path} has no open file limit")),
    }
}

/// Returns the problems in the host files in `dir`.
fn host_files(dir: &Path) -> Vec<String> {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) => return vec![format!("cannot list {}: {error}", dir.display())],
    };
    let mut paths: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|end| end == "toml"));
    paths.sort();
    let check = |path: &std::path::PathBuf| match read_bounded(path, POLICY_FILE_BYTES_MAX as u64) {
        Ok(bytes) => mesh_core::hostfile::parse_bytes(&path.display().to_string(), &bytes)
            .err()
            .unwrap_or_default()
            .iter()
            .map(ToString::to_string)
            .collect(),
        Err(error) => vec![Chain(&error).to_string()],
    };
    paths.iter().flat_map(check).collect()
}

/// Returns the instances whose systemd unit is not running, each with the unit's name. Empty if
/// that cannot be determined.
fn idle_units(config: &AgentConfig) -> Vec<(String, String)> {
    let Ok(callers) = Callers::new(config.cgroup_root.clone(), Vec::new()) else {
        return Vec::new();
    };
    let Some(root) = callers.cgroup_root() else { return Vec::new() };
    let files = std::fs::read_dir(&config.services_dir).into_iter().flatten().flatten();
    let files =
        files.map(|entry| entry.path()).filter(|path| path.extension() == Some("toml".as_ref()));
    let texts = files.filter_map(|path| read_bounded(&path, POLICY_FILE_BYTES_MAX as u64).ok());
    let instances =
        texts.flat_map(|bytes| mesh_core::hostfile::parse_bytes("", &bytes).unwrap_or_default());
    // A job without a port is expected to be idle between runs, and so is a pool's slot.
    let instances = instances.filter(|instance| !instance.is_client_only() && !instance.is_slot());
    let units = instances.filter_map(|instance| Some((instance.id.to_string(), instance.unit?)));
    units.filter(|(_, unit)| !unit_has_processes(root, unit)).collect()
}

/// Returns whether `unit` has any processes (cgroups(7)).
fn unit_has_processes(root: &Path, unit: &str) -> bool {
    let Ok(path) = unit.parse::<UnitPath>() else { return false };
    let events = root.join(path.as_str().trim_start_matches('/')).join("cgroup.events");
    let contents = std::fs::read_to_string(events).unwrap_or_default();
    contents.lines().any(|line| line == "populated 1")
}

/// Collects facts about the local server.
pub(super) async fn server(config: &ServerConfig) -> ServerFacts {
    let listeners = [("api", config.api), ("raft", config.raft)];
    ServerFacts { ports: ports(listeners).await, disk: disk(&config.data_dir, true).await }
}

async fn ports(listeners: impl IntoIterator<Item = (&'static str, SocketAddr)>) -> Vec<PortFacts> {
    let ports = listeners.into_iter().map(async |(key, address)| {
        let listening = connect(local_address(address)).await.is_ok();
        PortFacts { key, address, listening }
    });
    join_all(ports).await
}

/// Returns the address at which a listener is reached from its own host.
fn local_address(listener: SocketAddr) -> SocketAddr {
    // A wildcard listener always accepts IPv4, whereas `::1` may not exist.
    let ip = match listener.ip() {
        ip if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        ip => ip,
    };
    SocketAddr::new(ip, listener.port())
}

/// Checks whether a server's API accepts connections from this host.
async fn probe_server(server: &str) -> (String, Observed<()>) {
    (server.to_owned(), connect(server).await)
}

/// Opens a connection and closes it again.
async fn connect(to: impl tokio::net::ToSocketAddrs) -> Observed<()> {
    match timeout(CONNECT, TcpStream::connect(to)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(reason)) => Err(reason.to_string()),
        Err(_) => Err(format!("no response within {CONNECT:?}")),
    }
}

/// Collects facts about the disk that holds `dir`. Measures write latency if `measure_sync` is set.
async fn disk(dir: &Path, measure_sync: bool) -> DiskFacts {
    let dir = dir.to_owned();
    let describe = |error: io::Error| match error.kind() {
        io::ErrorKind::PermissionDenied => "run as root to inspect the data directory".to_owned(),
        _ => error.to_string(),
    };
    let task = tokio::task::spawn_blocking(move || {
        let free = statvfs(&dir).map(|found| found.f_bavail.saturating_mul(found.f_frsize));
        let sync = if measure_sync { sync_time(&dir) } else { Ok(Duration::ZERO) };
        let free = free.map_err(|error| describe(error.into()));
        DiskFacts { free, sync: sync.map_err(describe), dir }
    });
    task.await.unwrap_or_else(|error| DiskFacts {
        dir: Path::new("").to_owned(),
        free: Err(error.to_string()),
        sync: Err(error.to_string()),
    })
}

/// Returns the median time to write and sync a small block. Uses an unnamed temporary file, so
/// nothing is left behind.
fn sync_time(dir: &Path) -> io::Result<Duration> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let mut file = File::from(openat(CWD, dir, flags, Mode::RUSR | Mode::WUSR)?);
    let mut samples = Vec::with_capacity(SYNC_SAMPLES);
    for _ in 0..SYNC_SAMPLES {
        let started_at = Instant::now();
        file.write_all(&[0; 4096])?;
        file.sync_data()?;
        samples.push(started_at.elapsed());
    }
    samples.sort();
    Ok(samples.get(SYNC_SAMPLES / 2).copied().unwrap_or_default())
}

/// Collects the cluster's state from the servers, which requires credentials.
pub(super) async fn cluster(context: &Context) -> Observed<ClusterFacts> {
    match status::run::health(context).await {
        Ok(health) => Ok(summary(health)),
        Err(CliError::Usage(error)) => {
            let first = error.lines().next().unwrap_or_default();
            Err(format!("{first}: run this where `mesh status` works, or pass --token-file"))
        }
        Err(error) => Ok(ClusterFacts {
            quorum: Vec::new(),
            problems: vec![Problem::new(error.to_string(), NO_STATUS_FIX)],
            servers: 0,
            versions: Vec::new(),
            server_versions: Vec::new(),
            clock_skew_ms: None,
        }),
    }
}

fn summary(health: MeshHealth) -> ClusterFacts {
    let mut versions: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, status) in health
        .servers
        .iter()
        .filter_map(|server| Some((&server.info.name, server.status.as_ref()?)))
    {
        versions.entry(status.version.clone()).or_default().push(name.to_string());
    }
    let server_versions = versions.keys().cloned().collect();
    let connected = || health.agents.iter().filter(|agent| agent.connected);
    for agent in connected() {
        versions.entry(agent.version.clone()).or_default().push(agent.node.to_string());
    }
    // The latest heartbeat is at most a few seconds old.
    let newest = connected().map(|agent| agent.seen.0).max();
    let ahead = |seen: u64| i64::try_from(now().0).ok()?.checked_sub(i64::try_from(seen).ok()?);
    let quorum = quorum_problems(&health.status, &health.servers);
    let mut problems = health.problems;
    problems.retain(|problem| !quorum.contains(problem));
    ClusterFacts {
        quorum,
        problems,
        servers: health.servers.len(),
        versions: versions.into_iter().collect(),
        server_versions,
        clock_skew_ms: newest.and_then(ahead),
    }
}

/// The suggested fix when the cluster's status cannot be fetched.
const NO_STATUS_FIX: &str = "check that the servers are running (`systemctl status meshd` there) and that your token is valid";

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn missing_config_is_distinguished_from_invalid_config() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.toml");
        assert!(agent_config(&path).is_none());
        std::fs::write(&path, AgentConfig::sample()).unwrap();
        assert!(agent_config(&path).is_none());
        std::fs::write(&path, "servrs = [\"a:1\"]\n").unwrap();
        let reason = agent_config(&path).unwrap().unwrap_err();
        assert!(reason.contains("agent.toml:1:1") && reason.contains("servrs"), "{reason}");
        std::fs::write(&path, "servers = [\"a:1\"]\nnode = \"web-7\"\n").unwrap();
        assert_eq!(agent_config(&path).unwrap().unwrap().node.as_str(), "web-7");
        let path = dir.path().join("meshd.toml");
        assert!(server_config(&path).is_none());
        std::fs::write(&path, "name = \"ctl-1\"\n").unwrap();
        assert_eq!(server_config(&path).unwrap().unwrap().name.as_str(), "ctl-1");
    }

    #[tokio::test]
    async fn real_disks_and_ports_are_probed() {
        let dir = tempfile::tempdir().unwrap();
        let seen = disk(dir.path(), true).await;
        assert!(seen.free.unwrap() > 0);
        println!("a write takes {:?}", seen.sync);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "no file is left behind");
        assert!(disk("/nowhere".as_ref(), true).await.free.is_err());
        let open = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
        let port = open.local_addr().unwrap().port();
        let looked = ports([("api", open.local_addr().unwrap())]).await;
        assert_eq!(looked[0].address, ([0, 0, 0, 0], port).into());
        assert!(looked[0].listening);
        drop(open);
        assert!(!ports([("api", looked[0].address)]).await[0].listening);
    }

    #[test]
    fn open_file_limit_of_this_process_is_read() {
        let own = i32::try_from(std::process::id()).unwrap();
        assert!(open_files(own).unwrap() >= 16);
        assert!(open_files(-1).is_err());
    }

    #[test]
    fn units_without_processes_are_found() {
        let root = tempfile::tempdir().unwrap();
        let cgroup = root.path().join("system.slice/web.service");
        std::fs::create_dir_all(&cgroup).unwrap();
        std::fs::write(cgroup.join("cgroup.events"), "populated 1\nfrozen 0\n").unwrap();
        assert!(unit_has_processes(root.path(), "web.service"));
        assert!(
            !unit_has_processes(root.path(), "wbe.service")
                && !unit_has_processes(root.path(), "no unit")
        );
    }

    #[test]
    fn host_file_errors_include_their_location() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a.toml"), "[instance.a]\nport = 1\n").unwrap();
        std::fs::write(dir.path().join("b.md"), "x").unwrap();
        let wrong = host_files(dir.path());
        assert!(wrong.len() == 1 && wrong[0].contains("a.toml:1:"), "{wrong:?}");
    }
}
