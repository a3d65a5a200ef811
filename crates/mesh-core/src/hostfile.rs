//! Host files: what a host's `services.d/*.toml` declare about the instances on that host.
//!
//! Desired state, local to the host. Policy (`[service.NAME]`, `[[allow.NAME]]`) has no place
//! here; it belongs to the whole mesh (see [`crate::policy`]).

mod check;
mod instance;
mod print;

use std::net::{IpAddr, SocketAddr};

pub use print::print;
use serde::{Deserialize, Serialize};

use crate::intercept::Plaintext;
use crate::name::{InstanceId, ServiceName};
use crate::policy::{Meta, Origin};
pub use crate::tomltext::Diagnostic;
use crate::tomltext::{Keys, Table, Walk, from_bytes};

/// `[instance.NAME]`: one copy of a service on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstanceFile {
    /// The instance's name, unique on its host.
    pub id: InstanceId,
    /// The service it is a copy of.
    pub service: ServiceName,
    /// The port it listens on, from 1.
    pub port: u16,
    /// Its share of the calls beside that of others (1 to 1000; 100 unless given).
    pub weight: u32,
    /// The address it listens on; 127.0.0.1 unless given.
    pub address: IpAddr,
    /// The systemd unit it runs in: a unit's name such as `web.service`, or its full cgroup path.
    pub unit: Option<String>,
    /// The user it runs as.
    pub user: Option<String>,
    /// Facts that subsets select by.
    pub meta: Meta,
    /// The services it calls.
    pub upstreams: Vec<UpstreamFile>,
    /// How to tell whether it works.
    pub checks: Vec<CheckFile>,
    /// Where it stands.
    pub origin: Origin,
    /// How calls are taken that come to its own port, around the agent; `None` leaves them alone.
    pub plaintext: Option<Plaintext>,
    /// Where it shows its metrics, if the agent is to show them too.
    pub metrics: Option<MetricsFile>,
}

/// `metrics`: where an instance shows its metrics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetricsFile {
    /// At its address; its own port unless given.
    pub port: u16,
    /// The path, and a query if there is one; `/metrics` unless given.
    pub path: String,
}

/// One of `upstreams`: a service that the instance calls.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpstreamFile {
    /// The service called.
    pub service: ServiceName,
    /// The loopback address on which the agent takes its calls; `None` leaves it to DNS.
    pub listen: Option<SocketAddr>,
    /// The address that the application dials for it, where the packet filter redirects that: one that
    /// is no instance's own, such as that of a load balancer.
    pub at: Option<SocketAddr>,
}

/// `[[instance.NAME.check]]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckFile {
    /// What is tried.
    pub kind: CheckKind,
    /// Time from one try to the next, in milliseconds (100 to 3,600,000; 5,000 unless given).
    pub interval_ms: u64,
    /// Longest time for a try, in milliseconds (1 to the interval; 2,000 unless given).
    pub timeout_ms: u64,
    /// Good tries in a row until a failing instance passes (1 to 100; 2 unless given).
    pub rise: u32,
    /// Bad tries in a row until a passing instance fails (1 to 100; 3 unless given).
    pub fall: u32,
}

/// What a check tries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum CheckKind {
    /// A GET of this path (and query) on the instance's address answers 2xx.
    Http(String),
    /// A connection to the instance's address opens.
    Tcp,
    /// This command, by absolute path, exits with 0.
    Exec(Vec<String>),
    /// The application says over gRPC (`grpc.health.v1`) that this service of it serves; an empty name
    /// asks for the whole application.
    Grpc(String),
    /// Somebody says so by `mesh service pass`, and says it again within this time, in milliseconds
    /// (1,000 to 86,400,000).
    Ttl(u64),
    /// The instance's systemd unit runs.
    Unit,
    /// This other instance of the host passes its checks.
    Alias(InstanceId),
}

impl CheckKind {
    /// Whether it is tried at an interval; else it is told, or seen at once.
    pub fn is_tried(&self) -> bool {
        match self {
            Self::Http(_) | Self::Tcp | Self::Exec(_) | Self::Grpc(_) => true,
            Self::Ttl(_) | Self::Unit | Self::Alias(_) => false,
        }
    }
}

const TOP: Keys = Keys { known: &["instance"], later: &[] };

/// Reads the host file `name`.
///
/// The same instance in two files is for the caller to find.
///
/// # Errors
/// All that is wrong, at most [`DIAGNOSTICS_MAX`](crate::limits::DIAGNOSTICS_MAX) diagnostics in
/// the order of the text.
pub fn parse(name: &str, text: &str) -> Result<Vec<InstanceFile>, Vec<Diagnostic>> {
    Walk::read(name, text, read)
}

/// [`parse`], of bytes that may not be UTF-8.
///
/// # Errors
/// As [`parse`], and if `bytes` are not UTF-8.
pub fn parse_bytes(name: &str, bytes: &[u8]) -> Result<Vec<InstanceFile>, Vec<Diagnostic>> {
    from_bytes(name, bytes, parse)
}

fn read(walk: &mut Walk<'_>, root: &Table<'_, '_>) -> Vec<InstanceFile> {
    let mut instances = Vec::new();
    for (key, span, value) in root.iter() {
        match key {
            "instance" => instances = instance::instances(walk, value),
            "service" | "allow" | "deny" | "limit" => {
                let message = format!("{key} tables belong in policy, not in a host's file");
                let hint = "move them to a policy file and run \"mesh apply\"";
                walk.error_with_hint(span, message, Some(hint.to_owned()));
            }
            _ => walk.unknown(key, span, &TOP),
        }
    }
    instances
}

#[cfg(test)]
mod tests;
