//! The proxy's requests to change nftables rules, which the agent carries out.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mesh_core::intercept::{HelperEvent, HelperRequest, MemberRules};
use mesh_sys::sync::Unpoisoned;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

const QUEUED_MAX: usize = 16;
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// A change to the rules, and where to send its result or the reason why it failed.
pub type FirewallRequest = (MemberRules, oneshot::Sender<Result<(), String>>);

/// Opens a connection to the firewall helper.
pub type HelperConnector =
    Arc<dyn Fn() -> io::Result<std::os::unix::net::UnixStream> + Send + Sync>;

/// A connection of its own to the firewall helper, or to the container helper for handshakes.
#[derive(Debug)]
pub(crate) struct HelperSession {
    events: Lines<BufReader<OwnedReadHalf>>,
    requests: OwnedWriteHalf,
}

impl HelperSession {
    /// Connects. With `listeners`, at most `FDS_MAX`, asks the helper to hold back their FINs.
    pub(crate) fn open(
        connect: &HelperConnector, listeners: &[BorrowedFd<'_>],
    ) -> io::Result<Self> {
        let stream = connect()?;
        if !listeners.is_empty() {
            mesh_sys::fd_pass::send_fds(&stream, b"\n", listeners)?;
        }
        stream.set_nonblocking(true)?;
        Ok(Self::new(UnixStream::from_std(stream)?))
    }

    pub(crate) fn new(stream: UnixStream) -> Self {
        let (events, requests) = stream.into_split();
        Self { events: BufReader::new(events).lines(), requests }
    }

    pub(crate) async fn send(&mut self, request: &HelperRequest) -> io::Result<()> {
        let line = serde_json::to_string(request)? + "\n";
        timeout(APPLY_TIMEOUT, self.requests.write_all(line.as_bytes())).await?
    }

    /// Cancel safe.
    pub(crate) async fn next_event(&mut self) -> io::Result<HelperEvent> {
        let line = self.events.next_line().await?;
        Ok(serde_json::from_str(&line.ok_or_else(|| io::Error::other("the helper has exited"))?)?)
    }

    /// Waits for the result of the only request.
    pub(crate) async fn result(mut self) -> io::Result<()> {
        match timeout(APPLY_TIMEOUT, self.next_event()).await?? {
            HelperEvent::Done(result) => result.map_err(io::Error::other),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

/// The queue of requests, and the result of the last.
#[derive(Debug)]
pub(crate) struct Firewall {
    requests: mpsc::Sender<FirewallRequest>,
    receiver: Mutex<Option<mpsc::Receiver<FirewallRequest>>>,
    last_result: Mutex<Option<Result<(), String>>>,
}

impl Default for Firewall {
    fn default() -> Self {
        let (requests, receiver) = mpsc::channel(QUEUED_MAX);
        Self { requests, receiver: Mutex::new(Some(receiver)), last_result: Mutex::default() }
    }
}

impl Firewall {
    /// Returns the requests, the first time.
    pub(crate) fn take_requests(&self) -> Option<mpsc::Receiver<FirewallRequest>> {
        self.receiver.lock().unpoisoned().take()
    }

    /// Applies `rules`, after all earlier requests.
    ///
    /// # Errors
    /// Returns a human-readable reason.
    pub(crate) async fn apply(&self, rules: MemberRules) -> Result<(), String> {
        let (reply, response) = oneshot::channel();
        let exchange = async {
            self.requests.send((rules, reply)).await.ok()?;
            response.await.ok()
        };
        let result = timeout(APPLY_TIMEOUT, exchange).await.ok().flatten();
        let result =
            result.unwrap_or_else(|| Err("the firewall helper did not respond".to_owned()));
        *self.last_result.lock().unpoisoned() = Some(result.clone());
        result
    }

    /// Returns the result of the last request, if there was one.
    pub(crate) fn last_result(&self) -> Option<Result<(), String>> {
        self.last_result.lock().unpoisoned().clone()
    }
}
