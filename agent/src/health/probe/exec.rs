//! The `exec` check: a command in a process group of its own, killed whole at its deadline.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use mesh_net::telemetry::Chain;
use mesh_proxy::attest::uid_of;
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::accounts::primary_group;

const OUTPUT_BYTES_MAX: usize = 4096;
const EXEC_REAP: Duration = Duration::from_secs(1);

/// How long the rest of what a command said is read once it has ended.
const EXEC_REST: Duration = Duration::from_millis(250);

/// Runs `words` (command and arguments) for at most `limit`, as `user` if there is one; exit code 0 is
/// good.
pub(super) async fn run(
    words: &[String], limit: Duration, user: Option<&str>,
) -> Result<String, String> {
    let Some((command, arguments)) = words.split_first() else {
        return Err("no command".to_owned());
    };
    let real = roots_alone(Path::new(command));
    // What was looked at is what runs, wherever a link leads by then.
    let mut prepared = Command::new(real.map_err(|why| format!("cannot run {command}: {why}"))?);
    prepared
        .arg0(command)
        .args(arguments)
        .env_clear()
        .env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .process_group(0)
        .kill_on_drop(true);
    if let Some(user) = user
        && let Some((uid, gid)) = timeout(limit, change_to(user))
            .await
            .map_err(|_| format!("nobody said within {limit:?} who {user} is"))??
    {
        // The agent's other groups go too.
        prepared.uid(uid).gid(gid);
    }
    let child = prepared.spawn().map_err(|why| format!("cannot run {command}: {why}"))?;
    let mut group = Group::of(child);
    let ended = timeout(limit, group.finish()).await;
    // What the command left running in its group must not outlive the try.
    group.kill();
    match ended {
        Ok(Ok(status)) => {
            // What left the group may hold the output open for as long as it likes.
            let _late = timeout(EXEC_REST, group.output.read()).await;
            judge(status, &group.output.start)
        }
        Ok(Err(why)) => Err(format!("cannot wait for {command}: {why}")),
        Err(_) => {
            // Reaps the process that was just killed; SIGKILL leaves nothing to wait for long.
            let _ = timeout(EXEC_REAP, group.child.wait()).await;
            Err(format!("{command} did not end within {limit:?}"))
        }
    }
}

/// The file that `command` means, if nobody but root can change it: neither it nor any directory on the
/// way to it.
fn roots_alone(command: &Path) -> Result<PathBuf, String> {
    let real = std::fs::canonicalize(command).map_err(|why| why.to_string())?;
    for part in real.ancestors() {
        let meta = std::fs::metadata(part).map_err(|why| why.to_string())?;
        if meta.uid() != 0 || meta.mode() & 0o022 != 0 {
            let part = part.display();
            return Err(format!("{part} is not owned and writable by root alone, expected that"));
        }
    }
    Ok(real)
}

/// The user and group to run as; `None` if the agent is that user.
async fn change_to(user: &str) -> Result<Option<(u32, u32)>, String> {
    let uid = uid_of(user).await.map_err(|why| Chain(&why).to_string())?;
    let own = geteuid();
    if own.as_raw() == uid {
        return Ok(None);
    }
    if !own.is_root() {
        return Err(format!(
            "it would run as the service's user {user}, which the agent may not become: have a timer of \
             the service's own say how it is (`ttl`, and `mesh service pass`)"
        ));
    }
    let gid = primary_group(uid);
    gid.map(|gid| Some((uid, gid))).ok_or_else(|| format!("{user} has no group in /etc/passwd"))
}

fn judge(status: ExitStatus, said: &[u8]) -> Result<String, String> {
    let said = String::from_utf8_lossy(said);
    let said = said.trim();
    if status.success() {
        return Ok(said.to_owned());
    }
    Err(format!("{status}: {said}").trim_end_matches([':', ' ']).to_owned())
}

/// A command and everything it started.
struct Group {
    child: Child,
    id: Option<Pid>,
    output: Output,
}

impl Group {
    fn of(mut child: Child) -> Self {
        let id = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        let output = Output { stdout: child.stdout.take(), start: Vec::new() };
        Self { child, id, output }
    }

    /// Waits for the command alone: what it started may go on, with the output in hand.
    async fn finish(&mut self) -> std::io::Result<ExitStatus> {
        // Cancel safe: both go on where they were.
        tokio::select! {
            status = self.child.wait() => status,
            () = self.output.read() => self.child.wait().await,
        }
    }

    /// Once only: its number may be another group's afterwards.
    fn kill(&mut self) {
        if let Some(id) = self.id.take() {
            // Fails if the group is already empty, which is what is wanted.
            let _ = kill_process_group(id, Signal::KILL);
        }
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.kill();
    }
}

/// What a command says.
struct Output {
    /// Until its end.
    stdout: Option<ChildStdout>,
    /// The first bytes; the rest is read and dropped, so that the command can go on.
    start: Vec<u8>,
}

impl Output {
    /// Reads to the end. Cancel safe.
    async fn read(&mut self) {
        let mut chunk = [0; 4096];
        while let Some(stdout) = &mut self.stdout {
            match stdout.read(&mut chunk).await {
                Ok(0) | Err(_) => self.stdout = None,
                Ok(n) => {
                    let room = OUTPUT_BYTES_MAX.saturating_sub(self.start.len()).min(n);
                    self.start.extend_from_slice(chunk.get(..room).unwrap_or_default());
                }
            }
        }
    }
}
