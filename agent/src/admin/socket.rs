//! The agent's socket, `agent.sock`: line-delimited JSON, with one request or response per line.

mod exec;
mod instance_ops;
mod node_ops;
pub(crate) mod peer;
mod withdrawal;

use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixListener as StdListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::ProxyView;
use mesh_core::name::{InstanceId, ServiceName};
use mesh_core::why::WhyQuery;
use mesh_core::wording::decode_error;
use mesh_net::fair_pool::FairPool;
use mesh_net::listeners::{Listeners, Listening};
use mesh_net::log_throttle::LogThrottle;
use mesh_proxy::attest::Callers;
use mesh_proxy::state::config_store::ConfigStore;
use peer::{PeerCredentials, SocketOwner};
use serde::{Deserialize, Serialize};
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader,
};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::accounts;
use crate::api_clients::ApiClients;
use crate::drains::DrainTracker;
use crate::flows::PlaintextFlows;
use crate::flows::plaintext::{PlainReport, rejected_member};
use crate::health::HealthUpdate;
use crate::hot_restart::{Handover, HandoverError, InFlightCounts};
use crate::identity::IdentityExporter;
use crate::leave_signal::LeaveSignal;
use crate::registry::Host;
use crate::registry::{HostCommand, HostProblem, OutOfServiceChange};
use crate::status::StatusRegistry;

const SOCKET_CONNECTIONS_MAX: usize = 64;
/// How many of them users other than root and the agent's own may hold together.
const SOCKET_GROUP_CONNECTIONS_MAX: usize = 32;
const LINE_BYTES_MAX: u64 = 4 << 20;
const SOCKET_IDLE: Duration = Duration::from_secs(60);
const SOCKET_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const SOCKET_ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A request from the CLI.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Declares instances, or updates ones that were declared this way.
    ServiceAdd {
        /// The text of a host file.
        file: String,
        /// If given, the one instance that the text must declare.
        #[serde(default)]
        name: Option<InstanceId>,
    },
    /// Removes an instance that `ServiceAdd` declared.
    ServiceRemove {
        /// The instance.
        name: InstanceId,
    },
    /// Lists the declared instances.
    Services,
    /// Returns the agent's status.
    Status,
    /// Returns the proxy's current state.
    Proxy,
    /// Starts a hot restart from the binary on disk. `Status` shows the outcome as a higher
    /// generation or an error.
    Reload,
    /// Reports the status of instances with a `ttl` check.
    ServiceWord {
        /// An instance, or a service, meaning all of its local instances.
        name: InstanceId,
        /// Whether they pass.
        good: bool,
        /// Human-readable check output.
        #[serde(default)]
        note: String,
    },
    /// Puts instances into maintenance until that is undone.
    ServiceMaintenance {
        /// An instance, or a service, meaning all of its local instances.
        name: InstanceId,
        /// A human-readable reason. `None` ends the maintenance.
        reason: Option<String>,
    },
    /// Drains instances before they stop.
    ServiceDrain {
        /// An instance, or a service, meaning all of its local instances.
        name: InstanceId,
        /// A human-readable reason. `None` returns them to service.
        reason: Option<String>,
    },
    /// Returns the certificate and key of a local service. Only root and the agent's user may
    /// request it.
    Certificate {
        /// The service.
        service: ServiceName,
    },
    /// Reports whether callers know of a drain, and how many requests are still in flight.
    ServiceDrained {
        /// An instance, or a service, meaning all of its local instances.
        name: InstanceId,
    },
    /// Reports the nftables counts of connections that bypassed the agent.
    PlainCalls(PlainReport),
    /// Logs that a command runs as a local service, and returns the cgroup and user that identify
    /// it as that service. Only root may request it.
    Exec {
        /// The service.
        service: ServiceName,
        /// The program, for the log.
        program: String,
        /// The user who became root, for the log.
        #[serde(default)]
        sudo_user: Option<String>,
    },
    /// Lists the services that this node hosts or calls.
    Catalog,
    /// Explains a request to a service that this node hosts or calls, without header values.
    Why {
        /// The request to explain.
        query: WhyQuery,
    },
    /// Removes this node from the mesh. Only root may request it.
    Leave,
    /// Fails if the servers would reject `Leave`. Changes nothing.
    CheckLeave,
}

