//! Evaluates and formats the mesh's health for `mesh status`.

use std::collections::BTreeSet;

use mesh_core::api::{
    AgentStatus, CaStatus, Incident, IncidentList, RotationInfo, ServerInfo, ServerStatus,
    ServiceSummary, TrafficProblem,
};
use mesh_core::catalog::{Instance, Node};
use mesh_core::policy::AccessMode;
use mesh_core::revision::Revision;
use mesh_core::time::UnixMillis;
use serde::Serialize;

use super::problems::{self, Problem};
use super::servers;
use crate::commands::server::render::role;
use crate::commands::service::render::out_of_service;
use crate::error::count;
use crate::output::{green, red, sanitize, table};
use crate::util::time::relative;

/// With more agents than this, the healthy ones are only counted.
const AGENTS_LISTED_MAX: usize = 20;
/// With more lines of problems than this, the first may have scrolled off a terminal.
const SCREEN_LINES: usize = 20;

/// The result of `mesh status`.
#[derive(Debug, Serialize)]
pub(crate) struct MeshHealth {
    /// Whether there are no problems.
    pub(crate) ok: bool,
    /// The problems found.
    pub(crate) problems: Vec<Problem>,
    /// Those of `problems` because of which traffic fails. The others are warnings.
    pub(crate) outages: Vec<Problem>,
    /// Those of `problems` that concern traffic, with their kind, service and node.
    pub(crate) traffic: Vec<TrafficProblem>,
    /// The same with their severity, their context and the services that they affect.
    pub(crate) incidents: Vec<Incident>,
    /// Informational notes.
    pub(crate) notes: Vec<String>,
    /// The status of the server that was queried first.
    pub(crate) status: ServerStatus,
    /// The servers, each queried directly.
    pub(crate) servers: Vec<QueriedServer>,
    /// The agents.
    pub(crate) agents: Vec<AgentStatus>,
    /// The CA's status, if the server reports it.
    pub(crate) ca: Option<CaStatus>,
    /// Whether the server could judge the traffic. Otherwise a note says why not.
    #[serde(skip)]
    pub(crate) is_complete: bool,
}

/// A server and the result of querying its status directly.
#[derive(Debug, Serialize)]
pub(crate) struct QueriedServer {
    /// The server's entry in the member list.
    pub(crate) info: ServerInfo,
    /// Its own status, if it responded.
    pub(crate) status: Option<ServerStatus>,
    /// The error, if it did not respond.
    pub(crate) error: Option<String>,
    /// The highest feature level that its release supports, if it says so.
    #[serde(skip)]
    pub(crate) supported_level: Option<u32>,
}

impl QueriedServer {
    /// Combines a server's entry with the result of its status query.
    pub(crate) fn new(info: ServerInfo, status: Result<ServerStatus, String>) -> Self {
        match status {
            Ok(status) if status.server != info.name => {
                let error = format!("server {}, or a clone of it, runs there", status.server);
                Self::new(info, Err(error))
            }
            Ok(status) => Self { info, status: Some(status), error: None, supported_level: None },
            Err(error) => Self { info, status: None, error: Some(error), supported_level: None },
        }
    }
}

/// The responses from which the mesh's health is evaluated.
#[derive(Debug)]
pub(crate) struct StatusInputs {
    /// The status of the server that was queried first.
    pub(crate) status: ServerStatus,
    /// The servers, each queried directly.
    pub(crate) servers: Vec<QueriedServer>,
    /// The agents.
    pub(crate) agents: Vec<AgentStatus>,
    /// The nodes.
    pub(crate) nodes: Vec<Node>,
    /// The instances of the nodes that have exposed ports.
    pub(crate) instances: Vec<Instance>,
    /// The services.
    pub(crate) services: Vec<ServiceSummary>,
    /// The CA's status, if the server reports it.
    pub(crate) ca: Option<CaStatus>,
    /// The server's diagnosis of traffic, or `None` if the server is too old to make one.
    pub(crate) traffic: Option<Result<IncidentList, String>>,
}

