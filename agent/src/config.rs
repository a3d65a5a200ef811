//! The agent's settings, read from `/etc/mesh/agent.toml` and overridden by flags and
//! `MESH_AGENT_*` variables.
//!
//! Every setting has one entry in `SETTINGS`.

mod model;
mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::thread::available_parallelism;
use std::time::Duration;

use mesh_auth::OutboundProxy;
use mesh_core::intercept;
use mesh_core::limits::OLD_PROCESSES_MAX;
use mesh_core::name::{NodeName, ServiceName, ZoneName};
pub use mesh_net::otlp::Collector;
use mesh_net::settings::{self, Key, Kind, Table};
pub use mesh_net::settings::{SettingProblem, Settings, SettingsError as ConfigError};
pub use mesh_net::telemetry::LogFormat;
use mesh_net::tls::CertificateFiles;
use mesh_net::token::JOIN_TOKEN_FILE;
pub use mesh_proxy::config::LocalCallers;
use mesh_telemetry::access_log;
pub use mesh_telemetry::access_log::SinkConfig;
pub(crate) use model::AgentSettings;
pub(crate) use sources::SourceConfig;

#[doc(hidden)]
pub use crate::compat::config_aliases::*;

/// The default timeout for exporting one batch.
const COLLECTOR_WITHIN: Duration = Duration::from_secs(10);

/// The longest configurable drain of the old process.
const HANDOVER_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// The default of `limits.old_processes`.
const OLD_PROCESSES: usize = 16;

/// Maximum number of worker threads.
const WORKERS_MAX: usize = 64;

/// The agent's configuration, which is fixed for the lifetime of the process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// This node's name.
    pub node: NodeName,
    /// API addresses of control servers, as `host:port`. Never empty.
    pub servers: Vec<String>,
    /// The join token, read once, at the first start.
    pub token_file: Option<PathBuf>,
    /// The directory for keys, certificates and the config cache (mode 0700).
    pub data_dir: PathBuf,
    /// The directory of the host's service definitions.
    pub services_dir: PathBuf,
    /// The address advertised to other agents. `None` uses this host's source address towards the
    /// servers.
    pub address: Option<IpAddr>,
    /// The mTLS listener for traffic from other agents.
    pub inbound: SocketAddr,
    /// The loopback listener that routes by `Host`.
    pub http: Option<SocketAddr>,
    /// The listener on 127.0.0.1 for connections that nftables redirects.
    pub intercept: Option<SocketAddr>,
    /// How to handle redirected connections whose destination is not a mesh service.
    pub intercept_others: InterceptOthers,
    /// The loopback listener for metrics and status.
    pub admin: Option<SocketAddr>,
    /// The Unix socket for the CLI.
    pub socket: Option<PathBuf>,
    /// How to treat local callers that belong to no service.
    pub local_callers: LocalCallers,
    /// The DNS zone of mesh names such as `orders.mesh`. Local callers may also use these names in
    /// `Host`.
    pub dns_zone: String,
    /// The DNS listener for that zone. `None` disables it, along with the listeners on the
    /// services' virtual IPs.
    pub dns: Option<SocketAddr>,
    /// The DNS listener for Consul-style names, which bypass the mesh.
    pub dns_consul: Option<SocketAddr>,
    /// Ports on the services' virtual IPs that the agent leaves to other programs on this host.
    pub dns_left_ports: BTreeSet<u16>,
    /// This host's locality, such as a rack. Services may prefer endpoints in the same zone.
    pub zone: Option<ZoneName>,
    /// The CA certificates used to verify external hosts.
    pub ca_bundle: PathBuf,
    /// The cgroup v2 mount point. `None` detects it.
    pub cgroup_root: Option<PathBuf>,
    /// The number of proxy worker threads (1 to 64).
    pub workers: usize,
    /// Connection and drain limits.
    pub limits: Limits,
    /// The access log sinks.
    pub access_log: Vec<SinkConfig>,
    /// The OTLP collector for traces and for access logs sent to `otlp`. Without one, no traces are
    /// recorded.
    pub otlp: Option<Collector>,
    /// The log filter, such as `info` or `info,mesh_agent=debug`.
    pub log: String,
    /// The log format.
    pub log_format: LogFormat,
}

