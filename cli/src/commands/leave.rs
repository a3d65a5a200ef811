//! `mesh node leave`.
//!
//! The order matters: callers are moved away while the agent can still tell them, and the host's
//! keys are deleted only after the servers have revoked them and the agent has stopped.

use std::fs;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use clap::builder::FalseyValueParser;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::agent_socket::{
    AgentConnection, AgentRequest, CatalogEntry, DEFAULT_SOCKET, DrainStatus, HostServices,
    SocketArgs, query_agent,
};
use crate::context::Context;
use crate::error::CliError;
use crate::output::{note, sanitize};
use crate::util::drain_grace::DrainGrace;
use crate::util::prompt::confirm;
use crate::util::time::parse_duration;
use crate::util::withdrawal::Withdrawal;

/// The data directory of the packaged agent.
pub(super) const DATA_DIR: &str = "/var/lib/mesh-agent";
const UNITS_DIR: &str = "/etc/systemd/system";
const REASON: &str = "leaving the mesh";
const POLL: Duration = Duration::from_millis(100);
/// Longer than the stop timeout of the agent's unit.
const STOP_TIMEOUT: Duration = Duration::from_secs(620);

/// The arguments of `mesh node leave`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Run this as root on the host. It needs no API token. It drains the host's instances, and waits \
until the calls to and from transparent services go directly. It then removes the \
node and revokes its certificates, disables mesh-agent, and empties /var/lib/mesh-agent. Service \
files stay, and so does a control server on this host. To return, use `mesh join --force`.

Examples:
  mesh node leave
  mesh node leave --yes --max-wait 5m")]
pub struct LeaveArgs {
    /// How long to wait for requests in flight, and then for connections of transparent services
    #[arg(long = "for", env = "MESH_LEAVE_FOR", default_value = "30s", value_parser = parse_duration, value_name = "TIME")]
    limit: Duration,
    /// Do not ask for confirmation
    #[arg(long, env = "MESH_LEAVE_YES", value_parser = FalseyValueParser::new())]
    yes: bool,
    /// Leave the agent running and enabled, as a group's host does at shutdown
    #[arg(long, env = "MESH_LEAVE_KEEP_AGENT", value_parser = FalseyValueParser::new())]
    keep_agent: bool,
    #[command(flatten)]
    socket: SocketArgs,
}

/// The `--force` of `mesh node leave`.
#[derive(Clone, Debug, Args)]
pub(crate) struct LeaveForceArgs {
    /// Leave even if calls to or from transparent services then fail, or are reset
    #[arg(long, env = "MESH_LEAVE_FORCE", value_parser = FalseyValueParser::new())]
    force: bool,
}

/// Drains this host, removes it from the mesh and stops its agent.
pub(crate) async fn run(context: &Context, args: LeaveArgs) -> Result<(), CliError> {
    if !rustix::process::geteuid().is_root() {
        return Err(CliError::Refused("mesh node leave needs root\n  hint: use sudo".to_owned()));
    }
    let socket = args.socket.socket.as_path();
    let AgentConnection { node, server } = query_agent(socket, &AgentRequest::Status).await?;
    if server.is_none() {
        return Err(CliError::Unavailable(format!(
            "the agent is not connected to a server, so it can neither drain nor remove {node}\n  hint: see `mesh doctor`. To leave anyway, run `systemctl disable --now mesh-agent` here, and `mesh node remove {node}` with an admin token"
        )));
    }
    query_agent::<Value>(socket, &AgentRequest::CheckLeave).await?;
    let force = context.added_args::<LeaveForceArgs>()?.is_some_and(|added| added.force);
    let withdrawal = Withdrawal { socket, service: None, max_wait: args.limit, force };
    // The applications of a host that is shutting down take no more calls.
    let has_calls = !args.keep_agent && withdrawal.check().await?;
    let catalog: Vec<CatalogEntry> = query_agent(socket, &AgentRequest::Catalog).await?;
    let host: HostServices = query_agent(socket, &AgentRequest::Services).await?;
    for warning in lost_services(&catalog).into_iter().chain(host_integrations()) {
        note(&format!("warning: {}", sanitize(&warning)));
    }
    if !args.yes {
        let text = format!(
            "This removes {node} from the mesh and deletes its keys. Its applications will no longer reach services or resolve names through the agent."
        );
        confirm(&text, "cancelled; nothing was changed")?;
    }
    // Instances that are out of service already keep their own reason.
    let in_service = host.services.iter().filter(|instance| instance.out.is_none());
    let in_service: Vec<&str> = in_service.map(|instance| instance.instance.as_str()).collect();
    let leaving = async {
        drain(socket, &host, &in_service, args.limit).await?;
        if has_calls {
            withdrawal.run().await?;
        }
        query_agent::<Value>(socket, &AgentRequest::Leave).await
    };
    if let Err(error) = leaving.await {
        match set_drain(socket, &in_service, None).await {
            Ok(()) => note("the instances of this host are back in service"),
            Err(_) => note("warning: instances may still be drained; see `mesh service list`"),
        }
        return Err(error);
    }
    let removes_agent = socket == Path::new(DEFAULT_SOCKET) && !args.keep_agent;
    if removes_agent {
        remove_agent().await.map_err(|error| {
            CliError::Refused(format!(
                "{node} was removed from the mesh, but its agent was not: {error}\n  hint: stop the agent and empty {DATA_DIR}"
            ))
        })?;
    }
    let value = serde_json::json!({ "node": node, "agent_stopped": removes_agent });
    context.output.show(&value, || match removes_agent {
        true => format!("{node} has left the mesh; mesh-agent is stopped and disabled"),
        false if args.keep_agent => format!("{node} has left the mesh"),
        false => format!("{node} has left the mesh\nnext: stop its agent and empty its data_dir"),
    })
}

