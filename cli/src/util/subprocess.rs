//! Runs programs such as systemctl and nft, in the C locale and with a timeout.
//!
//! Every function is cancel safe: dropping its future kills the program.

use std::ffi::OsString;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;
use tokio::time::timeout;

use crate::error::CliError;

/// How long a program may run.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How many bytes [`query`] reads from each output stream.
const QUERY_BYTES_MAX: u64 = 1 << 20;

/// The result of a program that has exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CommandOutput {
    /// Whether the exit code was 0.
    pub(crate) success: bool,
    /// Standard output.
    pub(crate) stdout: String,
    /// Standard error.
    pub(crate) stderr: String,
}

/// Runs a program from the user's `PATH`, for callers that can do without it.
///
/// # Errors
/// If it cannot be started (`NotFound` if it is not installed), or exceeds [`TIMEOUT`].
pub(crate) async fn query(program: &str, args: &[&str]) -> io::Result<CommandOutput> {
    capture(Command::new(program).args(args), None, QUERY_BYTES_MAX).await
}

/// Runs a required program with `input` on its standard input. The output is not truncated,
/// because callers compare whole nftables listings.
///
/// # Errors
/// [`CliError::Refused`] if it is not installed, or exceeds [`TIMEOUT`].
pub(crate) async fn run(
    program: &str, args: &[&str], input: Option<&str>,
) -> Result<CommandOutput, CliError> {
    run_as(None, program, args, input).await
}

/// Like [`run`], but as the user `uid`. Switching users requires root.
///
/// # Errors
/// As [`run`], and if that user may not execute the program.
pub(crate) async fn run_as(
    uid: Option<u32>, program: &str, args: &[&str], input: Option<&str>,
) -> Result<CommandOutput, CliError> {
    let failed = |error: io::Error| {
        let hint = match error.kind() {
            io::ErrorKind::NotFound => {
                format!("\n  hint: install the package that provides {program}")
            }
            _ => String::new(),
        };
        CliError::Refused(format!("cannot run {program}: {error}{hint}"))
    };
    let mut command = Command::new(program);
    if let Some(uid) = uid {
        command.uid(uid);
    }
    capture(command.args(args).env("PATH", path()), input, u64::MAX).await.map_err(failed)
}

async fn capture(
    command: &mut Command, input: Option<&str>, bytes_max: u64,
) -> io::Result<CommandOutput> {
    let mut child = command
        .env("LC_ALL", "C")
        .stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() })
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let write_input = async {
        if let (Some(mut stdin), Some(input)) = (stdin, input) {
            match stdin.write_all(input.as_bytes()).await {
                // A program that stops reading early reports the reason itself.
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    };
    let finished = async {
        let ((), stdout, stderr) = tokio::try_join!(
            write_input,
            read_text(stdout, bytes_max),
            read_text(stderr, bytes_max)
        )?;
        Ok(CommandOutput { success: child.wait().await?.success(), stdout, stderr })
    };
    timeout(TIMEOUT, finished).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

async fn read_text(from: Option<impl AsyncRead + Unpin>, bytes_max: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    if let Some(from) = from {
        from.take(bytes_max).read_to_end(&mut bytes).await?;
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns where `program` is installed.
pub(crate) fn find(program: &str) -> Option<std::path::PathBuf> {
    std::env::split_paths(&path()).map(|dir| dir.join(program)).find(|file| file.is_file())
}

/// Returns the search path, extended because administrative tools are not on every user's `PATH`.
fn path() -> OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    path.push(":/usr/sbin:/sbin:/usr/bin:/bin");
    path
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[tokio::test]
    async fn stdin_stdout_and_stderr_are_connected() {
        let ran = run("sh", &["-c", "cat; echo b >&2; exit 3"], Some("a")).await.unwrap();
        assert_eq!(ran, CommandOutput { success: false, stdout: "a".into(), stderr: "b\n".into() });
        // More input than a pipe can buffer, for a program that reads none of it.
        let ran = run("true", &[], Some(&"x".repeat(1 << 20))).await.unwrap();
        assert!(ran.success);
        let missing = run("no-such-program-here", &[], None).await.unwrap_err();
        assert!(missing.to_string().contains("hint: install"), "{missing}");
    }

    #[tokio::test]
    async fn outputs_and_exit_status_are_captured() {
        let said = query("sh", &["-c", "echo a; echo b >&2; exit 3"]).await.unwrap();
        assert_eq!(
            said,
            CommandOutput { success: false, stdout: "a\n".into(), stderr: "b\n".into() }
        );
        let long = query("sh", &["-c", "head -c 9000000 /dev/zero"]).await.unwrap();
        assert_eq!(long.stdout.len() as u64, QUERY_BYTES_MAX);
        let missing = query("no-such-program-here", &[]).await.unwrap_err();
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
    }
}
