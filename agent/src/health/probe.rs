//! One try of a check. Each is bounded by the check's timeout and by what it reads.

mod exec;
mod grpc;
mod http;
mod unit;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::hostfile::{CheckFile, CheckKind};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::state::Try;
use crate::registry::{Declared, EXEC_REFUSED, Exec};

const BODY_BYTES_MAX: usize = 64 << 10;

/// What is tried, and on whom.
#[derive(Clone, Debug)]
pub(super) struct Target {
    /// The instance.
    pub(super) declared: Arc<Declared>,
    /// Where cgroup v2 is mounted, if it is.
    pub(super) cgroups: Option<Arc<PathBuf>>,
}

impl Target {
    /// Which run of the instance's unit this is, while it runs.
    ///
    /// Not async on purpose: it reads what the kernel makes up, in microseconds.
    pub(super) fn run_inline(&self) -> Option<u64> {
        let root = self.cgroups.as_ref().map(|root| root.as_path());
        unit::run_inline(root, self.declared.file.unit.as_deref())
    }
}

/// Tries `check` once.
///
/// Ends within the check's timeout. Cancel safe: a command under way is killed.
pub(super) async fn probe(check: &CheckFile, target: &Target) -> Try {
    let limit = Duration::from_millis(check.timeout_ms);
    let (address, file) = (target.declared.address(), &target.declared.file);
    let result = match &check.kind {
        CheckKind::Http(path) => bounded(limit, http::get(address, path)).await,
        CheckKind::Tcp => bounded(limit, connect(address)).await,
        CheckKind::Grpc(service) => bounded(limit, grpc::check(address, service)).await,
        CheckKind::Exec(words) => match target.declared.exec {
            Exec::Allowed => exec::run(words, limit, file.user.as_deref()).await,
            Exec::Refused => Err(EXEC_REFUSED.to_owned()),
        },
        CheckKind::Unit => {
            let root = target.cgroups.as_ref().map(|root| root.as_path());
            unit::runs_inline(root, file.unit.as_deref())
        }
        // Nothing is tried: they are told.
        CheckKind::Ttl(_) | CheckKind::Alias(_) => Err("nobody has said yet".to_owned()),
    };
    match result {
        Ok(output) => Try { good: true, output },
        Err(output) => Try { good: false, output },
    }
}

async fn bounded(
    limit: Duration, attempt: impl Future<Output = Result<String, String>>,
) -> Result<String, String> {
    timeout(limit, attempt).await.unwrap_or_else(|_| Err(format!("no answer within {limit:?}")))
}

async fn connect(address: SocketAddr) -> Result<String, String> {
    match TcpStream::connect(address).await {
        Ok(_) => Ok(format!("{address} accepts connections")),
        Err(why) => Err(format!("cannot connect to {address}: {why}")),
    }
}

#[cfg(test)]
mod tests;
