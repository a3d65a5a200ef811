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
    let is_running = !matches!(agent.probe, AgentProbe::NoResponse);
    match &agent.probe {
        AgentProbe::NoResponse => findings.fail(
            "process",
            format!("no agent responds at {}", agent.socket),
            "systemctl enable --now mesh-agent; journalctl -u mesh-agent shows why it exited",
        ),
        AgentProbe::Inaccessible(reason) => findings.skip("process", reason),
        AgentProbe::Status(status) => {
            check_process(&mut findings, status, version);
            check_certificates(&mut findings, status, now);
            check_services(&mut findings, status);
        }
    }
    for problem in &agent.host_file_errors {
        findings.fail("host files", problem.as_str(), HOST_FILE_FIX);
    }
    for fault in &agent.pool_faults {
        match fault.is_fatal {
            true => findings.fail("pools", fault.message.as_str(), fault.fix.as_str()),
            false => findings.warn("pools", fault.message.as_str(), fault.fix.as_str()),
        }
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
    check_ports(&mut findings, &agent.ports, is_running);
    check_servers(&mut findings, agent);
    check_other_agents(&mut findings, agent);
    if is_running {
        check_open_files(&mut findings, agent);
    }
    check_disk(&mut findings, &agent.disk);
    findings.all
}

fn check_process(findings: &mut Findings, status: &Status, version: &str) {
    match status.ready() {
        Ok(()) => findings.ok("process", format!("node {} is serving", status.node)),
        Err(error) => findings.fail("process", error, "see journalctl -u mesh-agent"),
    }
    let revision = status.revision;
    if status.is_removed() {
        findings.fail(
            "config",
            format!("node {} was removed from the mesh, or its certificate was revoked", status.node),
            "to rejoin, get a new token from `mesh token create` and run `mesh join` here, which lists the steps",
        );
    } else if status.stale_since.is_some() {
        let error = status.stream_error.as_deref().unwrap_or("it has just started");
        findings.warn(
            "config",
            format!(
                "not confirmed by any server; the agent keeps using revision {revision}: {error}"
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
    let mut valid = 0;
    for (id, Validity { begins, ends }) in &status.leaves {
        let when = relative(*ends, now);
        if *ends <= now {
            let fix =
                "the agent renews it once a server responds; its log shows why renewal failed";
            findings.fail("certificates", format!("the certificate of {id} expired {when}"), fix);
        } else if ends.since(now) < ends.since(*begins) / LEAF_LATE_PART {
            let fix = "renewal is overdue: the agent's log shows why it failed";
            findings.warn("certificates", format!("the certificate of {id} expires {when}"), fix);
        } else {
            valid += 1;
        }
    }
    for (service, reason) in &status.identity_errors {
        let node = &status.node;
        let fix = format!(
            "check that the node may host it with `mesh node show {node}`; add it with `mesh node allow {node} {service}`"
        );
        findings.fail("certificates", format!("no certificate for {service}: {reason}"), fix);
    }
    if valid > 0 {
        findings.ok("certificates", format!("{valid} valid"));
    }
}

fn check_services(findings: &mut Findings, status: &Status) {
    for problem in &status.problems {
        findings.fail("host files", problem.to_string(), HOST_FILE_FIX);
    }
    for (instance, reason) in &status.refused {
        let found = format!("{instance} is not registered: {reason}");
        findings.fail(
            "services",
            found,
            "docs/how-to/manage-hosts.md explains why servers reject an instance",
        );
    }
    for line in &status.listeners {
        let Some(reason) = &line.error else { continue };
        let (address, instance) = (line.address, &line.instance);
        if status.is_gateway_listener(line) {
            let port = address.port();
            findings.fail("services", format!("gateway {instance} cannot listen on {address}: {reason}"),
format!("check that this host has the address, and that `ss -ltnp 'sport = :{port}'` shows no other process"));
            continue;
        }
        if line.awaits_bridge() {
            findings.skip("services", &format!("{instance} has no containers yet: {reason}"));
            continue;
        }
        findings.fail(
            "services",
            format!("{instance} cannot call {} at {address}: {reason}", line.service),
            format!(
                "change `listen` in the service file, or stop the process that uses the port (find it with ss -ltnp 'sport = :{}')",
                address.port()
            ),
        );
    }
    for (instance, line) in &status.instances {
        for (check, output) in &line.failing {
            let found = format!("{instance} fails {check}: {output}");
            findings.warn(
                "services",
                found,
                "callers use other instances; see the application's log",
            );
        }
    }
    for port in &status.exposed {
        let (instance, address) = (&port.instance, port.address);
        let found = format!(
            "{instance} is reachable at {address} without the agent, so no rule protects it"
        );
        let fix = "set plaintext = \"strict\", declare it with public = true, or make it listen on \
                   127.0.0.1 if no caller dials its address; for a container, only remove the \
                   label mesh.plaintext";
        findings.fail("exposed ports", found, fix);
    }
}

/// Returns the unreachable peers, each formatted with its error.
fn unreachable_peers(peers: &[(String, Observed<()>)]) -> Vec<String> {
    let unreachable =
        peers.iter().filter_map(|(name, result)| Some((name, result.as_ref().err()?)));
    unreachable.map(|(name, reason)| format!("{name}: {reason}")).collect()
}

fn check_other_agents(findings: &mut Findings, agent: &AgentFacts) {
    let (total, unreachable) =
        (agent.upstream_agents.len(), unreachable_peers(&agent.upstream_agents));
    let fix = "check that mesh-agent is running there and that the firewall allows this host to reach its port; if TCP connects, compare the MTUs on the path";
    match unreachable.len() {
        0 if total == 0 => {}
        0 => findings.ok("other agents", format!("{total} of {total} are reachable")),
        _ => findings.fail("other agents", unreachable.join("; "), fix),
    }
}

fn check_servers(findings: &mut Findings, agent: &AgentFacts) {
    let unreachable = unreachable_peers(&agent.servers);
    let (total, fix) = (
        agent.servers.len(),
        "check that meshd is running there and that its port is reachable from this host",
    );
    match unreachable.len() {
        0 => findings.ok("servers", format!("{total} of {total} are reachable")),
        many if many == total => findings.fail("servers", unreachable.join("; "), fix),
        _ => findings.warn("servers", unreachable.join("; "), fix),
    }
}

fn check_open_files(findings: &mut Findings, agent: &AgentFacts) {
    let Some(files) = findings.value_or_skip("open files", &agent.open_files).copied() else {
        return;
    };
    let capacity = open_files::connections(agent.max_connections, files);
    let found = format!("the limit is {files}, enough for {capacity} connections per listener");
    if capacity >= agent.max_connections {
        return findings.ok("open files", found);
    }
    findings.warn(
        "open files",
        format!("{found}, expected {} (limits.connections)", agent.max_connections),
        "systemctl edit mesh-agent, and set LimitNOFILE=262144 under [Service]",
    );
}

const HOST_FILE_FIX: &str = "fix it: docs/reference/service-files.md has the keys and rules";
