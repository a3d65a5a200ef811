//! Client for the local agent's admin socket. The request and the response are each one line of
//! JSON.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use mesh_agent::registry::HostProblem;
use mesh_core::policy::Protocol;
use mesh_core::time::UnixMillis;
use mesh_core::why::WhyQuery;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::error::CliError;

/// The socket of the packaged agent.
pub(crate) const DEFAULT_SOCKET: &str = "/run/mesh/agent.sock";
/// Timeout for one request to the agent.
const DEADLINE: Duration = Duration::from_secs(15);
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// The location of the local agent's socket.
#[derive(Clone, Debug, Args)]
pub struct SocketArgs {
    /// Unix socket of the local agent
    #[arg(long, env = "MESH_AGENT_SOCKET", default_value = DEFAULT_SOCKET)]
    pub socket: PathBuf,
}

/// A request to the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub(crate) enum AgentRequest {
    /// Registers the instances of a host file.
    ServiceAdd {
        /// The contents of the host file.
        file: String,
        /// If set, the one instance that the file must declare.
        #[serde(skip_serializing_if = "Option::is_none")]
        name: Option<String>,
    },
    /// Removes an instance that was registered with `ServiceAdd`.
    ServiceRemove {
        /// The instance name.
        name: String,
    },
    /// Lists the registered instances.
    Services,
    /// Returns the proxy's current state.
    Proxy,
    /// Returns the agent's status.
    Status,
    /// Starts a hot restart.
    Reload,
    /// Reports the health of an instance, or of all instances of a service.
    ServiceWord { name: String, good: bool, note: String },
    /// Starts maintenance with the given reason, or ends it if there is none.
    ServiceMaintenance { name: String, reason: Option<String> },
    /// Like `ServiceMaintenance`, but drains an instance that is about to stop.
    ServiceDrain { name: String, reason: Option<String> },
    /// Checks whether all callers have been notified of a drain.
    ServiceDrained { name: String },
    /// Exports the certificate and key of a service.
    Certificate { service: String },
    /// Exports the JWTs of a service.
    Jwt { service: String },
    /// Reports connections that bypass the agent, and the ports on which they are counted.
    PlainCalls { watched: Vec<u16>, calls: Vec<PlaintextConnections> },
    /// Logs that a command runs as a service, and returns what identifies it as that service.
    Exec { service: String, program: String, sudo_user: Option<String> },
    /// Lists the services that this node hosts or calls.
    Catalog,
    /// Explains a request to a service that this node hosts or calls.
    Why { query: WhyQuery },
    /// Removes this node from the mesh.
    Leave,
    /// Fails if the servers would reject `Leave`.
    CheckLeave,
    /// Lists the local instances that see callers from other hosts as coming from loopback.
    LoopbackCallers,
    /// Lists the declared upstreams whose policy does not say whether they are transparent.
    UndecidedUpstreams,
    /// Steers callers away from this host, which is shutting down.
    AnnounceShutdown,
    /// Tells which calls would fail if a local `service`, or else this host, left the mesh.
    CheckWithdrawal { service: Option<String> },
    /// Lets its new calls go directly for some seconds, and lists its open connections.
    Withdraw { service: Option<String> },
    /// Ends that at once.
    CancelWithdrawal { service: Option<String> },
    /// Returns the service that a redirected connection to `address` goes to, if there is one.
    ServiceAt { address: std::net::SocketAddr },
    /// Returns whether `address` is redirected for a transparent service.
    IsRedirected { address: std::net::SocketAddr },
    /// Tests the links to the agents that this host calls, and returns the errors by node.
    TestLinks,
}

/// One entry in the response to `AgentRequest::Catalog`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CatalogEntry {
    pub(crate) service: String,
    pub(crate) protocol: Option<Protocol>,
    pub(crate) healthy: u64,
    pub(crate) instances: u64,
    /// How many of the healthy instances are on this node.
    pub(crate) healthy_here: u64,
    /// Whether this node declares the service.
    pub(crate) hosted: bool,
    pub(crate) external: bool,
    /// Whether a service that it fails over to has a usable endpoint.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_standby: bool,
}

