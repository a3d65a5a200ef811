//! Runs the programs with which the firewall helper changes the kernel.

use std::io::{self, Write};
use std::process::{Command, Stdio};

/// Why a change was not made.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProgramError {
    #[error("cannot run {program}: {error}; install {package}")]
    Start { program: &'static str, package: &'static str, error: io::Error },
    #[error("{program} failed: {line}")]
    Failed { program: &'static str, line: String },
    #[error("cannot use a netfilter queue: {0}")]
    Queue(io::Error),
    #[error("cannot save the rules for the next boot: {0}")]
    Save(io::Error),
    #[error("root has not let adoption close port {0}")]
    NoConsent(u16),
    #[error("nft lists the observer's table in an unknown format")]
    Listing,
    #[error("the firewall helper does not understand the request")]
    Unknown,
}

/// Runs `program`, and returns its output, or the first line of its errors if it fails.
pub(super) fn run(
    program: &'static str, arguments: &str, input: &str,
) -> Result<String, ProgramError> {
    let run = || {
        let mut child = Command::new(program)
            .args(arguments.split_whitespace())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        // If it exits before it has read everything, its status tells why.
        let _written = child.stdin.take().map(|mut pipe| pipe.write_all(input.as_bytes()));
        child.wait_with_output()
    };
    let package = match program {
        "nft" => "nftables",
        "ip" => "iproute2",
        _ => "iptables",
    };
    let output = run().map_err(|error| ProgramError::Start { program, package, error })?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(ProgramError::Failed {
        program,
        line: errors.lines().next().unwrap_or_default().to_owned(),
    })
}
