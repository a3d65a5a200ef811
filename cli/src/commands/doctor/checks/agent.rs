//! Checks for the local agent: whether it is running, and the status that it reports.

use mesh_agent::status::{Validity, Status};
use mesh_core::limits::LEAF_LATE_PART;
use mesh_core::time::UnixMillis;
use mesh_net::open_files;

use super::{Finding, Findings, check_disk, check_ports};
use crate::commands::doctor::args::Topic;
use crate::commands::doctor::facts::{AgentFacts, AgentProbe, Observed};
use crate::util::time::relative;

/// Checks the local agent. `version` is the CLI's own version.
pub(crate) fn check_agent(agent: &AgentFacts, version: &str, now: UnixMillis) -> Vec<Finding> {
    let mut findings = Findings::new(Topic::Agent);
    let runs = !matches!(agent.answer, AgentProbe::Silent);
    match &agent.answer {
        AgentProbe::Silent => findings.fail(
            "process",
            format!("no agent answers at {}", agent.socket),
            "systemctl enable --now mesh-agent; journalctl -u mesh-agent says why it ended",
        ),
        AgentProbe::Hidden(why) => findings.skip("process", why),
        AgentProbe::Status(status) => {
            check_process(&mut findings, status, version);
            check_certificates(&mut findings, status, now);
            check_services(&mut findings, status);
        }
    }
    for problem in &agent.host_files {
        findings.fail("host files", problem.as_str(), HOST_FILE_FIX);
    }
    for (instance, unit) in &agent.idle_units {
        findings.warn(
            "units",
            format!("{instance} is of unit {unit}, which does not run here: nobody calls as it"),
            format!("systemctl status '{unit}': is it stopped, or does it have another name?"),
        );
    }
    check_ports(&mut findings, &agent.ports, runs);
    check_servers(&mut findings, agent);
    check_other_agents(&mut findings, agent);
    if runs {
        check_open_files(&mut findings, agent);
    }
    check_disk(&mut findings, &agent.disk);
    findings.all
}

fn check_process(findings: &mut Findings, status: &Status, version: &str) {
    match status.ready() {
        Ok(()) => findings.ok("process", format!("node {} serves", status.node)),
        Err(why) => findings.fail("process", why, "journalctl -u mesh-agent says more"),
    }
    let revision = status.revision;
    if status.stale_since.is_some() {
        let why = status.stream_error.as_deref().unwrap_or("it has just started");
        findings.warn(
            "config",
            format!("no server confirms it, the agent goes on with revision {revision}: {why}"),
            "are the servers there? `mesh doctor cluster` where you have a token",
        );
    } else {
        findings.ok("config", format!("revision {revision}, confirmed by a server"));
    }
    if status.version != version {
        findings.warn(
            "version",
            format!("the agent is {}, this program {version}", status.version),
            "systemctl restart mesh-agent, if it was upgraded",
        );
    }
}

fn check_certificates(findings: &mut Findings, status: &Status, now: UnixMillis) {
    let mut good = 0;
    for (id, Validity { begins, ends }) in &status.leaves {
        let when = relative(*ends, now);
        if *ends <= now {
            let how = "the agent renews it once a server answers; its log says why it could not";
            findings.fail("certificates", format!("that of {id} ended {when}"), how);
        } else if ends.since(now) < ends.since(*begins) / LEAF_LATE_PART {
            let how = "it should have been renewed long ago: the agent's log says why it was not";
            findings.warn("certificates", format!("that of {id} ends {when}"), how);
        } else {
            good += 1;
        }
    }
    for (service, why) in &status.identity_errors {
        let how = "may the node host it? `mesh node show` says so, `mesh node policy` changes it";
        findings.fail("certificates", format!("none for {service}: {why}"), how);
    }
    if good > 0 {
        findings.ok("certificates", format!("{good} are good"));
    }
}

fn check_services(findings: &mut Findings, status: &Status) {
    for problem in &status.problems {
        let found = format!("{}: {}", problem.file, problem.message);
        findings.fail("host files", found, HOST_FILE_FIX);
    }
    for (instance, why) in &status.refused {
        let found = format!("{instance} is not registered: {why}");
        findings.fail(
            "services",
            found,
            "docs/how-to/manage-hosts.md explains why servers reject an instance",
        );
    }
    for line in &status.listeners {
        let Some(why) = &line.error else { continue };
        let (at, instance) = (line.address, &line.instance);
        findings.fail(
            "services",
            format!("{instance} cannot call {} at {at}: {why}", line.service),
            format!("stop what has the port (ss -ltnp 'sport = :{}' names it)", at.port()),
        );
    }
    for (instance, line) in &status.instances {
        for (check, said) in &line.failing {
            let found = format!("{instance} fails {check}: {said}");
            findings.warn("services", found, "callers go elsewhere; its own log says more");
        }
    }
    for port in &status.exposed {
        let (instance, at) = (&port.instance, port.address);
        let found = format!("{instance} answers at {at} without the agent, so no rule protects it");
        findings.fail("exposed ports", found, "let it listen on 127.0.0.1");
    }
}

/// Returns the unreachable peers, each formatted with its error.
fn unreachable_peers(places: &[(String, Observed<()>)]) -> Vec<String> {
    let lost = places.iter().filter_map(|(name, look)| Some((name, look.as_ref().err()?)));
    lost.map(|(name, why)| format!("{name}: {why}")).collect()
}

fn check_other_agents(findings: &mut Findings, agent: &AgentFacts) {
    let (all, lost) = (agent.others.len(), unreachable_peers(&agent.others));
    let how = "does mesh-agent run there, and does the firewall let this host to its port?";
    match lost.len() {
        0 if all == 0 => {}
        0 => findings.ok("other agents", format!("{all} of {all} are reached")),
        _ => findings.fail("other agents", lost.join("; "), how),
    }
}

fn check_servers(findings: &mut Findings, agent: &AgentFacts) {
    let lost = unreachable_peers(&agent.servers);
    let (all, how) = (agent.servers.len(), "does meshd run there, and is its port open from here?");
    match lost.len() {
        0 => findings.ok("servers", format!("{all} of {all} are reached")),
        many if many == all => findings.fail("servers", lost.join("; "), how),
        _ => findings.warn("servers", lost.join("; "), how),
    }
}

fn check_open_files(findings: &mut Findings, agent: &AgentFacts) {
    let Some(files) = findings.value_or_skip("open files", &agent.open_files).copied() else { return };
    let room = open_files::connections(agent.connections, files);
    let found = format!("{files} may be open, good for {room} connections of a listener");
    if room >= agent.connections {
        return findings.ok("open files", found);
    }
    findings.warn(
        "open files",
        format!("{found}, expected {} (limits.connections)", agent.connections),
        "systemctl edit mesh-agent, and set LimitNOFILE=262144 under [Service]",
    );
}

const HOST_FILE_FIX: &str = "mend it: docs/reference/service-files.md has every key";