/// The part of the `AgentRequest::Status` response that describes the link to the servers.
#[derive(Debug, Deserialize)]
pub(crate) struct AgentConnection {
    pub(crate) node: String,
    /// The server that the agent is connected to, if any.
    pub(crate) server: Option<String>,
}

/// The response to `AgentRequest::Certificate`. It contains a private key and must not be printed.
#[derive(Deserialize)]
pub(crate) struct ExportedIdentity {
    /// The certificate, its intermediate and its private key.
    pub(crate) identity_pem: String,
    /// The mesh's root CA certificates.
    pub(crate) roots_pem: String,
    pub(crate) expires_at: UnixMillis,
}

/// The number of plaintext connections from one address to one local port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct PlaintextConnections {
    pub(crate) from: IpAddr,
    pub(crate) port: u16,
    pub(crate) connections: u64,
}

/// The part of the `AgentRequest::Status` response that identifies the agent process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AgentProcess {
    /// Increases with each hot restart.
    pub(crate) generation: u64,
    /// The agent's version.
    pub(crate) version: String,
    /// Why the last hot restart failed, if it did.
    #[serde(default, skip_serializing)]
    pub(crate) reload_error: Option<String>,
}

/// The response to `AgentRequest::ServiceDrained`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DrainStatus {
    /// Whether the agent is connected to a server that can notify callers.
    pub(crate) connected: bool,
    /// Whether all callers have been notified to use other endpoints.
    pub(crate) known: bool,
    /// The number of requests and connections still in flight.
    pub(crate) open: u64,
}

/// The response to `AgentRequest::Services`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostServices {
    /// The registered instances.
    pub(crate) services: Vec<HostService>,
    /// Problems in the host files.
    pub(crate) problems: Vec<HostProblem>,
}

/// A service instance on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostService {
    pub(crate) instance: String,
    pub(crate) service: String,
    pub(crate) address: String,
    pub(crate) source: String,
    pub(crate) health: Option<String>,
    /// Why the instance is out of service, if it is.
    #[serde(default)]
    pub(crate) out: Option<String>,
}

#[derive(Deserialize)]
struct AgentResponse {
    ok: bool,
    #[serde(default)]
    result: serde_json::Value,
    #[serde(default)]
    error: String,
}

/// Sends `request` to the agent at `socket` and waits up to `DEADLINE` for the response.
///
/// # Errors
/// `CliError::Unavailable` if no agent responds, or `CliError::Refused` if it rejects the request.
pub(crate) async fn query_agent<T: DeserializeOwned>(
    socket: &Path, request: &AgentRequest,
) -> Result<T, CliError> {
    query_agent_if_supported(socket, request).await?.ok_or_else(|| {
        let hint = "upgrade mesh-agent, then run `systemctl reload mesh-agent`";
        CliError::Refused(format!("the running agent is too old for this command\n  hint: {hint}"))
    })
}

/// Like `query_agent`, but returns `None` if the agent is too old to know the request.
pub(crate) async fn query_agent_if_supported<T: DeserializeOwned>(
    socket: &Path, request: &AgentRequest,
) -> Result<Option<T>, CliError> {
    let line = match timeout(DEADLINE, exchange(socket, request)).await {
        Ok(Ok(line)) => line,
        Ok(Err(reason)) => return Err(connect_error(socket, &reason)),
        Err(_) => {
            let socket = socket.display();
            let text = format!("the agent at {socket} did not respond within {DEADLINE:?}");
            return Err(CliError::Unavailable(text));
        }
    };
    let invalid_response = |reason| {
        let socket = socket.display();
        CliError::Unavailable(format!("invalid response from the agent at {socket}: {reason}"))
    };
    let response: AgentResponse = serde_json::from_slice(&line).map_err(invalid_response)?;
    if mesh_agent::admin::socket::is_unknown_request(&response.error) {
        return Ok(None);
    }
    if !response.ok {
        return Err(CliError::Refused(response.error));
    }
    serde_json::from_value(response.result).map(Some).map_err(invalid_response)
}

