//! The new process's side of a hot restart.

use std::error::Error;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_net::telemetry::Chain;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::HandoverError;
use super::wire::{RestartMessage, RestartSocket, refused};

/// Maximum number of listening sockets passed to the new process.
const SOCKETS_MAX: usize = 16_384;

/// How long the new process waits for the data directory while the old one finishes writing.
const TAKE_WITHIN: Duration = Duration::from_secs(30);

/// How long the new process waits to become the main process.
const LEAD_WITHIN: Duration = Duration::from_secs(10);

/// The timeout for the old process to report its in-flight requests.
const CALLS_WITHIN: Duration = Duration::from_secs(1);

/// A handle to the process that this one takes over from.
#[derive(Debug)]
pub struct Predecessor {
    socket: RestartSocket,
    /// The number of the last query. The lock is held during a query, because all queries share one
    /// socket.
    last_query: Mutex<u64>,
}

impl Predecessor {
    /// Creates a handle from the socket that the old process passed to this one.
    pub fn new(socket: OwnedFd) -> Self {
        Self { socket: RestartSocket::new(socket), last_query: Mutex::default() }
    }

    /// Creates a handle from the socket passed as standard input. That stays open, so that the old
    /// process notices when this one exits.
    ///
    /// # Errors
    /// Fails if no file descriptors are available.
    pub fn on_stdin() -> io::Result<Self> {
        io::stdin().as_fd().try_clone_to_owned().map(Self::new)
    }

    /// Reports why this process cannot take over. The old process keeps running.
    pub fn refuse(&self, reason: &(dyn Error + 'static)) {
        if let Err(error) = self.socket.send(&refused(&Chain(reason).to_string()), &[]) {
            tracing::debug!("cannot notify the old process: {error}");
        }
    }

    /// Asks the old process to finish draining soon, because this process is about to hand over in
    /// turn and only two may run at a time.
    pub(crate) fn hurry_drain(&self) {
        // An error means that the process has already exited.
        let _gone = self.socket.send(&RestartMessage::Over, &[]);
    }

    /// Returns the number of requests to the instance of `service` on `port` that the old process
    /// and its own predecessor still have in flight. Returns 0 once it has exited, and 1 if it does
    /// not respond in time.
    pub(crate) async fn calls(&self, service: &ServiceName, port: u16) -> u64 {
        let query = async {
            let mut last_query = self.last_query.lock().await;
            *last_query += 1;
            let number = *last_query;
            let request = RestartMessage::Calls { number, service: service.clone(), port };
            if let Err(error) = self.socket.send(&request, &[]) {
                return u64::from(!is_peer_gone(&error));
            }
            loop {
                match self.socket.recv().await {
                    Ok((RestartMessage::Carries { number: response_number, calls }, _))
                        if response_number == number =>
                    {
                        return calls;
                    }
                    // A late response, or a message from a later release.
                    Ok(_) => {}
                    Err(error) if is_peer_gone(&error) => return 0,
                    Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
                    Err(_) => return 1,
                }
            }
        };
        timeout(CALLS_WITHIN, query).await.unwrap_or(1)
    }

    /// Resolves once the old process has exited. Cancel safe.
    pub(crate) async fn ended(&self) {
        self.socket.wait_for_peer_exit().await;
    }

    /// Receives the old process's listening sockets.
    pub(crate) async fn sockets(&self) -> Result<Vec<OwnedFd>, HandoverError> {
        let mut all = Vec::new();
        loop {
            match self.recv(TAKE_WITHIN).await? {
                (RestartMessage::Sockets { more: true }, part) if all.len() < SOCKETS_MAX => {
                    all.extend(part);
                }
                (RestartMessage::Sockets { more: false }, _) => return Ok(all),
                (other, _) => return Err(unexpected_message(&other)),
            }
        }
    }

    /// Reports that this process is ready to take over, and waits for the data directory lock.
    /// After that, this process is the writer.
    pub(crate) async fn prepared(&self) -> Result<File, HandoverError> {
        let message = RestartMessage::Prepared { pid: std::process::id() };
        match self.round_trip(&message, TAKE_WITHIN).await? {
            (RestartMessage::Take, fds) => match fds.into_iter().next() {
                Some(lock) => Ok(lock.into()),
                None => Err(HandoverError::Wire(io::Error::other(
                    "the data directory lock was not passed",
                ))),
            },
            (other, _) => Err(unexpected_message(&other)),
        }
    }

    /// Reports that this process is serving, and waits until it is the service's main process.
    pub(crate) async fn serving(&self) -> Result<(), HandoverError> {
        match self.round_trip(&RestartMessage::Serving, LEAD_WITHIN).await? {
            (RestartMessage::Lead, _) => Ok(()),
            (other, _) => Err(unexpected_message(&other)),
        }
    }

    async fn round_trip(
        &self, message: &RestartMessage, limit: Duration,
    ) -> Result<ReceivedMessage, HandoverError> {
        self.socket.send(message, &[]).map_err(HandoverError::Wire)?;
        self.recv(limit).await
    }

    async fn recv(&self, limit: Duration) -> Result<ReceivedMessage, HandoverError> {
        let received = timeout(limit, self.socket.recv()).await;
        received.map_err(|_| HandoverError::Late(limit))?.map_err(HandoverError::Wire)
    }
}

/// Returns whether the error means that the other process has exited.
fn is_peer_gone(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, NotConnected, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | NotConnected | UnexpectedEof)
}

type ReceivedMessage = (RestartMessage, Vec<OwnedFd>);

fn unexpected_message(message: &RestartMessage) -> HandoverError {
    HandoverError::Wire(io::Error::other(format!("unexpected message {message:?}")))
}