/// The settings that are not in [`Config`], which cannot gain fields because users construct it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExtendedConfig {
    /// The port advertised to other agents. `None` uses the port of `inbound`.
    pub advertise_port: Option<u16>,
    /// The loopback listener for Consul's HTTP API. `None` disables it.
    pub consul_http: Option<SocketAddr>,
    /// The port of the instance addresses that this API returns. `None` uses 7381.
    pub consul_instance_port: Option<u16>,
    /// Whether names resolve to virtual IPs on a host with containers too.
    pub(crate) has_loopback_names: bool,
    /// The listener of that API for other machines, and its certificate.
    pub(crate) consul_remote: Option<(SocketAddr, Option<CertificateFiles>)>,
    /// The registries that this agent reads, by name.
    pub(crate) sources: BTreeMap<ServiceName, SourceConfig>,
    /// The HTTP proxy for ACME servers and identity providers.
    pub(crate) outbound_proxy: Option<OutboundProxy>,
    /// The program that adds and removes the DNS records of ACME challenges.
    pub(crate) acme_dns_command: Option<PathBuf>,
    /// The socket of the SPIFFE Workload API. `None` disables it.
    pub(crate) workload_socket: Option<PathBuf>,
    /// Whether workers send with plain system calls only.
    pub(crate) avoids_io_uring: bool,
    old_processes: Option<usize>,
}

impl ExtendedConfig {
    /// Returns the port of the instance addresses.
    pub(crate) fn instance_port(&self) -> u16 {
        self.consul_instance_port.unwrap_or(7381)
    }

    /// Returns how many old processes may hold connections after hot restarts.
    pub(crate) fn old_processes_max(&self) -> usize {
        self.old_processes.unwrap_or(OLD_PROCESSES)
    }
}

/// How to handle redirected connections whose destination is not a mesh service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InterceptOthers {
    /// Forward them to their original destination unchanged.
    #[default]
    Pass,
    /// Reject them.
    Refuse,
}

/// Limits for the whole agent, across all workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of open connections, inbound and outbound combined (16 to 1,000,000).
    pub connections: usize,
    /// The drain timeout on shutdown.
    pub drain: Duration,
    /// The drain timeout of the old process after a hot restart. `Duration::MAX` is no limit.
    pub handover: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self { connections: 8_192, drain: Duration::from_secs(5), handover: Duration::MAX }
    }
}

impl Config {
    /// Creates a configuration with the given values and defaults for everything else.
    pub fn new(node: NodeName, servers: Vec<String>, data_dir: PathBuf) -> Self {
        Self {
            node,
            servers,
            token_file: None,
            data_dir,
            services_dir: PathBuf::from("/etc/mesh/services.d"),
            address: None,
            inbound: SocketAddr::from((Ipv6Addr::UNSPECIFIED, 7443)),
            http: Some(SocketAddr::from(([127, 0, 0, 1], 7380))),
            intercept: Some(SocketAddr::from(([127, 0, 0, 1], intercept::PORT))),
            intercept_others: InterceptOthers::default(),
            admin: Some(SocketAddr::from(([127, 0, 0, 1], 7302))),
            socket: Some(PathBuf::from("/run/mesh/agent.sock")),
            local_callers: LocalCallers::default(),
            dns_zone: "mesh".to_owned(),
            dns: Some(SocketAddr::from(([127, 0, 0, 1], 5354))),
            dns_consul: None,
            dns_left_ports: BTreeSet::new(),
            zone: None,
            ca_bundle: system_ca_bundle(),
            cgroup_root: None,
            workers: available_parallelism().map_or(1, usize::from).min(WORKERS_MAX),
            limits: Limits::default(),
            access_log: vec![SinkConfig::usual()],
            otlp: None,
            log: "info".to_owned(),
            log_format: LogFormat::default(),
        }
    }

    /// Builds the configuration from `settings`. `host` is the host's name, which is the default
    /// for `node` if it is a valid node name.
    ///
    /// # Errors
    /// Reports every setting that is invalid, or required and missing.
    pub fn resolve(settings: &Settings, host: &str) -> Result<Self, ConfigError> {
        Self::resolve_extended(settings, host).map(|(config, _)| config)
    }

    /// Like [`Self::resolve`], but also returns the [`ExtendedConfig`].
    ///
    /// # Errors
    /// Same as [`Self::resolve`].
    pub fn resolve_extended(
        settings: &Settings, host: &str,
    ) -> Result<(Self, ExtendedConfig), ConfigError> {
        let mut reader = ConfigReader(settings::Reader::new(settings));
        let config = reader.config(host);
        let extended = reader.extended(config.as_ref().map_or(Path::new(""), |it| &it.ca_bundle));
        reader.0.finish(config.map(|config| (config, extended)))
    }

