//! Parses and runs a command line as the `mesh` binary does.

use std::ffi::OsString;

use clap::ArgMatches;

use crate::args::additions::{ADDITIONS, Addition, RunCommand, command_tree};
use crate::args::{self, Command, GlobalArgs, spellings};
use crate::context::Context;
use crate::dispatch;
use crate::error::CliError;

/// A parsed command line. Unlike [`Cli`](args::Cli), it can hold every command and flag.
#[derive(Debug)]
pub struct Invocation {
    global: GlobalArgs,
    action: Action,
    /// The arguments of the command, if it has an [`Addition`].
    added_args: Option<ArgMatches>,
}

#[derive(Debug)]
enum Action {
    Released(Box<Command>),
    Added(RunCommand),
}

impl Invocation {
    /// Parses a command line.
    ///
    /// # Errors
    /// The exit code: 2 after printing a usage error, or 0 after printing the help or the version.
    pub fn parse(words: impl IntoIterator<Item = OsString>) -> Result<Self, u8> {
        Self::parse_with(ADDITIONS, words).map_err(args::print_error)
    }

    /// Runs the command.
    ///
    /// # Errors
    /// Returns a `CliError`, which carries the exit code, if the command failed or its result is
    /// negative.
    pub async fn run(self) -> Result<(), CliError> {
        let context = Context::new(self.global)?.with_added_args(self.added_args);
        match self.action {
            Action::Released(command) => dispatch::run(&context, *command).await,
            Action::Added(run) => dispatch::learn_servers(&context, run(&context).await).await,
        }
    }

    /// Parses `words` for the released commands and `additions`.
    pub(crate) fn parse_with(
        additions: &[Addition], words: impl IntoIterator<Item = OsString>,
    ) -> Result<Self, clap::Error> {
        let tree = command_tree(additions);
        let words = to_released_spelling(&tree, words.into_iter().collect())?;
        let matches = tree.try_get_matches_from(words)?;
        let addition = additions.iter().find(|addition| addition.matches(&matches).is_some());
        let action = match addition.and_then(|addition| addition.run) {
            Some(run) => Action::Added(run),
            None => Action::Released(Box::new(args::read_command(&matches)?)),
        };
        let added_args = addition.and_then(|addition| addition.matches(&matches)).cloned();
        Ok(Self { global: args::read_global(&matches)?, action, added_args })
    }
}

/// Returns `words`, which may have any spelling, as the `released` tree spells them.
///
/// They are checked against the visible tree, so that help and errors show only visible spellings.
fn to_released_spelling(
    released: &clap::Command, words: Vec<OsString>,
) -> Result<Vec<OsString>, clap::Error> {
    let visible_words = spellings::to_visible(released, words);
    let visible_tree = args::help::format(spellings::visible_tree(released));
    let usage_error = visible_tree.try_get_matches_from(&visible_words).err();
    let released_words = spellings::to_released(released, visible_words);
    let Some(mut error) = usage_error else { return Ok(released_words) };
    spellings::correct_tip(released, &released_words, &mut error);
    Err(args::help::reword_number_error(error))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

    use clap::{Args, Parser};

    use super::*;
    use crate::args::{Cli, NodeCommand};

    /// Exit with a code
    #[derive(Args, Debug, PartialEq)]
    struct ExitArgs {
        /// Exit code
        #[arg(long)]
        code: Option<u8>,
    }

    async fn exit(context: &Context) -> Result<(), CliError> {
        let code = context.added_args::<ExitArgs>()?.and_then(|args| args.code);
        code.map_or(Ok(()), |code| Err(CliError::Exited(code)))
    }

    const ADDED: &[Addition] = &[
        Addition { path: &["node", "drain"], args: ExitArgs::augment_args, run: None },
        Addition {
            path: &["exit"],
            args: ExitArgs::augment_args,
            run: Some(|c| Box::pin(exit(c))),
        },
        Addition {
            path: &["server", "exit"],
            args: ExitArgs::augment_args,
            run: Some(|context| Box::pin(exit(context))),
        },
    ];

    fn parse(line: &str) -> Result<Invocation, clap::Error> {
        let words = line.split(' ').chain(["--settings", "/dev/null"]);
        Invocation::parse_with(ADDED, words.map(OsString::from))
    }

    #[test]
    fn released_command_gains_a_flag_and_keeps_its_variant() {
        command_tree(ADDED).debug_assert();
        let cases = [
            ("mesh node drain web-7 --code 7", Some(ExitArgs { code: Some(7) })),
            ("mesh node drain web-7", Some(ExitArgs { code: None })),
        ];
        for (line, want) in cases {
            let Invocation { global, action, added_args } = parse(line).unwrap();
            let Action::Released(command) = action else { panic!("{line}") };
            assert!(matches!(*command, Command::Node(NodeCommand::Drain(_))), "{command:?}");
            let context = Context::new(global).unwrap().with_added_args(added_args);
            assert_eq!(context.added_args().unwrap(), want, "{line}");
        }
        assert!(parse("mesh node list --code 7").is_err());
        // `Cli` cannot hold the flag, so its parser must not accept it.
        assert!(Cli::try_parse_from("mesh node drain web-7 --code 7".split(' ')).is_err());
    }

    #[test]
    fn help_shows_the_added_flag_under_the_released_summary() {
        let help = parse("mesh node drain -h").unwrap_err().to_string();
        let released =
            Cli::try_parse_from(["mesh", "node", "drain", "-h"]).unwrap_err().to_string();
        assert!(help.contains("--code"), "{help}");
        assert_eq!(help.lines().next(), released.lines().next());
    }

    #[tokio::test]
    async fn added_commands_run() {
        for line in ["mesh exit --code 7", "mesh servers exit --code 7"] {
            let result = parse(line).unwrap().run().await;
            assert!(matches!(result, Err(CliError::Exited(7))), "{line}: {result:?}");
        }
    }
}
