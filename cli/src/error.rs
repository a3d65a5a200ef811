//! The CLI's error type, with hints and exit codes.

use std::path::{Path, PathBuf};

use mesh_core::policy::text::Diagnostic;
use mesh_net::client::{ClientError, ErrorKind};
use mesh_net::telemetry::Chain;
use mesh_proxy::attest::SocketsError;

/// The nonzero exit codes. 0 means success or a positive result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// 1: the result is negative, or the request was rejected.
    No = 1,
    /// 2: invalid usage.
    Usage = 2,
    /// 3: no server or agent responded.
    Unavailable = 3,
}

/// The reason a command failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CliError {
    /// The command line or the settings are invalid.
    #[error("{0}")]
    Usage(String),
    /// The request was rejected or cannot be carried out.
    #[error("{0}")]
    Refused(String),
    /// No server or agent responded.
    #[error("{0}")]
    Unavailable(String),
    /// The user's files contain errors, each with its location.
    #[error("{}", format_diagnostics(.0))]
    Files(Vec<Diagnostic>),
    /// A file operation failed.
    #[error("cannot {action} {}: {why}", path.display())]
    File {
        /// The operation, such as `read`.
        action: &'static str,
        /// The file's path.
        path: PathBuf,
        /// The cause.
        why: String,
    },
    /// Writing to standard output failed.
    #[error("cannot write to standard output: {0}")]
    Output(#[source] std::io::Error),
    /// The result is negative and has already been printed, so only the exit code remains.
    #[error("no")]
    No,
    /// The result has been printed, and has this exit code, such as that of `mesh service exec`.
    #[error("the command exited with code {0}")]
    Exited(u8),
}

impl From<SocketsError> for CliError {
    fn from(error: SocketsError) -> Self {
        Self::Refused(format!("cannot determine the owners of sockets: {}", Chain(&error)))
    }
}

impl CliError {
    /// Creates an error for a failed `action` on `path`.
    pub fn file(action: &'static str, path: &Path, reason: impl std::fmt::Display) -> Self {
        Self::File { action, path: path.to_owned(), why: reason.to_string() }
    }

    /// Returns the exit code.
    pub fn exit(&self) -> Exit {
        match self {
            Self::Usage(_) => Exit::Usage,
            Self::Unavailable(_) => Exit::Unavailable,
            Self::Refused(_) | Self::Files(_) | Self::File { .. } => Exit::No,
            Self::Output(_) | Self::No | Self::Exited(_) => Exit::No,
        }
    }

    /// Returns the text for standard error, or `None` if there is nothing to print.
    pub fn text(&self) -> Option<String> {
        match self {
            Self::No | Self::Exited(_) => None,
            // A closed pipe, as with `| head`, is not worth reporting.
            Self::Output(reason) if reason.kind() == std::io::ErrorKind::BrokenPipe => None,
            Self::Files(diagnostics) => Some(format!("{}\n{}", self, summary(diagnostics))),
            Self::Usage(_)
            | Self::Refused(_)
            | Self::Unavailable(_)
            | Self::File { .. }
            | Self::Output(_) => Some(format!("error: {self}")),
        }
    }
}

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> Self {
        let text = Chain(&error).to_string();
        match (&error, error.kind()) {
            (ClientError::Unreachable { .. }, _) => {
                let hint = "check that meshd is running there, or choose other servers with --addr or MESH_ADDR";
                Self::Unavailable(format!("{text}\n  hint: {hint}"))
            }
            (ClientError::Address { .. } | ClientError::Addresses { .. }, _) => {
                let hint = "--addr or MESH_ADDR takes a comma-separated list of HOST:PORT";
                Self::Usage(format!("{text}\n  hint: {hint}"))
            }
            (ClientError::Api { status: 401, .. }, _) => {
                Self::Refused(format!("{text}\n  hint: {TOKEN_HINT}"))
            }
            (ClientError::Api { status: 403, .. }, _) if error.has_code("join_denied") => {
                Self::Refused(text)
            }
            (ClientError::Api { status: 403, .. }, _) => {
                let hint = "an admin can create a token for this: mesh token create --role ROLE [--service SERVICE]";
                Self::Refused(format!("{text}\n  hint: {hint}"))
            }
            _ if error.has_code("no_leader") => {
                let hint = "nothing was changed, and traffic is not affected; `mesh status` shows which servers are down";
                Self::Unavailable(format!("{text}\n  hint: {hint}"))
            }
            (_, ErrorKind::Unavailable) => Self::Unavailable(text),
            (_, ErrorKind::Unknown) => {
                let hint = "check whether the change was applied before retrying";
                Self::Unavailable(format!("{text}\n  hint: {hint}"))
            }
            (
                _,
                ErrorKind::Invalid
                | ErrorKind::Forbidden
                | ErrorKind::NotFound
                | ErrorKind::Conflict,
            ) => Self::Refused(text),
        }
    }
}

