//! Phases in which one agent misbehaves: its health flaps, or it stops reading its stream.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_core::catalog::Health;
use mesh_core::resource::{EndpointState, ResourceKey};
use mesh_net::client::ReadOptions;
use mesh_net::telemetry::Chain;
use serde_json::json;
use tokio::time::sleep;

use super::{CHANGE_MAX, Phases};
use crate::long::scale::agent::Agent;
use crate::long::scale::fleet::wait_for_all;
use crate::long::scale::stats::{latency_summary, millis, round};

/// The number of instances of one service on one host.
const CROWD: usize = 200;
const FLAPS: usize = 25;
const FLAP_EVERY: Duration = Duration::from_millis(100);
/// Four entries per second for health, and one for the leader's lease updates.
const ENTRIES_PER_S_MAX: f64 = 5.0;
const ENTRIES_SPARE: f64 = 3.0;
const CHANGE_EVERY: Duration = Duration::from_millis(400);
/// How much hyper's client buffers for a stream that is not being read.
const WINDOW_BYTES: usize = 2 << 20;
/// The server's queue for one agent, its send buffer, and one chunk in between.
const KEPT_BYTES_MAX: usize = (256 + 64 + 64) << 10;

/// The host of `CROWD` instances, and the agents that subscribe to them.
struct Crowd {
    host: Arc<Agent>,
    told: Vec<Arc<Agent>>,
}

impl Phases<'_> {
    /// Checks that log growth depends on time and not on the number of flaps, and that the final
    /// state reaches every agent.
    pub(super) async fn health_flaps(&mut self) -> Result<(), String> {
        let crowd = self.add_crowd().await?;
        let began = Instant::now();
        let before = self.log_index().await?;
        for health in [Health::Critical, Health::Passing].into_iter().cycle().take(FLAPS) {
            crowd.host.set_health(health);
            sleep(FLAP_EVERY).await;
        }
        // Use a state that cannot be confused with any flap.
        let last = self.set_crowd_health(&crowd, Health::Draining).await?;
        let entries = self.log_index().await? - before;
        let seconds = began.elapsed().as_secs_f64();
        let most = seconds * ENTRIES_PER_S_MAX + ENTRIES_SPARE;
        if entries == 0 || entries as f64 > most {
            self.failures.push(format!(
                "flapping made {entries} log entries in {seconds:.1} s, expected 1 to {most:.0}"
            ));
        }
        let figure = json!({
            "instances": CROWD,
            "flaps": FLAPS,
            "entries_per_s": round(entries as f64 / seconds),
            "last_word_ms": millis(last),
        });
        self.figures.insert("flap".to_owned(), figure);
        self.remove_crowd(&crowd).await
    }

    /// Checks that an agent that stops reading is disconnected with little buffered for it, that
    /// the others keep receiving every change, and that it catches up when it reconnects.
    pub(super) async fn one_reads_nothing(&mut self) -> Result<(), String> {
        let mut crowd = self.add_crowd().await?;
        let other = crowd.told.iter().position(|agent| !Arc::ptr_eq(agent, &crowd.host));
        let slow = crowd.told.remove(other.ok_or("the phase `slow` needs two agents")?);
        let began = Instant::now();
        slow.set_stalled(Some(ResourceKey::Endpoints(crowd.host.plan.service.clone())));
        let others = self.change_until_disconnected(&crowd, &slow).await?;
        let given_up = began.elapsed();
        self.set_crowd_health(&crowd, Health::Draining).await?;
        slow.set_stalled(None);
        crowd.told.push(slow.clone());
        self.wait_for_crowd_state(&crowd, EndpointState::Draining, CROWD).await?;
        slow.seen().ends.retain(|reason| reason != Agent::STALLED);
        let unread = slow.seen().unread.unwrap_or(0);
        // Much less than a full window means that the stream closed for another reason.
        let expected = WINDOW_BYTES / 2..=WINDOW_BYTES + KEPT_BYTES_MAX;
        if !expected.contains(&unread) {
            self.failures.push(format!("{unread} bytes waited to be read, expected {expected:?}"));
        }
        let figure = json!({
            "given_up_ms": millis(given_up),
            "kept_kib": unread.saturating_sub(WINDOW_BYTES) / 1024,
            "change_to_all_others": latency_summary(others),
        });
        self.figures.insert("slow_reader".to_owned(), figure);
        self.remove_crowd(&crowd).await
    }

    /// Makes changes until the slow agent is disconnected. Returns how long each took to reach the
    /// others.
    async fn change_until_disconnected(
        &self, crowd: &Crowd, slow: &Agent,
    ) -> Result<Vec<Duration>, String> {
        let (end, node, mut times) =
            (self.deadline_within(CHANGE_MAX), &slow.plan.node, Vec::new());
        while Instant::now() < end {
            let health = [Health::Critical, Health::Passing][times.len() % 2];
            times.push(self.set_crowd_health(crowd, health).await?);
            sleep(CHANGE_EVERY).await;
            let agents = self.admin.agents(ReadOptions::default()).await;
            let agents = agents.map_err(|error| Chain(&error).to_string())?.value;
            if agents.iter().any(|agent| agent.node == *node && !agent.connected) {
                return Ok(times);
            }
        }
        Err(format!("{node} reads nothing, but was not disconnected"))
    }

    async fn add_crowd(&self) -> Result<Crowd, String> {
        let host = self.fleet.agents[0].clone();
        host.set_instance_count(CROWD).await?;
        let told = self.fleet.subscribers_of(&ResourceKey::Endpoints(host.plan.service.clone()));
        let crowd = Crowd { host, told };
        self.wait_for_crowd_state(&crowd, EndpointState::Healthy, CROWD).await?;
        Ok(crowd)
    }

    async fn remove_crowd(&self, crowd: &Crowd) -> Result<(), String> {
        self.set_crowd_health(crowd, Health::Passing).await?;
        crowd.host.set_instance_count(1).await?;
        self.wait_for_crowd_state(crowd, EndpointState::Healthy, 1).await
    }

    /// Changes the health of all the instances and returns how long it took to reach every
    /// subscriber.
    async fn set_crowd_health(&self, crowd: &Crowd, health: Health) -> Result<Duration, String> {
        let state = match health {
            Health::Passing => EndpointState::Healthy,
            Health::Critical => EndpointState::Critical,
            Health::Draining => EndpointState::Draining,
        };
        let began = Instant::now();
        crowd.host.set_health(health);
        self.wait_for_crowd_state(crowd, state, CROWD).await?;
        Ok(began.elapsed())
    }

    async fn wait_for_crowd_state(
        &self, crowd: &Crowd, state: EndpointState, count: usize,
    ) -> Result<(), String> {
        let host = &crowd.host.plan;
        let what = format!("learned that {count} instances on {} are {state:?}", host.node);
        let holds = |agent: &Agent| (agent.count_endpoints(host, state) == count).then_some(());
        wait_for_all(&crowd.told, self.deadline_within(CHANGE_MAX), &what, holds).await.map(drop)
    }

    async fn log_index(&self) -> Result<u64, String> {
        let answer = self.admin.servers(ReadOptions::consistent()).await;
        answer.map(|answer| answer.revision.index).map_err(|error| Chain(&error).to_string())
    }
}
