//! The final consistency check: with nothing changing, all agents have the same state and the
//! servers report them correctly.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_core::catalog::Liveness;
use mesh_core::name::ServiceName;
use mesh_core::resource::ServiceEndpoints;
use mesh_net::client::ReadOptions;
use mesh_net::telemetry::Chain;

use super::{CHANGE_MAX, Phases};
use crate::long::scale::agent::Agent;
use crate::long::scale::fleet::{acknowledged, service};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Phases<'_> {
    /// Checks that all agents converge on the servers' state.
    ///
    /// # Errors
    /// Fails if they do not do so in time.
    pub(super) async fn agents_agree(&mut self) -> Result<(), String> {
        self.fleet.forget_acks();
        let applied = self.apply_rules(0..self.options.services).await?;
        acknowledged(&self.fleet.agents, applied.revision, self.deadline_within(CHANGE_MAX))
            .await?;
        let lacking = self.fleet.agents.iter().filter(|agent| !self.is_up_to_date(agent)).count();
        if lacking > 0 {
            self.failures.push(format!("{lacking} agents have missing or outdated resources"));
        }
        self.endpoints_agree().await?;
        self.wait_for_all_synced().await
    }

    /// Returns whether an agent has all subscribed resources and the last applied rule.
    fn is_up_to_date(&self, agent: &Agent) -> bool {
        agent.is_synced() && agent.plan.hosted().all(|name| self.has_rule(agent, name))
    }

    /// Checks that every agent has the same endpoints for each service as the servers.
    async fn endpoints_agree(&mut self) -> Result<(), String> {
        let mut found: BTreeMap<ServiceName, Arc<ServiceEndpoints>> = BTreeMap::new();
        let mut differ = Vec::new();
        for agent in &self.fleet.agents {
            for (service, endpoints) in &agent.live.load().endpoints {
                let first = found.entry(service.clone()).or_insert_with(|| endpoints.clone());
                if first != endpoints {
                    differ.push(format!("{} has other endpoints of {service}", agent.plan.node));
                }
            }
        }
        for number in 0..self.options.services {
            let name = service(number, self.options);
            let answer = self.admin.service(&name, ReadOptions::consistent()).await;
            let answer = answer.map_err(|error| format!("no {name}: {}", Chain(&error)))?.value;
            if found.get(&name).is_none_or(|held| held.endpoints != answer.endpoints) {
                differ.push(format!("endpoints of {name} are not those of the servers"));
            }
        }
        self.failures.extend(differ.into_iter().take(super::FAULTS_SHOWN));
        Ok(())
    }

    /// Waits until the servers consider every agent connected, in sync and alive.
    pub(super) async fn wait_for_all_synced(&mut self) -> Result<(), String> {
        let end: Instant = self.deadline_within(CHANGE_MAX);
        loop {
            let agents = self.admin.agents(ReadOptions::default()).await;
            let agents = agents.map_err(|error| Chain(&error).to_string())?.value;
            let nodes = self.admin.nodes(ReadOptions::consistent()).await;
            let nodes = nodes.map_err(|error| Chain(&error).to_string())?.value;
            let alive = nodes.iter().filter(|node| node.liveness == Liveness::Alive).count();
            let synced = agents.iter().filter(|agent| {
                agent.connected && agent.error.is_none() && agent.report.applied >= agent.wanted
            });
            let (synced, all) = (synced.count(), self.options.agents);
            if (synced, alive) == (all, all) {
                return Ok(());
            }
            if Instant::now() >= end {
                return Err(format!(
                    "servers report {synced} agents in sync and {alive} alive, of {all}"
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
