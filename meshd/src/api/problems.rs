//! Serves the diagnosis of the mesh's traffic, and the time that agents compare their clocks with.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mesh_core::api::{
    AgentStatus, NodeCondition, ProblemsResponse, ScaleStatus, ServerTime, TrafficProblem,
    WriteResponse,
};
use mesh_core::diagnosis::{
    REGISTRATION_FAILED, diagnose, diagnose_edge, diagnose_hosts, diagnose_pools,
    with_serving_hosts,
};
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::time::UnixMillis;
use mesh_core::trust::{Principal, Role};
use mesh_net::clock;
use mesh_net::tasks::Stop;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::error::{Failure, FailureKind};
use super::flows::{may_see, run_blocking};
use super::request::ApiRequest;
use super::{HandlerResponse, Server, secrets};
use crate::liveness;
use crate::liveness::conditions::Reporter;

/// The maximum number of problems in one response.
const PROBLEMS_MAX: usize = 500;
/// How often the mesh is diagnosed while a live stream is open, and otherwise.
const WATCHED_EVERY: Duration = Duration::from_secs(1);
const IDLE_EVERY: Duration = Duration::from_secs(15);
/// In a large mesh, the pause after a diagnosis is this many times as long as it took.
const PAUSE_FACTOR: u32 = 10;

/// What identifies a problem while its message changes: its kind, service and node.
type ProblemKey = (String, Option<ServiceName>, Option<NodeName>);

/// A problem that returns within this time keeps its start, as one near a threshold does.
const RECURRENCE_MS: u64 = 30_000;

/// When a problem was first and last seen.
#[derive(Debug)]
struct Occurrence {
    first: UnixMillis,
    last: UnixMillis,
}

/// Remembers when each current problem began. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct ProblemTracker {
    since: Mutex<BTreeMap<ProblemKey, Occurrence>>,
    latest: watch::Sender<Arc<Diagnosis>>,
    subscribed: Notify,
}

/// The result of one periodic diagnosis, which all live streams share.
#[derive(Debug, Default)]
pub(super) struct Diagnosis {
    /// Increases when a problem begins or ends.
    pub(super) generation: u64,
    problems: Vec<TrafficProblem>,
    agents: AgentReports,
}

/// What the agents report.
#[derive(Debug, Default)]
struct AgentReports {
    statuses: Vec<AgentStatus>,
    conditions: Vec<NodeCondition>,
    pools: Vec<ScaleStatus>,
}

impl ProblemTracker {
    /// Returns a receiver of future diagnoses, and asks for one now.
    pub(super) fn subscribe(&self) -> watch::Receiver<Arc<Diagnosis>> {
        let receiver = self.latest.subscribe();
        self.subscribed.notify_one();
        receiver
    }

