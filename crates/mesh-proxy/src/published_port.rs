//! Looks behind Docker's port forwarder, which accepts connections while its container refuses them.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use hashbrown::HashSet;
use mesh_sys::sock_diag::Diag;
use tokio::net::TcpStream;
use tokio::time::timeout;

const DOCKER_CGROUP: &str = "/sys/fs/cgroup/system.slice/docker.service";
const REMEMBERED_FOR: Duration = Duration::from_secs(1);

/// Returns whether `docker-proxy` listens on `address`.
pub fn is_forwarded(address: SocketAddr) -> bool {
    let find = || {
        let docker = std::fs::metadata(DOCKER_CGROUP).ok()?.ino();
        let listener = Diag::open().ok()?.lookup(address, (address.ip(), 0).into()).ok()??;
        Some(listener.cgroup_id? == docker)
    };
    address.ip().is_loopback() && find().unwrap_or(false)
}

/// Like `is_forwarded`, for an `address` that has just accepted a connection. It remembers other
/// listeners for a moment, because each lookup takes up to five system calls.
pub(crate) fn has_forwarder_accepted(address: SocketAddr) -> bool {
    thread_local! {
        static DIRECT: RefCell<(Instant, HashSet<SocketAddr>)> =
            RefCell::new((Instant::now(), HashSet::new()));
    }
    DIRECT.with_borrow_mut(|(since, direct)| {
        if since.elapsed() > REMEMBERED_FOR {
            *since = Instant::now();
            direct.clear();
        }
        let is_forwarder = !direct.contains(&address) && is_forwarded(address);
        if !is_forwarder {
            direct.insert(address);
        }
        is_forwarder
    })
}

/// Waits for `patience`, or until the application speaks.
///
/// # Errors
/// Fails as a refused connection if the forwarder closes `stream` meanwhile.
pub async fn confirm(stream: &TcpStream, patience: Duration) -> io::Result<()> {
    match timeout(patience, stream.peek(&mut [0])).await {
        Ok(Ok(0) | Err(_)) => {
            let message = "nothing listens in the container behind docker-proxy";
            Err(io::Error::new(io::ErrorKind::ConnectionRefused, message))
        }
        Ok(Ok(_)) | Err(_) => Ok(()),
    }
}