/// Returns a warning for each service whose only healthy instances are on this node. Pure.
fn lost_services(catalog: &[CatalogEntry]) -> Vec<String> {
    let lost = catalog.iter().filter(|one| one.healthy > 0 && one.healthy == one.healthy_here);
    lost.map(|one| format!("{} has no healthy instance on another host", one.service)).collect()
}

/// Returns a warning for each part of this host's configuration that relies on the agent.
fn host_integrations() -> Vec<String> {
    let entries = fs::read_dir(UNITS_DIR).into_iter().flatten().flatten();
    let adopted = entries.filter(|entry| entry.path().join("zz-mesh.conf").exists());
    let mut warnings: Vec<String> = adopted
        .map(|entry| {
            let dir = entry.file_name().to_string_lossy().into_owned();
            let unit = dir.trim_end_matches(".d");
            format!("{unit} is adopted; undo that with `mesh service adopt {unit} --undo`")
        })
        .collect();
    if Path::new("/etc/mesh/intercept.toml").exists() {
        let text = "intercepted connections will fail until you run `mesh agent intercept undo`";
        warnings.push(text.to_owned());
    }
    warnings
}

async fn drain(
    socket: &Path, host: &HostServices, in_service: &[&str], limit: Duration,
) -> Result<(), CliError> {
    let started_at = Instant::now();
    set_drain(socket, in_service, Some(REASON)).await?;
    let mut grace = DrainGrace::default();
    for name in host.services.iter().map(|instance| &instance.instance) {
        note(&format!("draining {name}"));
        let was_drained = in_service.contains(&name.as_str());
        while let Some(status) = drain_status(socket, name, was_drained).await? {
            if grace.wait_if_due(&status).await {
                continue;
            }
            if status.known && status.open == 0 {
                break;
            }
            if started_at.elapsed() >= limit {
                note(&format!("warning: {name} is not drained after {limit:?}; leaving anyway"));
                break;
            }
            sleep(POLL).await;
        }
    }
    Ok(())
}

/// Returns the progress of the drain of `name`. If it `was_drained` here, a slot of its pool
/// that has started since is drained too.
async fn drain_status(
    socket: &Path, name: &str, was_drained: bool,
) -> Result<Option<DrainStatus>, CliError> {
    let request = AgentRequest::ServiceDrained { name: name.to_owned() };
    match query_instance(socket, name, &request).await {
        Err(_) if was_drained => {
            set_drain(socket, &[name], Some(REASON)).await?;
            query_instance(socket, name, &request).await
        }
        status => status,
    }
}

/// Drains `instances`, or returns them to service if there is no `reason`.
async fn set_drain(
    socket: &Path, instances: &[&str], reason: Option<&str>,
) -> Result<(), CliError> {
    for name in instances {
        let reason = reason.map(str::to_owned);
        let request = AgentRequest::ServiceDrain { name: (*name).to_owned(), reason };
        query_instance::<Value>(socket, name, &request).await?;
    }
    Ok(())
}

/// Returns `None` if the instance `name` no longer exists, as when a pool's slot has stopped.
async fn query_instance<T: serde::de::DeserializeOwned>(
    socket: &Path, name: &str, request: &AgentRequest,
) -> Result<Option<T>, CliError> {
    let error = match query_agent(socket, request).await {
        Ok(response) => return Ok(Some(response)),
        Err(error) => error,
    };
    let host: HostServices = query_agent(socket, &AgentRequest::Services).await?;
    if host.services.iter().any(|one| one.instance == name) { Err(error) } else { Ok(None) }
}

/// Stops and disables the packaged agent, and deletes its state so that the host can join again.
async fn remove_agent() -> Result<(), CliError> {
    note("stopping mesh-agent");
    if Path::new("/etc/mesh/group.env").exists() {
        // Otherwise the host would join its group again.
        systemctl(&["disable", "--now", "mesh-group"]).await?;
    }
    systemctl(&["disable", "--now", "mesh-agent"]).await?;
    // Calls to transparent services would otherwise wait for the agent. A pattern is no error
    // where the unit is not installed.
    systemctl(&["stop", "mesh-redirects*"]).await?;
    let dir = Path::new(DATA_DIR);
    empty_dir(dir, &[]).map_err(|error| CliError::file("empty", dir, error))
}

/// Runs systemctl. Stopping the agent can take longer than `subprocess::run` allows.
pub(super) async fn systemctl(args: &[&str]) -> Result<(), CliError> {
    let mut command = tokio::process::Command::new("systemctl");
    command.args(args).kill_on_drop(true);
    let failed = |cause: &dyn std::fmt::Display| CliError::Refused(format!("systemctl: {cause}"));
    let output = tokio::time::timeout(STOP_TIMEOUT, command.output()).await;
    let output = output.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
    if !output.status.success() {
        return Err(failed(&String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(())
}

/// Deletes the entries of `dir`, except for those named in `keep`.
pub(super) fn empty_dir(dir: &Path, keep: &[&str]) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            _ if keep.iter().any(|name| entry.file_name() == *name) => {}
            true => fs::remove_dir_all(entry.path())?,
            false => fs::remove_file(entry.path())?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_services_without_a_healthy_instance_elsewhere_are_lost() {
        let entry = |service: &str, healthy, healthy_here| CatalogEntry {
            service: service.to_owned(),
            protocol: None,
            healthy,
            instances: 3,
            healthy_here,
            hosted: true,
            external: false,
            has_standby: false,
        };
        let catalog = [entry("db", 2, 2), entry("web", 2, 1), entry("down", 0, 0)];
        assert_eq!(lost_services(&catalog), ["db has no healthy instance on another host"]);
    }
}
