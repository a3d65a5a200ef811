//! Serves the diagnosis of the mesh's traffic, and the time that agents compare their clocks with.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mesh_core::api::{
    AgentStatus, Incident, IncidentList, NodeCondition, ProblemsResponse, ScaleStatus, ServerTime,
    TrafficProblem, WriteResponse,
};
use mesh_core::diagnosis::{
    IncidentKey, IncidentMemory, Observed, PeerEvidence, REGISTRATION_FAILED, RecentTraffic,
    diagnose, diagnose_hosts, diagnose_observed_edge, diagnose_pools, find_causes,
    with_serving_hosts,
};
use mesh_core::evidence::Symptoms;
use mesh_core::name::ServiceName;
use mesh_core::trust::{Principal, Role};
use mesh_net::clock;
use mesh_net::tasks::Stop;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::error::{Failure, FailureKind};
use super::flows::{may_see, run_blocking};
use super::request::ApiRequest;
use super::visibility::is_event_visible;
use super::{HandlerResponse, Server, secrets};
use crate::events::incidents::{self, OpenIncidents};
use crate::liveness::conditions::Reporter;
use crate::{exchanges, leader, liveness};

/// The maximum number of problems in one response.
const PROBLEMS_MAX: usize = 500;
/// The number of recent events among which the last change before an incident is sought.
const EVENTS_SEARCHED: usize = 1_000;
/// How often the mesh is diagnosed while a live stream is open, and otherwise.
const WATCHED_EVERY: Duration = Duration::from_secs(1);
const IDLE_EVERY: Duration = Duration::from_secs(15);
/// In a large mesh, the pause after a diagnosis is this many times as long as it took.
const PAUSE_FACTOR: u32 = 10;

/// Remembers the current and the recent incidents. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct ProblemTracker {
    memory: Mutex<IncidentMemory>,
    open: Mutex<OpenIncidents>,
    latest: watch::Sender<Arc<Diagnosis>>,
    subscribed: Notify,
}

/// The result of one periodic diagnosis, which all live streams share.
#[derive(Debug, Default)]
pub(super) struct Diagnosis {
    /// Increases when a problem begins or ends.
    pub(super) generation: u64,
    incidents: Vec<Incident>,
    agents: AgentReports,
}

/// What the agents report.
#[derive(Debug, Default)]
struct AgentReports {
    statuses: Vec<AgentStatus>,
    conditions: Vec<NodeCondition>,
    pools: Vec<ScaleStatus>,
    symptoms: Arc<Symptoms>,
}

impl ProblemTracker {
    /// Returns a receiver of future diagnoses, and asks for one now.
    pub(super) fn subscribe(&self) -> watch::Receiver<Arc<Diagnosis>> {
        let receiver = self.latest.subscribe();
        self.subscribed.notify_one();
        receiver
    }
}

/// Diagnoses the mesh periodically until `stop`, so that problems have a start time even if nobody
/// was looking. `file` holds the events of past incidents.
pub(crate) async fn track_problems(
    server: Arc<Server>, file: PathBuf, mut stop: Stop,
) -> Result<(), Infallible> {
    let stored = run_blocking(|| incidents::load(&file));
    *server.problems.open.lock().unpoisoned() = OpenIncidents::resume(&stored, clock::now());
    tokio::select! {
        never = diagnose_forever(&server) => match never {},
        () = stop.requested() => Ok(()),
    }
}

async fn diagnose_forever(server: &Server) -> Infallible {
    let tracker = &server.problems;
    let (mut generation, mut previous) = (0, BTreeSet::new());
    loop {
        if tracker.latest.receiver_count() == 0 {
            let _ = timeout(IDLE_EVERY, tracker.subscribed.notified()).await;
        }
        let started_at = Instant::now();
        let agents = agents(server).await;
        let incidents = evaluate(server, None, &agents);
        let current =
            BTreeSet::from_iter(incidents.iter().map(|it| (IncidentKey::of(it), it.severity)));
        let now = clock::now();
        generation += u64::from(current != previous);
        previous = current;
        let events = tracker.open.lock().unpoisoned().update(&incidents, server.node.name(), now);
        // This fails if no stream is open, and then nothing needs to be kept.
        let _ = tracker.latest.send(Arc::new(Diagnosis { generation, incidents, agents }));
        let pause = (started_at.elapsed() * PAUSE_FACTOR).clamp(WATCHED_EVERY, IDLE_EVERY);
        if server.node.is_leader() && !events.is_empty() {
            server.events.record_incidents(events.clone());
            exchanges::broadcast(&server.node, incidents::CALL, &events).await;
        }
        sleep(pause).await;
    }
}

pub(super) async fn problems(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let server = &request.server;
    let agents = agents(server).await;
    let incidents = evaluate(server, Some(&request.principal), &agents);
    HandlerResponse::json(&as_problems(incidents), server.node.state().revision)
}

pub(super) async fn incidents(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let server = &request.server;
    let agents = agents(server).await;
    let incidents = evaluate(server, Some(&request.principal), &agents);
    HandlerResponse::json(&truncate(incidents), server.node.state().revision)
}

