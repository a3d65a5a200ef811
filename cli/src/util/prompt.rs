//! The confirmation prompt for destructive commands.

use std::io::{BufRead, IsTerminal, Write};

use crate::error::CliError;

/// Prompts for confirmation. If the user declines, fails with the message `declined_message`.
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
