//! Measures how long policy and endpoint changes take to reach all affected agents.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_core::catalog::Health;
use mesh_core::name::ServiceName;
use mesh_core::resource::{EndpointState, ResourceKey};
use mesh_core::revision::Revision;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Applied, CHANGE_MAX, Phases};
use crate::long::scale::agent::Agent;
use crate::long::scale::fleet::{acknowledged, service, wait_for_all};
use crate::long::scale::stats::latency_summary;

/// The interval between two health changes.
const HEALTH_CHANGE_INTERVAL: Duration = Duration::from_millis(500);

/// The latencies of one kind of change.
#[derive(Default)]
struct Times {
    applies: Vec<Duration>,
    /// From sending the change to each acknowledgement.
    acks: Vec<Duration>,
    /// From the apply's response, which follows the commit, to each acknowledgement.
    after_commit: Vec<Duration>,
    /// From the commit to the last acknowledgement of a change.
    last: Vec<Duration>,
}

impl Times {
    fn add(&mut self, applied: &Applied, acks: &[Instant]) {
        let after = |at: &Instant| at.saturating_duration_since(applied.answered);
        self.applies.push(applied.answered - applied.sent);
        self.acks.extend(acks.iter().map(|at| at.saturating_duration_since(applied.sent)));
        self.after_commit.extend(acks.iter().map(after));
        self.last.extend(acks.iter().map(after).max());
    }

    fn into_json(self) -> Value {
        json!({
            "apply_call": latency_summary(self.applies),
            "sent_to_ack": latency_summary(self.acks),
            "commit_to_ack": latency_summary(self.after_commit),
            "commit_to_last_ack": latency_summary(self.last),
        })
    }
}

impl Phases<'_> {
    /// Alternates between policy changes that affect every agent and ones that affect only one
    /// service's hosts.
    pub(super) async fn policy_changes(&mut self) -> Result<(), String> {
        let (mut of_all, mut of_one) = (Times::default(), Times::default());
        for round in 0..self.options.rounds {
            self.policy_change(0..self.options.services, &mut of_all).await?;
            let one = round % self.options.services;
            self.policy_change(one..one + 1, &mut of_one).await?;
        }
        self.figures.insert("policy_of_all_services".to_owned(), of_all.into_json());
        self.figures.insert("policy_of_one_service".to_owned(), of_one.into_json());
        Ok(())
    }

    async fn policy_change(
        &mut self, services: std::ops::Range<usize>, times: &mut Times,
    ) -> Result<(), String> {
        let names: Vec<_> = services.clone().map(|number| service(number, self.options)).collect();
        let hosts = |agent: &&Arc<Agent>| agent.plan.hosted().any(|name| names.contains(name));
        let hosts: Vec<_> = self.fleet.agents.iter().filter(hosts).cloned().collect();
        self.fleet.forget_acks();
        let applied = self.apply_rules(services).await?;
        let acks = acknowledged(&hosts, applied.revision, self.deadline_within(CHANGE_MAX)).await?;
        times.add(&applied, &acks);
        let lacks =
            |agent: &Agent, name: &ServiceName| names.contains(name) && !self.has_rule(agent, name);
        let without = |agent: &&Arc<Agent>| agent.plan.hosted().any(|name| lacks(agent, name));
        if let Some(agent) = hosts.iter().find(without) {
            let (node, revision) = (&agent.plan.node, applied.revision);
            return Err(format!("{node} acknowledged {revision} without its rule"));
        }
        Ok(())
    }

    /// Changes an instance's health and waits until every agent that calls or hosts its service has
    /// the change.
    pub(super) async fn endpoint_changes(&mut self) -> Result<(), String> {
        let mut times = Vec::new();
        for round in 0..self.options.rounds {
            let agent = self.fleet.agents[round * 7 % self.options.agents].clone();
            for (health, state) in [
                (Health::Critical, EndpointState::Critical),
                (Health::Passing, EndpointState::Healthy),
            ] {
                times.extend(self.health_change(&agent, health, state).await?);
                // Pause, because changes in quick succession are batched.
                sleep(HEALTH_CHANGE_INTERVAL).await;
            }
        }
        self.figures.insert("endpoint_change_to_ack".to_owned(), latency_summary(times));
        Ok(())
    }

    async fn health_change(
        &self, changed: &Arc<Agent>, health: Health, state: EndpointState,
    ) -> Result<Vec<Duration>, String> {
        let service = &changed.plan.service;
        let told = self.fleet.subscribers_of(&ResourceKey::Endpoints(service.clone()));
        self.fleet.forget_acks();
        let sent = Instant::now();
        changed.set_health(health);
        // The resource that carries the change has the same revision at every agent.
        let revision = |agent: &Agent| -> Option<Revision> {
            let now = agent.live.load();
            let all = now.endpoints.get(service)?;
            let own = all.endpoints.iter().find(|found| found.node == changed.plan.node)?;
            (own.state == state).then_some(all.revision)
        };
        let end = self.deadline_within(CHANGE_MAX);
        let what = format!("learned that {} is {state:?}", changed.plan.node);
        let revisions = wait_for_all(&told, end, &what, revision).await?;
        let revision = revisions.into_iter().min().unwrap_or(Revision::ZERO);
        let acks = acknowledged(&told, revision, end).await?;
        Ok(acks.iter().map(|at| at.saturating_duration_since(sent)).collect())
    }
}
