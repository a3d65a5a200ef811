//! Evaluates the collected facts and suggests fixes. Does no I/O.

pub(super) mod agent;
pub(super) mod virtual_ips;

use std::time::Duration;

use mesh_core::limits::CLOCK_OFF_MS_MAX;
use serde::Serialize;

use super::args::Topic;
use super::facts::{
    ClusterFacts, DiskFacts, DnsFacts, HostFacts, InterceptionFacts, Observed, PortFacts,
    ServerFacts,
};
use crate::error::count;
use crate::util::time::coarse;

/// The listen backlog that the agent requests.
const BACKLOG_MIN: u64 = 1024;
/// The tolerated clock skew, plus a margin for the imprecise measurement.
const CLOCK_SKEW_MS_MAX: u64 = CLOCK_OFF_MS_MAX + 10_000;
/// Free disk space below which the check warns. It fails below `FREE_BYTES_FAIL`.
const FREE_BYTES_WARN: u64 = 1 << 30;
const FREE_BYTES_FAIL: u64 = 100 << 20;
/// A disk sync that takes this long is slow for a server.
const SYNC_WARN: Duration = Duration::from_millis(10);
/// A disk sync that takes this long exceeds the server's heartbeat interval.
const SYNC_FAIL: Duration = Duration::from_millis(100);

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    /// The topic that the check belongs to.
    pub(crate) topic: Topic,
    /// The check's short name.
    pub(crate) check: &'static str,
    /// The check's outcome.
    pub(crate) verdict: Verdict,
    /// What was found.
    pub(crate) found: String,
    /// The suggested fix, if one is needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) fix: Option<String>,
}

/// The outcome of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Verdict {
    /// The check passed.
    Ok,
    /// Works at the moment, but is likely to cause problems.
    Warn,
    /// Does not work.
    Fail,
    /// The check could not be run.
    Skip,
}

/// The findings for one topic, in the order they were added.
pub(super) struct Findings {
    topic: Topic,
    all: Vec<Finding>,
}

impl Findings {
    pub(super) fn new(topic: Topic) -> Self {
        Self { topic, all: Vec::new() }
    }

    fn add_finding(
        &mut self, check: &'static str, verdict: Verdict, found: String, fix: Option<String>,
    ) {
        self.all.push(Finding { topic: self.topic, check, verdict, found, fix });
    }

    fn ok(&mut self, check: &'static str, found: impl Into<String>) {
        self.add_finding(check, Verdict::Ok, found.into(), None);
    }

    fn warn(&mut self, check: &'static str, found: impl Into<String>, fix: impl Into<String>) {
        self.add_finding(check, Verdict::Warn, found.into(), Some(fix.into()));
    }

    fn fail(&mut self, check: &'static str, found: impl Into<String>, fix: impl Into<String>) {
        self.add_finding(check, Verdict::Fail, found.into(), Some(fix.into()));
    }

    fn skip(&mut self, check: &'static str, reason: &str) {
        self.add_finding(check, Verdict::Skip, reason.to_owned(), None);
    }

    /// Returns the fact if it was collected. Otherwise records the check as skipped, with the
    /// reason.
    fn value_or_skip<'a, T>(
        &mut self, check: &'static str, fact: &'a Observed<T>,
    ) -> Option<&'a T> {
        fact.as_ref().inspect_err(|error| self.skip(check, error)).ok()
    }
}

/// Returns the finding for a topic that does not apply to this host.
pub(super) fn not_configured(topic: Topic) -> Vec<Finding> {
    let mut findings = Findings::new(topic);
    findings.skip(
        "settings",
        "not set up on this host: no configuration in /etc/mesh and no nftables rules",
    );
    findings.all
}

/// Returns the finding for a configuration file that does not parse, which prevents all further
/// checks.
pub(super) fn invalid_config(topic: Topic, reason: &str) -> Vec<Finding> {
    let mut findings = Findings::new(topic);
    findings.fail("settings", reason, "fix the file; docs/reference lists every key");
    findings.all
}

