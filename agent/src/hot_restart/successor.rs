//! The old process's side of a hot restart.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use mesh_net::notify;
use mesh_sys::fd_pass::FDS_MAX;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::timeout;

use super::wire::{RestartMessage, RestartSocket};
use super::{Handover, HandoverError, InFlightCounts};

/// The timeout for the launcher to start the new process and exit.
const LAUNCHED_WITHIN: Duration = Duration::from_secs(10);

/// The timeout for the new process to load its state.
const PREPARED_WITHIN: Duration = Duration::from_secs(30);

/// The timeout for the new process to start serving once it is the only writer.
const SERVING_WITHIN: Duration = Duration::from_secs(15);

/// How long a new process that failed to take over gets to exit on its own.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for a killed process to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to the process that takes over from this one.
#[derive(Debug)]
pub(crate) struct Successor {
    socket: RestartSocket,
    pid: u32,
}

/// Why an old process must exit before it has finished draining.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DrainCutoff {
    /// The new process is about to hand over in turn.
    NextRestart,
    /// The new process has exited.
    SuccessorExited,
}

impl Successor {
    /// Starts the new process and waits until it is ready to take over. Nothing has changed for
    /// this process at that point.
    ///
    /// # Errors
    /// Returns `HandoverError`. The new process then exits on its own, without having written
    /// anything.
    pub(crate) async fn start(handover: &Handover) -> Result<Self, HandoverError> {
        let launch = handover.launch.as_ref().ok_or(HandoverError::Alone)?;
        let (socket, other) = RestartSocket::pair().map_err(HandoverError::Wire)?;
        let launched = timeout(LAUNCHED_WITHIN, launch(other)).await;
        let launched = launched.map_err(|_| HandoverError::Late(LAUNCHED_WITHIN))?;
        launched.map_err(HandoverError::Launch)?;
        // The new process assumes that systemd stores exactly these sockets, and some may have been
        // opened or closed while it was starting.
        handover.settle().await;
        let sockets = handover.listeners.copies();
        match sockets.and_then(|all| send_sockets(&socket, &all)) {
            // The new process has exited, and its last message has the reason.
            Err(reason)
                if matches!(
                    reason.kind(),
                    io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
                ) => {}
            result => result.map_err(HandoverError::Wire)?,
        }
        match recv_within(&socket, PREPARED_WITHIN).await? {
            RestartMessage::Prepared { pid } => Ok(Self { socket, pid }),
            other => Err(unexpected(&other)),
        }
    }

    /// Hands over the data directory, which must have no writers, and waits until the new process
    /// is serving.
    ///
    /// # Errors
    /// Returns `HandoverError`. The new process has then exited, and this one may write again.
    pub(crate) async fn transfer_lock(&self, lock: &File) -> Result<(), HandoverError> {
        let sent = self.socket.send(&RestartMessage::Take, &[lock.as_fd()]);
        let response = match sent {
            Ok(()) => recv_within(&self.socket, SERVING_WITHIN).await,
            Err(cause) => Err(HandoverError::Wire(cause)),
        };
        let error = match response {
            Ok(RestartMessage::Serving) => return Ok(()),
            Ok(other) => unexpected(&other),
            Err(cause) => cause,
        };
        self.terminate().await;
        Err(error)
    }

    /// Makes the new process the service's main process. This one must have sent all of its systemd
    /// notifications.
    pub(crate) fn promote(&self) {
        notify::main_pid(self.pid);
        if let Err(error) = self.socket.send(&RestartMessage::Lead, &[]) {
            tracing::warn!("the new process has already exited: {error}");
        }
    }

    /// Returns the new process's pid.
    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// Resolves once this process must exit. Until then, responds to the new process's queries
    /// about in-flight requests.
    pub(crate) async fn wait_for_cutoff(&self, in_flight: &InFlightCounts) -> DrainCutoff {
        loop {
            match self.socket.recv().await {
                Ok((RestartMessage::Over, _)) => return DrainCutoff::NextRestart,
                Ok((RestartMessage::Calls { number, service, port }, _)) => {
                    let calls = in_flight.calls(&service, port).await;
                    // Without a response, the new process assumes that requests are in flight.
                    let _ = self.socket.send(&RestartMessage::Carries { number, calls }, &[]);
                }
                Ok(_) => {}
                // A later release may send unknown messages.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
                Err(_) => return DrainCutoff::SuccessorExited,
            }
        }
    }

