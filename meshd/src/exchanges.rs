//! What callers' agents observe of whole exchanges. State kind: *ephemeral*, except that what is
//! usual is kept in a file.
//!
//! The server that receives a report passes it on to the others once, or in a large mesh a digest,
//! so that a new leader knows what is usual. Symptoms are read from the leader, so that every
//! server gives the same answer.

mod baselines;
mod history;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use history::ExchangeHistory;
use mesh_core::api::ExchangesResponse;
use mesh_core::evidence::{
    ConnectionPeaks, ExchangeReport, InstanceSamples, Monitor, ReportDigest, Symptoms,
};
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::rollout::{RolloutRecord, ServiceSignals};
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;
use mesh_net::clock;
use mesh_net::tasks::Stop;
use mesh_raft::Node;
use mesh_sys::sync::Unpoisoned;
use serde::Serialize;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use crate::load::Load;
use crate::rpc_codec::write;

/// The RPC that passes reports on, and the one that fetches the symptoms.
pub(crate) const ADD: &str = "exchanges";
pub(crate) const SYMPTOMS: &str = "symptoms";

/// The period of a rollout's signals.
pub(crate) const RECENT_MS: u64 = 30_000;
const STEP_EVERY: Duration = Duration::from_secs(1);
/// A step is followed by a pause of this many times its length, up to half of a report's period.
const PAUSE_FACTOR: u32 = 4;
const SAVE_EVERY: Duration = Duration::from_secs(600);
const CALL_MAX: Duration = Duration::from_secs(2);
/// The messages that may wait for the other servers.
const UNSENT_MAX: usize = 1_024;
/// The entries that may wait for the next step: the digests of five servers.
const UNJUDGED_MAX: usize = 750_000;

/// Reports, each with the time at which it reached the first server.
pub(crate) type Batch = Vec<(UnixMillis, ExchangeReport)>;

#[derive(Debug, Default)]
pub(crate) struct Exchanges {
    monitor: Mutex<Monitor>,
    history: Mutex<ExchangeHistory>,
    load: Arc<Load>,
    digest: Mutex<ReportDigest>,
    reached_limit: Mutex<Option<String>>,
    /// The entries and reports that wait for the next step, so that a handler never waits for one.
    unjudged: Mutex<(usize, Batch)>,
    /// Each with its number of entries.
    unsent: Mutex<Vec<(usize, Batch)>>,
    symptoms: Mutex<Arc<Symptoms>>,
}

/// Returns the size of `report`.
fn entries(report: &ExchangeReport) -> usize {
    let of_readings = report.readings.as_ref().map(|it| it.instances.len() + it.links.len());
    1 + report.routes.len() + report.instances.len() + of_readings.unwrap_or_default()
}

impl Exchanges {
    pub(crate) fn new(load: Arc<Load>) -> Self {
        Self { load, ..Self::default() }
    }

    /// Adds what the agent of `node` may report of `report`: the calls of its own services.
    pub(crate) fn add_from_agent(
        &self, state: &MeshState, node: &NodeName, mut report: ExchangeReport,
    ) {
        let policy = state.nodes.get(node).map(|node| &node.policy);
        let is_own = |caller: &str| match caller.strip_prefix("node:") {
            Some(name) => name == node.as_str(),
            None => caller.parse().ok().zip(policy).is_some_and(|(it, policy)| policy.allows(&it)),
        };
        report.routes.retain(|row| is_own(&row.src) && state.has_service(&row.dst));
        report.instances.retain(|row| {
            let of_node = state.services.get(&row.dst).and_then(|it| it.instances.get(&row.node));
            of_node.is_some_and(|instances| instances.contains_key(&row.instance))
        });
        if let Some(readings) = &mut report.readings {
            readings.instances.retain(|row| is_own(row.service.as_str()));
            readings.links.retain(|row| state.nodes.contains_key(&row.node));
        }
        report.node = Some(node.clone());
        let rest = self.digest.lock().unpoisoned().reduce(report);
        self.share(state, rest);
    }