/// Returns the local agent's socket if there is one, for commands that have no `--socket` flag.
pub(crate) fn find_socket() -> Option<PathBuf> {
    let given = std::env::var_os("MESH_AGENT_SOCKET").filter(|path| !path.is_empty());
    let path = given.map_or_else(|| PathBuf::from(DEFAULT_SOCKET), PathBuf::from);
    path.exists().then_some(path)
}

/// Returns the ID of the process that listens on `socket`, from the kernel's peer credentials.
///
/// # Errors
/// Returns the reason if the ID cannot be determined.
pub(crate) async fn pid(socket: &Path) -> Result<i32, String> {
    let stream = UnixStream::connect(socket).await.map_err(|error| error.to_string())?;
    let peer = stream.peer_cred().map_err(|error| error.to_string())?;
    peer.pid().ok_or_else(|| "the kernel did not report the process ID".to_owned())
}

async fn exchange(socket: &Path, request: &AgentRequest) -> io::Result<Vec<u8>> {
    let mut bytes = serde_json::to_vec(request)?;
    bytes.push(b'\n');
    let mut stream = UnixStream::connect(socket).await?;
    match stream.write_all(&bytes).await {
        // An agent that rejects this client sends an error and closes, possibly before the write.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let mut line = Vec::new();
    let mut reader = BufReader::new(stream.take(RESPONSE_BYTES_MAX));
    reader.read_until(b'\n', &mut line).await?;
    if line.last() == Some(&b'\n') { Ok(line) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

fn connect_error(socket: &Path, error: &io::Error) -> CliError {
    let path = socket.display();
    match error.kind() {
        io::ErrorKind::PermissionDenied => CliError::Refused(format!(
            "permission denied for {path}: run this as root or as a member of the group mesh"
        )),
        _ => CliError::Unavailable(format!(
            "cannot reach the agent at {path}: {error}\n  hint: check `systemctl status mesh-agent`, or set another socket with --socket or MESH_AGENT_SOCKET"
        )),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use tokio::net::UnixListener;

    use super::*;

    async fn query_mock_agent(answer: &'static str) -> (Result<HostServices, CliError>, String) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let agent = async {
            let (stream, _) = listener.accept().await.unwrap();
            let mut stream = BufReader::new(stream);
            let mut asked = String::new();
            stream.read_line(&mut asked).await.unwrap();
            stream.get_mut().write_all(answer.as_bytes()).await.unwrap();
            asked
        };
        let request = AgentRequest::ServiceAdd { file: "x".into(), name: None };
        let (got, asked) = tokio::join!(query_agent(&path, &request), agent);
        (got, asked)
    }

    #[tokio::test]
    async fn requests_and_responses_are_json_lines() {
        let (got, asked) =
            query_mock_agent("{\"ok\":true,\"result\":{\"services\":[],\"problems\":[]}}\n").await;
        assert_eq!(got.unwrap(), HostServices::default());
        assert_eq!(asked, "{\"op\":\"service_add\",\"file\":\"x\"}\n");
    }

    #[tokio::test]
    async fn rejections_and_malformed_responses_are_errors() {
        let (got, _) = query_mock_agent("{\"ok\":false,\"error\":\"port is taken\"}\n").await;
        assert_eq!(got.unwrap_err().text().as_deref(), Some("error: port is taken"));
        for answer in ["", "{\"ok\":true", "[]\n", "{\"ok\":true,\"result\":7}\n"] {
            let (got, _) = query_mock_agent(answer).await;
            assert_eq!(got.unwrap_err().exit() as u8, 3, "{answer:?}");
        }
    }

    #[tokio::test]
    async fn missing_agent_error_has_a_hint() {
        let error =
            query_agent::<HostServices>("/nowhere/agent.sock".as_ref(), &AgentRequest::Services)
                .await;
        let error = error.unwrap_err();
        assert_eq!(error.exit() as u8, 3);
        assert!(error.to_string().contains("systemctl status mesh-agent"), "{error}");
    }
}
