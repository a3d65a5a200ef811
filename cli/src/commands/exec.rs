//! `mesh service exec`.
//!
//! The command really runs in the service's unit and as its user, so the agent and the nftables
//! rules treat it like any other process of the service.

mod cgroup;

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;

use cgroup::TemporaryCgroup;
use clap::Args;
use mesh_core::name::ServiceName;
use mesh_core::unit::UnitPath;
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde::Deserialize;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

use crate::agent_socket::{AgentRequest, SocketArgs, query_agent};
use crate::error::CliError;
use crate::output::note;

/// The group of a user that has no entry in `/etc/passwd`.
const NOGROUP: u32 = 65_534;

/// The arguments of `mesh service exec`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Only root may do this, and the agent logs it. The command runs in the service's unit and as its \
user, as far as the service declares them, or else in its container's network. Exits with the command's exit code.

Examples:
  mesh service exec web -- curl -i http://127.0.0.1:9001/v2/x
  mesh service exec web -- psql -h db.mesh")]
pub struct ExecArgs {
    /// Service of this host whose identity the command gets
    service: ServiceName,
    /// Command to run, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    #[command(flatten)]
    socket: SocketArgs,
}

/// The response to `AgentRequest::Exec`.
#[derive(Debug, Deserialize)]
struct ExecTarget {
    cgroup_root: Option<PathBuf>,
    unit: Option<UnitPath>,
    uid: Option<u32>,
    gid: Option<u32>,
    container: Option<String>,
}

/// Runs a command as a service of this host.
pub(crate) async fn run(args: ExecArgs) -> Result<(), CliError> {
    let ExecArgs { service, command: words, socket } = args;
    let Some((program, arguments)) = words.split_first() else {
        return Err(CliError::Usage("expected a command after --".to_owned()));
    };
    if !rustix::process::geteuid().is_root() {
        let text = "only root may run a command as a service\n  hint: use sudo";
        return Err(CliError::Refused(text.to_owned()));
    }
    let request = AgentRequest::Exec {
        service: service.to_string(),
        program: program.to_string_lossy().into_owned(),
        sudo_user: std::env::var("SUDO_USER").ok(),
    };
    let target: ExecTarget = query_agent(&socket.socket, &request).await?;
    if let Some(key) = &target.container {
        let entered = container_network(key).await.and_then(|file| {
            Ok(move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?)
        });
        entered.map_err(|error| {
            CliError::Refused(format!("cannot enter the network of {service}: {error}"))
        })?;
    } else if target.unit.is_none() && target.uid.is_none() {
        note(&format!(
            "warning: {service} declares no unit or user, so only calls to its upstream ports have its identity"
        ));
    }
    let mut command = Command::new(program);
    // The service's user could read the token from the command's environment.
    command.args(arguments).env_remove("MESH_TOKEN");
    if let Some(uid) = target.uid {
        command.uid(uid).gid(target.gid.unwrap_or(NOGROUP));
    }
    let root = target.cgroup_root;
    let cgroup = target.unit.map(|unit| TemporaryCgroup::enter(root, &unit)).transpose()?;
    match supervise(command, cgroup.as_ref()).await {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(CliError::Exited(exit_code(status))),
        Err(error) => {
            note(&format!("error: cannot run {}: {error}", program.display()));
            // The exit codes of a shell.
            Err(CliError::Exited(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 }))
        }
    }
}

/// Opens a container's network namespace. Its path comes from root's helper, and not from the agent.
async fn container_network(key: &str) -> io::Result<File> {
    let (all, _) = mesh_agent::containers::list().await?;
    let path = all.iter().find_map(|listed| listed.network(key));
    File::open(path.ok_or_else(|| io::Error::other("its container has ended"))?)
}

/// Starts `command` and waits for it. This process outlives it, so that it can remove the cgroup.
async fn supervise(
    mut command: Command, cgroup: Option<&TemporaryCgroup>,
) -> io::Result<ExitStatus> {
    // The terminal sends these two to the command as well, which decides what they mean.
    let _ignored = (signal(SignalKind::interrupt())?, signal(SignalKind::quit())?);
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut child = command.spawn()?;
    if let Some(cgroup) = cgroup {
        cgroup.leave();
    }
    loop {
        // All branches are cancel safe.
        let forwarded = tokio::select! {
            status = child.wait() => return status,
            _ = terminate.recv() => Signal::TERM,
            _ = hangup.recv() => Signal::HUP,
        };
        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)) {
            // The command may have just exited.
            let _ = kill_process(pid, forwarded);
        }
    }
}

/// Returns the exit code as a shell reports it: 128 plus the signal if the command was killed.
fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}
