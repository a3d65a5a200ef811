//! Resolves configured user names to uids.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;
use tokio::time::timeout;

const USERS_NAME_LEN_MAX: usize = 255;
const PASSWD_LEN_MAX: u64 = 16 << 20;
const GETENT_LEN_MAX: u64 = 64 << 10;

/// An error while resolving a user name.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UserError {
    /// The name is not a valid user name.
    #[error("{0:?} is not a valid user name, expected letters, digits and '_', '-', '.'")]
    Name(String),
    /// Neither `/etc/passwd` nor `getent` knows the user, possibly because a directory server is
    /// unreachable.
    #[error("user {0:?} does not exist on this host")]
    Missing(String),
    /// The passwd file could not be read.
    #[error("cannot read {path}", path = path.display())]
    Passwd {
        /// The file's path.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// `getent` could not be run.
    #[error("cannot run getent for user {name:?}")]
    Getent {
        /// The user name.
        name: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The name service failed, which is different from an unknown name.
    #[error("getent failed for user {name:?}: {status}")]
    Failed {
        /// The user name.
        name: String,
        /// The exit status of `getent`.
        status: ExitStatus,
    },
}

/// Returns the uid of the user `name`. A numeric name is used as the uid.
///
/// Checks `/etc/passwd` first, then runs `getent` for at most `GETENT_TIMEOUT`. A `DynamicUser=` of
/// systemd has a uid only while its unit runs, and a different one next time, so such a service
/// should be matched by unit.
///
/// Cancel safe: a running `getent` is killed.
///
/// # Errors
/// Returns `UserError` if the user does not exist or the lookup fails.
pub async fn uid_of(name: &str) -> Result<u32, UserError> {
    uid_in(Path::new("/etc/passwd"), name).await
}

async fn uid_in(passwd: &Path, name: &str) -> Result<u32, UserError> {
    if !name.is_empty() && name.bytes().all(|b| b.is_ascii_digit()) {
        let uid = name.parse().ok().filter(|&uid| uid != NO_UID);
        return uid.ok_or_else(|| UserError::Name(name.to_owned()));
    }
    check(name)?;
    let unreadable = |source| UserError::Passwd { path: passwd.to_owned(), source };
    let file = File::open(passwd).await.map_err(unreadable)?;
    let table = read_at_most(file, PASSWD_LEN_MAX).await.map_err(unreadable)?;
    match find(&table, name) {
        Some(uid) => Ok(uid),
        None => query_getent(name).await,
    }
}

fn check(name: &str) -> Result<(), UserError> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    // No leading hyphen: the name is an argument of a command.
    let good = (1..=USERS_NAME_LEN_MAX).contains(&name.len())
        && !name.starts_with('-')
        && name.trim_end_matches('$').chars().all(allowed);
    if good { Ok(()) } else { Err(UserError::Name(name.to_owned())) }
}

async fn query_getent(name: &str) -> Result<u32, UserError> {
    let failed = |source| UserError::Getent { name: name.to_owned(), source };
    let mut child = Command::new("getent")
        .args(["passwd", name])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .map_err(failed)?;
    let stdout = child.stdout.take();
    let run = async {
        let table = match stdout {
            Some(stdout) => read_at_most(stdout, GETENT_LEN_MAX).await?,
            None => String::new(),
        };
        Ok((table, child.wait().await?))
    };
    let timed_out = |_| io::Error::from(io::ErrorKind::TimedOut);
    let result = timeout(GETENT_TIMEOUT, run).await.map_err(timed_out).and_then(|result| result);
    let (table, status) = result.map_err(failed)?;
    match status.code() {
        // Require an exact name match, because name services may case-fold or alias names.
        Some(0) => find(&table, name).ok_or_else(|| UserError::Missing(name.to_owned())),
        Some(GETENT_NOT_FOUND) => Err(UserError::Missing(name.to_owned())),
        _ => Err(UserError::Failed { name: name.to_owned(), status }),
    }
}

async fn read_at_most(reader: impl AsyncRead + Unpin, max_bytes: u64) -> io::Result<String> {
    let mut table = Vec::new();
    reader.take(max_bytes).read_to_end(&mut table).await?;
    // A comment field in another encoding must not hide every user.
    Ok(String::from_utf8_lossy(&table).into_owned())
}

/// The uid of `name` in the lines of `table` (passwd(5)).
fn find(table: &str, name: &str) -> Option<u32> {
    table.lines().find_map(|line| {
        let mut fields = line.split(':');
        let found = fields.next() == Some(name);
        let uid = fields.nth(1).filter(|_| found)?;
        uid.parse().ok().filter(|&uid| uid != NO_UID)
    })
}

/// `(uid_t)-1`, which is not a valid user.
const NO_UID: u32 = u32::MAX;
/// The exit code of getent(1) for a missing key. An unreachable directory server gives the same
/// code.
const GETENT_NOT_FOUND: i32 = 2;

/// The timeout for `getent`, which may query a directory server.
pub const GETENT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn passwd_lookup_requires_exact_name() {
        let table = "root:x:0:0:root:/root:/bin/sh\n\
                     webby:x:1001:1001::/:/bin/false\n\
                     web:x:1002:1002:a\u{fffd}b:/:/bin/false\n\
                     +nis\n\
                     # web2:x:7:7::/:\n\
                     bad:x:many:1::/:\n\
                     none:x:4294967295:1::/:\n\
                     web:x:9:9::/:\n";
        let cases = [
            ("root", Some(0)),
            ("web", Some(1002)),
            ("webby", Some(1001)),
            ("we", None),
            ("web2", None),
            ("x", None),
            ("bad", None),
            ("none", None),
            ("", None),
        ];
        for (name, want) in cases {
            assert_eq!(find(table, name), want, "{name:?}");
        }
    }

    #[tokio::test]
    async fn names_are_resolved_and_numbers_used_directly() {
        assert_eq!(uid_of("root").await.unwrap(), 0);
        assert_eq!(uid_of("1000").await.unwrap(), 1000);
        for name in ["", "-h", "a:b", "a b", "4294967295", "99999999999", "--", &"a".repeat(256)] {
            assert!(matches!(uid_of(name).await, Err(UserError::Name(_))), "{name:?}");
        }
    }

    #[tokio::test]
    async fn getent_is_the_fallback() {
        let empty = tempfile::NamedTempFile::new().unwrap();
        let answers =
            (uid_in(empty.path(), "root").await, uid_in(empty.path(), "no-such-user-here").await);
        if let (Err(UserError::Getent { source, .. }), _) = &answers {
            println!("skipped: no getent here: {source}");
            return;
        }
        assert_eq!(answers.0.unwrap(), 0);
        assert!(matches!(answers.1, Err(UserError::Missing(_))));
    }
}