/// The requests that are not in [`Request`], which cannot gain variants.
#[derive(Clone, Debug, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
enum AddedRequest {
    /// Lists the local instances that see callers from other hosts as coming from loopback.
    LoopbackCallers,
    /// Returns the service that a redirected connection to `address` goes to, if there is one.
    ServiceAt { address: std::net::SocketAddr },
    /// Returns whether `address` is redirected for a transparent service.
    IsRedirected { address: std::net::SocketAddr },
    /// Tests the links to the agents that this host calls, and returns the errors by node.
    TestLinks,
    /// Lists the services of the mesh that this host's instances declare as upstreams, and whose
    /// policy does not say whether they are transparent.
    UndecidedUpstreams,
    /// Steers callers away from this host, which is shutting down. Only root may request it.
    AnnounceShutdown,
    /// Tells which calls would fail if a local `service`, or else this host, left the mesh.
    CheckWithdrawal { service: Option<ServiceName> },
    /// Lets its new calls go directly for some seconds, and lists the connections that are still
    /// open through the mesh. Only root may request it, and the other two.
    Withdraw { service: Option<ServiceName> },
    /// Ends that at once.
    CancelWithdrawal { service: Option<ServiceName> },
    /// Returns the JWTs of a local service. Only root and the agent's user may request them.
    Jwt { service: ServiceName },
}

/// The response to a request. `ok` distinguishes the variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum SocketResponse {
    /// Success.
    Good {
        /// Always true.
        ok: bool,
        /// Depends on the request.
        result: serde_json::Value,
    },
    /// Failure.
    Bad {
        /// Always false.
        ok: bool,
        /// The error message.
        error: String,
    },
}

impl SocketResponse {
    fn of(result: Result<serde_json::Value, String>) -> Self {
        match result {
            Ok(result) => Self::Good { ok: true, result },
            Err(error) => Self::Bad { ok: false, error },
        }
    }
}

/// One entry in the response to `Services`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ServiceLine {
    instance: InstanceId,
    service: String,
    address: String,
    source: String,
    health: Option<String>,
    /// Why the instance is out of service.
    out: Option<String>,
}

/// An error while binding the agent's socket.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen at {path}", path = path.display())]
pub struct SocketError {
    path: PathBuf,
    #[source]
    source: io::Error,
}

/// Listens on `path`, with mode 0660 and the group `mesh` if that exists. A socket inherited from
/// the previous process is reused. A stale socket file is replaced, but a live socket or any other
/// kind of file is not.
///
/// # Errors
/// Returns `SocketError` if the path is in use or cannot be created.
pub fn bind(path: &Path, listeners: &Listeners) -> Result<Listening<StdListener>, SocketError> {
    let to_error = |source| SocketError { path: path.to_owned(), source };
    listeners.unix(path, || create_listener(path)).map_err(to_error)
}

/// Like `bind`, for a socket to which every user may connect.
pub(crate) fn bind_public(
    path: &Path, listeners: &Listeners,
) -> Result<Listening<StdListener>, SocketError> {
    let create = || {
        let listener = replace_socket(path)?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o666)).map(|()| listener)
    };
    listeners.unix(path, create).map_err(|source| SocketError { path: path.to_owned(), source })
}

/// Listens at `path`, in place of a socket on which nobody does.
fn replace_socket(path: &Path) -> io::Result<StdListener> {
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir)?;
    }
    if std::fs::symlink_metadata(path).is_ok_and(|meta| meta.file_type().is_socket()) {
        if std::os::unix::net::UnixStream::connect(path).is_ok() {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        std::fs::remove_file(path)?;
    }
    StdListener::bind(path)
}

fn create_listener(path: &Path) -> io::Result<StdListener> {
    let listener = replace_socket(path)?;
    if let Some(gid) = accounts::group_id(GROUP) {
        // Only root may change the group. Otherwise the socket keeps the agent's own group.
        if let Err(error) = std::os::unix::fs::chown(path, None, Some(gid)) {
            tracing::warn!(path = %path.display(), "cannot change the socket's group to {GROUP}: {error}");
        }
    }
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o660))?;
    Ok(listener)
}

/// The state from which socket requests are served.
pub(crate) struct SocketService {
    pub(crate) usage: Arc<crate::usage::HostUsage>,
    pub(crate) commands: mpsc::Sender<HostCommand>,
    pub(crate) host: watch::Receiver<Arc<Host>>,
    pub(crate) status_registry: Arc<StatusRegistry>,
    pub(crate) health_updates: mpsc::Sender<HealthUpdate>,
    pub(crate) drains: DrainTracker,
    pub(crate) proxy: Box<dyn Fn() -> ProxyView + Send + Sync>,
    /// Tests links, if there is a proxy.
    pub(crate) links: Option<mesh_proxy::Viewer>,
    pub(crate) handover: Handover,
    pub(crate) leaving: LeaveSignal,
    /// Counts in-flight requests to this host's services.
    pub(crate) in_flight: InFlightCounts,
    /// Counts connections that bypassed the agent.
    pub(crate) plaintext_flows: Arc<PlaintextFlows>,
    pub(crate) identity: IdentityExporter,
    pub(crate) jwts: Arc<crate::workload::TokenStore>,
    pub(crate) callers: Arc<Callers>,
    pub(crate) config_store: Arc<ConfigStore>,
    pub(crate) clients: Arc<ApiClients>,
}