    /// Parses `text`, the contents of the settings file `name`.
    ///
    /// # Errors
    /// Same as `Settings::parse`.
    pub fn settings(name: &str, text: &str) -> Result<Settings, ConfigError> {
        Settings::parse(&SETTINGS, name, text)
    }

    /// Returns a sample settings file in which every key appears as a commented-out example.
    pub fn sample() -> String {
        SETTINGS.sample()
    }
}

/// Every setting.
pub(crate) static SETTINGS: Table = Table { env: "MESH_AGENT", keys: &KEYS };

const KEYS: [Key; 44] = [
    Key::new("node", Kind::Text, "\"web-7\"", "Name of this node [default: the host's name]"),
    Key::new("servers", Kind::List, "[\"ctl-1:7300\"]", "Control servers, as host:port"),
    Key::new("token_file", Kind::Text, "\"/etc/mesh/join.token\"", "File with the join token"),
    Key::new(
        "data_dir",
        Kind::Text,
        "\"/var/lib/mesh-agent\"",
        "Directory for keys and the config cache",
    ),
    Key::new(
        "services_dir",
        Kind::Text,
        "\"/etc/mesh/services.d\"",
        "Directory of service definitions",
    ),
    Key::new("address", Kind::Text, "\"10.0.0.7\"", "Address advertised to other agents"),
    Key::new(
        "advertise_port",
        Kind::Number,
        "17443",
        "Port advertised to other agents, behind NAT [default: the port of inbound]",
    ),
    Key::new("inbound", Kind::Text, "\"[::]:7443\"", "Listener for mTLS traffic from other agents"),
    Key::new(
        "http",
        Kind::Text,
        "\"127.0.0.1:7380\"",
        "Loopback listener that routes by Host; \"\" is off",
    ),
    Key::new(
        "admin",
        Kind::Text,
        "\"127.0.0.1:7302\"",
        "Loopback listener for status; \"\" is off",
    ),
    Key::new("socket", Kind::Text, "\"/run/mesh/agent.sock\"", "Socket for the CLI; \"\" is off"),
    Key::new(
        "local_callers",
        Kind::Text,
        "\"deny\"",
        "Local callers that belong to no service: deny or node",
    ),
    Key::new("dns_zone", Kind::Text, "\"mesh\"", "DNS zone of the mesh's names"),
    Key::new(
        "dns",
        Kind::Text,
        "\"127.0.0.1:5354\"",
        "DNS listener for the mesh's names; \"\" is off",
    ),
    Key::new(
        "dns_addresses",
        Kind::Text,
        "\"auto\"",
        "What names resolve to: loopback, or auto for aliases on a host with containers",
    ),
    Key::new("dns_consul", Kind::Text, "\"127.0.0.1:8600\"", "DNS listener for Consul-style names"),
    Key::new(
        "dns_left_ports",
        Kind::List,
        "[\"80\"]",
        "Ports on service virtual IPs to leave to other programs",
    ),
    Key::new(
        "workload_socket",
        Kind::Text,
        "\"/run/mesh-workload/api.sock\"",
        "Socket of the SPIFFE Workload API [default: off]",
    ),
    Key::new(
        "consul_http",
        Kind::Text,
        "\"127.0.0.1:8500\"",
        "Loopback listener for Consul's HTTP API [default: off]",
    ),
    Key::new(
        "consul_instance_port",
        Kind::Number,
        "7381",
        "Port of the instance addresses that Consul's HTTP API returns",
    ),
    Key::new(
        "consul_remote.listen",
        Kind::Text,
        "\"0.0.0.0:8501\"",
        "Listener for Consul's HTTP API with tokens, for other machines [default: off]",
    ),
    Key::new(
        "consul_remote.certificate",
        Kind::Text,
        "\"/etc/mesh/consul.pem\"",
        "Certificate chain of that listener, which is plain HTTP without one",
    ),
    Key::new(
        "consul_remote.key",
        Kind::Text,
        "\"/etc/mesh/consul.key\"",
        "Key of that certificate",
    ),
    Key::new("zone", Kind::Text, "\"rack-1\"", "Zone of this host, for locality-aware routing"),
    Key::new(
        "ca_bundle",
        Kind::Text,
        "\"/etc/ssl/certs/ca-certificates.crt\"",
        "CA certificates for verifying external hosts",
    ),
    Key::new(
        "outbound_proxy",
        Kind::Text,
        "\"http://proxy.example.com:3128\"",
        "HTTP proxy for ACME servers and identity providers",
    ),
    Key::new(
        "outbound_proxy_except",
        Kind::List,
        "[\"corp.example.com\"]",
        "Domains and networks that are reached without that proxy",
    ),
    Key::new(
        "acme_dns_command",
        Kind::Text,
        "\"/usr/local/bin/acme-dns\"",
        "Program that adds and removes the DNS records of ACME challenges",
    ),
    Key::new("cgroup_root", Kind::Text, "\"/sys/fs/cgroup\"", "Where cgroup v2 is mounted"),
    Key::new("workers", Kind::Number, "2", "Proxy worker threads [default: one per core]"),
    Key::new("io_uring", Kind::Text, "false", "Whether busy workers use io_uring [default: true]"),
    Key::new(
        "access_log",
        Kind::TextOrTables(&access_log::KEYS),
        "\"failed\"",
        "Requests to log: off, failed or all; the file also accepts one table per sink",
    ),
    Key::new(
        "otlp.url",
        Kind::Text,
        "\"http://127.0.0.1:4318\"",
        "Trace collector (OTLP over HTTP)",
    ),
    Key::new(
        "otlp.headers_file",
        Kind::Text,
        "\"/etc/mesh/otlp.headers\"",
        "File with headers for the collector, such as authorization: Bearer ...",
    ),
    Key::new("otlp.timeout", Kind::Text, "\"10s\"", "Timeout for exporting one batch"),
    Key::new(
        "source",
        Kind::TextOrTables(&sources::KEYS),
        "\"off\"",
        "Registry sources: off, or one table per source in the file",
    ),
    Key::new("log", Kind::Text, "\"info\"", "Log filter"),
    Key::new("log_format", Kind::Text, "\"text\"", "Log format: text or json"),
    Key::new(
        "intercept",
        Kind::Text,
        "\"127.0.0.1:15001\"",
        "First of 32 listeners for redirected connections; \"\" is off",
    ),
    Key::new(
        "intercept_others",
        Kind::Text,
        "\"pass\"",
        "Redirected connections to non-mesh addresses: pass or refuse",
    ),
    Key::new("limits.connections", Kind::Number, "8192", "Maximum open connections"),
    Key::new("limits.drain", Kind::Text, "\"5s\"", "Drain timeout on shutdown"),
    Key::new(
        "limits.handover",
        Kind::Text,
        "\"24h\"",
        "How long an old process keeps its connections after a reload [default: no limit]",
    ),
    Key::new(
        "limits.old_processes",
        Kind::Number,
        "16",
        "Maximum old processes that keep connections after reloads",
    ),
];

