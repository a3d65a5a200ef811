//! Finds the faults that only this host can see, for the warnings of its heartbeats: rejected
//! registrations, agents that it cannot reach, and clock skew.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::diagnosis::AgentWarning;
use mesh_core::limits::CLOCK_OFF_MS_MAX;
use mesh_core::time::UnixMillis;
use mesh_proxy::{UnreachableAgent, Viewer};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::ApiClients;
use crate::Clock;
use crate::status::Status;

/// The pause between two rounds of checks.
const ROUND_PAUSE: Duration = Duration::from_secs(2);
/// The maximum number of rejected instances in a heartbeat.
const REJECTED_MAX: usize = 16;
/// How often the clock is compared with the servers' while it is right, and otherwise.
const CLOCK_RIGHT_RECHECK: Duration = Duration::from_secs(600);
const CLOCK_WRONG_RECHECK: Duration = Duration::from_secs(10);
/// How long to wait after a comparison failed, for example because the server is too old.
const CLOCK_UNKNOWN_RECHECK: Duration = Duration::from_secs(60);
/// A step of the clock by more than this causes a comparison, in milliseconds.
const CLOCK_STEP_MS_MAX: u64 = 5_000;

/// The latest results of the monitor. State kind: *ephemeral*.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostFaults {
    clock: Option<AgentWarning>,
    unreachable: Vec<AgentWarning>,
}

impl HostFaults {
    /// Returns these faults and the rejected registrations in `status`.
    pub(super) fn warnings(&self, status: &Status) -> Vec<AgentWarning> {
        let rejected = status.refused.iter().filter_map(|(id, reason)| {
            let service = status.instances.get(id)?.service.clone();
            Some(AgentWarning::Rejected { instance: id.clone(), service, reason: reason.clone() })
        });
        let found = self.clock.iter().chain(&self.unreachable).cloned();
        found.chain(rejected.take(REJECTED_MAX)).collect()
    }
}

/// The dependencies of the monitor task.
pub(crate) struct Monitor {
    pub(crate) viewer: Viewer,
    pub(crate) clients: Arc<ApiClients>,
    pub(crate) status: watch::Receiver<Status>,
    pub(crate) clock: Clock,
    pub(crate) faults: watch::Sender<HostFaults>,
}

/// Keeps `Monitor::faults` current until `shutdown`.
pub(crate) async fn run(monitor: Monitor, shutdown: CancellationToken) {
    // Neither branch ends.
    tokio::select! {
        () = monitor.watch_peers() => {}
        () = monitor.watch_clock() => {}
        () = shutdown.cancelled() => {}
    }
}

impl Monitor {
    /// Reports the agents that are unreachable in two rounds in a row, which a restart is not.
    async fn watch_peers(&self) {
        let mut before: Vec<UnreachableAgent> = Vec::new();
        loop {
            sleep(ROUND_PAUSE).await;
            let found = self.viewer.probe_unreachable_agents().await;
            let mut unreachable = Vec::new();
            for peer in &found {
                if before.iter().any(|old| old.address == peer.address) {
                    let (node, reason) = (peer.node.clone(), peer.reason.clone());
                    let address = peer.address;
                    unreachable.push(AgentWarning::Unreachable { node, address, reason });
                }
            }
            log_new(&self.faults.borrow().unreachable, &unreachable);
            self.faults.send_modify(|faults| faults.unreachable = unreachable);
            before = found;
        }
    }

    /// Compares the clock with the servers' from time to time, and whenever it is stepped.
    async fn watch_clock(&self) {
        let mut pause = Duration::ZERO;
        loop {
            self.sleep_unless_stepped(pause).await;
            if self.status.borrow().server.is_none() {
                pause = Duration::ZERO;
                continue;
            }
            let (client, sent_at) = (self.clients.current(), (self.clock)());
            let response = client.time().await;
            let received_at = (self.clock)();
            let skew = response.as_ref().ok().and_then(|time| skew(sent_at, time.now, received_at));
            pause = match (&response, &skew) {
                (Ok(_), None) => CLOCK_RIGHT_RECHECK,
                (Ok(_), Some(_)) => CLOCK_WRONG_RECHECK,
                (Err(_), _) => CLOCK_UNKNOWN_RECHECK,
            };
            log_new(self.faults.borrow().clock.as_slice(), skew.as_slice());
            self.faults.send_modify(|faults| faults.clock = skew);
        }
    }

    /// Sleeps for `pause` and at least one round, but returns early if the clock is stepped.
    async fn sleep_unless_stepped(&self, pause: Duration) {
        let (started, wall_started) = (Instant::now(), (self.clock)());
        loop {
            sleep(ROUND_PAUSE).await;
            let elapsed = started.elapsed();
            let expected = wall_started.plus(u64::try_from(elapsed.as_millis()).unwrap_or(0));
            if elapsed >= pause || (self.clock)().0.abs_diff(expected.0) > CLOCK_STEP_MS_MAX {
                return;
            }
        }
    }
}

/// Logs the warnings of `now` if there are more than `before`.
fn log_new(before: &[AgentWarning], now: &[AgentWarning]) {
    if now.len() > before.len() {
        for warning in now {
            tracing::warn!("this agent reports: {warning}");
        }
    }
}

/// Returns the warning for a clock that read `sent_at` before and `received_at` after the servers'
/// read `server_time`. Only the part of the skew that is certain counts.
fn skew(
    sent_at: UnixMillis, server_time: UnixMillis, received_at: UnixMillis,
) -> Option<AgentWarning> {
    let (ahead, behind) = (sent_at.since(server_time), server_time.since(received_at));
    let seconds = |ms: u64| i64::try_from(ms.saturating_add(500) / 1000).unwrap_or(i64::MAX);
    (ahead.max(behind) > CLOCK_OFF_MS_MAX)
        .then(|| AgentWarning::ClockSkew { seconds: seconds(ahead) - seconds(behind) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_certain_skew_beyond_the_limit_is_reported() {
        let cases = [
            ("in step", 700_000, 700_010, None),
            ("a slow response", 600_000, 800_000, None),
            ("at the limit", 730_000, 730_010, None),
            ("ahead", 731_000, 731_010, Some(31)),
            ("behind", 100_000, 100_010, Some(-600)),
        ];
        for (name, sent_at, received_at, want) in cases {
            let found = skew(UnixMillis(sent_at), UnixMillis(700_000), UnixMillis(received_at));
            assert_eq!(found, want.map(|seconds| AgentWarning::ClockSkew { seconds }), "{name}");
        }
    }
}
