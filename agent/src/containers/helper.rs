//! `mesh-agent containers`: the root process that attaches containers, and serves the agent's requests.
//!
//! It reads labels only as claims, and no text of a container reaches `nft`. It has one thread, which
//! enters a container's network namespace only between two awaits.

mod engines;
mod fd_store;
mod grants;
mod handshakes;
mod network;
mod probers;
mod reconcile;
mod table;

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::catalog::ContainerPlatform;
use mesh_core::name::InstanceId;
use mesh_net::telemetry::{self, Chain};
use mesh_proxy::container_sockets::helper_path;
use mesh_sys::fd_pass::send_fds;
use serde_json::{Value, json};
use table::ContainerTable;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::engine::SIGKILL;
use super::protocol::{MESSAGE_BYTES_MAX, Request};
use super::rules::AgentAddresses;
use crate::config::AgentSettings;

/// This is less than systemd waits for a unit to start.
const FIRST_REVIEW_MAX: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stop signal is held back at most. Engines allow ten seconds for the whole stop.
const DRAIN_MAX: Duration = Duration::from_secs(5);
/// How long it is held back at least: requests that are on their way are still served.
const DRAIN_MIN: Duration = Duration::from_millis(700);
/// How far apart Podman signals the containers of a pod that it stops.
const POD_STOP_SPREAD: Duration = Duration::from_millis(700);
const DRAIN_POLL: Duration = Duration::from_millis(50);

struct Helper {
    table: ContainerTable,
    agent_socket: Option<PathBuf>,
}

/// Reads the agent's settings, as the agent does without flags.
pub(super) fn agent_config() -> Result<AgentSettings, String> {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    crate::args::read_settings(&host).map_err(|error| Chain(&error).to_string())
}

pub(super) async fn run() -> Result<(), String> {
    let config = agent_config()?;
    telemetry::init_at(config.log_format, &config.log).map_err(|error| error.to_string())?;
    mesh_net::open_files::raise();
    let (socket, stored) = fd_store::inherit();
    let listener = listen(socket).map_err(|error| format!("cannot listen: {}", Chain(&*error)))?;
    let agent = AgentAddresses::of(&config);
    let table = ContainerTable::restore(&config.services_dir, agent, stored).await?;
    let helper = Arc::new(Helper { table, agent_socket: config.socket });
    let mut terminate = signal(SignalKind::terminate()).map_err(|error| error.to_string())?;
    let (table, reviewed) = (&helper.table, Notify::new());
    // Until its rules are loaded, a container uses the last helper's listeners. Only the running
    // agent has those, and an upgrade replaces that agent as soon as this helper is ready.
    let announce = async {
        let _late = timeout(FIRST_REVIEW_MAX, reviewed.notified()).await;
        mesh_net::notify::ready();
    };
    tokio::select! {
        _ = async { tokio::join!(announce, table.keep_up(&reviewed)) } => {}
        () = engines::follow(table, ContainerPlatform::Docker) => {}
        () = engines::follow(table, ContainerPlatform::Podman) => {}
        () = accept(&helper, listener) => {}
        _ = terminate.recv() => {}
    }
    Ok(())
}

impl AgentAddresses {
    fn of(config: &AgentSettings) -> Self {
        let consul = config.dns_consul.map(|_| "consul".to_owned());
        Self {
            zones: [config.dns_zone.clone()].into_iter().chain(consul).collect(),
            listeners: config.http.into_iter().chain(config.consul_http).collect(),
            instance_port: config.consul_http.map(|_| config.instance_port()),
        }
    }
}

/// Listens on the `inherited` socket, or else opens one.
fn listen(inherited: Option<OwnedFd>) -> Result<UnixListener, Box<dyn std::error::Error>> {
    let listener = match inherited {
        Some(socket) => socket.into(),
        None => crate::admin::socket::bind(&helper_path(), &Default::default())?.try_clone()?,
    };
    std::os::unix::net::UnixListener::set_nonblocking(&listener, true)?;
    Ok(UnixListener::from_std(listener)?)
}

async fn accept(helper: &Arc<Helper>, listener: UnixListener) {
    let mut clients = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => drop(clients.spawn(Arc::clone(helper).serve(stream))),
                Err(_) => sleep(DRAIN_POLL).await,
            },
            Some(_) = clients.join_next() => {}
        }
    }
}

