//! A linearizability workload: registers stored in the mesh's policy, and clients that read, write
//! and compare-and-swap them during faults.

use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};

use mesh_net::testing::linearizability::{History, Operation, OperationResult, Value, Violation};
use serde_json::Value as Json;
use tempfile::TempDir;

use crate::cluster::path;
use crate::operator::Operator;
use crate::process::CommandOutput;

/// The number of registers. It is small so that clients contend.
const COUNT: u64 = 2;

/// The registers, each a rule in its own file, and the history of operations on them.
///
/// A compare-and-swap uses the policy version that was read with the value, so any write in between
/// makes it fail.
#[derive(Debug)]
pub struct Registers {
    record: History,
    next: AtomicU64,
    dir: TempDir,
}

impl Default for Registers {
    fn default() -> Self {
        let dir = TempDir::new().expect("a directory");
        Self { record: History::default(), next: AtomicU64::new(1), dir }
    }
}

impl Registers {
    /// Reads a register as `by`, and then writes or swaps it. `limit` is the timeout of each
    /// command, such as `4s`.
    ///
    /// # Panics
    /// See `Operator::cli`.
    pub fn turn(&self, by: &Operator, limit: &str) {
        let value = self.next.fetch_add(1, Ordering::SeqCst);
        let key = usize::try_from(value % COUNT).expect("small");
        match self.read(by, key, limit) {
            Some((from, version)) if !value.is_multiple_of(3) => {
                let expected = version.to_string();
                let args = ["--if-version", &expected, "--timeout", limit];
                self.write(by, key, Operation::Swap { from, to: value }, &args);
            }
            Some(_) | None => self.write(by, key, Operation::Write(value), &["--timeout", limit]),
        }
    }

    /// Returns the register's value and the policy version, if the read returned both.
    fn read(&self, by: &Operator, key: usize, limit: &str) -> Option<(Value, u64)> {
        let id = format!("allow.register-{key}/value");
        let asked = self.record.ask(key, Operation::Read);
        let ran = by.cli(&["get", &id, "--consistent", "-o", "json", "--timeout", limit]);
        let answer: Json = serde_json::from_str(&ran.stdout).unwrap_or_default();
        let holds = answer["text"].as_str().and_then(parse_value);
        let told = match (ran.code, holds) {
            (Some(0), Some(value)) => OperationResult::Holds(Some(value)),
            (Some(1), _) if ran.stderr.contains("(not_found)") => OperationResult::Holds(None),
            _ => OperationResult::Nothing,
        };
        self.record.answer(asked, told);
        Some((Some(holds?), answer["version"].as_u64()?))
    }

    fn write(&self, by: &Operator, key: usize, ask: Operation, more: &[&str]) {
        let (Operation::Write(value) | Operation::Swap { to: value, .. }) = ask else { return };
        let dir = self.dir.path().join(value.to_string());
        let file = dir.join(format!("register-{key}.toml"));
        fs::create_dir(&dir).expect("a directory");
        let text = format!("[[allow.register-{key}]]\nname = \"value\"\nfrom = [\"w{value}\"]\n");
        fs::write(&file, text).expect("a policy file");
        let asked = self.record.ask(key, ask);
        let ran = by.cli(&[&["apply", path(&file)], more].concat());
        self.record.answer(asked, write_outcome(&ran));
    }

    /// Checks that the history is linearizable, and returns the number of completed operations.
    ///
    /// # Errors
    /// The violation found.
    pub fn judge(&self) -> Result<usize, Violation> {
        self.record.judge().map(|()| self.record.answered())
    }
}

/// Returns the outcome of a write, judged from the command's result.
fn write_outcome(ran: &CommandOutput) -> OperationResult {
    match ran.code {
        Some(0) => OperationResult::Done,
        Some(1) if ran.stderr.contains("(conflict)") => OperationResult::Refused,
        _ => OperationResult::Nothing,
    }
}

/// Extracts the value from the text of a register's rule.
fn parse_value(text: &str) -> Option<u64> {
    let (_, rest) = text.split_once("\"w")?;
    rest.split_once('"')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_parsed_from_rule() {
        let text = "[[allow.register-0]]\nname = \"value\"\nfrom = [\"w17\"]\n";
        assert_eq!(parse_value(text), Some(17));
        assert_eq!(parse_value("[[allow.register-0]]\nfrom = [\"web\"]\n"), None);
    }

    #[test]
    fn only_conflict_means_write_had_no_effect() {
        let ran = |code, stderr: &str| {
            let (stdout, stderr) = (String::new(), stderr.to_owned());
            write_outcome(&CommandOutput { code: Some(code), stdout, stderr })
        };
        assert_eq!(ran(0, ""), OperationResult::Done);
        assert_eq!(
            ran(1, "error: policy is at version 4, expected 3 (conflict)"),
            OperationResult::Refused
        );
        assert_eq!(ran(1, "error: the server failed (internal)"), OperationResult::Nothing);
        assert_eq!(ran(3, "error: no answer"), OperationResult::Nothing);
    }
}