/// Checks the host's clock and kernel.
pub(super) fn check_host(host: &HostFacts) -> Vec<Finding> {
    let mut findings = Findings::new(Topic::Host);
    match findings.value_or_skip("clock", &host.clock_synchronized) {
        Some(true) => findings.ok("clock", "synchronized by a time service"),
        Some(false) => findings.warn(
            "clock",
            "not synchronized by a time service; certificate validation depends on the clock",
            "systemctl enable --now systemd-timesyncd, or chrony",
        ),
        None => {}
    }
    match &host.identifies_units {
        Ok(true) => findings.ok("callers", "the kernel can identify the user and unit of a caller"),
        Ok(false) => findings.warn(
            "callers",
            "cgroup v2 is not mounted, so `unit` in host files cannot match any caller",
            "boot with systemd.unified_cgroup_hierarchy=1, or identify services by `user`",
        ),
        Err(error) => findings.fail(
            "callers",
            format!("the kernel cannot identify callers: {error}"),
            "modprobe tcp_diag, or run a kernel with CONFIG_INET_TCP_DIAG",
        ),
    }
    match findings.value_or_skip("backlog", &host.backlog) {
        Some(backlog) if *backlog < BACKLOG_MIN => findings.warn(
            "backlog",
            format!("net.core.somaxconn is {backlog}: bursts of connections will be dropped"),
            format!(
                "sysctl -w net.core.somaxconn=4096, and persist it in /etc/sysctl.d (at least {BACKLOG_MIN})"
            ),
        ),
        Some(backlog) => findings.ok("backlog", format!("up to {backlog} connections can be queued")),
        None => {}
    }
    findings.all
}

/// Checks the local server.
pub(super) fn check_server(server: &ServerFacts) -> Vec<Finding> {
    let mut findings = Findings::new(Topic::Server);
    let is_running = server.ports.iter().any(|port| port.listening);
    if is_running {
        check_ports(&mut findings, &server.ports, is_running);
    } else {
        let fix = "systemctl enable --now meshd; journalctl -u meshd shows why it exited";
        findings.fail("process", "meshd is configured on this host but is not running", fix);
    }
    check_disk(&mut findings, &server.disk);
    if let Some(latency) = findings.value_or_skip("disk speed", &server.disk.sync).copied() {
        let found = format!("syncing a write to disk takes {}", millis(latency));
        let fix = "every write waits for this sync: mount a faster or dedicated disk at data_dir";
        match latency {
            long if long >= SYNC_FAIL => findings.fail("disk speed", found, fix),
            slow if slow >= SYNC_WARN => findings.warn("disk speed", found, fix),
            _ => findings.ok("disk speed", found),
        }
    }
    findings.all
}

/// Checks a daemon's listeners. `is_running` is whether the daemon is running.
fn check_ports(findings: &mut Findings, ports: &[PortFacts], is_running: bool) {
    let mut good = Vec::new();
    for PortFacts { key, address, listening: answers } in ports {
        match (is_running, answers) {
            (true, true) => good.push(format!("{key} {address}")),
            (true, false) => findings.fail(
                "ports",
                format!("nothing is listening on {address} ({key})"),
                "check the daemon's log and this host's firewall rules",
            ),
            (false, true) => findings.fail(
                "ports",
                format!("another process is listening on {address} ({key})"),
                format!(
                    "stop it (find it with ss -ltnp 'sport = :{}'), or change {key}",
                    address.port()
                ),
            ),
            (false, false) => {}
        }
    }
    if !good.is_empty() {
        findings.ok("ports", format!("listening: {}", good.join(", ")));
    }
}

fn check_disk(findings: &mut Findings, disk: &DiskFacts) {
    let Some(free) = findings.value_or_skip("disk", &disk.free).copied() else { return };
    let found = format!("{} MiB free in {}", free >> 20, disk.dir.display());
    let fix = "free up space, or mount a larger disk there";
    match free {
        none if none < FREE_BYTES_FAIL => findings.fail("disk", found, fix),
        few if few < FREE_BYTES_WARN => findings.warn("disk", found, fix),
        _ => findings.ok("disk", found),
    }
}

/// Checks name resolution. If `explicit`, the user selected this topic, so a resolver problem is a
/// failure rather than a warning.
pub(super) fn check_dns(dns: &DnsFacts, explicit: bool) -> Vec<Finding> {
    let mut findings = Findings::new(Topic::Dns);
    let Some(listener) = dns.listener else {
        findings.skip("agent", "the agent's DNS server is disabled (`dns` in agent.toml)");
        return findings.all;
    };
    if let Err(error) = &dns.responds {
        findings.fail(
            "agent",
            format!("the agent's DNS server at {listener} does not respond: {error}"),
            "systemctl status mesh-agent; its log shows why the port could not be bound",
        );
        return findings.all;
    }
    findings.ok("agent", format!("its DNS server responds at {listener} for .{}", dns.zone));
    let Some((name, address)) = &dns.sample else {
        let error =
            "no service name resolves on this host yet: declare an upstream and run this again";
        findings.skip("resolver", error);
        return findings.all;
    };
    let found = match &dns.resolved {
        Ok(found) if found.contains(address) => {
            findings.ok("resolver", format!("the system resolver resolves {name} to {address}"));
            return findings.all;
        }
        Ok(found) => {
            let found: Vec<String> = found.iter().map(ToString::to_string).collect();
            format!("{name} resolves to {} on this host, expected {address}", found.join(", "))
        }
        Err(error) => format!("{name} does not resolve on this host ({error}), expected {address}"),
    };
    let fix = resolver_fix(dns, listener);
    match explicit {
        true => findings.fail("resolver", found, fix),
        false => findings.warn("resolver", found, fix),
    }
    findings.all
}

