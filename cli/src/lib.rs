//! `mesh`, the command-line client. [`Invocation`] parses and runs a command line; only `main`
//! exits.
//!
//! [`args`] defines the command tree, and [`context`] finds the servers and credentials. Each
//! command lives in `commands/<name>` with its flags, logic and output.

mod agent_socket;
pub mod args;
mod commands;
mod compat;
pub mod context;
mod dispatch;
pub mod error;
mod interception;
mod invocation;
pub mod output;
mod util;

use args::Cli;
use context::Context;
use error::CliError;
pub use invocation::Invocation;

/// Runs the parsed command line.
///
/// # Errors
/// Returns a `CliError`, which carries the exit code, if the command failed or its result is
/// negative.
pub async fn run(cli: Cli) -> Result<(), CliError> {
    let context = Context::new(cli.global)?;
    dispatch::run(&context, cli.command).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;
    use crate::error::Exit;

    async fn run_args(words: &[&str]) -> Result<(), CliError> {
        let words = ["mesh"].iter().chain(words).map(std::ffi::OsString::from);
        run(args::parse(words).unwrap()).await
    }

    #[tokio::test]
    async fn invalid_files_are_rejected_before_contacting_a_server() {
        let dir = tempfile::tempdir().unwrap();
        let (bad, good) = (dir.path().join("bad.toml"), dir.path().join("good.toml"));
        std::fs::write(&bad, "[service.orders]\nprotocl = \"http\"\n").unwrap();
        std::fs::write(&good, "[service.orders]\nprotocol = \"http\"\n").unwrap();
        let settings = dir.path().join("cli.toml");
        std::fs::write(&settings, "").unwrap();
        let at = |path: &std::path::Path| path.to_str().unwrap().to_owned();
        let (bad, good, settings) = (at(&bad), at(&good), at(&settings));

        let error = run_args(&["apply", &bad, "--settings", &settings]).await.unwrap_err();
        assert_eq!(error.exit(), Exit::No);
        assert!(error.to_string().contains("bad.toml:2:1: unknown key"), "{error}");
        let error = run_args(&["apply", &good, "--settings", &settings]).await.unwrap_err();
        assert!(error.to_string().contains("no API token"), "{error}");

        let error = run_args(&["lint", &bad, "--settings", &settings]).await.unwrap_err();
        assert_eq!(
            (error.exit(), error.text()),
            (Exit::No, None),
            "lint has already printed the problem"
        );
        assert!(run_args(&["lint", &good, "--settings", &settings]).await.is_ok());
    }
}