    /// Kills the new process unless it exits on its own, because two processes must never write at
    /// once.
    async fn terminate(&self) {
        if timeout(EXIT_TIMEOUT, self.socket.wait_for_peer_exit()).await.is_ok() {
            return;
        }
        // The process still holds its end of the socket, so the pid has not been reused.
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        if let Some(pid) = pid.filter(|_| self.pid != std::process::id())
            && let Err(error) = kill_process(pid, Signal::KILL)
        {
            tracing::warn!("cannot kill the new process: {error}");
        }
        if timeout(KILL_TIMEOUT, self.socket.wait_for_peer_exit()).await.is_err() {
            tracing::error!(pid = self.pid, "the new process did not exit after SIGKILL");
        }
    }
}

fn send_sockets(socket: &RestartSocket, sockets: &[OwnedFd]) -> io::Result<()> {
    let borrowed: Vec<_> = sockets.iter().map(AsFd::as_fd).collect();
    for part in borrowed.chunks(FDS_MAX) {
        socket.send(&RestartMessage::Sockets { more: true }, part)?;
    }
    socket.send(&RestartMessage::Sockets { more: false }, &[])
}

async fn recv_within(
    socket: &RestartSocket, limit: Duration,
) -> Result<RestartMessage, HandoverError> {
    match timeout(limit, socket.recv()).await {
        Err(_) => Err(HandoverError::Late(limit)),
        Ok(Ok((RestartMessage::Refused { why: reason }, _))) => Err(HandoverError::Refused(reason)),
        Ok(Ok((message, _))) => Ok(message),
        Ok(Err(reason)) => Err(match reason.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => HandoverError::Ended,
            _ => HandoverError::Wire(reason),
        }),
    }
}

fn unexpected(message: &RestartMessage) -> HandoverError {
    HandoverError::Wire(io::Error::other(format!("unexpected message {message:?}")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::sync::{Arc, Mutex};

    use futures_util::future::BoxFuture;
    use mesh_net::listeners::Listeners;

    use super::*;
    use crate::hot_restart::{Launch, Predecessor};

    #[tokio::test]
    async fn socket_closed_during_launch_is_removed_from_fd_store() {
        let free = std::net::TcpListener::bind("127.9.0.1:0").unwrap().local_addr().unwrap();
        let listeners = Listeners::of_successor();
        listeners.lead();
        let listening = Mutex::new(Some(listeners.tcp(free).unwrap()));
        listeners.settle();
        let launch = move |_wire: OwnedFd| {
            drop(listening.lock().unwrap().take());
            let launched: BoxFuture<'static, io::Result<()>> = Box::pin(async { Ok(()) });
            launched
        };
        let launch: Launch = Arc::new(launch);
        let handover = Handover { listeners, launch: Some(launch), ..Handover::default() };
        let started = Successor::start(&handover).await;
        assert!(matches!(started, Err(HandoverError::Ended)), "{started:?}");
        assert!(
            handover.listeners.is_settled(),
            "systemd would keep listening on the closed socket"
        );
    }

    /// The newest of three processes is queried. The oldest has four requests in flight and the
    /// next one two.
    #[tokio::test]
    async fn in_flight_counts_include_old_processes_until_they_exit() {
        let in_flight = |calls: u64, before| {
            let here = Arc::new(move |_: &_, port| if port == 8080 { calls } else { 0 });
            InFlightCounts { local: here, predecessor: before }
        };
        let process = |calls, before| {
            let (socket, other) = RestartSocket::pair().unwrap();
            let old = Successor { socket, pid: 0 };
            let in_flight = in_flight(calls, before);
            let task = tokio::spawn(async move { old.wait_for_cutoff(&in_flight).await });
            (Arc::new(Predecessor::new(other)), task)
        };
        let (oldest, first) = process(4, None);
        let (older, second) = process(2, Some(oldest));
        let newest = in_flight(1, Some(older));
        let orders = "orders".parse().unwrap();
        assert_eq!(newest.calls(&orders, 8080).await, 7);
        assert_eq!(newest.calls(&orders, 80).await, 0, "they go to another port");
        first.abort();
        assert!(first.await.is_err());
        assert_eq!(newest.calls(&orders, 8080).await, 3);
        second.abort();
        assert!(second.await.is_err());
        assert_eq!(newest.calls(&orders, 8080).await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_process_counts_as_one_request() {
        let (_silent, other) = RestartSocket::pair().unwrap();
        let before = Predecessor::new(other);
        assert_eq!(before.calls(&"orders".parse().unwrap(), 8080).await, 1);
    }
}
