//! Runs `mesh doctor`.

use mesh_agent::config::Config as AgentConfig;
use mesh_net::clock::now;
use serde::Serialize;

use super::args::{DoctorArgs, Topic};
use super::checks::{self, Finding, Verdict, agent};
use super::{collect, containers, databases, render, virtual_ips};
use crate::context::Context;
use crate::error::CliError;

/// The output of `mesh doctor -o json`.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    /// Whether no check failed.
    pub(crate) ok: bool,
    /// The result of each check.
    pub(crate) findings: Vec<Finding>,
}

/// Runs the checks and prints the findings. Any failed check results in exit code 1.
pub(crate) async fn run(context: &Context, args: DoctorArgs) -> Result<(), CliError> {
    let findings = run_checks(context, &args).await;
    let ok = findings.iter().all(|finding| finding.verdict != Verdict::Fail);
    let report = Report { ok, findings };
    context.output.show(&report, || render::doctor(&report))?;
    if ok { Ok(()) } else { Err(CliError::No) }
}

async fn run_checks(context: &Context, args: &DoctorArgs) -> Vec<Finding> {
    let wants = |topic| args.topic.is_none_or(|only| only == topic);
    let mut findings = Vec::new();
    if wants(Topic::Host) {
        findings.extend(checks::check_host(&collect::host::host().await));
    }
    match collect::agent_config(&args.agent_config) {
        // This host does not have an agent configured.
        None => {}
        Some(Err(reason)) if wants(Topic::Agent) || wants(Topic::Dns) => {
            findings.extend(checks::invalid_config(Topic::Agent, &reason));
        }
        Some(Err(_)) => {}
        Some(Ok(config)) => findings.extend(check_node(args, &config).await),
    }
    if wants(Topic::Interception)
        && let Some(rules) = collect::host::interception().await
    {
        findings.extend(checks::check_interception(&rules));
    }
    if wants(Topic::Server) {
        findings.extend(match collect::server_config(&args.server_config) {
            None => Vec::new(),
            Some(Err(reason)) => checks::invalid_config(Topic::Server, &reason),
            Some(Ok(config)) => checks::check_server(&collect::server(&config).await),
        });
    }
    if wants(Topic::Cluster) {
        findings.extend(checks::check_cluster(&collect::cluster(context).await));
    }
    if let Some(topic) = args.topic.filter(|_| findings.is_empty()) {
        findings.extend(checks::not_configured(topic));
    }
    findings
}

async fn check_node(args: &DoctorArgs, config: &AgentConfig) -> Vec<Finding> {
    let wants = |topic| args.topic.is_none_or(|only| only == topic);
    let mut findings = Vec::new();
    if wants(Topic::Agent) {
        let agent = collect::agent(config).await;
        findings.extend(agent::check_agent(&agent, env!("CARGO_PKG_VERSION"), now()));
        findings.extend(databases::check(config).await);
        findings.extend(containers::check(&config.services_dir).await);
    }
    if wants(Topic::Dns) {
        let names = collect::names::names(config).await;
        findings.extend(checks::check_dns(&names, args.topic == Some(Topic::Dns)));
        if let Some(facts) = virtual_ips::collect(config).await {
            findings.extend(checks::virtual_ips::check_ports(&facts));
        }
    }
    findings
}
