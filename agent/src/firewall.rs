//! Changes nftables rules and socket filters for the unprivileged agent.
//!
//! systemd runs `mesh-agent firewall` with `CAP_NET_ADMIN` for each connection to
//! `mesh-firewall.socket`. A request is one line of JSON. The response to a `MemberRules` is `ok` or
//! `error MESSAGE`, and that to a `HelperRequest` is a `HelperEvent`. An agent that runs as root
//! serves itself.

mod adoption;
mod boot;
mod conntrack;
mod holds;
mod host_rules;
mod programs;
pub(crate) mod queue;
mod redirects;
mod serve;

use std::io;
use std::os::unix::net::UnixStream as StdStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub(crate) use adoption::HostConsent;
pub use host_rules::host_rules;
use mesh_core::intercept::MemberRules;
use mesh_proxy::{FirewallRequest, HelperConnector};
pub use serve::main;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// The path of `mesh-firewall.socket`.
const DEFAULT_SOCKET: &str = "/run/mesh-firewall.sock";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
const RESPONSE_BYTES_MAX: u64 = 4096;

/// The helper exits when its connection is closed after this long without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the path of the helper's socket, which `MESH_AGENT_FIREWALL_SOCKET` overrides.
pub(crate) fn socket_path() -> PathBuf {
    std::env::var_os("MESH_AGENT_FIREWALL_SOCKET")
        .map_or_else(|| DEFAULT_SOCKET.into(), PathBuf::from)
}

/// Returns a function that connects to the helper at `socket`.
pub(crate) fn connector(socket: PathBuf) -> HelperConnector {
    Arc::new(move || connect(&socket))
}

pub(crate) fn connect(socket: &Path) -> io::Result<StdStream> {
    match StdStream::connect(socket) {
        Err(error)
            if error.kind() == io::ErrorKind::NotFound && rustix::process::geteuid().is_root() =>
        {
            let (own, other) = StdStream::pair()?;
            std::thread::Builder::new().spawn(move || serve::serve_agent(&other, 0))?;
            Ok(own)
        }
        connected => connected,
    }
}

/// Carries out `requests` through the helper at `socket`. Those that wait share one change.
pub(crate) async fn run(socket: PathBuf, mut requests: mpsc::Receiver<FirewallRequest>) {
    let (mut helper, mut batch) = (None, Vec::new());
    loop {
        let limit = requests.max_capacity();
        match timeout(IDLE_TIMEOUT, requests.recv_many(&mut batch, limit)).await {
            Err(_) => helper = None,
            Ok(0) => return,
            Ok(_) => {
                let (parts, replies): (Vec<_>, Vec<_>) = batch.drain(..).unzip();
                let mut rules = MemberRules::default();
                parts.into_iter().for_each(|part| rules.merge(part));
                let result = timeout(REQUEST_TIMEOUT, apply(&socket, &mut helper, rules)).await;
                let result = result.unwrap_or_else(|_| {
                    Err(format!("nft did not finish within {REQUEST_TIMEOUT:?}"))
                });
                // A requester may have stopped waiting.
                replies.into_iter().for_each(|reply| _ = reply.send(result.clone()));
            }
        }
    }
}

/// Cancel safe: `helper` holds a connection only between two requests.
async fn apply(
    socket: &Path, helper: &mut Option<UnixStream>, rules: MemberRules,
) -> Result<(), String> {
    let line = serde_json::to_string(&rules).map_err(|error| error.to_string())? + "\n";
    let reused = match helper.take() {
        Some(stream) => exchange(stream, &line).await.ok(),
        None => None,
    };
    let answered = match reused {
        Some(answered) => Ok(answered),
        None => {
            let exchanging = async {
                let stream = connect(socket)?;
                stream.set_nonblocking(true)?;
                exchange(UnixStream::from_std(stream)?, &line).await
            };
            exchanging.await
        }
    };
    match answered {
        Ok((stream, response)) => {
            *helper = Some(stream);
            match response.trim_end() {
                "ok" => Ok(()),
                text => Err(text.strip_prefix("error ").unwrap_or(text).to_owned()),
            }
        }
        Err(error) => {
            Err(format!("no response from the firewall helper at {}: {error}", socket.display()))
        }
    }
}

async fn exchange(mut stream: UnixStream, line: &str) -> io::Result<(UnixStream, String)> {
    stream.write_all(line.as_bytes()).await?;
    let mut response = Vec::new();
    match BufReader::new((&mut stream).take(RESPONSE_BYTES_MAX))
        .read_until(b'\n', &mut response)
        .await?
    {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok((stream, String::from_utf8_lossy(&response).into_owned())),
    }
}
