//! `mesh setup`.
//!
//! It runs the commands that the manual gives for a first server and a first node. Steps that are
//! done already are skipped, so it can be repeated after a failure.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use mesh_core::catalog::ServiceGlob;
use mesh_core::name::NodeName;
use tokio::process::Command;

use super::containers::{self, PlatformState};
use crate::context::{Context, configured_addresses};
use crate::error::CliError;
use crate::interception::names;
use crate::output::note;
use crate::util::files::{read_config_or_empty, sets_nothing};
use crate::util::host_name::host_name;

const ADMIN_TOKEN: &str = "/etc/mesh/admin.token";
const SERVER_CONFIG: &str = "/etc/mesh/meshd.toml";
const AGENT_IDENTITY: &str = "/var/lib/mesh-agent/identity/node";
/// The global options that the steps must not inherit.
const OVERRIDDEN_VARIABLES: [&str; 6] =
    ["MESH_ADDR", "MESH_CACERT", "MESH_OUTPUT", "MESH_SETTINGS", "MESH_TOKEN", "MESH_TOKEN_FILE"];
/// Longer than the start timeout of the systemd units.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The arguments of `mesh setup`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Runs `mesh server init`, starts meshd, joins this host and starts mesh-agent. It needs root, systemd and \
all three packages. More hosts and servers can join later. Repeat it to continue after a failure.

Examples:
  mesh setup
  mesh setup --host 10.0.0.5 --service web,orders")]
pub struct SetupArgs {
    /// Name or IP address at which other hosts reach this one [default: the host name]
    #[arg(long, env = "MESH_SETUP_HOST")]
    host: Option<String>,
    /// Service that this host may run, such as web or 'batch-*'
    #[arg(long, env = "MESH_SETUP_SERVICE", value_delimiter = ',', default_value = "*")]
    service: Vec<ServiceGlob>,
}

/// Makes this host the only server and the first node of a new mesh.
pub(crate) async fn run(context: &Context, args: SetupArgs) -> Result<(), CliError> {
    if !rustix::process::geteuid().is_root() {
        return Err(CliError::Refused("mesh setup needs root\n  hint: use sudo".to_owned()));
    }
    let node: NodeName = host_name("`mesh server init --name` and `mesh join --node`")?;
    let is_enrolled = Path::new(AGENT_IDENTITY).exists();
    if Path::new(ADMIN_TOKEN).exists() {
        note("this host is a server already: skipping `mesh server init`, so --host has no effect");
    } else if is_enrolled {
        let text = "this host is a node of another mesh\n  hint: run `mesh node leave` first";
        return Err(CliError::Refused(text.to_owned()));
    } else {
        init(&node, args.host.as_deref()).await?;
    }
    run_step("systemctl", &["enable", "--now", "meshd"], None).await?;
    if is_enrolled {
        note("this host is a node already: skipping `mesh join`, so --service has no effect");
    } else {
        join(&node, &args.service).await?;
    }
    run_step("systemctl", &["enable", "--now", "mesh-agent", "mesh-names"], None).await?;
    names::note_missing_resolver();
    for (platform, state) in containers::detect(Path::new("/etc/mesh/services.d")) {
        if matches!(state, PlatformState::Offered) {
            note(&format!(
                "this host has {platform}: `mesh agent containers install {platform}` lets its containers join by a label"
            ));
        }
    }
    let value = serde_json::json!({ "node": node, "token_file": ADMIN_TOKEN });
    context.output.show(&value, || {
        format!(
            "{node} runs a control server and an agent\nadmin token: {ADMIN_TOKEN}\nnext: mesh service add NAME --port PORT --unit UNIT\nthen: mesh status"
        )
    })
}

async fn init(node: &NodeName, host: Option<&str>) -> Result<(), CliError> {
    let mut words = vec!["server".to_owned(), "init".to_owned()];
    // An existing meshd.toml has the addresses, and `mesh server init` rejects flags beside it.
    if host.is_some() || sets_nothing(&read_config_or_empty(Path::new(SERVER_CONFIG))?) {
        let host = host.unwrap_or(node.as_str());
        let api = address(host, 7300);
        // The address cannot be corrected by repeating the command, so check it first.
        if let Err(error) = tokio::net::lookup_host(api.as_str()).await {
            return Err(CliError::Usage(format!(
                "cannot resolve {host:?}: {error}\n  hint: pass this host's name or IP address, without a port, with --host"
            )));
        }
        words.push(format!("--api-address={api}"));
        words.push(format!("--raft-address={}", address(host, 7301)));
    }
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let printed = run_step("mesh", &words, None).await?;
    // Its last lines suggest the steps that follow here anyway.
    printed.lines().take_while(|line| !line.starts_with("next:")).for_each(note);
    Ok(())
}

async fn join(node: &NodeName, services: &[ServiceGlob]) -> Result<(), CliError> {
    let services: Vec<String> = services.iter().map(ToString::to_string).collect();
    let services = services.join(",");
    let create = ["token", "create", "--node", node.as_str(), "--service", services.as_str()];
    let token = run_step("mesh", &create, None).await?;
    let servers = configured_addresses()?.join(",");
    run_step("mesh", &["join", servers.as_str(), "--force"], Some(token.trim())).await?;
    Ok(())
}

fn address(host: &str, port: u16) -> String {
    match host.parse::<std::net::Ipv6Addr>() {
        Ok(ip) => format!("[{ip}]:{port}"),
        Err(_) => format!("{host}:{port}"),
    }
}

/// Prints and runs one command, and returns its standard output. `mesh` is this executable.
async fn run_step(program: &str, args: &[&str], token: Option<&str>) -> Result<String, CliError> {
    let line = format!("{program} {}", args.join(" "));
    note(&format!("+ {line}"));
    let failed = |cause: String| {
        let hint = "fix the cause, and run `mesh setup` again to continue";
        CliError::Refused(format!("`{line}` failed: {}\n  hint: {hint}", cause.trim()))
    };
    let mut command = match program {
        "mesh" => Command::new(std::env::current_exe().map_err(|e| failed(e.to_string()))?),
        _ => Command::new(program),
    };
    // The user's variables and login may point to another mesh.
    for name in OVERRIDDEN_VARIABLES {
        command.env_remove(name);
    }
    match token {
        Some(token) => command.env("MESH_TOKEN", token),
        None => command.env("MESH_TOKEN_FILE", ADMIN_TOKEN),
    };
    command.args(args).stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(STEP_TIMEOUT, command.output()).await;
    let output = output.map_err(|_| failed(format!("timed out after {STEP_TIMEOUT:?}")))?;
    let output = output.map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        return Err(failed(String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_addresses_get_brackets() {
        let cases = [("ctl-1", "ctl-1:1"), ("fd00::5", "[fd00::5]:1"), ("[::1]", "[::1]:1")];
        for (host, want) in cases {
            assert_eq!(address(host, 1), want);
        }
    }
}
