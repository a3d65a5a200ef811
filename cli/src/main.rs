//! The `mesh` binary: parses the arguments, runs the command and sets the exit code.

use std::process::ExitCode;

use mesh_cli::Invocation;
use mesh_cli::error::CliError;
use mesh_cli::output::note;

fn main() -> ExitCode {
    let invocation = match Invocation::parse(std::env::args_os()) {
        Ok(invocation) => invocation,
        Err(code) => return ExitCode::from(code),
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(cause) => {
            note(&format!("error: cannot start: {cause}"));
            return ExitCode::FAILURE;
        }
    };
    match runtime.block_on(invocation.run()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(CliError::Exited(code)) => ExitCode::from(code),
        Err(error) => {
            if let Some(text) = error.text() {
                note(&text);
            }
            ExitCode::from(error.exit() as u8)
        }
    }
}
