//! Detects the problems that `mesh status` and `mesh doctor` report, each with a suggested fix.

use std::collections::BTreeSet;
use std::fmt;

use mesh_core::api::{AgentStatus, Incident, IncidentList, ServerStatus, Severity};
use mesh_core::catalog::{Instance, Liveness, Node};
use mesh_core::diagnosis::AgentWarning;
use mesh_core::limits::LEAF_LATE_PART;
use mesh_core::name::NodeName;
use mesh_core::stream::ExposedPort;
use mesh_core::time::UnixMillis;
use serde::{Serialize, Serializer};

use super::render::{QueriedServer, StatusInputs, behind};
use super::{divergence, servers};
use crate::error::count;
use crate::output::sanitize;
use crate::util::time::relative;

/// A problem with the mesh. It is displayed and serialized as its line in `mesh status`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    /// A description of the problem.
    pub(crate) found: String,
    /// Advice appended to the line in `mesh status`, which does not show `fix`.
    advice: String,
    /// The suggested fix, as a command where possible.
    pub(crate) fix: String,
    /// Whether traffic fails because of it. Otherwise it is a warning.
    pub(crate) is_outage: bool,
    /// What else is known about an incident that callers have observed.
    details: Vec<String>,
}

impl Problem {
    pub(crate) fn new(description: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            found: description.into(),
            advice: String::new(),
            fix: fix.into(),
            is_outage: false,
            details: Vec::new(),
        }
    }

    fn outage_if(self, is_outage: bool) -> Self {
        Self { is_outage, ..self }
    }

    /// Appends `advice` to the problem's line. Output that shows `fix` omits it.
    pub(crate) fn with_advice(self, advice: impl Into<String>) -> Self {
        Self { advice: advice.into(), ..self }
    }

    /// Returns its lines in `mesh status`.
    pub(super) fn lines(&self) -> Vec<String> {
        match self.details.as_slice() {
            [] => vec![self.to_string()],
            details => {
                [std::slice::from_ref(&self.found), details, &[format!("next: {}", self.fix)]]
                    .concat()
            }
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.found, self.advice)
    }
}

impl Serialize for Problem {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Returns all problems in display order: outages before warnings, and in each group first those
/// that callers have observed.
pub(super) fn all(inputs: &StatusInputs, now: UnixMillis) -> Vec<Problem> {
    let StatusInputs { status, servers, agents, nodes, instances, services: _, ca, traffic } =
        inputs;
    let incidents = traffic.iter().flatten().flat_map(|list| &list.incidents);
    let (observed, others): (Vec<_>, Vec<_>) = incidents.partition(|it| it.is_observed);
    let mut problems = Vec::from_iter(observed.iter().map(|it| of_incident(it, now)));
    problems.extend(quorum_problems(status, servers));
    problems.extend(servers::problems(servers, now));
    problems.extend(divergence::problems(servers));
    let gone = nodes.iter().filter(|node| node.liveness == Liveness::Gone);
    let gone: BTreeSet<_> = gone.map(|node| &node.name).collect();
    let lifetime = ca.as_ref().and_then(|ca| ca.agent_leaf_seconds);
    let lifetime = lifetime.map_or(DAY_MILLIS, |seconds| seconds.saturating_mul(1000));
    let resting = drained_and_offline(nodes, agents);
    for agent in agents.iter().filter(|agent| !resting.contains(&agent.node)) {
        problems.extend(disconnected(agent, gone.contains(&agent.node), now));
        problems.extend(agent_problems(agent, lifetime / LEAF_LATE_PART, now));
        let by_instance = agent.report.exposed.chunk_by(|a, b| a.instance == b.instance);
        problems.extend(by_instance.filter_map(|ports| exposed(agent, ports, instances)));
        for text in &agent.report.warnings {
            let fix = match AgentWarning::parse(text) {
                // The server has interpreted it.
                Some(_) if matches!(traffic, Some(Ok(_))) => continue,
                Some(_) => "run `mesh doctor` there",
                None => "fix it there: docs/reference/service-files.md has every key",
            };
            problems.push(Problem::new(format!("{}: {}", agent.node, sanitize(text)), fix));
        }
    }
    let nodes = nodes.iter().filter(|node| !resting.contains(&node.name));
    for node in nodes.clone().filter(|node| !agents.iter().any(|agent| agent.node == node.name)) {
        let text = format!("{}: its agent has not connected to these servers", node.name);
        problems.push(Problem::new(text, "`systemctl enable --now mesh-agent` there"));
    }
    problems.extend(suspects(nodes));
    problems.extend(servers.iter().filter_map(|server| own_certificate(server, now)));
    // These warnings from the servers already say what to do.
    let of_ca = ca.iter().flat_map(|ca| &ca.warnings);
    problems.extend(of_ca.map(|text| Problem::new(sanitize(text), SEE_CA)));
    problems.extend(status.warnings.iter().map(|text| Problem::new(sanitize(text), SEE_TOKENS)));
    problems.extend(others.iter().map(|it| of_incident(it, now)));
    match traffic {
        Some(Ok(IncidentList { omitted: omitted @ 1.., .. })) => {
            let text = format!("{omitted} further traffic problems are not shown");
            problems.push(Problem::new(text, "fix the problems above first"));
        }
        Some(Err(error)) => problems.push(
            Problem::new(
                format!("cannot tell whether traffic works: {}", sanitize(error)),
                "try again, or choose another server with --addr",
            )
            .outage_if(true),
        ),
        Some(Ok(_)) | None => {}
    }
    problems.sort_by_key(|problem| !problem.is_outage);
    problems
}

/// Returns the nodes that are down as planned. They get no requests, so they are only notes.
pub(super) fn drained_and_offline<'a>(
    nodes: &'a [Node], agents: &[AgentStatus],
) -> BTreeSet<&'a NodeName> {
    let is_connected =
        |node: &Node| agents.iter().any(|agent| agent.connected && agent.node == node.name);
    let resting = nodes.iter().filter(|node| node.drained.is_some() && !is_connected(node));
    resting.map(|node| &node.name).collect()
}