struct ConfigReader<'a>(settings::Reader<'a>);

impl ConfigReader<'_> {
    /// Returns `None` if a required setting is missing or invalid.
    fn config(&mut self, host: &str) -> Option<Config> {
        let node = self.0.name_or_host("node", host, "node name");
        let servers = self.servers();
        let data_dir = self.0.path("data_dir").unwrap_or_else(|| "/var/lib/mesh-agent".into());
        let mut config = Config::new(node?, servers?, data_dir);
        // The default is the path that `mesh join` writes.
        config.token_file = self.0.path("token_file").or_else(|| Some(JOIN_TOKEN_FILE.into()));
        config.services_dir = self.0.path("services_dir").unwrap_or(config.services_dir);
        let expected = "an IP address without a port (see advertise_port) such as";
        config.address = self.0.value("address", expected, advertised);
        let bind = "an address and port such as";
        config.inbound = self.0.parsed("inbound", bind).unwrap_or(config.inbound);
        let bind = "a loopback address and port, or \"\" for none, such as";
        config.http = self.0.value("http", bind, loopback).unwrap_or(config.http);
        self.interception(&mut config);
        config.admin = self.0.value("admin", bind, loopback).unwrap_or(config.admin);
        config.socket = match self.0.text("socket") {
            Some("") => None,
            Some(_) => self.0.path("socket"),
            None => config.socket,
        };
        let callers = |text: &str| match text {
            "deny" => Some(LocalCallers::Deny),
            "node" => Some(LocalCallers::Node),
            _ => None,
        };
        config.local_callers = self
            .0
            .value("local_callers", "\"deny\" or \"node\" such as", callers)
            .unwrap_or_default();
        let name = "a DNS name such as";
        config.dns_zone = self.0.value("dns_zone", name, dns_zone).unwrap_or(config.dns_zone);
        let bind = "a loopback address and port, or \"\" for none, such as";
        config.dns = self.0.value("dns", bind, loopback).unwrap_or(config.dns);
        config.dns_consul = self.0.value("dns_consul", bind, loopback).unwrap_or_default();
        let expected_ports = "ports from 1 to 65535 such as";
        config.dns_left_ports =
            self.0.value("dns_left_ports", expected_ports, ports).unwrap_or_default();
        config.zone = self.0.parsed("zone", "the name of a zone such as");
        config.ca_bundle = self.0.path("ca_bundle").unwrap_or(config.ca_bundle);
        config.cgroup_root = self.0.path("cgroup_root");
        let expected_workers = "a number from 1 to 64 such as";
        config.workers = self
            .0
            .value("workers", expected_workers, |t| settings::within(t, 1..=WORKERS_MAX))
            .unwrap_or(config.workers);
        config.limits = self.limits();
        config.otlp = self.collector(&config.ca_bundle);
        config.access_log = access_log::read(&mut self.0, config.otlp.as_ref()).unwrap_or_default();
        config.log = self.0.text("log").unwrap_or("info").to_owned();
        config.log_format =
            self.0.parsed("log_format", "\"text\" or \"json\" such as").unwrap_or_default();
        Some(config)
    }

    fn extended(&mut self, ca_bundle: &Path) -> ExtendedConfig {
        let expected = "a port from 1 to 65535 such as";
        ExtendedConfig {
            sources: sources::read(&mut self.0, ca_bundle),
            consul_remote: self.consul_remote(),
            has_loopback_names: (self.0)
                .value("dns_addresses", "\"auto\" or \"loopback\" such as", |text| {
                    matches!(text, "auto" | "loopback").then_some(text == "loopback")
                })
                .unwrap_or_default(),
            avoids_io_uring: self.0.parsed("io_uring", "true or false such as") == Some(false),
            outbound_proxy: OutboundProxy::read(&mut self.0),
            workload_socket: match self.0.text("workload_socket") {
                Some("") => None,
                _ => self.0.path("workload_socket"),
            },
            acme_dns_command: self.0.path("acme_dns_command"),
            consul_http: self
                .0
                .value(
                    "consul_http",
                    "a loopback address and port, or \"\" for none, such as",
                    loopback,
                )
                .flatten(),
            old_processes: self.0.value(
                "limits.old_processes",
                &format!("a number from 1 to {OLD_PROCESSES_MAX} such as"),
                |text| settings::within(text, 1..=OLD_PROCESSES_MAX),
            ),
            consul_instance_port: self.0.value("consul_instance_port", expected, port),
            advertise_port: self.0.value("advertise_port", expected, port),
        }
    }

    fn consul_remote(&mut self) -> Option<(SocketAddr, Option<CertificateFiles>)> {
        let [listen, chain, key] =
            ["consul_remote.listen", "consul_remote.certificate", "consul_remote.key"];
        let needs = [(listen, "consul_http"), (chain, listen), (chain, key), (key, chain)];
        for (given, needed) in needs {
            if self.0.text(given).is_some() && self.0.text(needed).is_none_or(str::is_empty) {
                return self.0.refuse(given, format!("{given} needs {needed}"));
            }
        }
        let files = self.0.path(chain).zip(self.0.path(key));
        let files = files.map(|(chain, key)| CertificateFiles::new(chain, key, &[b"http/1.1"]));
        Some((self.0.parsed(listen, "an address and port such as")?, files))
    }

    fn servers(&mut self) -> Option<Vec<String>> {
        let Some(text) = self.0.text("servers") else {
            let message =
                "servers is not set; run \"mesh join\", or set it as in servers = [\"ctl-1:7300\"]";
            self.0.missing(message.to_owned());
            return None;
        };
        let all: Vec<String> = text.split(',').map(|s| s.trim().to_owned()).collect();
        match all.iter().find(|server| !settings::is_host_port(server)) {
            None => Some(all),
            Some(bad) => {
                let message =
                    format!("server is {bad:?}, expected host:port such as \"ctl-1:7300\"");
                self.0.refuse("servers", message)
            }
        }
    }

    fn collector(&mut self, ca_bundle: &Path) -> Option<Collector> {
        let url = |text: &str| Collector::is_url(text).then(|| text.to_owned());
        let url = self.0.value("otlp.url", "an http or https URL such as", url);
        let headers = self.0.path("otlp.headers_file");
        let expected = "a duration from \"100ms\" to \"60s\" such as";
        let range = Duration::from_millis(100)..=Duration::from_secs(60);
        let parse_timeout = |text: &str| settings::duration(text, range.clone());
        let timeout =
            self.0.value("otlp.timeout", expected, parse_timeout).unwrap_or(COLLECTOR_WITHIN);
        Some(Collector { url: url?, headers, ca_bundle: ca_bundle.to_owned(), timeout })
    }

    fn interception(&mut self, config: &mut Config) {
        let bind = "127.0.0.1 and a port, or \"\" for none, such as";
        config.intercept =
            self.0.value("intercept", bind, parse_intercept_address).unwrap_or(config.intercept);
        let others = |text: &str| match text {
            "pass" => Some(InterceptOthers::Pass),
            "refuse" => Some(InterceptOthers::Refuse),
            _ => None,
        };
        let expected = "\"pass\" or \"refuse\" such as";
        config.intercept_others =
            self.0.value("intercept_others", expected, others).unwrap_or_default();
    }

    fn limits(&mut self) -> Limits {
        let defaults = Limits::default();
        let expected_count = "a number from 16 to 1000000 such as";
        let connections = self
            .0
            .value("limits.connections", expected_count, |t| settings::within(t, 16..=1_000_000));
        let expected_duration = "a duration from \"0s\" to \"300s\" such as";
        let drain = self.0.value("limits.drain", expected_duration, seconds);
        let expected_duration = "a duration from \"0s\" to \"8760h\" such as";
        let parse_handover = |text: &str| settings::duration(text, Duration::ZERO..=HANDOVER_MAX);
        let handover = self.0.value("limits.handover", expected_duration, parse_handover);
        Limits {
            connections: connections.unwrap_or(defaults.connections),
            drain: drain.unwrap_or(defaults.drain),
            handover: handover.unwrap_or(defaults.handover),
        }
    }
}

