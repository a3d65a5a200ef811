//! Watches the kernel's sockets for traffic of local services that bypasses the mesh: listeners that
//! no file lists, open direct connections, and connections past egress rules.

mod judge;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use judge::{HostSocket, SocketTable};
use mesh_core::api::Condition;
use mesh_core::diagnosis::{EGRESS_BYPASS, PLAINTEXT_UNVERIFIED};
use mesh_core::intercept::{self, Net};
use mesh_core::limits::POLICY_FILE_BYTES_MAX;
use mesh_core::name::ServiceName;
use mesh_core::policy::egress::HostPattern;
use mesh_core::resource::ExternalHost;
use mesh_net::files::read_bounded;
use mesh_net::telemetry::Chain;
use mesh_proxy::attest::{Caller, Callers};
use mesh_proxy::state::config_store::ConfigStore;
use mesh_sys::sock_diag::{Diag, Socket, TcpState};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::registry::Host;

/// The least pause between two looks. It grows on a host with many sockets.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// A look takes at most one part in this many of the time.
const PAUSE_FACTOR: u32 = 200;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the addresses of external hosts are kept.
const LOOKUP_EVERY: Duration = Duration::from_secs(60);
/// The most declared hosts on one port that are looked up.
const HOSTS_MAX: usize = 256;
/// The ports that Linux gives to clients, unless the host says otherwise.
const EPHEMERAL_PORTS: RangeInclusive<u16> = 32_768..=60_999;

/// What the watch reads.
pub(crate) struct BypassWatch {
    pub(crate) host: watch::Receiver<Arc<Host>>,
    pub(crate) callers: Arc<Callers>,
    pub(crate) config: Arc<ConfigStore>,
    /// The path of `intercept.toml`.
    pub(crate) intercept_file: PathBuf,
}

/// By external host, its addresses and when they were looked up.
type Lookups = BTreeMap<String, (Instant, Vec<IpAddr>)>;

impl BypassWatch {
    /// Calls `report` after each look.
    pub(crate) async fn run(self, report: impl Fn(Vec<Condition>)) {
        let (mut seen, mut lookups) = (BTreeSet::new(), Lookups::new());
        loop {
            let host = self.host.borrow().clone();
            let (relayed, started_at) = (self.relayed_hosts(), Instant::now());
            let has_rules = host.instances.values().any(|instance| {
                instance.plaintext.is_some() && instance.network().is_none()
                    || self.config.destinations().is_closed(&instance.service)
            });
            let (callers, file) = (Arc::clone(&self.callers), self.intercept_file.clone());
            let with_connections =
                has_rules || !relayed.is_empty() || self.config.current().host_index().is_some();
            let look = move || list_sockets(&callers, &file, with_connections);
            let listed = match host.instances.is_empty() {
                true => Ok(Ok(SocketTable::default())),
                false => tokio::task::spawn_blocking(look).await,
            };
            let pause = PAUSE_MIN.max(started_at.elapsed() * PAUSE_FACTOR);
            match listed.unwrap_or_else(|error| Err(error.to_string())) {
                Ok(mut table) => {
                    table.keep_lasting(&mut seen);
                    let mut found = table.conditions(&host);
                    let config = self.config.current();
                    let keeps_address =
                        |service: &_| config.service(service).preserves_source_address();
                    found.extend(table.unreachable_listeners(&host, keeps_address));
                    found.extend(self.past_egress_rules(&table, &relayed, &mut lookups).await);
                    report(found);
                }
                Err(error) => {
                    let message = format!("its sockets cannot be listed: {error}");
                    report(vec![Condition::notice(PLAINTEXT_UNVERIFIED, None, message)]);
                }
            }
            sleep(pause.min(LOOKUP_EVERY)).await;
        }
    }

    /// Returns the hosts that this host must reach through a gateway, each with its service.
    fn relayed_hosts(&self) -> Vec<(ServiceName, ExternalHost)> {
        let config = self.config.current();
        let relayed = config.snapshot.routes.values().filter(|routes| routes.gateway().is_some());
        let mut all = Vec::new();
        for routes in relayed {
            let hosts = routes.outside.iter().flat_map(|it| ExternalHost::expand(&it.hosts));
            all.extend(hosts.map(|host| (routes.service.clone(), host)));
        }
        all
    }

