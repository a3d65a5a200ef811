//! Confirmation prompts for destructive commands.

use std::io::{BufRead, IsTerminal, Write};

use crate::error::CliError;
use crate::output::{note, sanitize};

/// Prompts for confirmation. If the user declines, fails with the message `declined_message`.
/// Without a terminal it fails too, so a script must pass `--yes`.
pub(crate) fn confirm(text: &str, declined_message: &str) -> Result<(), CliError> {
    let mut input = std::io::stdin().lock();
    if !input.is_terminal() {
        let hint = "pass --yes to continue without a prompt";
        return Err(CliError::Usage(format!("{text}\n  hint: {hint}")));
    }
    let (text, mut err) = (crate::output::printable(text), std::io::stderr().lock());
    let prompted = write!(err, "{text}\nType yes to continue: ").and_then(|()| err.flush());
    let mut answer = String::new();
    let read = prompted.and_then(|()| input.read_line(&mut answer));
    match read {
        Ok(_) if answer.trim() == "yes" => Ok(()),
        Ok(_) | Err(_) => Err(CliError::Refused(declined_message.to_owned())),
    }
}

/// Prints a warning for each thing that a command is about to break. If there is any, prompts for
/// confirmation on a terminal, unless `yes` is set. Unlike `confirm`, it never stops a script.
pub(crate) fn confirm_impact(warnings: &[String], yes: bool) -> Result<(), CliError> {
    for warning in warnings {
        note(&format!("warning: {}", sanitize(warning)));
    }
    if warnings.is_empty() || yes || !is_interactive() {
        return Ok(());
    }
    confirm("Continue anyway? (--yes skips this prompt)", "cancelled; nothing was changed")
}

/// Returns whether a person can see a prompt and answer it.
pub(crate) fn is_interactive() -> bool {
    !cfg!(test) && std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}
