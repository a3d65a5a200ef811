//! The server's settings: `/etc/mesh/meshd.toml`, overridden by flags and `MESHD_*` variables.
//!
//! Every setting is one entry in `SETTINGS`.

mod dashboard;
mod kek;
mod options;
mod read;

use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

pub use dashboard::DashboardConfig;
pub use kek::{load_kek, load_passphrase};
use mesh_core::command::FEATURE_LEVEL;
use mesh_core::name::ServerName;
use mesh_net::settings::{Key, Kind, Table};
pub use mesh_net::settings::{SettingProblem, Settings, SettingsError as ConfigError};
use mesh_net::telemetry::LogFormat;
use mesh_raft::Timing;
pub use options::ServerOptions;

use crate::ca::LEAF_LIFETIME;
#[doc(hidden)]
pub use crate::compat::config_aliases::*;

/// The server configuration, fixed for the lifetime of the process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// This server's name.
    pub name: ServerName,
    /// The directory for the log, checkpoints and keys (mode 0700).
    pub data_dir: PathBuf,
    /// The listen address of the API.
    pub api: SocketAddr,
    /// The API address advertised to agents and operators, as `host:port`.
    pub api_address: String,
    /// The listen address of the Raft port.
    pub raft: SocketAddr,
    /// The Raft address advertised to other servers, as `host:port`.
    pub raft_address: String,
    /// The source of the key-encryption key.
    pub kek: KekSource,
    /// The source of the passphrase that seals the key-encryption key, or `None` if it is not
    /// sealed.
    pub kek_passphrase: Option<KekSource>,
    /// The Raft timing profile, which depends on the latency between servers.
    pub profile: Timing,
    /// The highest feature level that this server announces, from 1 to that of its release. The
    /// mesh cannot rise above it.
    pub feature_level: u32,
    /// Log entries between two checkpoints (100 to 10,000,000).
    pub checkpoint_every: u64,
    /// Bytes of log entries between two checkpoints (1 MiB to 1 GiB).
    pub checkpoint_bytes: usize,
    /// The interval between agent heartbeats.
    pub heartbeat: Duration,
    /// How long a node's lease lasts without a heartbeat. At least twice `heartbeat`.
    pub lease: Duration,
    /// The lifetime of agent and service certificates (20 s to 24 h).
    pub leaf_ttl: Duration,
    /// How long a node may be unreachable before its instances are deregistered (25 h to 90 d).
    /// `None` means never.
    pub forget_after: Option<Duration>,
    /// The scheduled backup settings, or `None` if no backup directory is set.
    pub backups: Option<Backups>,
    /// The autopilot settings, which apply while this server is leader.
    pub autopilot: Autopilot,
    /// Resource limits.
    pub limits: Limits,
    /// The log filter, such as `info` or `info,meshd=debug`.
    pub log: String,
    /// The log format.
    pub log_format: LogFormat,
}

/// The source of the key-encryption key, or of the passphrase that seals it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KekSource {
    /// A file outside the data directory.
    File(PathBuf),
    /// The systemd credential `kek` or `kek-passphrase` (`LoadCredential=` or
    /// `LoadCredentialEncrypted=`).
    Credential,
}

/// The settings for scheduled backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backups {
    /// The backup directory (mode 0700).
    pub folder: PathBuf,
    /// The interval between backups (10 s to 90 d).
    pub every: Duration,
    /// The number of backups to retain (1 to 10,000).
    pub keep: usize,
}

/// The settings for the leader's autopilot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Autopilot {
    /// How long a server may be unreachable before it is removed (10 s to 90 d). `None` means
    /// never.
    pub dead_after: Option<Duration>,
    /// How long a new server must be healthy before it becomes a voter (0 s to 10 min).
    pub stable_after: Duration,
    /// A dead server is not removed if that would leave fewer voters than this (1 to 9).
    pub voters_min: usize,
}

impl Default for Autopilot {
    fn default() -> Self {
        let (dead_after, stable_after) = (Duration::from_secs(72 * 3600), Duration::from_secs(10));
        Self { dead_after: Some(dead_after), stable_after, voters_min: 3 }
    }
}

