//! Asks programs of this host, such as systemctl: for a bounded time, and no more than a bounded text.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;
use tokio::time::timeout;

/// How long a program of this host may take.
const ANSWER: Duration = Duration::from_secs(10);
/// Bytes of what it says that are read.
const SAID_BYTES_MAX: u64 = 1 << 20;

/// What a program said.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Said {
    /// Whether it ended with 0.
    pub(crate) good: bool,
    /// Its standard output.
    pub(crate) out: String,
    /// Its standard error.
    pub(crate) err: String,
}

/// Runs `program` to its end, in the C locale. Cancel safe: it is killed then.
///
/// # Errors
/// If it cannot be started (`NotFound`: it is not installed), or takes over [`ANSWER`].
pub(crate) async fn run(program: &str, words: &[&str]) -> io::Result<Said> {
    let mut child = Command::new(program)
        .args(words)
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let (out, err) = (child.stdout.take(), child.stderr.take());
    let ended = async {
        let (out, err) = tokio::try_join!(text(out), text(err))?;
        Ok(Said { good: child.wait().await?.success(), out, err })
    };
    timeout(ANSWER, ended).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

async fn text(from: Option<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut bytes = Vec::new();
    if let Some(from) = from {
        from.take(SAID_BYTES_MAX).read_to_end(&mut bytes).await?;
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[tokio::test]
    async fn both_outputs_and_the_end_are_told() {
        let said = run("sh", &["-c", "echo a; echo b >&2; exit 3"]).await.unwrap();
        assert_eq!(said, Said { good: false, out: "a\n".into(), err: "b\n".into() });
        let long = run("sh", &["-c", "head -c 9000000 /dev/zero"]).await.unwrap();
        assert_eq!(long.out.len() as u64, SAID_BYTES_MAX);
        let missing = run("no-such-program-here", &[]).await.unwrap_err();
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
    }
}
