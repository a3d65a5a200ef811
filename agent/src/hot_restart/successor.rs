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
    wire: RestartSocket,
    pid: u32,
}

/// Why an old process must exit before it has finished draining.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DrainCutoff {
    /// The new process is about to hand over in turn.
    Pressed,
    /// The new process has exited.
    Ended,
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
        let (wire, other) = RestartSocket::pair().map_err(HandoverError::Wire)?;
        let launched = timeout(LAUNCHED_WITHIN, launch(other)).await;
        let launched = launched.map_err(|_| HandoverError::Late(LAUNCHED_WITHIN))?;
        launched.map_err(HandoverError::Launch)?;
        // The new process assumes that systemd stores exactly these sockets, and some may have been
        // opened or closed while it was starting.
        handover.settle().await;
        let sockets = handover.listeners.copies();
        match sockets.and_then(|all| send_sockets(&wire, &all)) {
            // The new process has exited, and its last message has the reason.
            Err(why)
                if matches!(
                    why.kind(),
                    io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
                ) => {}
            given => given.map_err(HandoverError::Wire)?,
        }
        match recv_within(&wire, PREPARED_WITHIN).await? {
            RestartMessage::Prepared { pid } => Ok(Self { wire, pid }),
            other => Err(unexpected(&other)),
        }
    }

    /// Hands over the data directory, which must have no writers, and waits until the new process
    /// is serving.
    ///
    /// # Errors
    /// Returns `HandoverError`. The new process has then exited, and this one may write again.
    pub(crate) async fn transfer_lock(&self, lock: &File) -> Result<(), HandoverError> {
        let said = self.wire.send(&RestartMessage::Take, &[lock.as_fd()]);
        let served = match said {
            Ok(()) => recv_within(&self.wire, SERVING_WITHIN).await,
            Err(why) => Err(HandoverError::Wire(why)),
        };
        let failed = match served {
            Ok(RestartMessage::Serving) => return Ok(()),
            Ok(other) => unexpected(&other),
            Err(why) => why,
        };
        self.terminate().await;
        Err(failed)
    }

    /// Makes the new process the service's main process. This one must have sent all of its systemd
    /// notifications.
    pub(crate) fn promote(&self) {
        notify::main_pid(self.pid);
        if let Err(why) = self.wire.send(&RestartMessage::Lead, &[]) {
            tracing::warn!("the new process has already exited: {why}");
        }
    }

    /// Returns the new process's pid.
    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// Resolves once this process must exit. Until then, responds to the new process's queries
    /// about in-flight requests.
    pub(crate) async fn wait_for_cutoff(&self, carried: &InFlightCounts) -> DrainCutoff {
        loop {
            match self.wire.recv().await {
                Ok((RestartMessage::Over, _)) => return DrainCutoff::Pressed,
                Ok((RestartMessage::Calls { number, service, port }, _)) => {
                    let calls = carried.calls(&service, port).await;
                    // Without a response, the new process assumes that requests are in flight.
                    let _ = self.wire.send(&RestartMessage::Carries { number, calls }, &[]);
                }
                Ok(_) => {}
                // A later release may send unknown messages.
                Err(why) if why.kind() == io::ErrorKind::InvalidData => {}
                Err(_) => return DrainCutoff::Ended,
            }
        }
    }

    /// Kills the new process unless it exits on its own, because two processes must never write at
    /// once.
    async fn terminate(&self) {
        if timeout(EXIT_TIMEOUT, self.wire.wait_for_peer_exit()).await.is_ok() {
            return;
        }
        // The process still holds its end of the socket, so the pid has not been reused.
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        if let Some(pid) = pid.filter(|_| self.pid != std::process::id())
            && let Err(why) = kill_process(pid, Signal::KILL)
        {
            tracing::warn!("cannot kill the new process: {why}");
        }
        if timeout(KILL_TIMEOUT, self.wire.wait_for_peer_exit()).await.is_err() {
            tracing::error!(pid = self.pid, "the new process did not exit after SIGKILL");
        }
    }
}

fn send_sockets(wire: &RestartSocket, sockets: &[OwnedFd]) -> io::Result<()> {
    let borrowed: Vec<_> = sockets.iter().map(AsFd::as_fd).collect();
    for part in borrowed.chunks(FDS_MAX) {
        wire.send(&RestartMessage::Sockets { more: true }, part)?;
    }
    wire.send(&RestartMessage::Sockets { more: false }, &[])
}

async fn recv_within(
    wire: &RestartSocket, within: Duration,
) -> Result<RestartMessage, HandoverError> {
    match timeout(within, wire.recv()).await {
        Err(_) => Err(HandoverError::Late(within)),
        Ok(Ok((RestartMessage::Refused { why }, _))) => Err(HandoverError::Refused(why)),
        Ok(Ok((message, _))) => Ok(message),
        Ok(Err(why)) => Err(match why.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => HandoverError::Ended,
            _ => HandoverError::Wire(why),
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
        let carried = |calls: u64, before| {
            let here = Arc::new(move |_: &_, port| if port == 8080 { calls } else { 0 });
            InFlightCounts { here, before }
        };
        let process = |calls, before| {
            let (wire, other) = RestartSocket::pair().unwrap();
            let old = Successor { wire, pid: 0 };
            let carried = carried(calls, before);
            let task = tokio::spawn(async move { old.wait_for_cutoff(&carried).await });
            (Arc::new(Predecessor::new(other)), task)
        };
        let (oldest, first) = process(4, None);
        let (older, second) = process(2, Some(oldest));
        let newest = carried(1, Some(older));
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