/// Returns the problems of `diagnosis` that the caller may see.
pub(super) fn visible(request: &ApiRequest, diagnosis: &Diagnosis) -> ProblemsResponse {
    let principal = &request.principal;
    as_problems(match principal.role() {
        Some(Role::Operator { .. }) => {
            evaluate(&request.server, Some(principal), &diagnosis.agents)
        }
        _ => diagnosis.incidents.clone(),
    })
}

fn truncate(mut incidents: Vec<Incident>) -> IncidentList {
    let mut list = IncidentList::default();
    list.omitted = incidents.len().saturating_sub(PROBLEMS_MAX) as u64;
    incidents.truncate(PROBLEMS_MAX);
    list.incidents = incidents;
    list
}

/// Returns the form that has no fields for details, so they are part of the message.
fn as_problems(incidents: Vec<Incident>) -> ProblemsResponse {
    let IncidentList { incidents, omitted, .. } = truncate(incidents);
    let problem = |incident: Incident| {
        let message =
            [vec![incident.problem.message.clone()], incident.details()].concat().join("; ");
        TrafficProblem { message, ..incident.problem }
    };
    ProblemsResponse { problems: incidents.into_iter().map(problem).collect(), omitted }
}

/// Updates `meshd_traffic_problems`. Only the leader knows all agents, so the others report 0.
pub(super) fn update_metric(request: &ApiRequest) {
    let server = &request.server;
    let incidents = match server.node.is_leader() {
        true => evaluate(server, Some(&request.principal), &known_here(server)),
        false => Vec::new(),
    };
    server.metrics.set_traffic_problems(&incidents);
}

async fn agents(server: &Server) -> AgentReports {
    // Without a leader, this server still knows its own agents.
    let own_symptoms = || server.exchanges.symptoms();
    let (symptoms, statuses, mut conditions, pools) = tokio::join!(
        leader::ask(&server.node, exchanges::SYMPTOMS, &(), own_symptoms),
        liveness::all_agents(&server.liveness),
        server.liveness.all_conditions(),
        super::scale::decisions(server)
    );
    if server.node.leader().is_none() {
        // That is no fault of the hosts, and the missing leader is reported by itself.
        conditions.retain(|report| report.condition.kind != REGISTRATION_FAILED);
    }
    let statuses = statuses.unwrap_or_else(|_| server.liveness.agents.all());
    AgentReports {
        statuses,
        conditions,
        pools,
        symptoms: symptoms.unwrap_or_else(|_| own_symptoms()),
    }
}

fn known_here(server: &Server) -> AgentReports {
    let (liveness, pools) = (&server.liveness, server.autoscaler.list().services);
    AgentReports {
        statuses: liveness.agents.all(),
        conditions: liveness.conditions.list(),
        pools,
        symptoms: server.exchanges.symptoms(),
    }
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
) -> Vec<Incident> {
    run_blocking(|| {
        let now = clock::now();
        let traffic = server.flows.recent(now);
        let state = with_serving_hosts(&server.node.cluster_state(), &agents.conditions);
        // Failing requests are symptoms, which `find_causes` reads.
        let called = RecentTraffic { slots: Vec::new(), called: traffic.called.clone() };
        let mut problems = diagnose(&state, &agents.statuses, &called, |_| true);
        let of_hosts = diagnose_hosts(&state, &agents.statuses, &agents.conditions);
        let (recorded, mut evidence) = (server.recording.snapshot(), PeerEvidence::default());
        (evidence.conditions, evidence.called) = (&agents.conditions, Some(&traffic.called));
        evidence.requests = Some((&recorded.history, now));
        let others = diagnose_observed_edge(&state, &evidence, now)
            .into_iter()
            .chain(diagnose_pools(&agents.pools));
        problems.extend(others.chain(of_hosts).filter(|problem| {
            let scope = principal.zip(problem.service.as_ref());
            scope.is_none_or(|(principal, service)| secrets::is_visible(principal, service))
        }));
        let mut events = server.events.after(0, EVENTS_SEARCHED).events;
        events.retain(|event| principal.is_none_or(|it| is_event_visible(it, event)));
        let observed = Observed::new(
            &state,
            (&agents.statuses, &agents.conditions),
            (&traffic, &agents.symptoms),
            &events,
            now,
        );
        let is_visible = |ends: [&String; 2]| principal.is_none_or(|it| may_see(it, ends));
        let incidents = find_causes(observed, &problems, is_visible);
        let mut memory = server.problems.memory.lock().unpoisoned();
        if !matches!(principal.and_then(Principal::role), Some(Role::Operator { .. })) {
            memory.update(observed, &incidents);
        }
        let mut incidents = memory.recall(incidents, now, is_visible);
        server.problems.open.lock().unpoisoned().restore_starts(&mut incidents);
        incidents
    })
}

/// Responds with the time of the majority of servers, so that a server with a wrong clock does not
/// make its agents look wrong.
pub(super) fn time(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let now = request.server.clock_skew.correct(clock::now());
    HandlerResponse::json(&ServerTime { now }, request.server.node.state().revision)
}
