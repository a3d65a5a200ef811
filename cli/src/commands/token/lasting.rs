//! `--lasting`, with which an admin who has signed in hands a token to automation.

use clap::builder::FalseyValueParser;
use clap::{Args, Command};
use mesh_core::time::UnixMillis;

use crate::context::Context;
use crate::error::CliError;
use crate::output::note;

/// How much earlier than requested a token may expire without a note, in milliseconds. The clocks
/// of this host and the server may differ.
const CLOCK_SLACK_MS: u64 = 60_000;

/// The flag that detaches a new token from the caller's session.
#[derive(Args)]
pub(crate) struct LastingArgs {
    /// Let the token outlast your single sign-on session and its revocation; this is audited
    #[arg(long, value_parser = FalseyValueParser::new())]
    pub(crate) lasting: bool,
}

impl LastingArgs {
    /// Adds the flag to `command`, with the environment variable `variable`.
    pub(crate) fn add(command: Command, variable: &'static str) -> Command {
        Self::augment_args(command).mut_arg("lasting", |arg| arg.env(variable))
    }

    /// Returns the flag of a released command.
    pub(crate) fn of(context: &Context) -> Result<Self, CliError> {
        Ok(context.added_args()?.unwrap_or(Self { lasting: false }))
    }

    /// Returns the query of the request that creates the token.
    pub(crate) fn query(&self) -> Option<(&'static str, String)> {
        self.lasting.then(|| ("lasting", "true".to_owned()))
    }
}

/// Says so if a token expires well before the `requested` time.
pub(crate) fn note_if_shortened(requested: UnixMillis, expires_at: UnixMillis) {
    if requested.since(expires_at) > CLOCK_SLACK_MS {
        note("the token ends with your session, before its --ttl; --lasting lets it outlast that");
    }
}
