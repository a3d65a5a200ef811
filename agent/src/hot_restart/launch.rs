//! How another process of the agent is started, from the binary that is on disk now.

use std::env;
use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;

use mesh_net::notify;

use super::Launch;

/// What a process of the agent was started for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// To be the agent.
    Agent,
    /// To start one that takes over, and end.
    Launcher,
    /// To take over from the process at the other end of its standard input.
    Successor,
}

/// What this process was started for.
pub fn role() -> Role {
    match env::var(ROLE).as_deref() {
        Ok(LAUNCHER) => Role::Launcher,
        Ok(SUCCESSOR) => Role::Successor,
        Ok(_) | Err(_) => Role::Agent,
    }
}

/// How a successor of this process is started: by the same words. `None` without a service manager,
/// which could not be told of it.
///
/// Call it at the start: later another file may stand where this process's binary did, and that is
/// the one to start.
pub fn launch() -> Option<Launch> {
    let mut words = env::args_os();
    let named = words.next().map(PathBuf::from).filter(|program| program.is_absolute());
    let program = named.or_else(|| env::current_exe().ok()).filter(|_| notify::is_heard())?;
    let words: Vec<OsString> = words.collect();
    Some(Arc::new(move |wire: OwnedFd| {
        let mut command = tokio::process::Command::new(&program);
        command.args(&words).env(ROLE, LAUNCHER).stdin(wire).kill_on_drop(true);
        // they are meant for this process
        for name in ["LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES", "WATCHDOG_PID"] {
            command.env_remove(name);
        }
        Box::pin(async move {
            let ended = command.status().await?;
            let failed = || std::io::Error::other(format!("it ended with {ended}"));
            if ended.success() { Ok(()) } else { Err(failed()) }
        })
    }))
}

/// Starts the successor and leaves it to the service manager: who started it is about to end, and
/// systemd watches its own children only.
pub fn pass_on() -> ExitCode {
    let mut words = env::args_os();
    // as `launch` named it
    let mut command = Command::new(words.next().unwrap_or_default());
    match command.args(words).env(ROLE, SUCCESSOR).stdin(Stdio::inherit()).spawn() {
        Ok(_left_alone) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("mesh-agent: cannot start the new process: {why}");
            ExitCode::FAILURE
        }
    }
}

/// Tells a process of the agent its [`Role`].
const ROLE: &str = "MESH_AGENT_ROLE";
const LAUNCHER: &str = "launcher";
const SUCCESSOR: &str = "successor";
