//! The confirmation prompt for destructive commands.

use std::io::{BufRead, IsTerminal, Write};

use crate::error::CliError;

/// Prompts for confirmation. If the user declines, fails with the message `no`.
pub(crate) fn confirm(text: &str, no: &str) -> Result<(), CliError> {
    let mut input = std::io::stdin().lock();
    if !input.is_terminal() {
        let hint = "pass --yes to continue without a prompt";
        return Err(CliError::Usage(format!("{text}\n  hint: {hint}")));
    }
    let mut err = std::io::stderr().lock();
    let asked = write!(err, "{text}\nType yes to continue: ").and_then(|()| err.flush());
    let mut answer = String::new();
    let read = asked.and_then(|()| input.read_line(&mut answer));
    match read {
        Ok(_) if answer.trim() == "yes" => Ok(()),
        Ok(_) | Err(_) => Err(CliError::Refused(no.to_owned())),
    }
}
