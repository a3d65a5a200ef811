//! The result of a long-running test: its parameters, environment, measurements and verdict.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use mesh_net::clock;
use serde_json::{Value, json};

use crate::process::{binary, output};

/// The outcome of a long-running test.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The test's parameters.
    pub parameters: Value,
    /// The measurements.
    pub figures: Value,
    /// The reasons why the test failed. Empty if it passed.
    pub failures: Vec<String>,
}

/// The start time of a test.
#[derive(Clone, Debug)]
pub struct Began {
    at: Instant,
    date: String,
}

impl Began {
    /// Records the current time.
    pub fn now() -> Self {
        Self { at: Instant::now(), date: clock::now().to_string() }
    }
}

/// Prints the verdict, and writes the result to `out`.
///
/// # Errors
/// If the file cannot be written.
pub fn write(out: &Path, name: &str, began: &Began, outcome: &Outcome) -> io::Result<()> {
    let good = outcome.failures.is_empty();
    let result = json!({
        "name": name,
        "date": began.date,
        "took_s": began.at.elapsed().as_secs(),
        "kernel": kernel(),
        "cpu": processor(),
        "cores": std::thread::available_parallelism().map_or(0, usize::from),
        "profile": binary("meshd").parent().and_then(Path::file_name).and_then(OsStr::to_str),
        "commit": commit(),
        "parameters": outcome.parameters,
        "figures": outcome.figures,
        "verdict": { "good": good, "reasons": outcome.failures },
    });
    if let Some(folder) = out.parent() {
        std::fs::create_dir_all(folder)?;
    }
    std::fs::write(out, format!("{result:#}\n"))?;
    println!("{name}: {}, see {}", if good { "good" } else { "BAD" }, out.display());
    for reason in &outcome.failures {
        println!("  {reason}");
    }
    Ok(())
}

/// Returns the kernel version without the vendor suffix.
fn kernel() -> String {
    let uname = rustix::system::uname();
    let release = uname.release().to_string_lossy();
    release.split('-').next().unwrap_or_default().to_owned()
}

/// Returns the processor's model, if the kernel names one.
fn processor() -> Option<String> {
    let info = std::fs::read_to_string("/proc/cpuinfo").ok()?;
    let line = info.lines().find(|line| line.starts_with("model name"))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}

/// Returns the current commit, marked if the tree is dirty, or `None` outside a git repository.
fn commit() -> Option<String> {
    let mut command = Command::new("git");
    command.args(["describe", "--always", "--dirty", "--abbrev=12"]);
    let ran = output(command, Duration::from_secs(20));
    (ran.code == Some(0)).then(|| ran.stdout.trim().to_owned())
}
