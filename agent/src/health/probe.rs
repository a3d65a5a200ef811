//! Runs one probe of a check. Every probe is limited in time and in the amount that it reads.

mod exec;
mod grpc;
mod http;
mod tls;
mod unit;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::hostfile::CheckKind;
use mesh_core::redact::REDACTED;
use mesh_net::local_app::{connect_unix, probe_port};
use mesh_proxy::{container_sockets, published_port};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::state::ProbeResult;
use crate::host_addresses::is_own;
use crate::registry::{Check, Instance};
use crate::registry::{EXEC_REFUSED, Exec};

const BODY_BYTES_MAX: usize = 64 << 10;
/// How long Docker's port forwarder gets to find out that nothing listens behind it.
const FORWARDER_PATIENCE: Duration = Duration::from_millis(80);

/// The instance that a probe runs against.
#[derive(Clone, Debug)]
pub(super) struct ProbeTarget {
    /// The instance.
    pub(super) declared: Arc<Instance>,
    /// The cgroup v2 mount point, if there is one.
    pub(super) cgroup_root: Option<Arc<PathBuf>>,
}

impl ProbeTarget {
    /// Returns the id of the current invocation of the instance's unit, if it is running.
    ///
    /// This is deliberately synchronous, because reading cgroupfs takes microseconds.
    pub(super) fn invocation_id(&self) -> Option<u64> {
        let root = self.cgroup_root.as_ref().map(|root| root.as_path());
        unit::invocation_id(root, self.declared.unit.as_deref())
    }
}

/// Probes each check of `declared` once, and returns the output of the first that fails.
pub(crate) async fn probe_all(
    declared: &Arc<Instance>, cgroup_root: Option<&Arc<PathBuf>>,
) -> Result<(), String> {
    let target = ProbeTarget { declared: declared.clone(), cgroup_root: cgroup_root.cloned() };
    for check in &declared.checks {
        let result = probe(check, &target).await;
        if !result.good {
            return Err(result.output);
        }
    }
    Ok(())
}

/// Returns whether the systemd unit `name` has processes in the cgroup v2 tree at `root`.
pub(crate) fn is_unit_running(root: &Path, name: &str) -> bool {
    unit::check_running(Some(root), Some(name)).is_ok()
}

/// Probes `check` once.
///
/// Finishes within the check's timeout. Cancel safe: a running command is killed.
pub(super) async fn probe(check: &Check, target: &ProbeTarget) -> ProbeResult {
    let limit = Duration::from_millis(check.timeout_ms);
    let instance = &target.declared;
    let ip = check.address.unwrap_or(instance.address);
    let address = SocketAddr::new(ip, check.port.unwrap_or(instance.port));
    // The probe would reach the present holder of a floating address, and report its health.
    let is_elsewhere = instance.attributes.transparent
        && check.network.is_none()
        && !(instance.address.is_loopback() || is_own(instance.address));
    let result = match &check.kind {
        _ if is_elsewhere => Err(format!("this host does not have {} now", instance.address)),
        CheckKind::Http(path) => with_timeout(limit, http::get(address, path, check)).await,
        CheckKind::Tcp => with_timeout(limit, accepts(address, check)).await,
        CheckKind::Grpc(service) => with_timeout(limit, grpc::check(address, service, check)).await,
        CheckKind::Exec(argv) => match target.declared.exec {
            Exec::Allowed => {
                exec::run(argv, limit, instance.user.as_deref(), check.allows_warning).await
            }
            Exec::Refused => Err(EXEC_REFUSED.to_owned()),
        },
        CheckKind::Unit => {
            let root = target.cgroup_root.as_ref().map(|root| root.as_path());
            unit::check_running(root, instance.unit.as_deref())
        }
        // These checks are not probed. Their status comes from elsewhere.
        CheckKind::Ttl(_) | CheckKind::Alias(_) => {
            Err("no status has been reported yet".to_owned())
        }
    };
    let (good, output) = (result.is_ok(), result.unwrap_or_else(|output| output));
    ProbeResult { good, output: redact_query(output, &check.kind) }
}

/// Removes the query of an HTTP check from `output`, because a response may repeat the request.
fn redact_query(output: String, kind: &CheckKind) -> String {
    let CheckKind::Http(url) = kind else { return output };
    match url.split_once('?') {
        None | Some((_, "")) => output,
        Some((_, query)) => output.replace(&format!("?{query}"), &format!("?{REDACTED}")),
    }
}

async fn with_timeout(
    limit: Duration, attempt: impl Future<Output = Result<String, String>>,
) -> Result<String, String> {
    timeout(limit, attempt).await.unwrap_or_else(|_| Err(format!("no response within {limit:?}")))
}

async fn accepts(address: SocketAddr, check: &Check) -> Result<String, String> {
    let result = match (&check.socket, &check.network) {
        (Some(path), _) => connect_unix(path).await.map(|_| path.display().to_string()),
        (None, Some(key)) => {
            container_sockets::probe(key, address.port()).await.map(|()| in_container(address))
        }
        (None, None) if published_port::is_forwarded(address) => {
            let confirmed = async {
                published_port::confirm(&TcpStream::connect(address).await?, FORWARDER_PATIENCE)
                    .await
            };
            confirmed.await.map(|()| address.to_string())
        }
        (None, None) => probe_port(address).await.map(|()| address.to_string()),
    };
    result
        .map(|name| format!("{name} accepts connections"))
        .map_err(|error| cannot_connect(address, check, &error))
}

/// Connects to the check's Unix socket if it has one, and otherwise to `address`.
async fn connect(address: SocketAddr, check: &Check) -> io::Result<TcpStream> {
    match (&check.socket, &check.network) {
        (Some(path), _) => connect_unix(path).await,
        (None, Some(key)) => container_sockets::connect(key, address.port()).await,
        (None, None) => TcpStream::connect(address).await,
    }
}

fn in_container(address: SocketAddr) -> String {
    format!("port {} of the container", address.port())
}

fn cannot_connect(address: SocketAddr, check: &Check, error: &io::Error) -> String {
    match check.socket {
        // The error names the path.
        Some(_) => format!("cannot connect to {error}"),
        None if check.network.is_some() => {
            format!("cannot connect to {}: {error}", in_container(address))
        }
        None => format!("cannot connect to {address}: {error}"),
    }
}

#[cfg(test)]
mod tests;