/// Returns the system CA bundle: Debian's path, or RHEL's if only that one exists.
pub fn system_ca_bundle() -> PathBuf {
    let debian = Path::new("/etc/ssl/certs/ca-certificates.crt");
    let rhel = Path::new("/etc/pki/tls/certs/ca-bundle.crt");
    if !debian.exists() && rhel.exists() { rhel.into() } else { debian.into() }
}

fn advertised(text: &str) -> Option<IpAddr> {
    let ip = text.parse::<IpAddr>().ok()?.to_canonical();
    (!ip.is_unspecified() && !ip.is_multicast()).then_some(ip)
}

fn loopback(text: &str) -> Option<Option<SocketAddr>> {
    if text.is_empty() {
        return Some(None);
    }
    let address: SocketAddr = text.parse().ok()?;
    address.ip().is_loopback().then_some(Some(address))
}

/// Parses the `intercept` address. Redirected IPv4 connections only arrive on 127.0.0.1, and the
/// port must leave room for the following ones.
fn parse_intercept_address(text: &str) -> Option<Option<SocketAddr>> {
    let fits = |address: SocketAddr| {
        address.ip() == Ipv4Addr::LOCALHOST && intercept::ports_from(address.port()).is_some()
    };
    let found = loopback(text)?;
    found.is_none_or(fits).then_some(found)
}

fn ports(text: &str) -> Option<BTreeSet<u16>> {
    text.split(',').map(port).collect()
}

fn port(text: &str) -> Option<u16> {
    text.trim().parse::<u16>().ok().filter(|port| *port != 0)
}

fn dns_zone(text: &str) -> Option<String> {
    let label = |label: &str| label.parse::<NodeName>().is_ok();
    (text.len() <= 200 && text.split('.').all(label)).then(|| text.to_owned())
}

fn seconds(text: &str) -> Option<Duration> {
    settings::duration(text, Duration::ZERO..=Duration::from_secs(300))
}

#[cfg(test)]
mod tests;
