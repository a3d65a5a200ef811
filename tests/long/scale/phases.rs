//! Runs the phases of the scale test in order, and makes the final checks.

mod changes;
mod convergence;
mod misbehaving_agents;
mod overload;
mod rates;
mod reconnect_storms;

use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_core::api::ApplyRequest;
use mesh_core::name::ServiceName;
use mesh_core::revision::Revision;
use mesh_net::client::{Client, ClientBuilder, Trust};
use mesh_net::telemetry::Chain;
use mesh_net::token::Secret;
use serde_json::{Map, Value, json};

use super::agent::Agent;
use super::fleet::{Fleet, delete_tokens, plans, tokens, wait_for_all};
use super::stats::{Usage, latency_summary, millis, round, wire_bytes};
use super::{FLEET, Options, Phase};
use crate::cluster::Mesh;

/// How long all agents may take to receive one change.
const CHANGE_MAX: Duration = Duration::from_secs(60);
/// Agents enroll in batches, because a mesh holds fewer tokens than nodes.
const BATCH: usize = mesh_core::limits::TOKENS_MAX - 100;

/// The servers, the agents and the results so far.
pub(super) struct Phases<'a> {
    mesh: &'a mut Mesh,
    options: &'a Options,
    end: Instant,
    admin: Client,
    fleet: Fleet,
    /// The number of policies applied so far.
    applied: usize,
    pub(super) figures: Map<String, Value>,
    pub(super) failures: Vec<String>,
}

/// A completed policy apply.
struct Applied {
    sent: Instant,
    answered: Instant,
    revision: Revision,
}

impl<'a> Phases<'a> {
    pub(super) fn new(mesh: &'a mut Mesh, options: &'a Options, end: Instant) -> Self {
        let token = mesh.admin_token();
        let ca = std::fs::read_to_string(token.with_file_name("ca.pem")).expect("ca.pem");
        let admin = ClientBuilder::new(apis(mesh))
            .trust(Trust::Pem(ca))
            .token(Secret::from_file(&token).expect("the admin token"))
            .call_timeout(Duration::from_secs(5))
            .build()
            .expect("a client");
        let (figures, failures) = (Map::new(), Vec::new());
        let fleet = Fleet::default();
        Self { mesh, options, end, admin, fleet, applied: 0, figures, failures }
    }

    /// Runs the selected phases.
    ///
    /// # Errors
    /// Describes the phase that did not complete.
    pub(super) async fn run(&mut self) -> Result<(), String> {
        self.join().await?;
        let options = self.options;
        for &phase in options.phases.range(..Phase::Streams) {
            self.run_phase(phase).await?;
        }
        self.no_stream_ended();
        for &phase in options.phases.range(Phase::Streams..) {
            self.run_phase(phase).await?;
        }
        Ok(())
    }

    async fn run_phase(&mut self, phase: Phase) -> Result<(), String> {
        match phase {
            Phase::Idle => self.idle().await,
            Phase::Reports => self.reports().await,
            Phase::Overload if self.options.server_cores == 0.0 => {}
            Phase::Overload => self.overload(self.options.server_cores).await?,
            Phase::Policy => self.policy_changes().await?,
            Phase::Endpoints => self.endpoint_changes().await?,
            Phase::Rates => self.changes_at_rates().await?,
            Phase::Flap => self.health_flaps().await?,
            Phase::Slow => self.one_reads_nothing().await?,
            Phase::Streams => self.all_lose_their_streams().await?,
            Phase::Leader if self.options.servers == 1 => {}
            Phase::Leader => self.leader_dies().await?,
            Phase::Servers => self.all_servers_die().await?,
            Phase::Agree => self.agents_agree().await?,
        }
        Ok(())
    }