/// Serves requests until `shutdown`. Owns the connection tasks.
pub(crate) async fn serve(
    listener: UnixListener, service: SocketService, shutdown: CancellationToken,
) {
    let service = Arc::new(service);
    let owner =
        SocketOwner { uid: rustix::process::geteuid().as_raw(), gid: accounts::group_id(GROUP) };
    let slots = FairPool::new("connections to the agent's socket", SOCKET_GROUP_CONNECTIONS_MAX);
    let accept_errors = LogThrottle::per_minute(1);
    let mut connections = JoinSet::new();
    loop {
        // Cancel safe: accept and join_next take one item or none.
        tokio::select! {
            () = shutdown.cancelled() => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < SOCKET_CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => {
                    let user = stream.peer_cred().ok().map(|cred| cred.uid());
                    let serving = serve_connection(stream, service.clone(), owner);
                    if user.is_some_and(|uid| uid == 0 || uid == owner.uid) {
                        connections.spawn(serving);
                    } else {
                        let slot = slots.admit(user);
                        connections.spawn(async move {
                            slot.run(serving).await;
                        });
                    }
                }
                Err(error) => {
                    if let Some(suppressed) = accept_errors.allow() {
                        tracing::warn!(suppressed, "cannot accept on the agent's socket: {error}");
                    }
                    tokio::time::sleep(SOCKET_ACCEPT_PAUSE).await;
                }
            },
        }
    }
    connections.shutdown().await;
}

async fn serve_connection(mut stream: UnixStream, service: Arc<SocketService>, owner: SocketOwner) {
    let allowed = stream
        .peer_cred()
        .map_err(|cause| format!("cannot get the peer's credentials: {cause}"))
        .map(|cred| PeerCredentials { uid: cred.uid(), gid: cred.gid() })
        .and_then(|peer| peer::authorize(peer, owner, accounts::is_member).map(|()| peer));
    let peer = match allowed {
        Ok(peer) => peer,
        Err(error) => {
            // Ignore errors, because the connection is closed either way.
            let _ = send(&mut stream, &SocketResponse::of(Err(error))).await;
            return;
        }
    };
    let (read, mut write) = stream.into_split();
    let mut lines = BufReader::new(read);
    loop {
        let line = match timeout(SOCKET_IDLE, read_line(&mut lines)).await {
            Ok(Ok(Some(line))) => line,
            Ok(Ok(None)) | Err(_) => return,
            Ok(Err(error)) => {
                let _ = send(&mut write, &SocketResponse::of(Err(error))).await;
                return;
            }
        };
        let result = match serde_json::from_slice::<Request>(&line) {
            Ok(request) => match authorize_request(&request, peer.uid, owner.uid) {
                Ok(()) => timeout(SOCKET_RESPONSE_TIMEOUT, service.handle_request(request))
                    .await
                    .unwrap_or_else(|_| {
                        Err(format!("timed out after {SOCKET_RESPONSE_TIMEOUT:?}"))
                    }),
                Err(error) => Err(error),
            },
            Err(cause) => match serde_json::from_slice(&line) {
                Ok(request) => match authorize_added_request(&request, peer.uid, owner.uid) {
                    Ok(()) => service.handle_added_request(request).await,
                    Err(error) => Err(error),
                },
                Err(_) => Err(invalid_request(&cause)),
            },
        };
        if send(&mut write, &SocketResponse::of(result)).await.is_err() {
            return;
        }
    }
}

fn invalid_request(cause: &serde_json::Error) -> String {
    format!("invalid request: {}", decode_error(cause))
}

/// Returns whether `error`, from an agent's response, means that the agent is too old to know the
/// request. Released agents say so only in this text.
pub fn is_unknown_request(error: &str) -> bool {
    error.starts_with("invalid request: unknown variant")
}

