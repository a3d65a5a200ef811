//! `mesh agent net outlast`: keeps the agent running at shutdown until its callers have stopped.
//!
//! Any process of a host may be redirected to the agent, so no unit knows that it must stop first.
//! Without the agent, its last calls would wait until systemd kills it. Adoption must observe those
//! calls too.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use mesh_core::adoption::OPT_IN_FILE;
use mesh_core::intercept::REDIRECT_FILE;
use tokio::time::{Instant, sleep};

use crate::agent_socket::{AgentRequest, SocketArgs, query_agent};
use crate::context::Context;
use crate::error::CliError;
use crate::output::note;
use crate::util::subprocess;

/// Longer than systemd's default stop timeout for two units in a row.
const WAIT_MAX: Duration = Duration::from_secs(200);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often in a row no unit must be busy. The next one starts just after the last has ended.
const QUIET_POLLS: u32 = 3;

/// Wait at shutdown until the other units have stopped; mesh-agent.service runs this
#[derive(Args)]
#[command(after_help = "Examples:\n  mesh agent net outlast")]
pub(crate) struct OutlastArgs {
    #[command(flatten)]
    socket: SocketArgs,
    /// Only announce the shutdown, for a unit that the agent must outlast
    #[arg(long, env = "MESH_AGENT_NET_OUTLAST_NO_WAIT")]
    no_wait: bool,
}

/// Returns at once unless this host is shutting down, and has containers or redirects or observes
/// calls.
pub(crate) async fn outlast(context: &Context) -> Result<(), CliError> {
    let Some(OutlastArgs { socket, no_wait }) = context.added_args()? else { return Ok(()) };
    let deadline = Instant::now() + WAIT_MAX;
    let has_opted_in = Path::new("/etc/mesh").join(OPT_IN_FILE).exists();
    let is_adopted = has_opted_in || Path::new(REDIRECT_FILE).exists();
    // Podman's containers are units and scopes of their own, with no engine to stop after.
    if !is_adopted && !Path::new("/run/mesh-containers").exists()
        || systemctl(&["is-system-running"], deadline).await != "stopping"
    {
        return Ok(());
    }
    // Other hosts must stop calling this one before its applications end.
    if is_adopted
        && let Err(error) = query_agent::<()>(&socket.socket, &AgentRequest::AnnounceShutdown).await
    {
        note(&format!("cannot announce the shutdown: {error}"));
    }
    let mut quiet = 0;
    while !no_wait && quiet < QUIET_POLLS && Instant::now() < deadline {
        let jobs = systemctl(&["list-jobs", "--no-legend", "--plain", "--full"], deadline).await;
        quiet = if is_other_unit_busy(&jobs) { 0 } else { quiet + 1 };
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the output of systemctl. On a host that is busy stopping everything, it may time out,
/// and is then asked again until the `deadline`.
async fn systemctl(args: &[&str], deadline: Instant) -> String {
    loop {
        match subprocess::query("systemctl", args).await {
            Ok(output) => return output.stdout.trim().to_owned(),
            Err(error) if error.kind() == ErrorKind::TimedOut && Instant::now() < deadline => {}
            Err(error) => {
                note(&format!("cannot run systemctl: {error}"));
                return String::new();
            }
        }
    }
}

/// Returns whether `jobs` has a running job besides the agent's: a unit that stops, or a hook that
/// the shutdown starts. One that only waits may be waiting for the agent. Pure.
fn is_other_unit_busy(jobs: &str) -> bool {
    jobs.lines().any(|job| {
        let words: Vec<&str> = job.split_whitespace().collect();
        matches!(words[..], [_, unit, kind, "running"] if unit != "mesh-agent.service"
            && (kind == "stop" || unit.ends_with(".service")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_running_jobs_of_other_units_count() {
        let own = "7 mesh-agent.service stop running\n9 network.target stop waiting\n";
        assert!(!is_other_unit_busy(own));
        assert!(!is_other_unit_busy(&format!("{own}3 reboot.target start running\n")));
        assert!(is_other_unit_busy(&format!("{own}8 web.service     stop running\n")));
        assert!(is_other_unit_busy(&format!("{own}8 hook.service start running\n")));
    }
}
