//! The old processes that still hold connections, as the main process sees them.
//!
//! The main process has a socket to each of them, and passes all of those on when it is replaced.
//! So any old process can exit without affecting the others.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::api::Condition;
use mesh_core::name::ServiceName;
use mesh_proxy::CutCount;
use mesh_sys::sync::Unpoisoned;
use tokio::time::timeout;

use super::wire::{OldProcessReport, RestartMessage, RestartSocket};

/// The timeout for an old process to report its in-flight requests.
const CALLS_WITHIN: Duration = Duration::from_secs(1);

/// The old processes, oldest first. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct OldProcesses(Mutex<Vec<Arc<OldProcess>>>);

#[derive(Debug)]
struct OldProcess {
    socket: RestartSocket,
    /// Whether this process took over from it.
    is_previous: bool,
    /// The number of the last query. Whoever reads from the socket holds the lock.
    last_query: tokio::sync::Mutex<u64>,
    /// Its latest report, with all cuts that have not been taken. Older releases send none.
    report: Mutex<Option<OldProcessReport>>,
}

impl OldProcesses {
    /// Adds the processes at the other ends of these sockets.
    pub(super) fn add(&self, older: Vec<OwnedFd>, previous: OwnedFd) {
        let process = |socket, is_previous| {
            // A late response to another process's query must not be taken for one to ours.
            let last_query = (u64::from(std::process::id()) << 32).into();
            Arc::new(OldProcess {
                socket: RestartSocket::new(socket),
                is_previous,
                last_query,
                report: Mutex::default(),
            })
        };
        let older = older.into_iter().map(|socket| process(socket, false));
        self.0.lock().unpoisoned().extend(older.chain([process(previous, true)]));
    }

    /// Returns how many there were at the last poll.
    pub(crate) fn count(&self) -> usize {
        self.0.lock().unpoisoned().len()
    }

    /// Passes all of them to the process at the other end of `successor`.
    pub(super) fn pass_to(&self, successor: &RestartSocket) -> io::Result<()> {
        let mut all = self.0.lock().unpoisoned();
        successor.send(
            &RestartMessage::Adopt,
            &Vec::from_iter(all.iter().map(|one| one.socket.as_fd())),
        )?;
        all.clear();
        Ok(())
    }

    /// Asks all of them to finish draining soon.
    pub(crate) fn hurry_drain(&self) {
        // An error means that the process has already exited.
        self.all().iter().for_each(|one| _ = one.socket.send(&RestartMessage::Over, &[]));
    }

    /// Reads their reports, asks for the next ones, and forgets those that have exited. Returns the
    /// connections that they have cut since the last call.
    pub(crate) async fn poll(&self, is_connected: bool) -> Vec<CutCount> {
        let mut cuts = Vec::new();
        for process in self.all() {
            if !process.poll(is_connected).await {
                self.0.lock().unpoisoned().retain(|other| !Arc::ptr_eq(other, &process));
            }
            if let Some(report) = &mut *process.report.lock().unpoisoned() {
                cuts.append(&mut report.cuts);
            }
        }
        cuts
    }

    /// Returns a notice for each of them.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        self.all()
            .iter()
            .map(|one| Condition::notice("old_process", None, one.describe()))
            .collect()
    }

    /// Returns their number of in-flight requests to the instance of `service` on `port`. One that
    /// does not respond in time counts as having one.
    pub(super) async fn calls(&self, service: &ServiceName, port: u16) -> u64 {
        let query = |number| RestartMessage::Calls { number, service: service.clone(), port };
        sum_counts(&self.all(), query).await
    }

    /// Like `calls`, for the redirected connections of the local `service`, or else of the host.
    pub(crate) async fn redirected_connections(&self, service: Option<&ServiceName>) -> u64 {
        let mut all = self.all();
        all.retain(|process| {
            process.report.lock().unpoisoned().as_ref().is_none_or(|last| last.counts_redirected)
        });
        sum_counts(&all, |number| RestartMessage::Redirected { number, service: service.cloned() })
            .await
    }

    /// Resolves once all of them have exited. Cancel safe.
    pub(crate) async fn ended(&self) {
        join_all(self.all().iter().map(|one| one.socket.wait_for_peer_exit())).await;
    }

    fn all(&self) -> Vec<Arc<OldProcess>> {
        self.0.lock().unpoisoned().clone()
    }
}

impl OldProcess {
    /// Returns whether the process still runs.
    async fn poll(&self, is_connected: bool) -> bool {
        let _reading = self.last_query.lock().await;
        loop {
            match self.socket.try_recv() {
                Ok((message, _)) => self.note(message),
                Err(error) if is_peer_gone(&error) => return false,
                // A later release may send unknown messages.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
                Err(_) => break,
            }
        }
        // The next poll finds out if it has exited.
        let _sent = self
            .socket
            .send(&RestartMessage::Poll { is_connected, is_next: self.is_previous }, &[]);
        true
    }

    async fn count(&self, query: impl Fn(u64) -> RestartMessage) -> u64 {
        let mut last_query = self.last_query.lock().await;
        *last_query += 1;
        if let Err(error) = self.socket.send(&query(*last_query), &[]) {
            return u64::from(!is_peer_gone(&error));
        }
        loop {
            match self.socket.recv().await {
                Ok((RestartMessage::Carries { number, calls }, _)) if number == *last_query => {
                    return calls;
                }
                Ok((message, _)) => self.note(message),
                Err(error) if is_peer_gone(&error) => return 0,
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
                Err(_) => return 1,
            }
        }
    }

    fn note(&self, message: RestartMessage) {
        if let RestartMessage::Report(mut report) = message {
            let mut latest = self.report.lock().unpoisoned();
            report.cuts.extend(latest.take().into_iter().flat_map(|earlier| earlier.cuts));
            *latest = Some(report);
        }
    }

    fn describe(&self) -> String {
        // The old process created the socket pair.
        let pid =
            rustix::net::sockopt::socket_peercred(&self.socket).map_or(0, |of| of.pid.as_raw_pid());
        match &*self.report.lock().unpoisoned() {
            Some(OldProcessReport { version, replaced_at, open, .. }) => {
                let noun = if *open == 1 { "connection" } else { "connections" };
                format!(
                    "old agent process {pid} (version {version}, replaced at {replaced_at}) keeps {open} open {noun}"
                )
            }
            None => format!("old agent process {pid} is draining"),
        }
    }
}

/// Sends each process the numbered `query`, and adds up the responses.
async fn sum_counts(all: &[Arc<OldProcess>], query: impl Fn(u64) -> RestartMessage + Copy) -> u64 {
    let counts = join_all(all.iter().map(|process| timeout(CALLS_WITHIN, process.count(query))));
    counts.await.into_iter().fold(0, |sum, count| sum.saturating_add(count.unwrap_or(1)))
}

/// Returns whether the error means that the other process has exited.
fn is_peer_gone(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, NotConnected, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | NotConnected | UnexpectedEof)
}