/// Rejects the requests for which membership of the socket's group is not enough.
fn authorize_request(request: &Request, uid: u32, agent_uid: u32) -> Result<(), String> {
    if matches!(request, Request::Certificate { .. }) && uid != 0 && uid != agent_uid {
        return Err("only root may read a private key".to_owned());
    }
    if matches!(request, Request::Exec { .. } | Request::Leave) && uid != 0 {
        return Err(format!("only root may do this, not user {uid}"));
    }
    Ok(())
}

fn authorize_added_request(request: &AddedRequest, uid: u32, agent_uid: u32) -> Result<(), String> {
    if matches!(request, AddedRequest::Jwt { .. }) && uid != 0 && uid != agent_uid {
        return Err("only root may read a service's JWTs".to_owned());
    }
    if matches!(request, AddedRequest::AnnounceShutdown) && uid != 0 {
        return Err("only root may announce a shutdown".to_owned());
    }
    use AddedRequest::{CancelWithdrawal, CheckWithdrawal, Withdraw};
    if matches!(request, CheckWithdrawal { .. } | Withdraw { .. } | CancelWithdrawal { .. })
        && uid != 0
    {
        return Err("only root may take calls off the mesh".to_owned());
    }
    Ok(())
}

/// Reads one line. Returns `None` at EOF.
async fn read_line(lines: &mut (impl AsyncBufRead + Unpin)) -> Result<Option<Vec<u8>>, String> {
    let mut line = Vec::new();
    let mut bounded = (&mut *lines).take(LINE_BYTES_MAX + 1);
    let read = bounded.read_until(b'\n', &mut line).await;
    match read.map_err(|error| format!("cannot read the request: {error}"))? {
        0 => Ok(None),
        n if n as u64 > LINE_BYTES_MAX => {
            Err(format!("request is longer than {LINE_BYTES_MAX} bytes"))
        }
        _ => Ok(Some(line)),
    }
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), response: &SocketResponse) -> io::Result<()> {
    let mut line = serde_json::to_vec(response)?;
    line.push(b'\n');
    timeout(SOCKET_RESPONSE_TIMEOUT, stream.write_all(&line))
        .await
        .map_err(|_| io::ErrorKind::TimedOut)?
}

impl SocketService {
    async fn handle_added_request(
        &self, request: AddedRequest,
    ) -> Result<serde_json::Value, String> {
        match request {
            AddedRequest::LoopbackCallers => self.loopback_callers(),
            AddedRequest::IsRedirected { address } => {
                instance_ops::json(&mesh_proxy::is_redirected(&self.config_store, address))
            }
            AddedRequest::ServiceAt { address } => {
                instance_ops::json(&mesh_proxy::service_at(&self.config_store, address))
            }
            AddedRequest::TestLinks => match &self.links {
                Some(viewer) => instance_ops::json(&viewer.test_links().await),
                None => Err("the proxy is not running".to_owned()),
            },
            AddedRequest::UndecidedUpstreams => instance_ops::json(&self.undecided_upstreams()),
            AddedRequest::AnnounceShutdown => {
                self.leaving.announce_shutdown(false).await;
                Ok(serde_json::Value::Null)
            }
            AddedRequest::CheckWithdrawal { service } => {
                instance_ops::json(&self.check_withdrawal(service.as_ref()).await)
            }
            AddedRequest::Withdraw { service } => {
                instance_ops::json(&self.withdraw(service.as_ref()).await)
            }
            AddedRequest::CancelWithdrawal { service } => {
                mesh_proxy::Withdrawal::new(&self.config_store, service.as_ref()).cancel();
                Ok(serde_json::Value::Null)
            }
            AddedRequest::Jwt { service } => instance_ops::json(&self.jwts.export(&service)?),
        }
    }