/// Evaluates the mesh's health. `now` determines which certificates have expired.
pub(super) fn evaluate_health(inputs: StatusInputs, now: UnixMillis) -> MeshHealth {
    let problems = problems::all(&inputs, now);
    let StatusInputs { status, servers, agents, nodes, instances: _, services, ca, traffic } =
        inputs;
    let incidents = traffic.and_then(Result::ok).unwrap_or_default().incidents;
    let traffic = incidents.iter().map(|incident| incident.problem.clone()).collect();
    let mut notes = notes(&status);
    notes.extend(ca.as_ref().and_then(|ca| ca.rotation.as_ref()).map(rotation));
    notes.extend(servers::notes(&status, &servers));
    let offline = problems::drained_and_offline(&nodes, &agents);
    notes.extend(nodes.iter().filter_map(|node| drained(node, offline.contains(&node.name))));
    notes.extend(services.iter().flat_map(out_of_service));
    let outages = problems.iter().filter(|problem| problem.is_outage).cloned().collect();
    MeshHealth {
        ok: problems.is_empty(),
        problems,
        outages,
        traffic,
        incidents,
        notes,
        status,
        servers,
        agents,
        ca,
        is_complete: true,
    }
}

fn drained(node: &Node, is_offline: bool) -> Option<String> {
    let reason = node.drained.as_ref()?;
    let because =
        if reason.is_empty() { String::new() } else { format!(" ({})", sanitize(reason)) };
    let name = &node.name;
    Some(match is_offline {
        true => format!(
            "{name} is drained{because} and offline: when it is back, `mesh node undrain {name}`"
        ),
        false => format!("{name} receives no new requests{because}: `mesh node undrain {name}`"),
    })
}

/// Summarizes the progress of a CA rotation in one line.
fn rotation(rotation: &RotationInfo) -> String {
    let RotationInfo { number, phase, waiting, waiting_count, .. } = rotation;
    let first: Vec<String> = waiting.iter().take(3).map(|one| one.node.to_string()).collect();
    let waits = match waiting_count {
        0 => String::new(),
        many if *many > first.len() as u64 => format!(" and is waiting for {many} nodes"),
        _ => format!(" and is waiting for {}", first.join(", ")),
    };
    format!("rotation {number} of the CA is {phase}{waits}: see `mesh ca status`")
}

fn notes(status: &ServerStatus) -> Vec<String> {
    let mut notes = Vec::new();
    match status.access {
        AccessMode::Enforce => {}
        AccessMode::Audit => {
            notes.push(
                "access audit: traffic that no rule allows is allowed and logged; `mesh policy access enforce` denies it"
                    .to_owned(),
            );
        }
    }
    notes
}

/// Describes how far an agent's config is behind, or returns `None` if it is current.
pub(super) fn behind(agent: &AgentStatus) -> Option<String> {
    let (applied, wanted) = (agent.report.applied, agent.wanted);
    if applied >= wanted {
        return None;
    }
    Some(match (applied, wanted) {
        (Revision::ZERO, _) => "has no config yet".to_owned(),
        (applied, wanted) if applied.epoch == wanted.epoch => {
            format!("behind by {}", wanted.index - applied.index)
        }
        (_, _) => "behind by a restore".to_owned(),
    })
}

fn earliest_expiry(agent: &AgentStatus) -> Option<UnixMillis> {
    agent.report.leaves.values().min().copied()
}

/// Formats `health`. The problems come last, next to the prompt, and scripts read them from the
/// first line that starts with a mark.
pub(super) fn status(health: &MeshHealth, all_agents: bool, now: UnixMillis) -> String {
    let header = format!("{}\nhealth    {}", head(&health.status), verdict(health));
    let mut parts = vec![header, servers(&health.servers)];
    if health.agents.is_empty() {
        parts.push("no agents yet: `mesh token create --node NAME --service SERVICE`".to_owned());
    } else if all_agents || health.agents.len() <= AGENTS_LISTED_MAX {
        parts.push(agents(health.agents.iter(), now));
    } else {
        parts.push(folded_agents(health, now));
    }
    let mut footer: Vec<String> = health.notes.iter().map(|note| format!("- {note}")).collect();
    footer.extend(health.problems.iter().map(|problem| {
        let severity = if problem.is_outage { "outage: " } else { "" };
        format!("{} {severity}{}", red("×"), problem.lines().join("\n    "))
    }));
    footer.push(last_line(health));
    parts.push(footer.join("\n"));
    parts.join("\n\n")
}

fn verdict(health: &MeshHealth) -> String {
    match health.problems.is_empty() {
        true if health.is_complete => "ok".to_owned(),
        true => "unknown: see the notes at the end".to_owned(),
        false => format!("{}, listed at the end", totals(health)),
    }
}

