//! The settings of an instance that `InstanceFile` and `CheckFile` have no field for. Those types
//! are public and can be constructed, so they cannot gain fields.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{GatewayListeners, GatewayOptions, InstanceFile, Pool};
use crate::catalog::{InstanceAttributes, KeyHash};
use crate::hash::fnv1a;
use crate::intercept::Net;
use crate::name::{InstanceId, ServiceName};

/// Everything that `[instance.NAME]` declares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceDefinition {
    /// The instance, its upstreams and its checks.
    pub file: InstanceFile,
    /// Its other settings.
    pub options: InstanceOptions,
}

/// The optional settings of an instance. Only `attributes` leave the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct InstanceOptions {
    /// Whether clients outside the mesh are meant to reach the instance's port directly.
    pub public: bool,
    /// The TCP and UDP ports on which the service is meant to be reached without the mesh.
    pub direct_ports: std::collections::BTreeSet<u16>,
    /// Whether the instance's processes may read the service's private key from Consul's API or the
    /// Workload API.
    pub export_key: bool,
    /// The service that the instance's processes call as, if it is not the instance's own.
    pub calls_as: Option<ServiceName>,
    /// The container network that may use the instance's non-loopback upstream ports.
    pub bridge: Option<Bridge>,
    /// The public listeners, if the instance is a gateway that the agent serves itself.
    pub gateway: Option<GatewayListeners>,
    /// The further keys of `gateway`.
    pub gateway_options: GatewayOptions,
    /// The further ports, and whatever else callers need to know.
    pub attributes: InstanceAttributes,
    /// The Unix socket that the application listens on instead of its address and port.
    pub socket: Option<PathBuf>,
    /// The options of the checks that have any, by index into `InstanceFile::checks`.
    pub checks: BTreeMap<usize, CheckOptions>,
    /// The pool that this definition stands for.
    pub pool: Option<Arc<Pool>>,
    /// The pool that the instance is a slot of.
    pub slot_of: Option<InstanceId>,
    /// The registration through Consul's API that the instance is, or that has taken it over. Only
    /// the agent sets it.
    pub registration: Option<Arc<InstanceDefinition>>,
    /// The container that the instance runs in.
    pub container: Option<ContainerOptions>,
    /// Whether the containers in the `source` of `bridge` have fixed addresses.
    pub has_static_bridge: bool,
    /// The SHA-256 hashes of the tokens with which other machines use Consul's API as this service.
    pub consul_tokens: Vec<KeyHash>,
    /// What the instance was called before, which callers may still ask for. Only the agent sets it.
    pub former_names: Vec<InstanceId>,
}

impl InstanceOptions {
    /// Returns the key of the container network in which the instance listens.
    pub fn network(&self) -> Option<&str> {
        self.container.as_ref()?.network.as_deref()
    }

    /// Returns whether `name` is among the instance's former names.
    pub fn was_called(&self, name: &str) -> bool {
        self.former_names.iter().any(|former| former.as_str() == name)
    }

    /// Returns the number under which requests to the instance on `port` are counted while it drains.
    /// Containers of one service have the same port, so theirs is a hash.
    pub fn counted_port(&self, port: u16) -> u16 {
        self.network().map_or(port, |key| (fnv1a(key.as_bytes()) as u16).max(1))
    }
}

/// What the agent knows of an instance's container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ContainerOptions {
    /// The key of its network namespace, or `None` on the host's network.
    pub network: Option<String>,
    /// Why its platform does not consider it ready.
    pub unready: Option<String>,
    /// Whether it is being stopped, or has just ended.
    pub is_stopping: bool,
}

/// `bridge`: the connections that are identified as an instance's containers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bridge {
    /// The network interface that a connection must arrive on.
    pub interface: String,
    /// The IPv4 network that its source address must be in.
    pub source: Net,
}

/// The optional settings of a check that connects to the instance.
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckOptions {
    /// The port to probe instead of the instance's.
    pub port: Option<u16>,
    /// The request headers of an `http` check, by lowercase name.
    pub headers: BTreeMap<String, String>,
    /// Whether an `http` check uses HTTPS.
    pub tls: bool,
    /// The instance's Unix socket, unless the check has a port of its own.
    pub socket: Option<PathBuf>,
    /// The key of the container network in which to connect.
    pub network: Option<String>,
    /// The address to probe instead of the instance's.
    pub address: Option<IpAddr>,
    /// The method of an `http` check, if it is not GET.
    pub method: Option<String>,
    /// The request body of an `http` check.
    pub body: Option<String>,
    /// Whether an `http` check follows redirects to the same host and port, and passes on others.
    pub follows_redirects: bool,
    /// Whether the status 429 and the exit code 1 are warnings, with which the check passes.
    pub allows_warning: bool,
    /// Whether the check passes until its first result.
    pub starts_passing: bool,
    /// What Consul's API shows of the check.
    pub label: Option<CheckLabel>,
}

/// The `consul` table of a check: the parts of its definition that only Consul's API uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CheckLabel {
    /// Its ID.
    pub id: String,
    /// Its name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Its notes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub notes: String,
    /// `DeregisterCriticalServiceAfter`, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deregister_after_ms: Option<u64>,
}

impl CheckLabel {
    /// Creates a label without notes.
    pub fn new(id: String, name: String) -> Self {
        Self { id, name, ..Self::default() }
    }

    /// Returns what Consul calls the check at `index` of a service's `count` checks by default.
    pub fn numbered(service: &str, service_id: &str, index: usize, count: usize) -> Self {
        let suffix = if count > 1 { format!(":{}", index + 1) } else { String::new() };
        Self::new(format!("service:{service_id}{suffix}"), format!("Service '{service}' check"))
    }
}

impl fmt::Debug for CheckOptions {
    /// Omits the body and the header values, which may be credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CheckOptions")
            .field("port", &self.port)
            .field("headers", &self.headers.keys())
            .field("tls", &self.tls)
            .field("socket", &self.socket)
            .field("address", &self.address)
            .field("method", &self.method)
            .finish_non_exhaustive()
    }
}