    /// Adds `report`, and queues it for the other servers.
    fn share(&self, state: &MeshState, report: ExchangeReport) {
        let (size, entry) = (entries(&report), (clock::now(), report));
        if state.servers.len() > 1 {
            let mut unsent = self.unsent.lock().unpoisoned();
            let has_room = unsent.len() < UNSENT_MAX;
            match unsent.last_mut().filter(|(count, _)| *count < ExchangeReport::ENTRIES_MAX) {
                Some((count, batch)) => {
                    *count += size;
                    batch.push(entry.clone());
                }
                None if has_room => unsent.push((size, vec![entry.clone()])),
                None => self.load.count_shed(1),
            }
        }
        self.add(vec![entry]);
    }

    /// Adds reports that have been checked.
    pub(crate) fn add(&self, batch: Batch) {
        let (size, waiting) = &mut *self.unjudged.lock().unpoisoned();
        if *size >= UNJUDGED_MAX {
            return self.load.count_shed(batch.len() as u64);
        }
        *size += batch.iter().map(|(_, report)| entries(report)).sum::<usize>();
        waiting.extend(batch);
    }

    /// Returns what the monitor follows no more of.
    pub(crate) fn reached_limit(&self) -> Option<String> {
        self.reached_limit.lock().unpoisoned().clone()
    }

    pub(crate) fn symptoms(&self) -> Arc<Symptoms> {
        Arc::clone(&self.symptoms.lock().unpoisoned())
    }

    /// Returns what each instance has served recently. Blocks the thread.
    pub(crate) fn served(&self) -> InstanceSamples {
        self.monitor.lock().unpoisoned().served()
    }

    /// Returns the extremes of each service's connections.
    pub(crate) fn peaks(&self) -> BTreeMap<ServiceName, ConnectionPeaks> {
        self.history.lock().unpoisoned().peaks(clock::now())
    }

    /// Brings the `signals` for the rollout of `record` up to date.
    pub(crate) fn update_signals(&self, record: &RolloutRecord, signals: &mut ServiceSignals) {
        const BEFORE_MS: u64 = 3_600_000;
        let (history, now) = (self.history.lock().unpoisoned(), clock::now());
        let service = &record.spec.service;
        if record.step == 0 || signals.began_at.is_none() {
            // A new leader knows only when the run was declared, which is its number.
            let began_at = if record.step == 0 { now } else { UnixMillis(record.run).min(now) };
            let from = began_at.0.saturating_sub(BEFORE_MS);
            signals.before = history.of_service(service, from, began_at, now);
            signals.began_at = Some(began_at);
        }
        let began_at = signals.began_at.unwrap_or(now);
        let from = now.0.saturating_sub(RECENT_MS).max(began_at.0);
        signals.recent = history.of_service(service, from, now, now);
        // The next reports may still show the start of the canary's unit.
        signals.troubles = history.troubles(service, began_at.plus(2 * ExchangeReport::EVERY_MS));
    }

    /// Returns the exchanges of the last `since_ms` on the edges that `is_wanted`.
    pub(crate) fn edges(
        &self, since_ms: u64, is_wanted: impl Fn(&String, &ServiceName) -> bool,
    ) -> ExchangesResponse {
        self.history.lock().unpoisoned().query(clock::now(), since_ms, is_wanted)
    }

    /// Judges the reports that have arrived. Blocks the thread.
    fn step(&self) {
        let (now, (_, batch)) =
            (clock::now(), std::mem::take(&mut *self.unjudged.lock().unpoisoned()));
        self.history.lock().unpoisoned().add(&batch, now);
        let mut monitor = self.monitor.lock().unpoisoned();
        batch.iter().for_each(|(_, report)| monitor.add(report, now));
        monitor.step(now);
        *self.symptoms.lock().unpoisoned() = Arc::new(monitor.symptoms());
        *self.reached_limit.lock().unpoisoned() = monitor.reached_limit();
    }
}