impl Helper {
    async fn serve(self: Arc<Self>, mut stream: UnixStream) -> std::io::Result<()> {
        let mut line = Vec::new();
        let mut input = BufReader::new((&mut stream).take(MESSAGE_BYTES_MAX));
        timeout(REQUEST_TIMEOUT, input.read_until(b'\n', &mut line)).await??;
        let result = match serde_json::from_slice(&line) {
            Ok(Request::Watch) => return self.send_listings(stream).await,
            Ok(Request::Handshakes { key }) => {
                return handshakes::serve(&self.table, &key, stream).await;
            }
            Ok(request) => self.respond(request, stream.peer_cred()?.uid() == 0).await,
            Err(_) => {
                Err("mesh-containers.service does not understand the request: restart it"
                    .to_owned())
            }
        };
        let (response, fds) = match result {
            Ok((value, fds)) => (Ok(value), fds),
            Err(error) => (Err(error), Vec::new()),
        };
        let line = serde_json::to_string(&response)? + "\n";
        let fds = Vec::from_iter(fds.iter().map(AsFd::as_fd));
        let send = || send_fds(&stream, line.as_bytes(), &fds);
        let sent = match send() {
            Ok(sent) => sent,
            Err(_) => stream.async_io(Interest::WRITABLE, send).await?,
        };
        stream.write_all(&line.as_bytes()[sent..]).await
    }

    async fn respond(
        &self, request: Request, is_root: bool,
    ) -> Result<(Value, Vec<OwnedFd>), String> {
        match request {
            Request::Socket { key, purpose } => {
                let (socket, address) = self.table.network(&key)?.socket(purpose)?;
                return Ok((json!(address), vec![socket]));
            }
            Request::Listeners { key } => return Ok((Value::Null, self.table.listeners(&key)?)),
            Request::SocketTo { key, port } => {
                let (socket, address) = self.table.network(&key)?.socket_to(port)?;
                return Ok((json!(address), vec![socket]));
            }
            Request::Neighbors => return Ok((json!(*self.table.neighbors()), Vec::new())),
            Request::SetNeighbors { neighbors } => self.table.set_neighbors(neighbors),
            Request::Watch | Request::Handshakes { .. } => {}
            _ if !is_root => return Err("only root may attach and stop containers".to_owned()),
            Request::Attach { container, image, is_shared } => {
                if is_shared && !self.table.knows_network_of(&container) {
                    return Err(super::protocol::GUEST_REFUSAL.to_owned());
                }
                engines::check_image(&self.table, container.platform, image.as_deref()).await?;
                self.table.attach(*container).await?;
            }
            Request::Signal { id, signal } => {
                self.table.signal(&id, signal);
                if signal != SIGKILL {
                    self.hold_signal(&id).await;
                }
            }
            Request::AwaitDrain { id } => {
                sleep(POD_STOP_SPREAD).await;
                self.hold_signal(&id).await;
            }
            Request::Check { id } => self.table.check(&id).await.map_or(Ok(()), Err)?,
            Request::End { id } => self.table.end(&id),
            Request::Release { platform } => self.table.release(platform).await,
        }
        Ok((Value::Null, Vec::new()))
    }

    async fn send_listings(&self, mut stream: UnixStream) -> std::io::Result<()> {
        let mut listings = self.table.listings();
        loop {
            let line = serde_json::to_string(&*listings.borrow_and_update())? + "\n";
            stream.write_all(line.as_bytes()).await?;
            tokio::select! {
                _ = listings.changed() => {}
                _ = stream.read_u8() => return Ok(()),
            }
        }
    }

    async fn hold_signal(&self, id: &str) {
        if let Some(instance) = self.table.draining(id) {
            let _late = timeout(DRAIN_MAX, self.wait_until_drained(instance)).await;
        }
    }

    /// Waits until the agent has no request to `instance` in flight. Without an agent there is none.
    async fn wait_until_drained(&self, instance: InstanceId) -> Option<()> {
        let (socket, started_at) = (self.agent_socket.as_ref()?, Instant::now());
        loop {
            sleep(DRAIN_POLL).await;
            let is_late = started_at.elapsed() >= DRAIN_MIN;
            let open = requests_in_flight(socket, &instance).await.ok()?;
            if is_late && open.is_none_or(|open| open == 0) {
                return Some(());
            }
        }
    }
}

/// Returns `None` while the agent does not have `instance` as drained.
async fn requests_in_flight(socket: &Path, instance: &InstanceId) -> std::io::Result<Option<u64>> {
    let (mut stream, mut line) = (UnixStream::connect(socket).await?, Vec::new());
    let request = json!({ "op": "service_drained", "name": instance });
    stream.write_all(format!("{request}\n").as_bytes()).await?;
    BufReader::new(stream.take(MESSAGE_BYTES_MAX)).read_until(b'\n', &mut line).await?;
    Ok(serde_json::from_slice::<Value>(&line)?["result"]["open"].as_u64())
}
