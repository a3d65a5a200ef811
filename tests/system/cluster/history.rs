//! Clients that each read and write through a single server during faults, and the history of their
//! results.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use mesh_sys::sync::Unpoisoned;
use mesh_tests::cluster::Mesh;
use mesh_tests::operator::Operator;
use mesh_tests::registers::Registers;
use serde_json::Value;

/// The longest that a client may wait for a result: its own timeout plus the CLI's startup time.
pub(crate) const ANSWER_MAX: Duration = Duration::from_secs(12);
const LIMIT: &str = "4s";

/// The history of client operations. Each write adds a unique note, so a read is correct exactly if
/// it shows every note acknowledged before it began. The clients also operate on registers, whose
/// history must be linearizable.
#[derive(Default)]
pub(crate) struct History {
    next: AtomicUsize,
    acknowledged: Mutex<Vec<Acknowledged>>,
    wrong: Mutex<Vec<String>>,
    reads: AtomicUsize,
    refused: AtomicUsize,
    registers: Registers,
}

/// A write that was acknowledged.
struct Acknowledged {
    note: String,
    by: String,
    began: Instant,
    ended: Instant,
}

/// Returns a client that uses only `server`.
pub(crate) fn client(mesh: &Mesh, server: &str) -> Operator {
    let at = mesh.server(server);
    Operator { host: at.host.clone(), servers: vec![at.api()], token: mesh.admin_token() }
}

impl History {
    /// Writes once through `by`. Returns whether the write was acknowledged.
    pub(crate) fn write(&self, by: &Operator) -> bool {
        let note = format!("note-{}", self.next.fetch_add(1, Ordering::SeqCst));
        let asked = Instant::now();
        let args = ["token", "create", "--role", "viewer", "--note", &note, "--timeout", LIMIT];
        let ran = by.cli(&args);
        self.check_latency("a write", by, asked);
        match ran.code {
            Some(0) => {
                let (by, ended) = (by.host.name.clone(), Instant::now());
                self.acknowledged.lock().unpoisoned().push(Acknowledged {
                    note,
                    by,
                    began: asked,
                    ended,
                });
                true
            }
            // Exit code 3 means that no server accepted it, and 1 that the outcome is unknown.
            Some(1 | 3) => {
                self.refused.fetch_add(1, Ordering::SeqCst);
                false
            }
            _ => {
                self.record_violation(format!("a write: {ran:?}"));
                false
            }
        }
    }

    /// Makes one linearizable read through `by`. Returns whether it succeeded.
    pub(crate) fn read(&self, by: &Operator) -> bool {
        let told: Vec<String> =
            self.acknowledged.lock().unpoisoned().iter().map(|write| write.note.clone()).collect();
        let asked = Instant::now();
        let ran = by.cli(&["tokens", "--consistent", "-o", "json", "--timeout", LIMIT]);
        self.check_latency("a read", by, asked);
        if ran.code != Some(0) {
            self.refused.fetch_add(1, Ordering::SeqCst);
            return false;
        }
        self.reads.fetch_add(1, Ordering::SeqCst);
        let shown = notes(&serde_json::from_str(&ran.stdout).unwrap_or_default());
        let missing: Vec<&String> = told.iter().filter(|note| !shown.contains(*note)).collect();
        if !missing.is_empty() {
            self.record_violation(format!("a read of {} lacks {missing:?}", by.host.name));
        }
        true
    }

    /// Writes and reads through `by` until `stop`.
    pub(crate) fn run_until_stopped(&self, by: &Operator, stop: &AtomicBool) {
        while !stop.load(Ordering::SeqCst) {
            self.write(by);
            self.read(by);
            self.registers.turn(by, LIMIT);
        }
    }

    /// Returns the time from `since` to the first acknowledged write through any of `these` that
    /// began after it.
    pub(crate) fn resumed(&self, these: &[&str], since: Instant) -> Option<Duration> {
        let all = self.acknowledged.lock().unpoisoned();
        let after =
            all.iter().filter(|write| write.began > since && these.contains(&write.by.as_str()));
        after.map(|write| write.ended - since).min()
    }

    /// Asserts that every server shows every acknowledged write, and that no client saw an
    /// incorrect result.
    pub(crate) fn assert_consistent(&self, mesh: &Mesh, what: &str) {
        for server in mesh.server_names() {
            assert!(self.read(&client(mesh, &server)), "{what}: a read from {server} failed");
        }
        let wrong = self.wrong.lock().unpoisoned().clone();
        assert!(wrong.is_empty(), "{what}: {wrong:#?}");
        let ordered = self.registers.judge();
        let ordered = ordered.unwrap_or_else(|wrong| panic!("{what}: not linearizable: {wrong}"));
        let (kept, reads) =
            (self.acknowledged.lock().unpoisoned().len(), self.reads.load(Ordering::SeqCst));
        let refused = self.refused.load(Ordering::SeqCst);
        assert!(kept > 0 && reads > 0, "{what}: {kept} writes, {reads} reads");
        println!(
            "measured: {what}, {kept} writes kept, {reads} reads correct, {refused} rejected, {ordered} register operations linearizable"
        );
    }

    fn check_latency(&self, what: &str, by: &Operator, asked: Instant) {
        let took = asked.elapsed();
        if took > ANSWER_MAX {
            self.record_violation(format!("{what} of {} hung for {took:?}", by.host.name));
        }
    }

    fn record_violation(&self, what: String) {
        self.wrong.lock().unpoisoned().push(what);
    }
}

/// Returns the notes of the tokens in a response.
fn notes(answer: &Value) -> BTreeSet<String> {
    let all = answer.as_array().into_iter().flatten();
    all.filter_map(|token| token["note"].as_str().map(str::to_owned)).collect()
}
