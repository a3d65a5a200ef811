//! Tracks whether this server's heartbeat reports reach a leader. If they do not, but another
//! server's would, agents are redirected there. Otherwise their hosts would be marked gone although
//! they are healthy.
//!
//! The check uses the same readiness endpoint as agents do, which reports whether a server knows a
//! leader. Agents therefore stay put in a mesh without a leader, where this server serves and
//! queries them as well as it can. They also stay if this server reaches no other server at all,
//! because they may be on the same side of the partition.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mesh_core::name::ServerName;
use mesh_net::client::{ClientBuilder, Trust};
use mesh_sys::sync::Unpoisoned;

use super::{LivenessTracker, Rules, Tick};

/// How long, as a percentage of a lease, a server may fail to reach the leader before it redirects
/// its agents.
const UNHEARD_PERCENT: u64 = 20;
/// The timeout for asking the other servers whether they know a leader.
const READY_MAX: Duration = Duration::from_secs(2);

/// Whether the leader is reachable, and where to send agents if it is not. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(super) struct LeaderReachability(Mutex<ProbeHistory>);

#[derive(Debug, Default)]
struct ProbeHistory {
    /// When this server last reached a leader, or was the leader.
    last_contact: Tick,
    /// A server that knew a leader in the last probe.
    target: Option<String>,
    /// Whether the previous probe also found such a server.
    confirmed: bool,
}

impl LeaderReachability {
    /// Records that this server reached the leader, or is the leader.
    pub(super) fn record_contact(&self, now: Tick) {
        *self.lock() = ProbeHistory { last_contact: now, ..ProbeHistory::default() };
    }

    /// Returns the API address of the server to redirect agents to, if they should leave.
    pub(super) fn redirect_target(&self) -> Option<String> {
        self.lock().redirect_target().cloned()
    }

    fn lock(&self) -> MutexGuard<'_, ProbeHistory> {
        self.0.lock().unpoisoned()
    }
}

impl ProbeHistory {
    fn record_probe(&mut self, target: Option<String>) {
        self.confirmed = self.target.is_some() && target.is_some();
        self.target = target;
    }

    /// Requires two consecutive probes, because after an election another server may simply learn
    /// of the leader a moment earlier.
    fn redirect_target(&self) -> Option<&String> {
        self.target.as_ref().filter(|_| self.confirmed)
    }
}

/// Returns how long, in milliseconds, a server may fail to reach the leader before it redirects its
/// agents. This is short enough for them to heartbeat elsewhere within their lease.
pub(super) fn redirect_after_ms(rules: Rules) -> u64 {
    rules.ttl * UNHEARD_PERCENT / 100
}

/// Probes for a server to redirect agents to, if the leader has been unreachable for long enough. A
/// known `leader` may be dead, or unreachable only on its Raft port.
pub(super) async fn probe_for_leader(tracker: &LivenessTracker, leader: Option<&ServerName>) {
    let reachability = &tracker.rebalancer.reachability;
    let last_contact = reachability.lock().last_contact;
    if tracker.agents.now().since(last_contact) < redirect_after_ms(tracker.rules) {
        return;
    }
    let state = tracker.node.state();
    let candidates = state.servers.values().filter(|record| match leader {
        Some(leader) => record.name == *leader,
        None => record.name != *tracker.node.name(),
    });
    let candidates: Vec<String> = candidates.map(|record| record.api_address.clone()).collect();
    let target = first_ready_server(tracker, candidates).await;
    reachability.lock().record_probe(target);
}

/// Returns the first API address in `candidates` whose server knows a leader.
async fn first_ready_server(tracker: &LivenessTracker, candidates: Vec<String>) -> Option<String> {
    let client =
        ClientBuilder::new(candidates).trust(Trust::Store(Arc::clone(tracker.node.trust())));
    let client = client.connect_timeout(READY_MAX / 2).call_timeout(READY_MAX).build().ok()?;
    client.ready().await.ok()?;
    Some(client.preferred())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::liveness::Rebalancer;

    #[test]
    fn redirect_requires_two_successful_probes() {
        let reachability = LeaderReachability::default();
        let target = || Some("ctl-2:7300".to_owned());
        for (found, want) in [
            (target(), None),
            (None, None),
            (target(), None),
            (target(), target()),
            (target(), target()),
            (None, None),
        ] {
            reachability.lock().record_probe(found);
            assert_eq!(reachability.redirect_target(), want);
        }
        (0..2).for_each(|_| reachability.lock().record_probe(target()));
        reachability.record_contact(Tick(5));
        assert_eq!(
            (reachability.redirect_target(), reachability.lock().last_contact),
            (None, Tick(5)),
            "the leader is reachable again"
        );
    }

    #[test]
    fn new_stream_is_not_redirected_immediately() {
        let (balance, target) = (Rebalancer::default(), Some("ctl-2:7300".to_owned()));
        (0..2).for_each(|_| balance.reachability.lock().record_probe(target.clone()));
        let rules = Rules { heartbeat: 3_000, ttl: 10_000 };
        let sent = |ms| balance.leader_unreachable_redirect(rules, Duration::from_millis(ms));
        assert_eq!(sent(1_999), None);
        assert_eq!(sent(2_000).and_then(|redirect| redirect.server), target);
    }
}
