//! Builds the health reports and heartbeats that the agent sends on the stream.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_core::revision::Revision;
use mesh_core::stream::{ExposedPort, HealthReport1, Heartbeat1};
use mesh_proxy::state::identities::Identities;
use tokio::sync::watch;

use crate::control::monitor::HostFaults;
use crate::health::Report;
use crate::leave_signal::LeaveSignal;
use crate::registry::Host;
use crate::status::Status;

/// Maximum instances per health report. 128 instances with 16 checks of 256 bytes take half a
/// megabyte.
const INSTANCES_PER_MESSAGE: usize = 128;
/// The maximum number of file problems in a heartbeat.
const REPORT_WARNINGS_MAX: usize = 20;
const WARNING_CHARS_MAX: usize = 300;

/// The sources of reports, and the health already sent on the current stream.
pub(crate) struct StatusReports {
    health: watch::Receiver<Arc<Report>>,
    /// Counts registrations. A server ignores the health of instances that are not registered yet.
    registered: watch::Receiver<u64>,
    exposed: watch::Receiver<Vec<ExposedPort>>,
    host: watch::Receiver<Arc<Host>>,
    reported: Report,
    faults: Option<FaultSources>,
}

/// The sources of the warnings that servers interpret.
struct FaultSources {
    monitor: watch::Receiver<HostFaults>,
    status: watch::Receiver<Status>,
    leaving: LeaveSignal,
}

impl StatusReports {
    pub(crate) fn new(
        health: watch::Receiver<Arc<Report>>, registered: watch::Receiver<u64>,
        exposed: watch::Receiver<Vec<ExposedPort>>, host: watch::Receiver<Arc<Host>>,
    ) -> Self {
        Self { health, registered, exposed, host, reported: Report::new(), faults: None }
    }

    /// Adds the results of the monitor and the rejected registrations to heartbeats.
    pub(crate) fn with_faults(
        self, monitor: watch::Receiver<HostFaults>, status: watch::Receiver<Status>,
        leaving: LeaveSignal,
    ) -> Self {
        Self { faults: Some(FaultSources { monitor, status, leaving }), ..self }
    }

    /// Resets the state for a new stream, so that everything is reported again.
    pub(super) fn start(&mut self) {
        self.reported.clear();
        self.health.mark_changed();
    }

    /// Waits until there may be health to report. Cancel safe.
    pub(super) async fn changed(&mut self) {
        // A closed channel means that the agent is stopping. Another task stops the stream.
        let closed = tokio::select! {
            changed = self.health.changed() => changed.is_err(),
            changed = self.registered.changed() => {
                self.reported.clear();
                changed.is_err()
            }
        };
        if closed {
            std::future::pending::<()>().await;
        }
    }

    /// Returns the unreported health changes, in messages of limited size.
    pub(super) fn health(&mut self) -> Vec<HealthReport1> {
        let current = self.health.borrow_and_update().clone();
        let messages = changes(&self.reported, &current);
        self.reported = Report::clone(&current);
        messages
    }

    pub(super) fn heartbeat(&self, applied: Revision, identities: &Identities) -> Heartbeat1 {
        let mut warnings: Vec<String> = Vec::new();
        if let Some(FaultSources { monitor, status, leaving }) = &self.faults {
            if leaving.replaced.is_cancelled() {
                // Servers tell a process that has handed over from a clone by its empty heartbeat.
                return Heartbeat1 { applied, ..Heartbeat1::default() };
            }
            let faults = monitor.borrow().warnings(&status.borrow());
            warnings.extend(faults.iter().map(ToString::to_string));
            warnings.extend(gateway_errors(&status.borrow()).take(REPORT_WARNINGS_MAX));
        }
        let problems = self.host.borrow().problems.clone();
        warnings.extend(
            problems
                .iter()
                .take(REPORT_WARNINGS_MAX)
                .map(|problem| problem.to_string().lines().next().unwrap_or_default().to_owned()),
        );
        let warnings =
            warnings.iter().map(|text| text.chars().take(WARNING_CHARS_MAX).collect()).collect();
        let exposed = self.exposed.borrow().clone();
        let leaves = crate::identity::used_leaves(identities, &self.host.borrow());
        let leaves = leaves.into_iter().map(|(id, life)| (id, life.ends)).collect();
        Heartbeat1 { applied, leaves, exposed, warnings }
    }
}

/// Describes the gateway listeners that are not open. Pure.
fn gateway_errors(status: &Status) -> impl Iterator<Item = String> {
    status.listeners.iter().filter(|line| status.is_gateway_listener(line)).filter_map(|line| {
        Some(format!(
            "gateway {} cannot listen on {}: {}",
            line.instance,
            line.address,
            line.error.as_ref()?
        ))
    })
}

/// Returns the entries of `current` that differ from `reported`. Pure.
fn changes(reported: &Report, current: &Report) -> Vec<HealthReport1> {
    let changed: Vec<_> =
        current.iter().filter(|(id, change)| reported.get(*id) != Some(change)).collect();
    let message = |part: &[(&_, &_)]| {
        let changes: BTreeMap<_, _> =
            part.iter().map(|(id, change)| (Clone::clone(*id), Clone::clone(*change))).collect();
        HealthReport1 { changes }
    };
    changed.chunks(INSTANCES_PER_MESSAGE).map(message).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use mesh_core::catalog::Health;
    use mesh_core::command::HealthChange;
    use mesh_core::name::InstanceId;

    use super::*;

    fn report(all: &[(usize, Health)]) -> Report {
        let change = |(n, health): &(usize, Health)| {
            let id: InstanceId = format!("i{n}").parse().unwrap();
            (id, HealthChange { health: *health, checks: BTreeMap::new() })
        };
        all.iter().map(change).collect()
    }

    #[test]
    fn only_changes_are_reported() {
        use Health::{Critical, Passing};
        let reported = report(&[(1, Passing), (2, Passing), (3, Passing)]);
        let current = report(&[(1, Passing), (2, Critical), (4, Critical)]);
        let messages = changes(&reported, &current);
        assert_eq!(messages.len(), 1);
        assert_eq!(messages[0].changes, report(&[(2, Critical), (4, Critical)]));
        assert_eq!(changes(&current, &current), []);
    }

    #[test]
    fn messages_are_bounded() {
        let all: Vec<_> = (0..1024).map(|n| (n, Health::Passing)).collect();
        let messages = changes(&Report::new(), &report(&all));
        assert_eq!(messages.len(), 8);
        let together: usize = messages.iter().map(|message| message.changes.len()).sum();
        assert_eq!(together, 1024);
    }

    #[tokio::test]
    async fn registration_or_new_stream_resends_all_health() {
        let (_health, health) = watch::channel(Arc::new(report(&[(1, Health::Passing)])));
        let (registrations, registered) = watch::channel(0);
        let (_exposed, exposed) = watch::channel(vec![]);
        let (_host, host) = watch::channel(Arc::default());
        let mut reports = StatusReports::new(health, registered, exposed, host);
        reports.start();
        reports.changed().await;
        assert_eq!(reports.health().len(), 1);
        assert_eq!(reports.health().len(), 0, "already reported");
        registrations.send(1).unwrap();
        reports.changed().await;
        assert_eq!(reports.health().len(), 1, "reported again");
        reports.start();
        assert_eq!(reports.health().len(), 1, "another server");
    }
}
