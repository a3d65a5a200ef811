//! Keeps a command from replacing a file that is not its own kind of output.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::Path;

use clap::builder::FalseyValueParser;
use clap::{Args, Command};

use crate::context::Context;
use crate::error::CliError;

/// How much of a file is read to recognize it.
const HEAD_BYTES: u64 = 256;

/// A kind of file that a command writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OutputKind<'a> {
    /// What it is called, with its article.
    pub(crate) name: &'a str,
    /// The text with which every such file begins.
    pub(crate) start: &'a str,
    /// Whether the command renames a new file into place, which would destroy a device or a pipe.
    pub(crate) is_renamed: bool,
}

impl OutputKind<'_> {
    pub(crate) const BACKUP: Self = Self { name: "a backup", start: "MESHSNAP", is_renamed: true };
    pub(crate) const TOKEN: Self = Self { name: "a token", start: "mesh1.", is_renamed: true };
    pub(crate) const LOGIN: Self =
        Self { name: "a login", start: "{\n  \"id\": ", is_renamed: true };

    /// Fails if `path` holds something else, unless the command has the flag of [`ForceArgs`].
    pub(crate) fn check(self, context: &Context, path: &Path) -> Result<(), CliError> {
        let force = context.added_args()?.is_some_and(|ForceArgs { force }| force);
        self.check_unless(force, path)
    }

    /// Like `check`, for a command with a `--force` of its own.
    pub(crate) fn check_unless(self, force: bool, path: &Path) -> Result<(), CliError> {
        let found = match self.may_replace(path) {
            _ if force => return Ok(()),
            Ok(true) => return Ok(()),
            Ok(false) => format!("is not {}", self.name),
            Err(error) => format!("cannot be read: {error}"),
        };
        Err(CliError::Refused(format!(
            "{} exists, and {found}\n  hint: choose another name, or replace it with --force",
            path.display()
        )))
    }

    fn may_replace(self, path: &Path) -> std::io::Result<bool> {
        match std::fs::metadata(path) {
            Ok(file) if file.is_file() => {}
            // Writing to a directory fails with an error of its own.
            Ok(other) => return Ok(other.is_dir() || !self.is_renamed),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Err(error),
            Err(_) => return Ok(true),
        }
        let mut head = Vec::new();
        File::open(path)?.take(HEAD_BYTES).read_to_end(&mut head)?;
        let head = head.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&head).trim_ascii_start();
        Ok(head.is_empty() || head.starts_with(self.start.as_bytes()))
    }
}

/// Fails if `path` holds the token with which this command runs, unless it has `--force`.
pub(crate) fn check_not_in_use(context: &Context, path: &Path) -> Result<(), CliError> {
    let own = context.token_in_use().ok().and_then(|(_, file)| file?.canonicalize().ok());
    if own.is_none()
        || own != path.canonicalize().ok()
        || context.added_args()?.is_some_and(|ForceArgs { force }| force)
    {
        return Ok(());
    }
    Err(CliError::Refused(format!(
        "{} holds the token that this command uses\n  hint: choose another name, or replace it with --force",
        path.display()
    )))
}

/// The flag that lets a command replace any file.
#[derive(Args)]
pub(crate) struct ForceArgs {
    /// Replace the output file even if it holds something else
    #[arg(long, value_parser = FalseyValueParser::new())]
    force: bool,
}

impl ForceArgs {
    /// Adds the flag to `command`, with the environment variable `env`.
    pub(crate) fn add(command: Command, env: &'static str) -> Command {
        Self::augment_args(command).mut_arg("force", |flag| flag.env(env))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn only_missing_empty_and_own_files_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        std::os::unix::fs::symlink(&file, &link).unwrap();
        OutputKind::TOKEN.check_unless(false, &file).unwrap();
        let cases: [(&[u8], bool); 6] = [
            (b"", true),
            (b"\n", true),
            (b"mesh1.a.id.secret.ca\n", true),
            (b"\xef\xbb\xbf mesh1.a", true),
            (b"MESHSNAP", false),
            (b"\x00\xff key", false),
        ];
        for (content, is_replaced) in cases {
            std::fs::write(&file, content).unwrap();
            for path in [&file, &link] {
                let checked = OutputKind::TOKEN.check_unless(false, path);
                assert_eq!(checked.is_ok(), is_replaced, "{content:?}");
                OutputKind::TOKEN.check_unless(true, path).unwrap();
            }
        }
        let device = Path::new("/dev/null");
        assert!(OutputKind::BACKUP.check_unless(false, device).is_err());
        OutputKind { is_renamed: false, ..OutputKind::BACKUP }.check_unless(false, device).unwrap();
    }
}
