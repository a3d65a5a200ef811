//! Looks behind Docker's port forwarder, which accepts connections while its container refuses them.

use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use mesh_sys::sock_diag::Diag;
use tokio::net::TcpStream;
use tokio::time::timeout;

const DOCKER_CGROUP: &str = "/sys/fs/cgroup/system.slice/docker.service";

/// Returns whether `docker-proxy` listens on `address`.
pub fn is_forwarded(address: SocketAddr) -> bool {
    let find = || {
        let docker = std::fs::metadata(DOCKER_CGROUP).ok()?.ino();
        let listener = Diag::open().ok()?.lookup(address, (address.ip(), 0).into()).ok()??;
        Some(listener.cgroup_id? == docker)
    };
    address.ip().is_loopback() && find().unwrap_or(false)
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
