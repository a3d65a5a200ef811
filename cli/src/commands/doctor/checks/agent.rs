//! Checks for the local agent: whether it is running, and the status that it reports.

use mesh_agent::status::{Status, Validity};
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
            format!("no agent responds at {}", agent.socket),
            "systemctl enable --now mesh-agent; journalctl -u mesh-agent shows why it exited",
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
            format!(
                "{instance} belongs to unit {unit}, which is not running, so no caller matches it"
            ),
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
        Ok(()) => findings.ok("process", format!("node {} is serving", status.node)),
        Err(why) => findings.fail("process", why, "see journalctl -u mesh-agent"),
    }
    let revision = status.revision;
    if status.stale_since.is_some() {
        let why = status.stream_error.as_deref().unwrap_or("it has just started");
        findings.warn(
            "config",
            format!(
                "not confirmed by any server; the agent keeps using revision {revision}: {why}"
            ),
            "check that the servers are up: run `mesh doctor cluster` on a host with a token",
        );
    } else {
        findings.ok("config", format!("revision {revision}, confirmed by a server"));
    }
    if status.version != version {
        findings.warn(
            "version",
            format!("the agent is version {}, but this CLI is {version}", status.version),
            "systemctl restart mesh-agent, if it was upgraded",
        );
    }
}

fn check_certificates(findings: &mut Findings, status: &Status, now: UnixMillis) {
    let mut good = 0;
    for (id, Validity { begins, ends }) in &status.leaves {
        let when = relative(*ends, now);
        if *ends <= now {
            let how =
                "the agent renews it once a server responds; its log shows why renewal failed";
            findings.fail("certificates", format!("the certificate of {id} expired {when}"), how);
        } else if ends.since(now) < ends.since(*begins) / LEAF_LATE_PART {
            let how = "renewal is overdue: the agent's log shows why it failed";
            findings.warn("certificates", format!("the certificate of {id} expires {when}"), how);
        } else {
            good += 1;
        }
    }
    for (service, why) in &status.identity_errors {
        let how = "check that the node may host it with `mesh node show`; change that with `mesh node policy`";
        findings.fail("certificates", format!("no certificate for {service}: {why}"), how);
    }
    if good > 0 {
        findings.ok("certificates", format!("{good} valid"));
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
            format!(
                "stop the process that uses the port (find it with ss -ltnp 'sport = :{}')",
                at.port()
            ),
        );
    }
    for (instance, line) in &status.instances {
        for (check, said) in &line.failing {
            let found = format!("{instance} fails {check}: {said}");
            findings.warn(
                "services",
                found,
                "callers use other instances; see the application's log",
            );
        }
    }
    for port in &status.exposed {
        let (instance, at) = (&port.instance, port.address);
        let found =
            format!("{instance} is reachable at {at} without the agent, so no rule protects it");
        findings.fail("exposed ports", found, "make it listen on 127.0.0.1");
    }
}

/// Returns the unreachable peers, each formatted with its error.
fn unreachable_peers(places: &[(String, Observed<()>)]) -> Vec<String> {
    let lost = places.iter().filter_map(|(name, look)| Some((name, look.as_ref().err()?)));
    lost.map(|(name, why)| format!("{name}: {why}")).collect()
}

fn check_other_agents(findings: &mut Findings, agent: &AgentFacts) {
    let (all, lost) = (agent.others.len(), unreachable_peers(&agent.others));
    let how = "check that mesh-agent is running there and that the firewall allows this host to reach its port";
    match lost.len() {
        0 if all == 0 => {}
        0 => findings.ok("other agents", format!("{all} of {all} are reachable")),
        _ => findings.fail("other agents", lost.join("; "), how),
    }
}

fn check_servers(findings: &mut Findings, agent: &AgentFacts) {
    let lost = unreachable_peers(&agent.servers);
    let (all, how) = (
        agent.servers.len(),
        "check that meshd is running there and that its port is reachable from this host",
    );
    match lost.len() {
        0 => findings.ok("servers", format!("{all} of {all} are reachable")),
        many if many == all => findings.fail("servers", lost.join("; "), how),
        _ => findings.warn("servers", lost.join("; "), how),
    }
}

fn check_open_files(findings: &mut Findings, agent: &AgentFacts) {
    let Some(files) = findings.value_or_skip("open files", &agent.open_files).copied() else {
        return;
    };
    let room = open_files::connections(agent.connections, files);
    let found = format!("the limit is {files}, enough for {room} connections per listener");
    if room >= agent.connections {
        return findings.ok("open files", found);
    }
    findings.warn(
        "open files",
        format!("{found}, expected {} (limits.connections)", agent.connections),
        "systemctl edit mesh-agent, and set LimitNOFILE=262144 under [Service]",
    );
}

const HOST_FILE_FIX: &str = "fix it: docs/reference/service-files.md has every key";
