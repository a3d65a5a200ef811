//! Changes the endpoints of many agents at a fixed rate, whether or not the servers keep up.

use std::ops::Range;
use std::time::{Duration, Instant};

use mesh_core::catalog::Health;
use mesh_core::resource::{EndpointState, ResourceKey};
use serde_json::{Value, json};
use tokio::time::{sleep, sleep_until};

use super::{CHANGE_MAX, Phases, cpu_between};
use crate::long::scale::agent::{Agent, PendingChange};
use crate::long::scale::fleet::wait_for_all;
use crate::long::scale::stats::{latency_summary, round};

/// How many seconds each rate lasts, if there are enough agents.
const SECONDS: usize = 5;
/// The interval at which agents are set back to healthy at the end.
const RECOVERY_INTERVAL: Duration = Duration::from_millis(1);

impl Phases<'_> {
    /// Runs each rate. No agent changes twice within one rate, because servers may merge such
    /// changes, and then it is unclear which one a subscriber received.
    pub(super) async fn changes_at_rates(&mut self) -> Result<(), String> {
        let (mut figures, mut made) = (Vec::new(), 0);
        for &rate in &self.options.rates {
            let count = (rate * SECONDS).min(self.options.agents);
            figures.push(self.changes_at(rate, made..made + count).await?);
            self.figures.insert("rates".to_owned(), json!(figures));
            made += count;
        }
        for agent in self.fleet.agents.iter().take(made) {
            agent.set_health(Health::Passing);
            sleep(RECOVERY_INTERVAL).await;
        }
        self.until_all_healthy().await
    }

    /// Makes changes round robin over the agents, which fail in one round and recover in the next.
    async fn changes_at(&self, rate: usize, turns: Range<usize>) -> Result<Value, String> {
        let (agents, count) = (&self.fleet.agents, turns.len());
        let subscribers = |turn: usize| {
            let service = agents[turn % agents.len()].plan.service.clone();
            (turn, self.fleet.subscribers_of(&ResourceKey::Endpoints(service)))
        };
        let turns: Vec<_> = turns.map(subscribers).collect();
        let (before, began) = (self.usage(), Instant::now());
        let mut due = began;
        for (turn, told) in turns {
            due += Duration::from_secs_f64(1.0 / rate as f64);
            sleep_until(due.into()).await;
            let (health, state) = match (turn / agents.len()) % 2 {
                0 => (Health::Critical, EndpointState::Critical),
                _ => (Health::Passing, EndpointState::Healthy),
            };
            let host = &agents[turn % agents.len()];
            for agent in told {
                agent.seen().awaited.push(PendingChange { host: host.plan.clone(), state, due });
            }
            host.set_health(health);
        }
        let seconds = began.elapsed().as_secs_f64();
        let delays = |agent: &Agent| {
            let mut seen = agent.seen();
            seen.awaited.is_empty().then(|| std::mem::take(&mut seen.delays))
        };
        let what = format!("received every change at {rate} per second");
        let delays = wait_for_all(agents, self.deadline_within(CHANGE_MAX), &what, delays).await?;
        let cpu = cpu_between(&before, &self.usage());
        Ok(json!({
            "asked_per_s": rate,
            "made_per_s": round(count as f64 / seconds),
            "seconds": round(seconds),
            "change_to_applied": latency_summary(delays.concat()),
            "servers_cores": (cpu / began.elapsed().as_secs_f64()).round() / 1e3,
        }))
    }
}