    /// Every agent enrolls, registers, and receives its certificates and all subscribed resources.
    async fn join(&mut self) -> Result<(), String> {
        let mut plans =
            plans(self.options, self.mesh.net.host(FLEET).ip, &apis(self.mesh)).into_iter();
        let first = Vec::from_iter(plans.by_ref().take(BATCH));
        self.apply_rules(0..self.options.services).await?;
        let began = Instant::now();
        let mut issued = tokens(&self.admin, &first).await?;
        let tokens_per_s = round(issued.len() as f64 / began.elapsed().as_secs_f64());
        let (before, bytes, began) = (self.usage(), wire_bytes(), Instant::now());
        let mut times = self.fleet.join(first, &issued).await?;
        while !plans.as_slice().is_empty() {
            delete_tokens(&self.admin, &issued).await?;
            let batch = Vec::from_iter(plans.by_ref().take(BATCH));
            issued = tokens(&self.admin, &batch).await?;
            times.extend(self.fleet.join(batch, &issued).await?);
        }
        let joined = began.elapsed();
        self.fleet.connect(self.options.servers, self.end).await;
        let whole = |agent: &Agent| agent.is_synced().then_some(());
        wait_for_all(
            &self.fleet.agents,
            self.deadline_within(CHANGE_MAX * 2),
            "received all subscribed resources",
            whole,
        )
        .await?;
        let synced = began.elapsed();
        let per_second = |took: Duration| round(self.options.agents as f64 / took.as_secs_f64());
        let servers = self.usage();
        let figure = json!({
            "tokens_per_s": tokens_per_s,
            "enrolled_per_s": per_second(joined),
            "enrol_call": latency_summary(times),
            "all_enrolled_ms": millis(joined),
            "all_synced_ms": millis(synced),
            "servers_cpu_ms_per_agent": self.per_agent(cpu_between(&before, &servers)),
            "bytes_per_agent": self.bytes_per_agent(bytes),
            "streams": self.fleet.streams(),
            "servers_rss_kib_before": before.iter().map(|usage| usage.rss_kib).collect::<Vec<_>>(),
            "servers_rss_kib": servers.iter().map(|usage| usage.rss_kib).collect::<Vec<_>>(),
            "servers_rss_kib_per_agent": self.per_agent(grown(&before, &servers)),
        });
        self.figures.insert("join".to_owned(), figure);
        self.settle().await
    }

    /// Waits until all agents are alive and resets the counters. An agent that waited longer than a
    /// lease for its stream was correctly considered dead.
    async fn settle(&mut self) -> Result<(), String> {
        self.wait_for_all_synced().await?;
        self.until_all_healthy().await?;
        for agent in &self.fleet.agents {
            let mut seen = agent.seen();
            (seen.gone, seen.suspect) = (0, 0);
        }
        Ok(())
    }

    async fn until_all_healthy(&self) -> Result<(), String> {
        let healthy = |agent: &Agent| agent.finds_all_healthy().then_some(());
        wait_for_all(
            &self.fleet.agents,
            self.deadline_within(CHANGE_MAX),
            "found all healthy",
            healthy,
        )
        .await
        .map(drop)
    }

    /// Measures the cost of heartbeats alone.
    async fn idle(&mut self) {
        let (before, bytes, began) = (self.usage(), wire_bytes(), Instant::now());
        tokio::time::sleep(self.options.idle).await;
        let (after, seconds) = (self.usage(), began.elapsed().as_secs_f64());
        let cpu = cpu_between(&before, &after);
        let figure = json!({
            "seconds": round(seconds),
            "servers_cpu_us_per_agent_s": self.per_agent(cpu * 1e3 / seconds),
            "servers_cores": (cpu / seconds).round() / 1e3,
            "bytes_per_agent_s": self.bytes_per_agent(bytes).map(|bytes| round(bytes / seconds)),
            "servers_rss_kib": after.iter().map(|usage| usage.rss_kib).collect::<Vec<_>>(),
        });
        self.figures.insert("idle".to_owned(), figure);
    }

    /// Applies a new rule for each of these services in a single request.
    async fn apply_rules(&mut self, services: std::ops::Range<usize>) -> Result<Applied, String> {
        self.applied += 1;
        let name = self.rule();
        let rule = |number| {
            let service = super::fleet::service(number, self.options);
            format!("[[allow.{service}]]\nname = \"{name}\"\nfrom = [\"*\"]\n")
        };
        let files = services.map(|number| (format!("{number}.toml"), rule(number))).collect();
        let request = ApplyRequest {
            expected: None,
            files,
            prune: false,
            dry_run: false,
            message: name,
            confirm_seconds: None,
        };
        let sent = Instant::now();
        let answer = self.admin.apply_policy(&request).await;
        let answer = answer.map_err(|error| format!("not applied: {}", Chain(&error)))?;
        Ok(Applied { sent, answered: Instant::now(), revision: answer.revision })
    }