/// The resource limits of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of open API connections (16 to 1,000,000).
    pub connections: usize,
    /// The maximum number of waiting blocking queries (1 to 1,000,000).
    pub watches: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { connections: 16_384, watches: 4_096 }
    }
}

impl Config {
    /// Creates a configuration with the given name and data directory, and defaults for the rest.
    /// `host` is the advertised hostname.
    pub fn new(name: ServerName, data_dir: PathBuf, host: &str) -> Self {
        Self {
            name,
            data_dir,
            api: SocketAddr::from((Ipv6Addr::UNSPECIFIED, API_PORT)),
            api_address: format!("{host}:{API_PORT}"),
            raft: SocketAddr::from((Ipv6Addr::UNSPECIFIED, RAFT_PORT)),
            raft_address: format!("{host}:{RAFT_PORT}"),
            kek: KekSource::File(PathBuf::from("/etc/mesh/kek")),
            kek_passphrase: None,
            profile: Timing::default(),
            feature_level: FEATURE_LEVEL,
            checkpoint_every: 50_000,
            checkpoint_bytes: 32 << 20,
            heartbeat: Duration::from_secs(3),
            lease: Duration::from_secs(10),
            leaf_ttl: LEAF_LIFETIME,
            forget_after: Some(Duration::from_secs(72 * 3600)),
            backups: None,
            autopilot: Autopilot::default(),
            limits: Limits::default(),
            log: LOG.to_owned(),
            log_format: LogFormat::default(),
        }
    }

    /// Builds the configuration from `settings`. `host` is the hostname, which is used for
    /// defaults.
    ///
    /// # Errors
    /// All settings that are invalid, or missing and without a default.
    pub fn resolve(settings: &Settings, host: &str) -> Result<Self, ConfigError> {
        read::config(settings, host)
    }

    /// Parses `text`, the content of the settings file `name`.
    ///
    /// # Errors
    /// The errors of `Settings::parse`.
    pub fn settings(name: &str, text: &str) -> Result<Settings, ConfigError> {
        Settings::parse(&SETTINGS, name, text)
    }

    /// Returns a sample settings file in which every key is commented out with an example value.
    pub fn sample() -> String {
        SETTINGS.sample()
    }
}

/// The table of all settings.
pub(crate) static SETTINGS: Table = Table { env: "MESHD", keys: &KEYS };

