//! The unit starter, through which the unprivileged agent starts and stops the slots of pools.
//!
//! systemd runs `mesh-agent units` as root for each connection to `mesh-units.socket`. A request is
//! one line, such as `start orders 8103`, and the response is `ok` or `error MESSAGE`.

mod serve;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use serve::main;
pub(crate) use serve::trusted_path;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

/// The path of `mesh-units.socket`.
pub const DEFAULT_SOCKET: &str = "/run/mesh-units.sock";

/// Longer than systemd's default timeouts for starting and stopping a unit.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
const RESPONSE_BYTES_MAX: u64 = 4096;

/// What to do with a slot's unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Starts it, unless it is running.
    Start,
    /// Stops it, if it is running.
    Stop,
}

impl Action {
    fn verb(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Stop => "stop",
        }
    }
}

/// Why a unit was not started or stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StarterError {
    /// The starter is not listening, or closed the connection.
    #[error("no response from the unit starter at {}: {cause}; check `systemctl status mesh-units.socket`", path.display())]
    Unreachable {
        /// The starter's socket.
        path: PathBuf,
        /// What failed.
        cause: io::Error,
    },
    /// systemd is still working on the unit.
    #[error("systemd did not finish within {REQUEST_TIMEOUT:?}")]
    Timeout,
    /// The starter rejected the request, or systemd failed.
    #[error("{0}")]
    Failed(String),
}

/// Returns the path of the starter's socket, which `MESH_AGENT_UNITS_SOCKET` overrides.
pub fn socket_path() -> PathBuf {
    std::env::var_os("MESH_AGENT_UNITS_SOCKET").map_or_else(|| DEFAULT_SOCKET.into(), PathBuf::from)
}

/// Starts or stops the slot `port` of `pool`, and waits until systemd has finished. Dropping the
/// future does not cancel systemd's job.
///
/// # Errors
/// Returns `StarterError`.
pub async fn request(
    socket: &Path, action: Action, pool: &str, port: u16,
) -> Result<(), StarterError> {
    let line = format!("{} {pool} {port}\n", action.verb());
    let response = tokio::time::timeout(REQUEST_TIMEOUT, exchange(socket, &line))
        .await
        .map_err(|_| StarterError::Timeout)?
        .map_err(|cause| StarterError::Unreachable { path: socket.to_owned(), cause })?;
    match response.trim_end() {
        "ok" => Ok(()),
        text => Err(StarterError::Failed(text.strip_prefix("error ").unwrap_or(text).to_owned())),
    }
}

async fn exchange(socket: &Path, line: &str) -> io::Result<String> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(line.as_bytes()).await?;
    let mut response = Vec::new();
    match BufReader::new(stream.take(RESPONSE_BYTES_MAX)).read_until(b'\n', &mut response).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(String::from_utf8_lossy(&response).into_owned()),
    }
}