    /// Returns the name of the last applied rule.
    fn rule(&self) -> String {
        format!("change-{}", self.applied)
    }

    /// Returns whether an agent that hosts `service` has the last applied rule.
    fn has_rule(&self, agent: &Agent, service: &ServiceName) -> bool {
        let (now, rule) = (agent.live.load(), self.rule());
        let rules = now.access.get(service).map(|access| access.rules.as_slice());
        rules.unwrap_or_default().iter().any(|found| found.id.to_string().ends_with(&rule))
    }

    /// Returns the deadline for a wait of at most `longest`.
    fn deadline_within(&self, longest: Duration) -> Instant {
        (Instant::now() + longest).min(self.end)
    }

    /// Returns the resource usage of each server process.
    fn usage(&self) -> Vec<Usage> {
        let servers = self.mesh.server_names();
        let pid = |name: &String| self.mesh.server(name).process.as_ref().map(|own| own.pid());
        servers.iter().map(|name| pid(name).and_then(Usage::of).unwrap_or_default()).collect()
    }

    fn per_agent(&self, total: f64) -> f64 {
        round(total / self.options.agents as f64)
    }

    /// Returns the bytes per agent sent and received since `before`.
    fn bytes_per_agent(&self, before: Option<(u64, u64)>) -> Option<f64> {
        let ((in_before, out_before), (bytes_in, bytes_out)) = (before?, wire_bytes()?);
        Some(self.per_agent((bytes_in - in_before + bytes_out - out_before) as f64))
    }

    /// Checks that no stream has closed. None should before the disruptive phases.
    fn no_stream_ended(&mut self) {
        let ends = |agent: &Arc<Agent>| agent.seen().ends.clone();
        let ends: Vec<String> = self.fleet.agents.iter().flat_map(ends).collect();
        if let Some(first) = ends.first() {
            let text = format!("{} streams ended with every server alive, by {first}", ends.len());
            self.failures.push(text);
        }
    }

    /// Reports protocol violations and live agents that were marked as gone.
    pub(super) fn verdict(&mut self) {
        let faults = |agent: &Arc<Agent>| agent.seen().faults.clone();
        let faults: Vec<_> = self.fleet.agents.iter().flat_map(faults).collect();
        self.figures.insert("faults".to_owned(), json!(faults.len()));
        self.failures.extend(faults.into_iter().take(FAULTS_SHOWN));
        let sum = |count: fn(&Agent) -> usize| -> usize {
            self.fleet.agents.iter().map(|agent| count(agent)).sum()
        };
        let (gone, suspect) = (sum(|agent| agent.seen().gone), sum(|agent| agent.seen().suspect));
        self.figures.insert("told_gone".to_owned(), json!(gone));
        self.figures.insert("told_suspect".to_owned(), json!(suspect));
        let redirects = |which: usize| -> usize {
            self.fleet.agents.iter().map(|agent| agent.seen().redirects[which]).sum()
        };
        let (later, elsewhere) = (redirects(0), redirects(1));
        self.figures.insert("told_to_come_later".to_owned(), json!(later));
        self.figures.insert("told_to_go_elsewhere".to_owned(), json!(elsewhere));
        if gone > 0 {
            self.failures.push(format!("live agents were reported as gone {gone} times"));
        }
    }
}

/// Returns the servers' API addresses.
fn apis(mesh: &Mesh) -> Vec<String> {
    mesh.server_names().iter().map(|name| mesh.server(name).api()).collect()
}

/// Returns the CPU milliseconds that all servers used between two samples.
fn cpu_between(before: &[Usage], after: &[Usage]) -> f64 {
    let used = |(before, after): (&Usage, &Usage)| after.cpu.saturating_sub(before.cpu);
    before.iter().zip(after).map(used).sum::<Duration>().as_secs_f64() * 1e3
}

/// Returns the total memory growth of all servers in KiB.
fn grown(before: &[Usage], after: &[Usage]) -> f64 {
    let total = |all: &[Usage]| all.iter().map(|usage| usage.rss_kib).sum::<u64>() as f64;
    total(after) - total(before)
}

const FAULTS_SHOWN: usize = 10;
