//! A process that has been replaced, and keeps its open connections until they end.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::time::UnixMillis;
use mesh_proxy::CutCount;
use tokio::time::Instant;

use super::InFlightCounts;
use super::wire::{OldProcessReport, RestartMessage, RestartSocket};

/// How long an old process may be without a control server while the main process has one. It would
/// miss new rules and revocations.
const DISCONNECTED_MAX: Duration = Duration::from_secs(60);

/// Maximum number of kinds of cuts in one report, which must fit into a message.
const CUTS_PER_REPORT_MAX: usize = 24;

/// What the main process may learn about an old one, or ask of it.
pub(crate) trait Draining: Send + Sync {
    fn is_connected(&self) -> bool;
    fn open_connections(&self) -> u64;
    fn redirected_connections(&self, service: Option<&ServiceName>) -> u64;
    fn take_cuts(&self, max: usize) -> Vec<CutCount>;
    fn close_idle_connections(&self);
}

/// Why an old process must exit before it has finished draining.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DrainCutoff {
    /// The main process is of a release that allows only one old process, and is being replaced.
    NextRestart,
    /// The main process has exited.
    MainExited,
    /// The main process reaches the control servers, and this one does not.
    Disconnected,
}

/// An old process's connection to the main process, whichever that is by now.
pub(crate) struct Retired {
    socket: RestartSocket,
    replaced_at: UnixMillis,
    in_flight: InFlightCounts,
    process: Arc<dyn Draining>,
}

impl Retired {
    pub(super) fn new(
        socket: RestartSocket, in_flight: InFlightCounts, process: Arc<dyn Draining>,
    ) -> Self {
        Self { socket, replaced_at: mesh_net::clock::now(), in_flight, process }
    }

    /// Resolves once this process must exit. Until then, responds to the main process.
    pub(crate) async fn wait_for_cutoff(&self) -> DrainCutoff {
        let mut informed_at = Instant::now();
        loop {
            match self.socket.recv().await {
                Ok((RestartMessage::Over, _)) => return DrainCutoff::NextRestart,
                Ok((RestartMessage::Calls { number, service, port }, _)) => {
                    let calls = self.in_flight.calls(&service, port).await;
                    // Without a response, the main process assumes that requests are in flight.
                    let _ = self.socket.send(&RestartMessage::Carries { number, calls }, &[]);
                }
                Ok((RestartMessage::Redirected { number, service }, _)) => {
                    // This process does not know of the withdrawal, which would close them.
                    self.process.close_idle_connections();
                    let calls = self.process.redirected_connections(service.as_ref());
                    let _ = self.socket.send(&RestartMessage::Carries { number, calls }, &[]);
                }
                Ok((RestartMessage::Poll { is_connected, is_next }, _)) => {
                    self.report();
                    if !is_next {
                        self.process.close_idle_connections();
                    }
                    if !is_connected || self.process.is_connected() {
                        informed_at = Instant::now();
                    } else if informed_at.elapsed() >= DISCONNECTED_MAX {
                        return DrainCutoff::Disconnected;
                    }
                }
                Ok(_) => {}
                // A later release may send unknown messages.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
                Err(_) => return DrainCutoff::MainExited,
            }
        }
    }

    /// Tells the main process about the open connections, and those that were cut.
    pub(crate) fn report(&self) {
        let report = OldProcessReport {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            replaced_at: self.replaced_at,
            open: self.process.open_connections(),
            cuts: self.process.take_cuts(CUTS_PER_REPORT_MAX),
            counts_redirected: true,
        };
        // The main process may have exited.
        let _sent = self.socket.send(&RestartMessage::Report(report), &[]);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::sync::atomic::{AtomicBool, Ordering};

    use tokio::task::JoinHandle;
    use tokio::time::sleep;

    use super::*;
    use crate::hot_restart::OldProcesses;

    /// A process with three connections and no control server.
    #[derive(Default)]
    struct Process {
        closes_idle: AtomicBool,
    }

    impl Draining for Process {
        fn is_connected(&self) -> bool {
            false
        }
        fn open_connections(&self) -> u64 {
            3
        }
        fn redirected_connections(&self, _: Option<&ServiceName>) -> u64 {
            0
        }
        fn take_cuts(&self, _: usize) -> Vec<CutCount> {
            Vec::new()
        }
        fn close_idle_connections(&self) {
            self.closes_idle.store(true, Ordering::Relaxed);
        }
    }

    /// Starts an old process with `calls` requests in flight to port 8080.
    fn old_process(calls: u64) -> (std::os::fd::OwnedFd, Arc<Process>, JoinHandle<DrainCutoff>) {
        let ((socket, other), process) =
            (RestartSocket::pair().unwrap(), Arc::<Process>::default());
        let local = Arc::new(move |_: &_, port| if port == 8080 { calls } else { 0 });
        let retired =
            Retired::new(socket, InFlightCounts { local, old: Arc::default() }, process.clone());
        (other, process, tokio::spawn(async move { retired.wait_for_cutoff().await }))
    }

    #[tokio::test]
    async fn old_processes_count_and_are_shown_until_they_exit_in_any_order() {
        let ((oldest, first, first_task), (previous, second, second_task)) =
            (old_process(4), old_process(2));
        let (old, orders) = (OldProcesses::default(), "orders".parse().unwrap());
        old.add(vec![oldest], previous);
        old.poll(true).await;
        assert_eq!((old.calls(&orders, 8080).await, old.calls(&orders, 80).await), (6, 0));
        assert!(
            old.conditions().iter().all(|one| one.message.ends_with("keeps 3 open connections"))
        );
        assert_eq!(
            [first, second].map(|one| one.closes_idle.load(Ordering::Relaxed)),
            [true, false]
        );
        for (task, calls, left) in [(second_task, 4, 1), (first_task, 0, 0)] {
            task.abort();
            assert!(task.await.is_err());
            old.poll(true).await;
            assert_eq!((old.calls(&orders, 8080).await, old.conditions().len()), (calls, left));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn process_without_servers_ends_only_if_the_main_one_has_them() {
        let ((socket, _, task), old) = (old_process(0), OldProcesses::default());
        old.add(Vec::new(), socket);
        for is_connected in [false, true] {
            assert!(!task.is_finished());
            for _ in 0..8 {
                old.poll(is_connected).await;
                sleep(DISCONNECTED_MAX / 4).await;
            }
        }
        assert_eq!(task.await.unwrap(), DrainCutoff::Disconnected);
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_process_counts_as_one_request() {
        let ((_silent, socket), old) = (RestartSocket::pair().unwrap(), OldProcesses::default());
        old.add(Vec::new(), socket);
        assert_eq!(old.calls(&"orders".parse().unwrap(), 8080).await, 1);
    }
}