    /// Finds the services that have a connection of their own to a host that policy blocks, or to
    /// one of the `relayed` hosts.
    async fn past_egress_rules(
        &self, table: &SocketTable, relayed: &[(ServiceName, ExternalHost)], lookups: &mut Lookups,
    ) -> Vec<Condition> {
        lookups.retain(|_, (at, _)| at.elapsed() < LOOKUP_EVERY);
        let index = self.config.current().host_index().unwrap_or_default();
        let mut found = BTreeMap::new();
        for (caller, to) in table.direct_calls() {
            for (external, host) in relayed.iter().filter(|(_, host)| host.port() == to.port()) {
                if resolves_to(host.name(), to, lookups).await {
                    let what = format!("{} at {to}, past the egress gateway of", host.name());
                    found.entry(external.clone()).or_insert((caller, what));
                }
            }
            let mut hosts = Vec::from_iter(index.names_at_port(to.port()).take(HOSTS_MAX).cloned());
            hosts.extend(to.to_string().parse::<HostPattern>());
            for host in hosts {
                if resolves_to(host.name(), to, lookups).await
                    && let Some(external) = self.config.forbidding_service(caller, &host)
                {
                    let what = format!("{} at {to}, against the policy of", host.name());
                    found.entry(external).or_insert((caller, what));
                }
            }
        }
        let fix = "send its connections to the agent with HTTPS_PROXY or intercept.toml, restart it, and block direct access with your firewall";
        let condition = |(external, (caller, what)): (ServiceName, (&ServiceName, String))| {
            let message = format!("{caller} is connected directly to {what} {external}");
            Condition::warning(EGRESS_BYPASS, Some(external), message, fix.to_owned())
        };
        found.into_iter().map(condition).collect()
    }
}

/// Blocks the thread.
fn list_sockets(
    callers: &Callers, intercept_file: &Path, with_connections: bool,
) -> Result<SocketTable, String> {
    let own_uid = rustix::process::geteuid().as_raw();
    let describe = |all: Vec<Socket>| -> Vec<HostSocket> {
        let canonical = |one: SocketAddr| SocketAddr::new(one.ip().to_canonical(), one.port());
        let describe = |Socket { local, remote, info }| HostSocket {
            local: canonical(local),
            remote: canonical(remote),
            service: match callers.owner_of(&info) {
                Caller::Service(service) if info.uid != own_uid => Some(service),
                _ => None,
            },
            process: info
                .cgroup_id
                .map(|id| (info.uid, id))
                .filter(|_| ![0, own_uid].contains(&info.uid)),
        };
        all.into_iter().map(describe).collect()
    };
    let mut diag = Diag::open().map_err(|error| error.to_string())?;
    let mut list =
        |state| diag.list(state).map(describe).map_err(|error| Chain(&error).to_string());
    let listening = list(TcpState::LISTEN)?;
    let connected = if with_connections { list(TcpState::ESTABLISHED)? } else { Vec::new() };
    let udp = diag.list_udp().map(describe).ok();
    let ephemeral = Some(ephemeral_ports().unwrap_or(EPHEMERAL_PORTS));
    Ok(SocketTable {
        listening,
        connected,
        udp,
        ephemeral,
        except_from: except_from(intercept_file),
    })
}

fn ephemeral_ports() -> Option<RangeInclusive<u16>> {
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    let mut ends = text.split_whitespace().map(str::parse);
    Some(ends.next()?.ok()?..=ends.next()?.ok()?)
}

/// Returns `except_from` of the `intercept.toml` at `file`.
pub(crate) fn except_from(file: &Path) -> Vec<Net> {
    let bytes = read_bounded(file, POLICY_FILE_BYTES_MAX as u64).unwrap_or_default();
    let settings = intercept::parse("intercept.toml", &String::from_utf8_lossy(&bytes));
    settings.map(|settings| settings.except_from).unwrap_or_default()
}

/// Returns whether the host `name`, which may be an address, has the address `to`.
async fn resolves_to(name: &str, to: SocketAddr, lookups: &mut Lookups) -> bool {
    let name = name.trim_matches(['[', ']']);
    if let Ok(address) = name.parse::<IpAddr>() {
        return address == to.ip();
    }
    if !lookups.contains_key(name) {
        let addresses = timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((name, 0))).await;
        let addresses = addresses.into_iter().flatten().flatten().map(|address| address.ip());
        lookups.insert(name.to_owned(), (Instant::now(), addresses.collect()));
    }
    lookups.get(name).is_some_and(|(_, all)| all.contains(&to.ip()))
}
