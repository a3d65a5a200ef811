//! The conditions that agents and servers report about themselves. State kind: *ephemeral*, on the
//! leader. A new leader has them again once each has repeated its report. Without a leader, a report
//! stays on the server that received it, until that server follows a leader again.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use mesh_core::api::{Condition, ConditionReport, NodeCondition};
use mesh_core::diagnosis::STILL_SERVING;
use mesh_core::name::NodeName;
use mesh_net::tasks::Stop;
use mesh_net::{clock, logged_errors};
use mesh_sys::sync::Unpoisoned;
use serde::{Deserialize, Serialize};

use super::LivenessTracker;
use crate::flows::Flows;
use crate::leader;
use crate::rpc_codec::decode_rpc;

/// The RPC that forwards a report to the leader.
pub(crate) const PUT_CONDITIONS: &str = "put_conditions";
/// The RPC that fetches all conditions that a server has.
pub(crate) const CONDITIONS: &str = "conditions";

/// Maximum number of conditions in a listing, which must fit into an RPC.
const LISTED_MAX: usize = 500;

const LIFETIME: Duration = Duration::from_millis(ConditionReport::LIFETIME_MS);

/// How often a server looks at its own conditions.
const CHECK_EVERY: Duration = Duration::from_secs(2);
const CALL_MAX: Duration = Duration::from_secs(1);

/// Who reports. A host may run both, under one name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Reporter {
    Agent(NodeName),
    Server(NodeName),
    /// Other hosts, about one whose lease has expired.
    Peers(NodeName),
}

/// The latest report of each reporter that has any condition.
#[derive(Debug, Default)]
pub(crate) struct ConditionTable(Mutex<Reports>);

type Reports = BTreeMap<Reporter, (Instant, Vec<Condition>)>;

impl ConditionTable {
    pub(crate) fn put(&self, (node, report): (Reporter, ConditionReport)) {
        match ConditionReport::new(report.conditions).conditions {
            none if none.is_empty() => self.lock().remove(&node),
            conditions => self.lock().insert(node, (Instant::now(), conditions)),
        };
    }

    /// Forgets all reports, because later ones go to another server.
    pub(super) fn clear(&self) {
        self.lock().clear();
    }

    /// Returns the current conditions, the most severe first.
    pub(crate) fn list(&self) -> Vec<NodeCondition> {
        let mut reports = self.lock();
        reports.retain(|_, (at, _)| at.elapsed() < LIFETIME);
        let all =
            reports.iter().flat_map(|(node, (_, all))| all.iter().map(move |one| (node, one)));
        let mut all: Vec<_> = all.collect();
        all.sort_by_key(|(_, condition)| condition.severity);
        let listed = all.into_iter().take(LISTED_MAX);
        listed
            .map(
                |(
                    Reporter::Agent(node) | Reporter::Server(node) | Reporter::Peers(node),
                    condition,
                )| { NodeCondition::new(node.clone(), condition.clone()) },
            )
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, Reports> {
        self.0.lock().unpoisoned()
    }
}

impl LivenessTracker {
    /// Gives the leader the `report` of `reporter`.
    ///
    /// # Errors
    /// Returns the reason if the leader did not respond.
    pub(crate) async fn put_conditions(
        &self, reporter: Reporter, report: ConditionReport,
    ) -> Result<(), String> {
        let entry = (reporter, ConditionReport::new(report.conditions));
        let put = || self.conditions.put(entry.clone());
        leader::ask(&self.node, PUT_CONDITIONS, &entry, put).await.inspect_err(|_| put())
    }

    /// Returns the conditions that the leader has, or else those of all servers that respond.
    pub(crate) async fn all_conditions(&self) -> Vec<NodeCondition> {
        if let Ok(all) = leader::ask(&self.node, CONDITIONS, &(), || self.conditions.list()).await {
            return all;
        }
        let (node, state, mut all) = (&self.node, self.node.state(), self.conditions.list());
        let calls =
            state.servers.keys().filter(|name| *name != node.name()).map(|name| async move {
                let response = node.call(name, CONDITIONS, Default::default(), CALL_MAX).await;
                decode_rpc::<Vec<NodeCondition>>(&response.ok()?).ok()
            });
        for one in join_all(calls).await.into_iter().flatten().flatten() {
            if !all.contains(&one) {
                all.push(one);
            }
        }
        all
    }
}

/// Reports this server's own conditions, and the hosts that its agents still reach, until `stop`.
pub(crate) async fn report_own(
    tracker: Arc<LivenessTracker>, own: impl Fn() -> Vec<Condition>, flows: Arc<Flows>,
    mut stop: Stop,
) -> Result<(), Infallible> {
    let Ok(name) = tracker.node.name().as_str().parse::<NodeName>() else {
        stop.requested().await;
        return Ok(());
    };
    let report = async {
        // The first report replaces that of the previous process.
        let mut is_clear = false;
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            tracker.follow_elections().await;
            for node in flows.sightings.confirmed(clock::now()) {
                let message = "its lease has expired, but other hosts still report its traffic";
                let notice = Condition::notice(STILL_SERVING, None, message.to_owned());
                // Without a leader, this server keeps the report.
                let _ = tracker
                    .put_conditions(Reporter::Peers(node), ConditionReport::new(vec![notice]))
                    .await;
            }
            let elections = Vec::from_iter(tracker.election_condition());
            let all = [own(), elections, logged_errors::conditions("meshd")].concat();
            let is_empty = all.is_empty();
            if !(is_clear && is_empty) {
                let put = tracker
                    .put_conditions(Reporter::Server(name.clone()), ConditionReport::new(all));
                is_clear = put.await.is_ok() && is_empty;
            }
        }
    };
    tokio::select! {
        () = report => Ok(()),
        () = stop.requested() => Ok(()),
    }
}