const KEYS: [Key; 36] = [
    Key::new("name", Kind::Text, "\"ctl-1\"", "Name of this server [default: the host's name]"),
    Key::new("data_dir", Kind::Text, "\"/var/lib/meshd\"", "Directory for the log, state and keys"),
    Key::new("api", Kind::Text, "\"[::]:7300\"", "Listen address of the API"),
    Key::new(
        "api_address",
        Kind::Text,
        "\"ctl-1:7300\"",
        "API address advertised to agents and operators",
    ),
    Key::new("raft", Kind::Text, "\"[::]:7301\"", "Listen address for the other servers (Raft)"),
    Key::new(
        "raft_address",
        Kind::Text,
        "\"ctl-1:7301\"",
        "Raft address advertised to the other servers",
    ),
    Key::new(
        "kek_file",
        Kind::Text,
        "\"/etc/mesh/kek\"",
        "File with the key-encryption key, or \"credential\" for a systemd credential",
    ),
    Key::new(
        "kek_passphrase_file",
        Kind::Text,
        "\"credential\"",
        "File with the passphrase that seals the key-encryption key, or \"credential\" [default: the key is not sealed]",
    ),
    Key::new(
        "profile",
        Kind::Text,
        "\"lan\"",
        "Raft timing profile for the latency between servers: lan or wan",
    ),
    Key::new(
        "feature_level",
        Kind::Number,
        "3",
        "Highest feature level to announce [default: that of this release]",
    ),
    Key::new("checkpoint_every", Kind::Number, "50000", "Log entries between two checkpoints"),
    Key::new(
        "checkpoint_bytes",
        Kind::Number,
        "33554432",
        "Bytes of log entries between two checkpoints",
    ),
    Key::new("heartbeat", Kind::Text, "\"3s\"", "Interval between agent heartbeats"),
    Key::new(
        "lease",
        Kind::Text,
        "\"10s\"",
        "Time without a heartbeat after which a node is marked gone",
    ),
    Key::new("leaf_ttl", Kind::Text, "\"24h\"", "Lifetime of agent and service certificates"),
    Key::new(
        "forget_after",
        Kind::Text,
        "\"72h\"",
        "Time after which the instances of an unreachable node are deregistered, or off",
    ),
    Key::new(
        "ca_bundle",
        Kind::Text,
        "\"/etc/ssl/certs/ca-certificates.crt\"",
        "PEM file with the CAs of identity providers [default: those of the system]",
    ),
    Key::new(
        "outbound_proxy",
        Kind::Text,
        "\"http://proxy.example.com:3128\"",
        "HTTP proxy for identity providers",
    ),
    Key::new(
        "outbound_proxy_except",
        Kind::List,
        "[\"corp.example.com\"]",
        "Domains and networks that are reached without that proxy",
    ),
    Key::new(
        "ca.upstream.command",
        Kind::List,
        "[\"/usr/lib/mesh/sign-with-vault\", \"pki\", \"168h\"]",
        "Program that has your CA sign a request for the mesh [default: no upstream CA]",
    ),
    Key::new(
        "ca.upstream.root",
        Kind::Text,
        "\"/etc/mesh/corp-root.pem\"",
        "Root certificates that each new chain must verify against [default: the last printed issuer]",
    ),
    Key::new(
        "backup.folder",
        Kind::Text,
        "\"/var/lib/meshd-backups\"",
        "Directory for scheduled backups [default: no backups]",
    ),
    Key::new("backup.every", Kind::Text, "\"24h\"", "Interval between backups"),
    Key::new("backup.keep", Kind::Number, "7", "Number of backups to retain"),
    Key::new(
        "autopilot.dead_after",
        Kind::Text,
        "\"72h\"",
        "Time after which an unreachable server is removed, or off",
    ),
    Key::new(
        "autopilot.stable_after",
        Kind::Text,
        "\"10s\"",
        "Time that a new server must be healthy before it becomes a voter",
    ),
    Key::new(
        "autopilot.voters_min",
        Kind::Number,
        "3",
        "Minimum number of voters to keep when removing dead servers",
    ),
    Key::new("log", Kind::Text, "\"info\"", "Log filter"),
    Key::new("log_format", Kind::Text, "\"text\"", "Log format: text or json"),
    Key::new("limits.connections", Kind::Number, "16384", "Maximum number of open API connections"),
    Key::new("limits.watches", Kind::Number, "4096", "Maximum number of waiting blocking queries"),
    Key::new(
        "ui.listen",
        Kind::Text,
        "\"[::]:7310\"",
        "Listen address of the dashboard [default: no dashboard]",
    ),
    Key::new(
        "ui.certificate",
        Kind::Text,
        "\"/etc/mesh/ui.pem\"",
        "PEM certificate chain of the dashboard, reloaded when it changes",
    ),
    Key::new("ui.key", Kind::Text, "\"/etc/mesh/ui.key\"", "PEM private key of the dashboard"),
    Key::new(
        "ui.hosts",
        Kind::List,
        "[\"mesh.example.com\"]",
        "Host names under which browsers reach the dashboard",
    ),
    Key::new("ui.read_only", Kind::Text, "false", "Reject all changes and taps from the dashboard"),
];

/// The default log filter. openraft logs every message that fails, in words that only its
/// developers can interpret. The server itself logs a peer that is away, and a fault of Raft.
const LOG: &str = "info,openraft=off";
const API_PORT: u16 = 7300;
const RAFT_PORT: u16 = 7301;

#[cfg(test)]
mod tests;
