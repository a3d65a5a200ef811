//! Host files: the instance declarations in a host's `services.d/*.toml`.
//!
//! These files are desired state that is local to the host. They must not contain policy
//! (`[service.NAME]`, `[[allow.NAME]]`), which applies to the whole mesh.

mod bridge;
mod check;
mod check_options;
mod consul;
mod gateway;
mod identity;
mod instance;
mod listening;
mod options;
mod pool;
mod print;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

pub use gateway::{GatewayListeners, GatewayOptions};
pub use identity::{IdentityConflict, identity_conflicts};
pub use options::{
    Bridge, CheckLabel, CheckOptions, ContainerOptions, InstanceDefinition, InstanceOptions,
};
pub use pool::{Pool, pool_overlaps};
pub use print::{print, print_definitions};
use serde::{Deserialize, Serialize};

use crate::intercept::Plaintext;
use crate::name::{InstanceId, ServiceName};
use crate::policy::{Meta, Origin};
pub use crate::tomltext::Diagnostic;
use crate::tomltext::{Keys, Table, TomlReader, from_bytes};

/// `[instance.NAME]`: one instance of a service on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstanceFile {
    /// The instance's name, unique on its host.
    pub id: InstanceId,
    /// The service that it belongs to.
    pub service: ServiceName,
    /// The port that it listens on, or 0 if it only calls other services.
    pub port: u16,
    /// Its load balancing weight (1 to 1000, default 100).
    pub weight: u32,
    /// The address that it listens on (default 127.0.0.1).
    pub address: IpAddr,
    /// The systemd unit it runs in: a unit's name such as `web.service`, or its full cgroup path.
    pub unit: Option<String>,
    /// The user it runs as.
    pub user: Option<String>,
    /// Metadata that subsets select on.
    pub meta: Meta,
    /// The services it calls.
    pub upstreams: Vec<UpstreamFile>,
    /// Its health checks.
    pub checks: Vec<CheckFile>,
    /// Where it is defined.
    pub origin: Origin,
    /// How to handle connections to the instance's own port that bypass the agent. `None` leaves
    /// them untouched.
    pub plaintext: Option<Plaintext>,
    /// The instance's metrics endpoint, if the agent should scrape and re-export it.
    pub metrics: Option<MetricsFile>,
}

impl InstanceFile {
    /// Returns whether the instance has no port and only calls other services.
    pub fn is_client_only(&self) -> bool {
        self.port == 0
    }
}

/// `metrics`: an instance's metrics endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetricsFile {
    /// The port at the instance's address. Defaults to the instance's port.
    pub port: u16,
    /// The path and optional query (default `/metrics`).
    pub path: String,
}

/// One of `upstreams`: a service that the instance calls.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpstreamFile {
    /// The upstream service.
    pub service: ServiceName,
    /// The address on which the agent listens for this upstream: a loopback address, or one on the
    /// instance's `Bridge`. With `None`, the service is reached through DNS.
    pub listen: Option<SocketAddr>,
    /// An address that the application dials for this upstream and that nftables redirects. It is
    /// not the address of an instance but, for example, that of a load balancer.
    pub at: Option<SocketAddr>,
}

/// `[[instance.NAME.check]]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckFile {
    /// The type of check.
    pub kind: CheckKind,
    /// The interval between probes, in milliseconds (100 up to a week, default 5,000).
    pub interval_ms: u64,
    /// The timeout of a probe, in milliseconds (1 to the interval, default 2,000).
    pub timeout_ms: u64,
    /// The consecutive successes after which a failing instance passes (1 to 100, default 2).
    pub rise: u32,
    /// The consecutive failures after which a passing instance fails (1 to 100, default 3).
    pub fall: u32,
}

/// The type of a health check, with its condition for passing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum CheckKind {
    /// A GET of this path and query on the instance's address returns 2xx.
    Http(String),
    /// A TCP connection to the instance's address succeeds.
    Tcp,
    /// This command, given by absolute path, exits with 0.
    Exec(Vec<String>),
    /// The gRPC health service (`grpc.health.v1`) reports this service as serving. An empty name
    /// checks the whole application.
    Grpc(String),
    /// `mesh service pass` has been run within this TTL, in milliseconds (1,000 up to a year).
    Ttl(u64),
    /// The instance's systemd unit is running.
    Unit,
    /// This other instance on the same host passes its checks.
    Alias(InstanceId),
}

impl CheckKind {
    /// Returns whether the check is probed at an interval. Other checks are reported or observed
    /// directly.
    pub fn is_tried(&self) -> bool {
        match self {
            Self::Http(_) | Self::Tcp | Self::Exec(_) | Self::Grpc(_) => true,
            Self::Ttl(_) | Self::Unit | Self::Alias(_) => false,
        }
    }
}

const TOP: Keys = Keys { known: &["instance", "pool"], reserved: &[] };

/// Parses the host file `name`.
///
/// The caller must detect instances that are declared in more than one file.
///
/// # Errors
/// Returns up to `DIAGNOSTICS_MAX` diagnostics, in source order.
pub fn parse_definitions(
    name: &str, text: &str,
) -> Result<Vec<InstanceDefinition>, Vec<Diagnostic>> {
    TomlReader::read(name, text, read)
}

/// Like `parse_definitions`, for bytes that may not be UTF-8.
///
/// # Errors
/// Fails like `parse_definitions`, and also if `bytes` is not UTF-8.
pub fn parse_definitions_bytes(
    name: &str, bytes: &[u8],
) -> Result<Vec<InstanceDefinition>, Vec<Diagnostic>> {
    from_bytes(name, bytes, parse_definitions)
}

/// Like `parse_definitions_bytes`, but returns only the pools.
///
/// # Errors
/// Fails like `parse_definitions_bytes`.
pub fn parse_pools(name: &str, bytes: &[u8]) -> Result<Vec<Arc<Pool>>, Vec<Diagnostic>> {
    Ok(parse_definitions_bytes(name, bytes)?
        .into_iter()
        .filter_map(|one| one.options.pool)
        .collect())
}

/// Like `parse_definitions`, but returns the instances without their `InstanceOptions`.
///
/// # Errors
/// Fails like `parse_definitions`.
pub fn parse(name: &str, text: &str) -> Result<Vec<InstanceFile>, Vec<Diagnostic>> {
    Ok(parse_definitions(name, text)?.into_iter().map(|definition| definition.file).collect())
}

/// Like `parse`, for bytes that may not be UTF-8.
///
/// # Errors
/// Fails like `parse`, and also if `bytes` is not UTF-8.
pub fn parse_bytes(name: &str, bytes: &[u8]) -> Result<Vec<InstanceFile>, Vec<Diagnostic>> {
    from_bytes(name, bytes, parse)
}

fn read(reader: &mut TomlReader<'_>, root: &Table<'_, '_>) -> Vec<InstanceDefinition> {
    let mut instances = Vec::new();
    for (key, span, value) in root.iter() {
        match key {
            "instance" => instances = instance::instances(reader, value),
            "pool" => {}
            "service" | "scale" | "allow" | "deny" | "limit" | "site" | "issuer" | "acme" => {
                let message = format!("{key} tables belong in policy, not in a host's file");
                let hint = "move them to a policy file and run \"mesh apply\"";
                reader.error_with_hint(span, message, Some(hint.to_owned()));
            }
            _ => reader.unknown(key, span, &TOP),
        }
    }
    if let Some(pools) = root.get("pool") {
        pool::read(reader, pools, &mut instances);
    }
    instances
}

#[cfg(test)]
mod tests;