/// Returns a problem that the server found. Its line includes the fix.
fn of_incident(incident: &Incident, now: UnixMillis) -> Problem {
    let (message, fix) = (sanitize(&incident.problem.message), sanitize(&incident.problem.fix));
    let since = incident.problem.since.filter(|_| incident.is_observed);
    let since = since.map(|since| format!("since {since} ({})", relative(since, now)));
    let details =
        since.into_iter().chain(incident.details().iter().map(|line| sanitize(line))).collect();
    let problem = Problem { details, ..Problem::new(message, &fix) };
    problem.with_advice(format!("; {fix}")).outage_if(incident.severity == Severity::Outage)
}

/// Returns the problems that prevent the servers from committing writes.
pub(crate) fn quorum_problems(status: &ServerStatus, servers: &[QueriedServer]) -> Vec<Problem> {
    // A server names a leader only while that has a majority, whichever of them this host can reach.
    let mut statuses = servers.iter().filter_map(|server| server.status.as_ref()).chain([status]);
    if statuses.any(|status| status.leader.is_some()) {
        return Vec::new();
    }
    let how = "a majority of them must be running and able to reach each other";
    let no_leader = format!("the servers have no leader, so writes are unavailable: {how}");
    let voters = servers.iter().filter(|server| server.info.voter);
    let (all, alive) = (voters.clone().count(), voters.filter(|one| one.status.is_some()).count());
    if alive * 2 > all {
        return vec![Problem::new(no_leader, NO_ELECTION)];
    }
    let no_majority = format!(
        "{alive} of {all} voting servers respond, expected a majority: writes are unavailable, but traffic continues"
    );
    vec![Problem::new(no_leader, NO_QUORUM), Problem::new(no_majority, NO_QUORUM)]
}

/// Removing a node revokes it, so that is mentioned only once its lease has expired.
fn disconnected(agent: &AgentStatus, is_gone: bool, now: UnixMillis) -> Option<Problem> {
    let (node, seen) = (&agent.node, relative(agent.seen, now));
    (!agent.connected).then(|| {
        let mut fix = "`journalctl -u mesh-agent` there shows why".to_owned();
        if is_gone {
            fix += &format!("; if the host is permanently gone: `mesh node remove {node}`");
        }
        Problem::new(
            format!("{node}: no connection, last seen {seen}; if it still runs, it keeps its last config"),
            fix,
        )
    })
}