/// Counts the problems, and repeats the worst one after a list that does not fit on a screen.
fn last_line(health: &MeshHealth) -> String {
    let lines: usize = health.problems.iter().map(|problem| problem.lines().len()).sum();
    match health.problems.first() {
        None if health.is_complete => format!("{} no problems found", green("✓")),
        None => format!("{} servers and agents are healthy; traffic was not checked", green("✓")),
        Some(worst) if lines > SCREEN_LINES => format!("{}; the first: {worst}", totals(health)),
        Some(_) => totals(health),
    }
}

fn totals(health: &MeshHealth) -> String {
    let problems = count(health.problems.len(), "problem");
    match health.outages.len() {
        0 => problems,
        outages => format!("{problems} ({})", count(outages, "outage")),
    }
}

/// Lists the agents that need a look, and counts the others.
fn folded_agents(health: &MeshHealth, now: UnixMillis) -> String {
    // A problem of a host starts with its name, and an incident may have it as its node.
    let subjects = health.problems.iter().filter_map(|problem| problem.found.split(':').next());
    let causes = health.traffic.iter().filter_map(|problem| Some(problem.node.as_ref()?.as_str()));
    let named: BTreeSet<&str> = subjects.chain(causes).collect();
    let (healthy, others): (Vec<_>, Vec<_>) = health.agents.iter().partition(|agent| {
        agent.connected && behind(agent).is_none() && !named.contains(agent.node.as_str())
    });
    let table = (!others.is_empty()).then(|| agents(others.into_iter(), now));
    let folded = (!healthy.is_empty()).then(|| {
        let healthy = count(healthy.len(), "healthy agent");
        format!("{healthy} not shown: `mesh status --all-agents` lists all")
    });
    Vec::from_iter(table.into_iter().chain(folded)).join("\n")
}

fn servers(servers: &[QueriedServer]) -> String {
    let rows = servers.iter().map(|server| {
        let status = server.status.as_ref();
        vec![
            server.info.name.to_string(),
            if status.is_some() { "live" } else { "no response" }.to_owned(),
            role(&server.info).to_owned(),
            status.map_or_else(|| "-".to_owned(), |status| status.revision.to_string()),
            server.info.api_address.clone(),
            status.map_or_else(|| "-".to_owned(), |status| status.version.clone()),
        ]
    });
    table(&["SERVER", "STATE", "ROLE", "REVISION", "API", "VERSION"], rows)
}

fn head(status: &ServerStatus) -> String {
    let leader = status.leader.as_ref().map_or("none", |name| name.as_str());
    format!(
        "mesh      {} ({})\npolicy    v{}, access {}, revision {}\nleader    {leader}, term {} (asked {})\ncatalog   {}, {}, {}",
        status.trust_domain,
        status.datacenter,
        status.policy_version,
        status.access.as_str(),
        status.revision,
        status.term,
        status.server,
        number(status.nodes, "node"),
        number(status.services, "service"),
        number(status.instances, "instance"),
    )
}

fn number(number: u64, noun: &str) -> String {
    count(usize::try_from(number).unwrap_or(usize::MAX), noun)
}

fn agents<'a>(agents: impl Iterator<Item = &'a AgentStatus>, now: UnixMillis) -> String {
    let rows = agents.map(|agent| {
        let exposed: Vec<String> =
            agent.report.exposed.iter().map(|port| port.address.to_string()).collect();
        vec![
            agent.node.to_string(),
            if agent.connected { "live" } else { "stale" }.to_owned(),
            behind(agent).unwrap_or_else(|| "synced".to_owned()),
            certificate(agent, now),
            relative(agent.seen, now),
            if exposed.is_empty() { "-".to_owned() } else { exposed.join(",") },
            agent.version.clone(),
        ]
    });
    let headers = ["AGENT", "STATE", "CONFIG", "CERTIFICATE", "SEEN", "EXPOSED", "VERSION"];
    table(&headers, rows)
}