/// The hint that explains how to get an API token.
pub(crate) const TOKEN_HINT: &str = "pass a token with --token-file, MESH_TOKEN_FILE or MESH_TOKEN; `mesh server init` wrote the initial one on the first server (/etc/mesh/admin.token), and `mesh token create` creates more";

fn format_diagnostics(diagnostics: &[Diagnostic]) -> String {
    let texts: Vec<String> = diagnostics.iter().map(ToString::to_string).collect();
    texts.join("\n")
}

fn summary(diagnostics: &[Diagnostic]) -> String {
    let mut files: Vec<&str> = diagnostics.iter().map(|one| one.file.as_str()).collect();
    files.sort_unstable();
    files.dedup();
    let errors = count(diagnostics.len(), "error");
    format!("error: {errors} in {}; nothing was changed", count(files.len(), "file"))
}

/// Formats a count with a noun, such as `1 file` or `2 files`.
pub(crate) fn count(number: usize, noun: &str) -> String {
    if number == 1 { format!("1 {noun}") } else { format!("{number} {noun}s") }
}

#[cfg(test)]
mod tests {
    use mesh_core::api::ApiError;

    use super::*;

    fn api(status: u16) -> CliError {
        let message = "the token is unknown".to_owned();
        let error = ApiError { code: "denied".to_owned(), message, field: None, request_id: None };
        ClientError::Api { status, error }.into()
    }

    #[test]
    fn unreachable_error_lists_servers_and_a_hint() {
        let tried = vec!["ctl-1:7300: connection refused".to_owned()];
        let error = CliError::from(ClientError::Unreachable { tried });
        assert_eq!(error.exit(), Exit::Unavailable);
        let want = "error: cannot reach any server: ctl-1:7300: connection refused
  hint: check that meshd is running there, or choose other servers with --addr or MESH_ADDR";
        assert_eq!(error.text().as_deref(), Some(want));
    }

    #[test]
    fn exit_codes_follow_the_http_status() {
        let cases = [(400, 1), (401, 1), (403, 1), (404, 1), (409, 1), (500, 3), (503, 3)];
        for (status, want) in cases {
            assert_eq!(api(status).exit() as u8, want, "{status}");
        }
        let wrong = CliError::from(ClientError::Address { found: "x".to_owned() });
        assert_eq!(wrong.exit(), Exit::Usage);
    }

    #[test]
    fn rejected_token_error_has_a_hint() {
        let text = api(401).text().unwrap_or_default();
        assert!(
            text.starts_with("error: the token is unknown (denied)\n  hint: pass a token with")
        );
        assert!(text.contains("/etc/mesh/admin.token"), "{text}");
    }

    #[test]
    fn reported_errors_and_broken_pipes_print_nothing() {
        assert_eq!(CliError::No.text(), None);
        let gone = std::io::Error::from(std::io::ErrorKind::BrokenPipe);
        assert_eq!(CliError::Output(gone).text(), None);
    }
}
