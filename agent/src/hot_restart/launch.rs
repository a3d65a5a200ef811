//! Starts a new agent process from the binary that is currently on disk.

use std::env;
use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;

use mesh_net::notify;

use super::Launch;

/// The role that an agent process was started in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Run as the agent.
    Agent,
    /// Start the successor, then exit.
    Launcher,
    /// Take over from the process at the other end of standard input.
    Successor,
}

/// Returns this process's role.
pub fn role() -> Role {
    match env::var(ROLE).as_deref() {
        Ok(LAUNCHER) => Role::Launcher,
        Ok(SUCCESSOR) => Role::Successor,
        Ok(_) | Err(_) => Role::Agent,
    }
}

/// Returns a function that starts a successor with this process's command line. Returns `None` if
/// there is no service manager to notify.
///
/// Call this at startup. An upgrade may later replace the binary at that path, and the replacement
/// is the one to start.
pub fn launch() -> Option<Launch> {
    let mut args = env::args_os();
    let argv0 = args.next().map(PathBuf::from).filter(|program| program.is_absolute());
    let program = argv0.or_else(|| env::current_exe().ok()).filter(|_| notify::is_enabled())?;
    let args: Vec<OsString> = args.collect();
    Some(Arc::new(move |socket: OwnedFd| {
        let mut command = tokio::process::Command::new(&program);
        command.args(&args).env(ROLE, LAUNCHER).stdin(socket).kill_on_drop(true);
        // These variables apply only to the current process.
        for name in ["LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES", "WATCHDOG_PID"] {
            command.env_remove(name);
        }
        Box::pin(async move {
            let status = command.status().await?;
            let failed = || std::io::Error::other(format!("the launcher failed with {status}"));
            if status.success() { Ok(()) } else { Err(failed()) }
        })
    }))
}

/// Returns whether this process's command line may now start another binary.
pub(crate) fn is_binary_replaced() -> bool {
    let file = |path: PathBuf| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    let argv0 = env::args_os().next().map(PathBuf::from).filter(|program| program.is_absolute());
    argv0.and_then(file).is_none_or(|on_disk| Some(on_disk) != file("/proc/self/exe".into()))
}

/// Starts the successor and lets systemd adopt it. The launcher exits right away, because systemd
/// only monitors its own children.
pub fn spawn_successor() -> ExitCode {
    let mut args = env::args_os();
    // The program path as `launch` passed it.
    let mut command = Command::new(args.next().unwrap_or_default());
    match command.args(args).env(ROLE, SUCCESSOR).stdin(Stdio::inherit()).spawn() {
        Ok(_child) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("mesh-agent: cannot start the new process: {error}");
            ExitCode::FAILURE
        }
    }
}

/// The environment variable that sets a process's `Role`.
const ROLE: &str = "MESH_AGENT_ROLE";
const LAUNCHER: &str = "launcher";
const SUCCESSOR: &str = "successor";