fn resolver_fix(dns: &DnsFacts, listener: std::net::SocketAddr) -> String {
    let zone = &dns.zone;
    if dns.nameservers.iter().any(|server| server == RESOLVED) {
        return format!(
            "systemctl enable mesh-names && systemctl restart systemd-resolved mesh-names, or manually on a dedicated interface: resolvectl dns mesh0 {listener}; resolvectl domain mesh0 '~{zone}'"
        );
    }
    let nameservers = dns.nameservers.join(", ");
    format!(
        "/etc/resolv.conf lists {}: have that server forward .{zone} to {listener}, or set dns = \"127.0.0.1:53\" in agent.toml and put `nameserver 127.0.0.1` first",
        if nameservers.is_empty() { "no server" } else { &nameservers }
    )
}

/// Checks the nftables rules that redirect connections.
pub(super) fn check_interception(rules: &Observed<InterceptionFacts>) -> Vec<Finding> {
    let mut findings = Findings::new(Topic::Interception);
    let Some(rules) = findings.value_or_skip("rules", rules) else { return findings.all };
    if rules.lost {
        let found = "rules were confirmed but are missing from nftables";
        findings.fail("rules", found, "restore them: systemctl restart mesh-net");
        return findings.all;
    }
    let dead: Vec<String> = rules
        .ports
        .iter()
        .filter(|(_, answers)| !answers)
        .map(|(port, _)| port.to_string())
        .collect();
    if dead.is_empty() {
        findings
            .ok("rules", "the table `inet mesh` exists and its redirect ports accept connections");
    } else {
        findings.fail(
            "rules",
            format!(
                "connections are redirected to port {}, where nothing is listening",
                dead.join(", ")
            ),
            "start the agent, or remove the rules: mesh agent intercept undo",
        );
    }
    findings.all
}

/// Checks the cluster's state as reported by its servers.
pub(super) fn check_cluster(cluster: &Observed<ClusterFacts>) -> Vec<Finding> {
    let mut findings = Findings::new(Topic::Cluster);
    let Some(cluster) = findings.value_or_skip("servers", cluster) else { return findings.all };
    for problem in &cluster.quorum {
        findings.fail("quorum", problem.found.as_str(), problem.fix.as_str());
    }
    let servers = count(cluster.servers, "server");
    if cluster.quorum.is_empty() && cluster.servers > 0 {
        findings.ok("quorum", format!("the cluster of {servers} has a leader"));
    }
    for problem in &cluster.problems {
        findings.fail("status", problem.found.as_str(), problem.fix.as_str());
    }
    if cluster.problems.is_empty() && cluster.quorum.is_empty() {
        findings.ok("status", format!("no problems with {servers}, the agents or traffic"));
    }
    match cluster.versions.as_slice() {
        [] => {}
        [(version, _)] => findings.ok("versions", format!("all run {version}")),
        several => {
            let each =
                several.iter().map(|(version, who)| format!("{version}: {}", who.join(", ")));
            findings.warn("versions", each.collect::<Vec<_>>().join("; "), upgrade_fix(cluster));
        }
    }
    if let Some(ahead) = cluster.clock_skew_ms {
        let direction = if ahead < 0 { "behind" } else { "ahead of" };
        let skew = format!(
            "this host's clock is {} {direction} the servers'",
            coarse(ahead.unsigned_abs())
        );
        match ahead.unsigned_abs() > CLOCK_SKEW_MS_MAX {
            true => findings.fail(
                "clock",
                skew,
                "fix time synchronization on the host whose clock is wrong",
            ),
            false => findings.ok("clock", "this host's clock agrees with the servers'"),
        }
    }
    findings.all
}

/// Says whether servers or only agents run an older version than the newest in use.
fn upgrade_fix(cluster: &ClusterFacts) -> String {
    let numbers = |version: &str| -> Vec<u64> {
        version.split(['.', '-', '+']).map_while(|part| part.parse().ok()).collect()
    };
    let versions = cluster.versions.iter().map(|(version, _)| version.as_str());
    let newest = versions.max_by_key(|version| numbers(version)).unwrap_or_default();
    if cluster.server_versions.iter().all(|version| version == newest) {
        format!("upgrade the older agents to {newest}, which the servers already run")
    } else {
        "finish the upgrade: new features stay disabled until every server is upgraded".to_owned()
    }
}

fn millis(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1000.0)
}

/// The address of the systemd-resolved stub listener.
const RESOLVED: &str = "127.0.0.53";

#[cfg(test)]
mod tests;