    /// Sets the `since` of each problem, which is `now` for a new one.
    fn stamp(&self, problems: &mut [TrafficProblem], now: UnixMillis) {
        let mut since = self.lock();
        for problem in problems {
            let seen = since.entry(key_of(problem)).or_insert(Occurrence { first: now, last: now });
            seen.last = now;
            problem.since = Some(seen.first);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ProblemKey, Occurrence>> {
        self.since.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn key_of(problem: &TrafficProblem) -> ProblemKey {
    (problem.kind.clone(), problem.service.clone(), problem.node.clone())
}

/// Diagnoses the mesh periodically until `stop`, so that problems have a start time even if nobody
/// was looking.
pub(crate) async fn track_problems(server: Arc<Server>, mut stop: Stop) -> Result<(), Infallible> {
    tokio::select! {
        never = diagnose_forever(&server) => match never {},
        () = stop.requested() => Ok(()),
    }
}

async fn diagnose_forever(server: &Server) -> Infallible {
    let tracker = &server.problems;
    let (mut generation, mut previous) = (0, BTreeSet::<ProblemKey>::new());
    loop {
        if tracker.latest.receiver_count() == 0 {
            let _ = timeout(IDLE_EVERY, tracker.subscribed.notified()).await;
        }
        let started_at = Instant::now();
        let agents = agents(server).await;
        let problems = evaluate(server, None, &agents);
        let current: BTreeSet<ProblemKey> = problems.iter().map(key_of).collect();
        let now = clock::now();
        tracker
            .lock()
            .retain(|key, seen| current.contains(key) || now.since(seen.last) <= RECURRENCE_MS);
        generation += u64::from(current != previous);
        previous = current;
        // This fails if no stream is open, and then nothing needs to be kept.
        let _ = tracker.latest.send(Arc::new(Diagnosis { generation, problems, agents }));
        sleep((started_at.elapsed() * PAUSE_FACTOR).clamp(WATCHED_EVERY, IDLE_EVERY)).await;
    }
}

pub(super) async fn problems(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let server = &request.server;
    let agents = agents(server).await;
    let problems = evaluate(server, Some(&request.principal), &agents);
    HandlerResponse::json(&truncate(problems), server.node.state().revision)
}

/// Returns the problems of `diagnosis` that the caller may see.
pub(super) fn visible(request: &ApiRequest, diagnosis: &Diagnosis) -> ProblemsResponse {
    let principal = &request.principal;
    truncate(match principal.role() {
        Some(Role::Operator { .. }) => {
            evaluate(&request.server, Some(principal), &diagnosis.agents)
        }
        _ => diagnosis.problems.clone(),
    })
}

fn truncate(mut problems: Vec<TrafficProblem>) -> ProblemsResponse {
    let omitted = problems.len().saturating_sub(PROBLEMS_MAX) as u64;
    problems.truncate(PROBLEMS_MAX);
    ProblemsResponse { problems, omitted }
}

/// Updates `meshd_traffic_problems`. Only the leader knows all agents, so the others report 0.
pub(super) fn update_metric(request: &ApiRequest) {
    let server = &request.server;
    let problems = match server.node.is_leader() {
        true => evaluate(server, Some(&request.principal), &known_here(server)),
        false => Vec::new(),
    };
    server.metrics.set_traffic_problems(&problems);
}

async fn agents(server: &Server) -> AgentReports {
    // Without a leader, this server still knows its own agents.
    let (statuses, mut conditions, pools) = tokio::join!(
        liveness::all_agents(&server.liveness),
        server.liveness.all_conditions(),
        super::scale::decisions(server)
    );
    if server.node.leader().is_none() {
        // That is no fault of the hosts, and the missing leader is reported by itself.
        conditions.retain(|report| report.condition.kind != REGISTRATION_FAILED);
    }
    let statuses = statuses.unwrap_or_else(|_| server.liveness.agents.all());
    AgentReports { statuses, conditions, pools }
}

fn known_here(server: &Server) -> AgentReports {
    let (liveness, pools) = (&server.liveness, server.autoscaler.list().services);
    AgentReports { statuses: liveness.agents.all(), conditions: liveness.conditions.list(), pools }
}

pub(super) async fn report_conditions(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (server, node) = (&request.server, super::nodes::calling_node(request)?);
    server
        .liveness
        .put_conditions(Reporter::Agent(node), request.json()?)
        .await
        .map_err(no_leader)?;
    let revision = server.node.state().revision;
    HandlerResponse::json(&WriteResponse { revision }, revision)
}

/// Lists the conditions. An operator sees only those of hosts and of its own services.
pub(super) async fn conditions(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let mut all = request.server.liveness.all_conditions().await;
    let is_visible = |service: &ServiceName| secrets::is_visible(&request.principal, service);
    all.retain(|one| one.condition.service.as_ref().is_none_or(is_visible));
    HandlerResponse::json(&all, request.server.node.state().revision)
}

fn no_leader(reason: String) -> Failure {
    let text = format!("the leader keeps the conditions of hosts, and did not respond: {reason}");
    Failure::new(FailureKind::Unavailable, "no_leader", text)
}

/// Diagnoses the mesh. An operator sees only its own services' failing requests and sites.
fn evaluate(
    server: &Server, principal: Option<&Principal>, agents: &AgentReports,
) -> Vec<TrafficProblem> {
    run_blocking(|| {
        let now = clock::now();
        let traffic = server.flows.recent(now);
        let state = with_serving_hosts(&server.node.cluster_state(), &agents.conditions);
        let mut problems = diagnose(&state, &agents.statuses, &traffic, |ends| {
            principal.is_none_or(|principal| may_see(principal, ends))
        });
        let of_hosts = diagnose_hosts(&state, &agents.statuses, &agents.conditions);
        let others = diagnose_edge(&state, now).into_iter().chain(diagnose_pools(&agents.pools));
        problems.extend(others.chain(of_hosts).filter(|problem| {
            let scope = principal.zip(problem.service.as_ref());
            scope.is_none_or(|(principal, service)| secrets::is_visible(principal, service))
        }));
        server.problems.stamp(&mut problems, now);
        problems
    })
}

/// Responds with the time of the majority of servers, so that a server with a wrong clock does not
/// make its agents look wrong.
pub(super) fn time(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let now = request.server.clock_skew.correct(clock::now());
    HandlerResponse::json(&ServerTime { now }, request.server.node.state().revision)
}