    async fn handle_request(&self, request: Request) -> Result<serde_json::Value, String> {
        match request {
            Request::ServiceAdd { file, name } => self.add(file, name).await,
            Request::ServiceRemove { name } => {
                let (reply, reply_rx) = oneshot::channel();
                self.run_command(HostCommand::Remove { instance: name, reply }, reply_rx).await?;
                Ok(serde_json::Value::Null)
            }
            Request::Services => self.services(),
            Request::Status => {
                serde_json::to_value(self.status_registry.status()).map_err(|e| e.to_string())
            }
            Request::Proxy => serde_json::to_value((self.proxy)()).map_err(|e| e.to_string()),
            Request::Reload => {
                if self.handover.launch.is_none() {
                    return Err(HandoverError::Alone.to_string());
                }
                self.status_registry.update(|status| status.reload_error = None);
                self.handover.asked.notify_one();
                Ok(serde_json::Value::Null)
            }
            Request::ServiceWord { name, good, note } => self.update_ttl(&name, good, note).await,
            Request::ServiceMaintenance { name, reason } => {
                self.change(name, OutOfServiceChange::Maintenance(reason)).await
            }
            Request::ServiceDrain { name, reason } => {
                self.change(name, OutOfServiceChange::Drain(reason)).await
            }
            Request::ServiceDrained { name } => self.drained(&name).await,
            Request::Certificate { service } => {
                let exported = self.identity.export(&service).await?;
                serde_json::to_value(exported).map_err(|error| error.to_string())
            }
            Request::PlainCalls(report) => {
                let host = self.host.borrow().clone();
                self.plaintext_flows.add(&host, &report);
                let mut found = self.plaintext_flows.refusals(&host, &report.watched);
                found.extend(rejected_member(&host, &self.config_store.current(), &report));
                self.status_registry.report_all("plaintext", found);
                Ok(serde_json::Value::Null)
            }
            Request::Exec { service, program, sudo_user } => {
                self.exec(&service, &program, sudo_user.as_deref())
            }
            Request::Catalog => self.catalog(),
            Request::Why { query } => self.why(&query).await,
            Request::Leave => self.leave().await,
            Request::CheckLeave => self.check_leave().await,
        }
    }

    async fn add(
        &self, text: String, name: Option<InstanceId>,
    ) -> Result<serde_json::Value, String> {
        if let Some(name) = name {
            let found = mesh_core::hostfile::parse("request", &text).unwrap_or_default();
            let names: Vec<&InstanceId> = found.iter().map(|file| &file.id).collect();
            // Text that does not parse is rejected below, with its diagnostics.
            if !names.is_empty() && names != [&name] {
                return Err(format!("request declares {names:?}, expected {name} alone"));
            }
        }
        let (reply, reply_rx) = oneshot::channel();
        let added = self.run_command(HostCommand::Add { text, reply }, reply_rx).await?;
        serde_json::to_value(added).map_err(|error| error.to_string())
    }

    async fn run_command<T>(
        &self, command: HostCommand, reply_rx: oneshot::Receiver<Result<T, String>>,
    ) -> Result<T, String> {
        let stopping = || "the agent is stopping".to_owned();
        self.commands.send(command).await.map_err(|_| stopping())?;
        reply_rx.await.map_err(|_| stopping())?
    }

    fn services(&self) -> Result<serde_json::Value, String> {
        #[derive(Serialize)]
        struct Services {
            services: Vec<ServiceLine>,
            problems: Vec<HostProblem>,
        }
        let host = self.host.borrow().clone();
        let health = self.status_registry.status().instances;
        let services = host.instances.iter().map(|(id, declared)| ServiceLine {
            instance: id.clone(),
            service: declared.service.to_string(),
            address: declared.listen_address().to_string(),
            source: declared.source.display().to_string(),
            health: health.get(id).map(|line| line.health.as_str().to_owned()),
            out: declared.out.reason(),
        });
        let (services, problems) = (services.collect(), host.problems.clone());
        serde_json::to_value(Services { services, problems }).map_err(|error| error.to_string())
    }
}

const GROUP: &str = "mesh";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_request_is_recognized_by_its_error() {
        let error = |line| invalid_request(&serde_json::from_str::<Request>(line).unwrap_err());
        assert!(is_unknown_request(&error(r#"{"op":"from_a_later_release"}"#)));
        assert!(!is_unknown_request(&error(r#"{"op":"exec"}"#)));
    }

    #[test]
    fn privileged_requests_need_root() {
        let (root, agent, member) = (0, 900, 1000);
        let cases = [
            (r#"{"op":"exec","service":"web","program":"curl"}"#, [true, false, false]),
            (r#"{"op":"leave"}"#, [true, false, false]),
            (r#"{"op":"certificate","service":"web"}"#, [true, true, false]),
            (r#"{"op":"catalog"}"#, [true, true, true]),
            (r#"{"op":"why","query":{"from":{"service":"web"},"to":"db"}}"#, [true, true, true]),
        ];
        for (line, want) in cases {
            let request: Request = serde_json::from_str(line).unwrap();
            let got =
                [root, agent, member].map(|uid| authorize_request(&request, uid, agent).is_ok());
            assert_eq!(got, want, "{line}");
        }
        let jwt = serde_json::from_str(r#"{"op":"jwt","service":"web"}"#).unwrap();
        let got =
            [root, agent, member].map(|uid| authorize_added_request(&jwt, uid, agent).is_ok());
        assert_eq!(got, [true, true, false]);
    }
}
