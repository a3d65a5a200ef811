//! Reconnect storms: servers die and all of their agents reconnect at once.

use std::time::{Duration, Instant};

use serde_json::json;

use super::{CHANGE_MAX, Phases, cpu_between};
use crate::long::scale::agent::Agent;
use crate::long::scale::fleet::{acknowledged, wait_for_all};
use crate::long::scale::stats::{latency_summary, millis};

/// How long agents may take to reconnect. It exceeds their maximum backoff.
const RECONNECT_AFTER_CRASH_MAX: Duration = Duration::from_secs(90);
/// How long agents may take to reconnect when no server has died.
const RECONNECT_MAX: Duration = Duration::from_secs(60);
const TRY_EVERY: Duration = Duration::from_millis(50);

impl Phases<'_> {
    /// Every agent loses its connection at once while all servers are up. The load must not cause a
    /// leader election.
    pub(super) async fn all_lose_their_streams(&mut self) -> Result<(), String> {
        let term = self.term();
        let (before, lost) = (self.usage(), Instant::now());
        for agent in &self.fleet.agents {
            {
                let mut seen = agent.seen();
                (seen.greeted, seen.registered) = (None, false);
            }
            agent.lose_stream();
        }
        let back = self.wait_for_reconnects(lost, RECONNECT_MAX).await?;
        let (took, used) = (lost.elapsed(), cpu_between(&before, &self.usage()));
        let after = self.term();
        if term != after {
            self.failures.push(format!(
                "a leader was elected while all agents reconnected: term {after:?} after {term:?}"
            ));
        }
        let figure = json!({
            "agents_back": latency_summary(back),
            "all_back_ms": millis(took),
            "elections": after.zip(term).map(|(after, before)| after.saturating_sub(before)),
            "servers_cpu_ms_per_agent": self.per_agent(used),
            "streams": self.fleet.streams(),
        });
        self.figures.insert("all_streams_lost".to_owned(), figure);
        Ok(())
    }

    /// The servers' term.
    pub(super) fn term(&self) -> Option<u64> {
        self.mesh.json(&["status"])["status"]["term"].as_u64()
    }

    /// Kills the leader, which disconnects its agents, and keeps it down until they have all
    /// reconnected.
    pub(super) async fn leader_dies(&mut self) -> Result<(), String> {
        let leader = self.mesh.leader();
        let api = self.mesh.server(&leader).api();
        let streams = self.fleet.streams().get(&api).copied().unwrap_or(0);
        let killed = Instant::now();
        self.forget_streams_of(&api);
        self.mesh.server_mut(&leader).kill();
        let (written, synced) = self.until_in_sync(killed).await?;
        let back = self.wait_for_reconnects(killed, RECONNECT_AFTER_CRASH_MAX).await?;
        let figure = json!({
            "its_agents": streams,
            "agents_back": latency_summary(back),
            "written_again_ms": millis(written),
            "all_in_sync_ms": millis(synced),
        });
        self.figures.insert("leader_killed".to_owned(), figure);
        self.mesh.start_server(&leader);
        self.mesh.wait_same_state();
        Ok(())
    }

    /// Kills all servers at once and restarts them after a delay.
    pub(super) async fn all_servers_die(&mut self) -> Result<(), String> {
        let names = self.mesh.server_names();
        for name in &names {
            self.forget_streams_of(&self.mesh.server(name).api());
        }
        let killed = Instant::now();
        for name in &names {
            self.mesh.server_mut(name).kill();
        }
        tokio::time::sleep(self.options.away).await;
        for name in &names {
            self.mesh.server_mut(name).start();
        }
        for name in &names {
            self.mesh.wait_server(name);
        }
        let ready = killed.elapsed();
        let (written, synced) = self.until_in_sync(killed).await?;
        let back = self.wait_for_reconnects(killed, RECONNECT_AFTER_CRASH_MAX).await?;
        let used = self.usage().iter().map(|usage| usage.cpu).sum::<Duration>();
        let figure = json!({
            "servers_ready_ms": millis(ready),
            "agents_back": latency_summary(back),
            "written_again_ms": millis(written),
            "all_in_sync_ms": millis(synced),
            "servers_cpu_ms_per_agent": self.per_agent(used.as_secs_f64() * 1e3),
            "streams": self.fleet.streams(),
        });
        self.figures.insert("all_servers_killed".to_owned(), figure);
        Ok(())
    }

    /// Marks the agents connected to `api` as disconnected until their next server hello.
    fn forget_streams_of(&self, api: &str) {
        for agent in &self.fleet.agents {
            let mut seen = agent.seen();
            if seen.server.as_deref() == Some(api) {
                (seen.greeted, seen.registered) = (None, false);
            }
        }
    }

    /// Waits until all agents have reconnected and reconciled their registrations. Returns how long
    /// after `killed` each reconnected.
    async fn wait_for_reconnects(
        &self, killed: Instant, longest: Duration,
    ) -> Result<Vec<Duration>, String> {
        let greeted = |agent: &Agent| {
            let seen = agent.seen();
            seen.greeted.filter(|_| seen.server.is_some() && seen.registered)
        };
        let back =
            wait_for_all(&self.fleet.agents, self.deadline_within(longest), "reconnected", greeted)
                .await?;
        let after = |at: Instant| at.checked_duration_since(killed);
        Ok(back.into_iter().filter_map(after).collect())
    }

    /// Retries a policy change until it succeeds, and waits until every agent has it. Returns both
    /// times, measured from `killed`.
    pub(super) async fn until_in_sync(
        &mut self, killed: Instant,
    ) -> Result<(Duration, Duration), String> {
        self.fleet.forget_acks();
        let end = self.deadline_within(CHANGE_MAX);
        let applied = loop {
            match self.apply_rules(0..self.options.services).await {
                Ok(applied) => break applied,
                Err(error) if Instant::now() >= end => return Err(error),
                Err(_) => tokio::time::sleep(TRY_EVERY).await,
            }
        };
        let end = self.deadline_within(RECONNECT_AFTER_CRASH_MAX);
        let acks = acknowledged(&self.fleet.agents, applied.revision, end).await?;
        let last = acks.into_iter().max().unwrap_or(applied.answered);
        Ok((applied.answered - killed, last - killed))
    }
}