/// Judges the reports and passes them on, until `stop`. Keeps what is usual in `file`.
pub(crate) async fn run(
    exchanges: Arc<Exchanges>, node: Node, file: PathBuf, mut stop: Stop,
) -> Result<(), Infallible> {
    let path = file.clone();
    if let Ok(Some(stored)) = spawn_blocking(move || baselines::load(&path)).await {
        *exchanges.monitor.lock().unpoisoned() = Monitor::resume(stored, clock::now());
    }
    let save = || {
        let (exchanges, path) = (Arc::clone(&exchanges), file.clone());
        spawn_blocking(move || {
            let usual = exchanges.monitor.lock().unpoisoned().baselines();
            baselines::save(&path, &usual);
        })
    };
    let judge = async {
        let mut saved_at = Instant::now();
        loop {
            if saved_at.elapsed() >= SAVE_EVERY {
                let _ = save().await;
                saved_at = Instant::now();
            }
            let (started_at, exchanges) = (Instant::now(), Arc::clone(&exchanges));
            // A panic in that task has already been logged.
            let _ = spawn_blocking(move || exchanges.step()).await;
            let longest = Duration::from_millis(ExchangeReport::EVERY_MS / 2);
            sleep((started_at.elapsed() * PAUSE_FACTOR).clamp(STEP_EVERY, longest)).await;
        }
    };
    let pass_on = async {
        loop {
            sleep(STEP_EVERY).await;
            let unsent = std::mem::take(&mut *exchanges.unsent.lock().unpoisoned());
            join_all(unsent.iter().map(|(_, batch)| broadcast(&node, ADD, batch))).await;
        }
    };
    let sum_up = async {
        let mut periods = interval(Duration::from_millis(ExchangeReport::EVERY_MS));
        periods.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            periods.tick().await;
            let sums = exchanges.digest.lock().unpoisoned().end_period(&exchanges.symptoms());
            let state = node.state();
            sums.into_iter().for_each(|report| exchanges.share(&state, report));
        }
    };
    tokio::select! {
        () = sum_up => {}
        () = judge => {}
        () = pass_on => {}
        () = stop.requested() => {}
    }
    let _ = save().await;
    Ok(())
}

/// Sends `message` once to each other server. One that is down or older goes without it.
pub(crate) async fn broadcast(node: &Node, call: &'static str, message: &(impl Serialize + Sync)) {
    let (state, Ok(body)) = (node.state(), write(message)) else { return };
    let mut calls = Vec::new();
    for other in state.servers.keys().filter(|name| *name != node.name()) {
        calls.push(node.call(other, call, body.clone(), CALL_MAX));
    }
    join_all(calls).await;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::evidence::{AttemptOutcome, HostReadings, LinkReadings, Sample};
    use mesh_core::testing::{World, name};

    use super::*;
    use crate::rpc_codec::decode_rpc;

    #[test]
    fn other_servers_get_the_places_and_the_readings_of_the_reporting_node() {
        let mut world = World::new();
        world.node("caller", &["web"], 1);
        world.node("callee", &["db"], 2);
        world.host("callee", "db-1", "db", &[]);
        let (mut report, mut sample) = (ExchangeReport::default(), Sample::default());
        sample.record((AttemptOutcome::ServerError, 0), 50);
        report.push_instance(name("db"), name("callee"), name("db-1"), sample);
        let (mut readings, mut link) = (HostReadings::default(), LinkReadings::new(name("callee")));
        (link.segments, link.retransmitted) = (100, 50);
        readings.links.push(link);
        (report.readings, report.node) = (Some(readings), Some(name("impostor")));
        let exchanges = Exchanges::default();
        exchanges.add_from_agent(&world.state, &name("caller"), report);
        exchanges.step();
        let passed: Symptoms = decode_rpc(&write(&*exchanges.symptoms()).unwrap()).unwrap();
        let text = format!("{passed:?}");
        assert_eq!(text, format!("{:?}", exchanges.symptoms()));
        assert!(text.contains("bad: 50") && text.contains("Retransmissions"), "{text}");
        assert!(text.contains("caller") && !text.contains("impostor"), "{text}");
    }
}