fn agent_problems(agent: &AgentStatus, late_ms: u64, now: UnixMillis) -> Vec<Problem> {
    let node = &agent.node;
    let mut problems = Vec::new();
    // Without a connection, it cannot be anything else.
    if let Some(behind) = behind(agent).filter(|_| agent.connected) {
        let (has, wants) = (agent.report.applied, agent.wanted);
        problems.push(Problem::new(
            format!("{node}: {behind} (has {has}, wants {wants})"),
            "`mesh events` and that agent's log show what is delaying it",
        ));
    }
    if let Some(error) = &agent.error {
        problems.push(Problem::new(
            format!("{node}: it rejected its last config: {}", sanitize(error)),
            "upgrade that agent, or revert the change: `mesh policy rollback`",
        ));
    }
    for (id, end) in &agent.report.leaves {
        let (id, when) = (sanitize(id), relative(*end, now));
        let fix = "`journalctl -u mesh-agent` there shows why it was not renewed";
        if *end <= now {
            let text = format!("{node}: the certificate of {id} expired {when}");
            problems.push(Problem::new(text, fix).outage_if(agent.connected));
        } else if end.since(now) < late_ms {
            let late = "renewal is overdue";
            let text = format!("{node}: the certificate of {id} expires {when}: {late}");
            let advice = "; the agent's log shows why";
            problems.push(Problem::new(text, fix).with_advice(advice));
        }
    }
    problems
}

/// Returns the problem for the exposed `ports` of one instance. `instances` has its service.
fn exposed(agent: &AgentStatus, ports: &[ExposedPort], instances: &[Instance]) -> Option<Problem> {
    let port = ports.first()?;
    let addresses = Vec::from_iter(ports.iter().map(|port| port.address.to_string())).join(", ");
    let known = instances.iter().find(|i| i.node == agent.node && i.spec.id == port.instance);
    let service = known.map_or_else(String::new, |i| format!(" of service {}", i.spec.service));
    let text = format!(
        "{}: {}{service} is reachable at {addresses} without the agent, so no rule protects it there",
        agent.node, port.instance
    );
    let fix = "close the port with plaintext = \"strict\" in its service file and `mesh agent intercept apply`, or make it listen on 127.0.0.1 if no caller dials its address; if it is meant to be reachable, set public = true there; for a container, remove the label mesh.plaintext, or list the port in mesh.direct_ports";
    let advice = "; set plaintext = \"strict\" and run `mesh agent intercept apply` there, declare it with public = true, or make it listen on 127.0.0.1 if no caller dials its address; for a container, only remove the label mesh.plaintext";
    Some(Problem::new(text, fix).with_advice(advice))
}

/// Reports suspect nodes. Nodes that become unreachable together are not marked as gone
/// immediately, because the fault may be on the servers' side.
fn suspects<'a>(nodes: impl Iterator<Item = &'a Node>) -> Option<Problem> {
    let suspect = nodes.filter(|node| node.liveness == Liveness::Suspect).count();
    (suspect > 0).then(|| {
        let suspect = count(suspect, "node");
        Problem::new(
            format!("{suspect} lost contact along with many others and may still be running"),
            "if they are gone, run `mesh node accept-loss`; otherwise that happens automatically after ten minutes",
        )
        .with_advice(
            ": used only as a last resort, and marked as gone after ten minutes or by `mesh node accept-loss`",
        )
    })
}

/// Reports a server certificate whose renewal is overdue. Like agents, servers renew at half of the
/// lifetime.
fn own_certificate(server: &QueriedServer, now: UnixMillis) -> Option<Problem> {
    let end = server.status.as_ref()?.certificate_ends?;
    let (name, when) = (&server.info.name, relative(end, now));
    (end.since(now) < DAY_MILLIS / LEAF_LATE_PART).then(|| {
        let text = format!("{name}: its own certificate expires {when}");
        let fix = "`journalctl -u meshd` there shows why it was not renewed";
        Problem::new(text, fix).with_advice("; its log shows why it was not renewed")
    })
}

/// The default certificate lifetime.
const DAY_MILLIS: u64 = 24 * 3_600_000;

