//! Runs the programs that change this host: for a bounded time each.

use std::ffi::OsString;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

use crate::error::CliError;

/// For one program to do its part.
const TOOL: Duration = Duration::from_secs(10);

/// What a program did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ran {
    /// Whether it ended with 0.
    pub(crate) good: bool,
    /// Its standard output.
    pub(crate) out: String,
    /// Its standard error.
    pub(crate) err: String,
}

/// Runs `program` to its end, with `input` on its standard input. Cancel safe: it is killed then.
///
/// # Errors
/// [`CliError::Refused`] if it is not installed, or takes over [`TOOL`].
pub(crate) async fn run(
    program: &str, words: &[&str], input: Option<&str>,
) -> Result<Ran, CliError> {
    run_as(None, program, words, input).await
}

/// The same as the user with the number `uid`, for root.
///
/// # Errors
/// As [`run`], and if this user may not run it.
pub(crate) async fn run_as(
    uid: Option<u32>, program: &str, words: &[&str], input: Option<&str>,
) -> Result<Ran, CliError> {
    let failed = |why: io::Error| {
        let hint = match why.kind() {
            io::ErrorKind::NotFound => format!("\n  hint: install the package that has {program}"),
            _ => String::new(),
        };
        CliError::Refused(format!("cannot run {program}: {why}{hint}"))
    };
    let mut command = Command::new(program);
    if let Some(uid) = uid {
        command.uid(uid);
    }
    let mut child = command
        .args(words)
        .env("LC_ALL", "C")
        .env("PATH", path())
        .stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() })
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(failed)?;
    let stdin = child.stdin.take();
    let telling = async {
        if let (Some(mut stdin), Some(input)) = (stdin, input) {
            match stdin.write_all(input.as_bytes()).await {
                // who does not want all of it says why
                Err(why) if why.kind() != io::ErrorKind::BrokenPipe => return Err(why),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    };
    let ended = async { tokio::try_join!(telling, child.wait_with_output()) };
    let ended = timeout(TOOL, ended).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let ((), output) = ended.map_err(failed)?;
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    Ok(Ran { good: output.status.success(), out: text(output.stdout), err: text(output.stderr) })
}

/// Where programs are looked for: root's tools are not on everybody's path.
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
    async fn input_and_both_outputs_are_carried() {
        let ran = run("sh", &["-c", "cat; echo b >&2; exit 3"], Some("a")).await.unwrap();
        assert_eq!(ran, Ran { good: false, out: "a".into(), err: "b\n".into() });
        // more than a pipe holds, to a program that reads none of it
        let ran = run("true", &[], Some(&"x".repeat(1 << 20))).await.unwrap();
        assert!(ran.good);
        let missing = run("no-such-program-here", &[], None).await.unwrap_err();
        assert!(missing.to_string().contains("hint: install"), "{missing}");
    }
}