fn certificate(agent: &AgentStatus, now: UnixMillis) -> String {
    match earliest_expiry(agent) {
        None => "none".to_owned(),
        Some(end) if end <= now => format!("expired {}", relative(end, now)),
        Some(end) => format!("expires {}", relative(end, now)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::catalog::Liveness;

    use super::*;
    use crate::commands::samples::{self, NOW};

    /// Returns the problems as they are printed.
    fn problem_lines(health: &MeshHealth) -> Vec<String> {
        health.problems.iter().map(ToString::to_string).collect()
    }

    fn golden(health: &MeshHealth) -> String {
        status(health, false, NOW)
            .replace("\u{1b}[31m", "")
            .replace("\u{1b}[32m", "")
            .replace("\u{1b}[0m", "")
    }

    #[test]
    fn unhealthy_mesh_lists_its_problems() {
        let health = evaluate_health(samples::status_inputs(), NOW);
        let want = "mesh      0123456789ab.mesh.internal (dc1)
policy    v4, access enforce, revision 1.42
leader    ctl-1, term 3 (asked ctl-2)
catalog   2 nodes, 3 services, 1 instance
health    3 problems, listed at the end

SERVER  STATE  ROLE    REVISION  API            VERSION
ctl-1   live   leader  1.42      10.0.0.1:7300  0.1.0
ctl-2   live   voter   1.42      10.0.0.2:7300  0.1.0

AGENT  STATE  CONFIG       CERTIFICATE     SEEN    EXPOSED        VERSION
db-1   stale  behind by 4  expired 2h ago  3m ago  10.0.0.3:5432  0.1.0
web-7  live   synced       expires in 11h  4s ago  -              0.1.0

× db-1: no connection, last seen 3m ago; if it still runs, it keeps its last config
× db-1: the certificate of spiffe://0123456789ab.mesh.internal/ns/default/dc/dc1/svc/db expired 2h ago
× db-1: db-1 of service db is reachable at 10.0.0.3:5432 without the agent, so no rule protects it there; set plaintext = \"strict\" and run `mesh agent intercept apply` there, declare it with public = true, or make it listen on 127.0.0.1 if no caller dials its address; for a container, only remove the label mesh.plaintext
3 problems";
        assert_eq!(golden(&health), want);
        assert!(!health.ok);
    }

    #[test]
    fn expiring_certificates_are_problems_but_a_rotation_is_not() {
        let mut inputs = StatusInputs { ca: Some(samples::ca()), ..samples::status_inputs() };
        inputs.agents.retain(|agent| agent.connected);
        inputs.nodes.remove(0);
        let health = evaluate_health(inputs, NOW);
        assert_eq!(problem_lines(&health), ["the root CA expires"]);
        let want = "rotation 3 of the CA is staged and is waiting for web-7: see `mesh ca status`";
        assert_eq!(health.notes, [want]);
        let mut inputs = StatusInputs { agents: vec![], nodes: vec![], ..samples::status_inputs() };
        let status = inputs.servers[0].status.as_mut().unwrap();
        status.certificate_ends = Some(NOW.plus(5 * 3_600_000));
        let problems = problem_lines(&evaluate_health(inputs, NOW));
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert!(problems[0].contains("its own certificate expires in 5h"), "{problems:?}");
        for (hours, found) in [(5, 1), (7, 0)] {
            let mut inputs = samples::status_inputs();
            inputs.agents.retain(|agent| agent.connected);
            inputs.nodes.remove(0);
            let end = NOW.plus(hours * 3_600_000);
            inputs.agents[0].report.leaves.values_mut().for_each(|leaf| *leaf = end);
            let problems = problem_lines(&evaluate_health(inputs, NOW));
            let soon = problems.iter().filter(|text| text.contains("renewal is overdue"));
            assert_eq!(soon.count() > 0, found > 0, "{hours} h: {problems:?}");
        }
    }

    #[test]
    fn audit_mode_note_explains_how_to_enforce() {
        let mut inputs = samples::status_inputs();
        assert!(evaluate_health(samples::status_inputs(), NOW).notes.is_empty());
        inputs.status.access = AccessMode::Audit;
        let notes = evaluate_health(inputs, NOW).notes;
        assert!(notes[0].contains("`mesh policy access enforce`"), "{notes:?}");
    }

    #[test]
    fn healthy_mesh_is_ok() {
        let mut inputs = samples::status_inputs();
        inputs.agents.retain(|agent| agent.connected);
        inputs.nodes.remove(0);
        let health = evaluate_health(inputs, NOW);
        assert!(health.ok, "{:?}", health.problems);
        assert!(golden(&health).ends_with("\n\n✓ no problems found"));
    }

    #[test]
    fn unchecked_traffic_is_not_called_healthy() {
        let inputs = StatusInputs { agents: vec![], nodes: vec![], ..samples::status_inputs() };
        let text = golden(&MeshHealth { is_complete: false, ..evaluate_health(inputs, NOW) });
        assert!(text.contains("\nhealth    unknown") && !text.contains("no problems"), "{text}");
    }

    #[test]
    fn large_mesh_folds_healthy_agents_and_ends_with_its_worst_problem() {
        let mut inputs = StatusInputs { nodes: vec![], ..samples::status_inputs() };
        let healthy = inputs.agents.remove(1);
        let numbered = |number| AgentStatus {
            node: format!("h{number}").parse().unwrap(),
            connected: number >= 30,
            ..healthy.clone()
        };
        inputs.agents = (0..500).map(numbered).collect();
        inputs.agents[499].report.leaves.values_mut().for_each(|leaf| *leaf = NOW);
        let health = evaluate_health(inputs, NOW);
        let text = golden(&health);
        assert!(text.contains("\nhealth    31 problems (1 outage), listed at the end\n"), "{text}");
        assert!(text.contains("\nh499 ") && !text.contains("\nh498 "), "{text}");
        assert!(text.contains("\n469 healthy agents not shown"), "{text}");
        let problems = Vec::from_iter(text.lines().filter(|line| line.starts_with('×')));
        assert_eq!(problems.len(), 31);
        assert!(problems[0].starts_with("× outage: h499: the certificate"), "{text}");
        let last = text.lines().last().unwrap();
        assert!(last.starts_with("31 problems (1 outage); the first: h499: "), "{last}");
        assert!(status(&health, true, NOW).contains("\nh498 "));
    }

    #[test]
    fn drained_host_that_is_offline_is_a_note() {
        for liveness in [Liveness::Alive, Liveness::Suspect, Liveness::Gone] {
            for is_agent_known in [true, false] {
                let mut inputs = samples::status_inputs();
                inputs.nodes[0].drained = Some("patching".to_owned());
                inputs.nodes[0].liveness = liveness;
                inputs.agents.retain(|agent| agent.connected || is_agent_known);
                let health = evaluate_health(inputs, NOW);
                assert!(health.ok, "{:?}", health.problems);
                assert!(health.notes[0].starts_with("db-1 is drained (patching) and offline"));
            }
        }
    }

    #[test]
    fn suspect_and_drained_nodes_come_with_advice() {
        let mut inputs = samples::status_inputs();
        inputs.agents.retain(|agent| agent.connected);
        inputs.nodes.remove(0);
        inputs.nodes[0].liveness = Liveness::Suspect;
        inputs.nodes[0].drained = Some("a disk".to_owned());
        let health = evaluate_health(inputs, NOW);
        let problems = problem_lines(&health);
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert!(problems[0].starts_with("1 node lost contact along with many others"));
        assert!(problems[0].contains("`mesh node accept-loss`"));
        let note = "web-7 receives no new requests (a disk): `mesh node undrain web-7`";
        assert!(health.notes.contains(&note.to_owned()), "{:?}", health.notes);
    }

    #[test]
    fn missing_leader_agents_and_servers_are_problems() {
        let mut inputs = StatusInputs { agents: vec![], ..samples::status_inputs() };
        samples::lose_leader(&mut inputs);
        let health = evaluate_health(inputs, NOW);
        let problems = problem_lines(&health);
        let found: Vec<&str> = problems.iter().filter_map(|text| text.split(':').next()).collect();
        assert_eq!(
            found,
            ["the servers have no leader, so writes are unavailable", "db-1", "web-7"]
        );
        let mut servers = samples::queried_servers();
        let first = servers.remove(0).info;
        servers.insert(0, QueriedServer::new(first, Err("refused".to_owned())));
        let mut inputs =
            StatusInputs { servers, agents: vec![], nodes: vec![], ..samples::status_inputs() };
        samples::lose_leader(&mut inputs);
        let health = evaluate_health(inputs, NOW);
        let want = [
            "the servers have no leader, so writes are unavailable: a majority of them must be running and able to reach each other",
            "1 of 2 voting servers respond, expected a majority: writes are unavailable, but traffic continues",
            "ctl-1: no response from 10.0.0.1:7300: refused",
        ];
        assert_eq!(problem_lines(&health), want);
        assert!(golden(&health).contains("ctl-1   no response  leader  -"));
        let mut restored = samples::agents().remove(1);
        restored.wanted = Revision::new(2, 1);
        assert_eq!(behind(&restored).as_deref(), Some("behind by a restore"));
    }
}