const NO_QUORUM: &str = "`systemctl start meshd` on each server that does not respond; if a majority is permanently lost, run `mesh server recover` on a remaining one";
const NO_ELECTION: &str = "an election takes seconds; if this lasts, check the network between the Raft ports of the servers, and their logs for slow disks";
const SEE_CA: &str = "follow the warning's advice; `mesh ca status` lists all CA certificates";
const SEE_TOKENS: &str =
    "follow the warning's advice; `mesh token list` lists all tokens and their expiry";

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::api::{BackupDone, BackupInfo, TrafficProblem};
    use mesh_core::revision::Revision;

    use super::*;
    use crate::commands::samples::{self, NOW, lose_leader};

    #[test]
    fn destructive_steps_need_a_confirmed_loss() {
        let faults: [InjectFault; 4] = [
            lose_leader,
            |s| make_unreachable(&mut s.servers[0]),
            |s| s.agents[0].connected = false,
            |s| first_server_status(s).state_hash = "x".to_owned(),
        ];
        for fault in faults {
            let mut inputs = healthy_inputs();
            fault(&mut inputs);
            let [problem] = &all(&inputs, NOW)[..] else { panic!("{:#?}", all(&inputs, NOW)) };
            let steps = ["server recover", "server remove", "node remove"];
            assert!(!steps.iter().any(|step| problem.fix.contains(step)), "{problem:?}");
        }
    }

    fn healthy_inputs() -> StatusInputs {
        let mut inputs = samples::status_inputs();
        inputs.agents.retain(|agent| agent.connected);
        inputs.nodes.remove(0);
        inputs
    }

    /// Introduces one fault into a healthy mesh.
    type InjectFault = fn(&mut StatusInputs);

    /// Each kind of problem, with an excerpt of its line in `mesh status` and an excerpt of its
    /// fix.
    const KINDS: &[(InjectFault, &str, &str)] = &[
        (lose_leader, "have no leader, so writes are unavailable: a", "an election takes seconds"),
        (
            |s| {
                lose_leader(s);
                make_unreachable(&mut s.servers[0]);
            },
            "1 of 2 voting servers respond",
            "server recover",
        ),
        (
            |s| {
                first_server_status(s).leader = None;
                s.servers[0].info.health.as_mut().unwrap().silent_ms = 7_000;
            },
            "ctl-1: it runs, but has been cut off from the leader for 7s",
            "between 10.0.0.1:7301 and",
        ),
        (
            |s| {
                let health = s.servers[0].info.health.as_mut().unwrap();
                (health.well, health.for_ms, health.behind) = (false, 12_000, 37);
            },
            "ctl-1: it responds, but has not kept up with the log for 12s (behind by 37)",
            "mesh server add ctl-1",
        ),
        (
            |s| make_unreachable(&mut s.servers[0]),
            "ctl-1: no response from 10.0.0.1:7300: no",
            "start meshd",
        ),
        (
            |s| s.servers[1].info.health.as_mut().unwrap().clock_off_ms = Some(-90_000),
            "ctl-2: its clock is 1m behind, and it issues no certificates until that is fixed: see `timedatectl` there",
            "timedatectl",
        ),
        (
            |s| first_server_status(s).backups = Some(backups(Some("full"))),
            "to /b failed: full",
            "check free space",
        ),
        (
            |s| first_server_status(s).backups = Some(backups(None)),
            "expected every 1h",
            "journalctl -u meshd",
        ),
        (
            |s| {
                s.agents[0].connected = false;
                s.nodes[0].liveness = Liveness::Gone;
            },
            "no connection, last seen",
            "mesh node remove web-7",
        ),
        (
            |s| s.agents[0].wanted = Revision::new(1, 50),
            "web-7: behind by 8 (has 1.42, wants 1.50)",
            "mesh events",
        ),
        (
            |s| s.agents[0].error = Some("no".to_owned()),
            "its last config: no",
            "mesh policy rollback",
        ),
        (|s| set_leaf_expiry(s, NOW), "/svc/web expired", "journalctl -u mesh-agent"),
        (
            |s| set_leaf_expiry(s, NOW.plus(5 * 3_600_000)),
            "/svc/web expires in 5h: renewal is overdue; the agent's log shows why",
            "journalctl -u mesh-agent",
        ),
        (
            |s| s.agents[0].report.exposed = samples::agents().remove(0).report.exposed,
            "without the agent, so no rule protects it there; set plaintext",
            "plaintext = \"strict\"",
        ),
        (
            |s| s.agents[0].report.warnings = vec!["a.toml: no".to_owned()],
            "web-7: a.toml: no",
            "docs/reference/service-files.md",
        ),
        (
            |s| s.agents[0].report.warnings = vec![AgentWarning::Duplicate.to_string()],
            "web-7: two agents are running",
            "mesh doctor",
        ),
        (|s| s.traffic = Some(Err("no".to_owned())), "whether traffic works: no", "--addr"),
        (|s| s.traffic = Some(Ok(outage())), "orders is down; see `mesh x`", "mesh x"),
        (|s| s.traffic = Some(Ok(outage())), "2 further traffic problems", "above first"),
        (|s| s.agents.clear(), "web-7: its agent has not connected", "enable --now mesh-agent"),
        (
            |s| s.nodes[0].liveness = Liveness::Suspect,
            "1 node lost contact along with many others and may still be running: used only as a last resort, and marked as gone after ten minutes or by `mesh node accept-loss`",
            "mesh node accept-loss",
        ),
        (
            |s| first_server_status(s).certificate_ends = Some(NOW.plus(5 * 3_600_000)),
            "ctl-1: its own certificate expires in 5h; its log shows why it was not renewed",
            "journalctl -u meshd",
        ),
        (|s| s.ca = Some(samples::ca()), "the root CA expires", "mesh ca status"),
        (
            |s| s.status.warnings = vec!["the token t-1 expires".to_owned()],
            "the token t-1 expires",
            "mesh token list",
        ),
    ];

    #[test]
    fn each_kind_of_problem_has_a_fix() {
        for (harm, line, fix) in KINDS {
            let mut inputs = healthy_inputs();
            assert_eq!(all(&inputs, NOW), [], "the mesh starts out healthy");
            harm(&mut inputs);
            let found = all(&inputs, NOW);
            let one = found.iter().find(|one| one.to_string().contains(line));
            let one = one.unwrap_or_else(|| panic!("no {line:?} in {found:#?}"));
            assert!(one.fix.contains(fix), "{one:?}");
            assert!(!one.found.contains(fix), "the description repeats the fix: {one:?}");
            assert_eq!(
                serde_json::to_value(one).unwrap(),
                one.to_string(),
                "a problem serializes as its text"
            );
        }
    }

    #[test]
    fn warning_that_the_server_interprets_is_not_repeated() {
        let mut inputs = samples::status_inputs();
        inputs.agents[1].report.warnings = vec![AgentWarning::Duplicate.to_string()];
        let without_diagnosis = all(&inputs, NOW).len();
        inputs.traffic = Some(Ok(IncidentList::default()));
        assert_eq!(all(&inputs, NOW).len(), without_diagnosis - 1);
    }

    fn outage() -> IncidentList {
        let problem = TrafficProblem {
            kind: "no_endpoint".to_owned(),
            service: None,
            node: None,
            message: "orders is down".to_owned(),
            fix: "see `mesh x`".to_owned(),
            since: None,
        };
        mesh_core::api::ProblemsResponse { problems: vec![problem], omitted: 2 }.into()
    }

    fn make_unreachable(server: &mut QueriedServer) {
        (server.status, server.error) = (None, Some("no".to_owned()));
    }

    /// Returns the first server's own status.
    fn first_server_status(inputs: &mut StatusInputs) -> &mut ServerStatus {
        inputs.servers[0].status.as_mut().unwrap()
    }

    fn set_leaf_expiry(inputs: &mut StatusInputs, end: UnixMillis) {
        inputs.agents[0].report.leaves.values_mut().for_each(|leaf| *leaf = end);
    }

    /// Returns a backup status whose last backup is long overdue.
    fn backups(error: Option<&str>) -> BackupInfo {
        let last = BackupDone { at: UnixMillis(0), file: String::new(), bytes: 7, revision: None };
        BackupInfo {
            folder: "/b".to_owned(),
            every_seconds: 3600,
            keep: 7,
            last: Some(last),
            error: error.map(str::to_owned),
        }
    }
}
