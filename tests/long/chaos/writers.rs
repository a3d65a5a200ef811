//! Clients that write during faults and record which writes were acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::plan::BACKS;
use crate::cluster::path;
use crate::long::world::World;
use crate::net::Host;
use crate::operator::Operator;
use crate::process::{CommandOutput, output};
use crate::registers::Registers;

/// One client's record of its writes.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    /// The expected state of each object that it wrote, by id.
    pub(super) known: BTreeMap<String, ExpectedState>,
    /// The number of acknowledged writes.
    pub(super) acknowledged: u64,
    /// The number of writes with an unknown outcome.
    pub(super) unknown: u64,
    /// The number of completed consistent reads, each of which had to show the client's own writes.
    pub(super) reads: u64,
    /// The versions returned by its writes, in order.
    pub(super) versions: Vec<u64>,
    /// The highest latency of an acknowledged write.
    pub(super) slowest: Duration,
    /// The violations found.
    pub(super) wrong: Vec<String>,
}

/// The state that a client expects an object to be in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpectedState {
    /// Its creation was acknowledged.
    There,
    /// Its deletion was acknowledged.
    Gone,
    /// The last write was not acknowledged.
    Unknown,
}

/// The clients.
#[derive(Debug)]
pub(super) struct Writers {
    stop: Arc<AtomicBool>,
    policy: Vec<JoinHandle<Ledger>>,
    services: Vec<JoinHandle<Ledger>>,
    registers: Arc<Registers>,
    swappers: Vec<JoinHandle<()>>,
}

impl Writers {
    /// Starts three policy writers, each preferring a different server; one client per application
    /// host that registers instances; and three register clients. Each waits for `pause` between writes.
    pub(super) fn start(world: &World, pause: Duration) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let policy = (0..3).map(|number| {
            let mut operator = world.mesh.operator();
            operator.servers.rotate_left(number);
            let dir = world.mesh.folder(&format!("writer-{number}"));
            Client { work: Work::Policy { number, operator, dir }, ledger: Ledger::default() }
        });
        let services = BACKS.iter().map(|name| {
            let (host, dir) =
                (world.mesh.net.host(name).clone(), world.mesh.agent(name).dir.clone());
            Client { work: Work::Services { host, dir }, ledger: Ledger::default() }
        });
        let registers = Arc::<Registers>::default();
        let swappers = (0..3).map(|number| {
            let mut operator = world.mesh.operator();
            operator.servers.rotate_left(number);
            let (registers, stop) = (Arc::clone(&registers), Arc::clone(&stop));
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    registers.turn(&operator, "3s");
                    sleep(pause);
                }
            })
        });
        let swappers = swappers.collect();
        let policy = policy.map(|client| client.start(&stop, pause)).collect();
        let services = services.map(|client| client.start(&stop, pause)).collect();
        Self { stop, policy, services, registers, swappers }
    }

    /// Stops the clients. Returns the ledgers of the policy writers, those of the instance writers,
    /// and the registers.
    ///
    /// # Panics
    /// If a client panicked.
    pub(super) fn stop(self) -> (Vec<Ledger>, Vec<Ledger>, Arc<Registers>) {
        self.stop.store(true, Ordering::Relaxed);
        let join = |threads: Vec<JoinHandle<Ledger>>| {
            threads.into_iter().map(|thread| thread.join().expect("a writer")).collect()
        };
        self.swappers.into_iter().for_each(|thread| thread.join().expect("a client of registers"));
        (join(self.policy), join(self.services), self.registers)
    }
}

/// One client.
#[derive(Debug)]
struct Client {
    work: Work,
    ledger: Ledger,
}

#[derive(Debug)]
enum Work {
    Policy { number: usize, operator: Operator, dir: PathBuf },
    Services { host: Host, dir: PathBuf },
}

impl Client {
    fn start(mut self, stop: &Arc<AtomicBool>, pause: Duration) -> JoinHandle<Ledger> {
        let stop = Arc::clone(stop);
        std::thread::spawn(move || {
            for turn in 0_u64.. {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                self.turn(turn);
                sleep(pause);
            }
            self.ledger
        })
    }

    /// Performs one operation: creates an object, deletes the oldest one, or reads.
    fn turn(&mut self, turn: u64) {
        let live = self.ledger.known.iter().filter(|(_, known)| **known == ExpectedState::There);
        let (count, oldest) = (live.clone().count(), live.map(|(id, _)| id.clone()).next());
        match oldest {
            Some(oldest) if turn % 5 == 3 || count > LIVE_OBJECTS_MAX => self.delete(&oldest),
            _ if turn % 5 == 4 => self.read(),
            _ => self.create(turn),
        }
    }

    fn create(&mut self, turn: u64) {
        let began = Instant::now();
        let (id, ran) = match &self.work {
            Work::Policy { number, operator, dir } => {
                // The names sort by age.
                let name = format!("w{number}-{turn:06}");
                let file = dir.join(format!("{name}.toml"));
                let text = format!("[[allow.orders]]\nname = \"{name}\"\nfrom = [\"web\"]\n");
                fs::write(&file, text).expect("policy file");
                let ran = operator.cli(&["apply", path(&file), "-o", "json", "--timeout", "3s"]);
                (format!("allow.orders/{name}"), ran)
            }
            Work::Services { host, dir } => {
                let id = format!("spare-{}-{turn:06}", host.name);
                let args = ["service", "add", "spare", "--name", &id, "--port", "8081"];
                let ran = run_local_cli(host, dir, &args);
                (id, ran)
            }
        };
        self.ledger.record_write(id, &ran, ExpectedState::There, began.elapsed());
    }

    fn delete(&mut self, id: &str) {
        let began = Instant::now();
        let ran = match &self.work {
            Work::Policy { operator, .. } => {
                operator.cli(&["delete", id, "-o", "json", "--timeout", "3s"])
            }
            Work::Services { host, dir } => run_local_cli(host, dir, &["service", "remove", id]),
        };
        self.ledger.record_write(id.to_owned(), &ran, ExpectedState::Gone, began.elapsed());
    }

    /// Checks that a consistent read shows every write acknowledged before it began.
    fn read(&mut self) {
        let Work::Policy { operator, number, .. } = &self.work else { return };
        let mut other = operator.clone();
        other.servers.rotate_left(1);
        let list = other.json(&["get", "--consistent", "--timeout", "3s"]);
        if let Some(found) = policy_ids(&list) {
            self.ledger.reads += 1;
            let (version, told) = (&list["version"], self.ledger.versions.last());
            let server = &other.servers[0];
            let at = |reason| {
                format!(
                    "writer {number} read version {version} from {server}, last acknowledged {told:?}: {reason}"
                )
            };
            let wrong: Vec<_> = self.ledger.differs(&found).into_iter().map(at).collect();
            self.ledger.wrong.extend(wrong);
        }
    }
}

/// Returns the object ids in the output of `mesh get -o json`.
pub(super) fn policy_ids(list: &Value) -> Option<BTreeSet<String>> {
    let all = list["objects"].as_array()?;
    all.iter().map(|one| Some(one["id"].as_str()?.to_owned())).collect()
}

fn run_local_cli(host: &Host, dir: &Path, args: &[&str]) -> CommandOutput {
    let mut command = host.mesh("mesh");
    command.args(args).arg("--socket").arg(dir.join("agent.sock")).args(["--timeout", "3s"]);
    output(command, Duration::from_secs(60))
}

impl Ledger {
    fn record_write(
        &mut self, id: String, ran: &CommandOutput, told: ExpectedState, took: Duration,
    ) {
        if ran.code != Some(0) {
            self.unknown += 1;
            self.known.insert(id, ExpectedState::Unknown);
            return;
        }
        self.acknowledged += 1;
        self.slowest = self.slowest.max(took);
        let answer: Value = serde_json::from_str(&ran.stdout).unwrap_or_default();
        if let Some(version) = answer["version"].as_u64() {
            let last = self.versions.last().copied().unwrap_or_default();
            if version <= last {
                self.wrong.push(format!("{id} got version {version}, after {last}"));
            }
            self.versions.push(version);
        }
        self.known.insert(id, told);
    }

    /// Returns the differences between `found` and this client's acknowledged writes.
    pub(super) fn differs(&self, found: &BTreeSet<String>) -> Vec<String> {
        let wrong = self.known.iter().filter_map(|(id, known)| match (known, found.contains(id)) {
            (ExpectedState::There, false) => Some(format!("{id} was acknowledged and is lost")),
            (ExpectedState::Gone, true) => Some(format!("{id} was deleted and has reappeared")),
            (ExpectedState::There, true)
            | (ExpectedState::Gone, false)
            | (ExpectedState::Unknown, _) => None,
        });
        wrong.collect()
    }
}

/// The maximum number of live objects per client.
const LIVE_OBJECTS_MAX: usize = 40;
pub(super) const WRITE_INTERVAL: Duration = Duration::from_millis(300);

#[cfg(test)]
mod tests {
    use super::*;

    fn ran(code: i32, version: u64) -> CommandOutput {
        let stdout = format!("{{\"version\": {version}}}");
        CommandOutput { code: Some(code), stdout, stderr: String::new() }
    }

    #[test]
    fn ledger_detects_lost_and_resurrected_writes() {
        let mut ledger = Ledger::default();
        let took = Duration::from_millis(1);
        ledger.record_write("a".to_owned(), &ran(0, 1), ExpectedState::There, took);
        ledger.record_write("b".to_owned(), &ran(0, 2), ExpectedState::There, took);
        ledger.record_write("b".to_owned(), &ran(0, 3), ExpectedState::Gone, took);
        ledger.record_write("c".to_owned(), &ran(3, 4), ExpectedState::There, took);
        let differs = |found: &[&str]| {
            ledger.differs(&found.iter().map(|id| (*id).to_owned()).collect()).len()
        };
        assert_eq!(differs(&["a"]), 0);
        assert_eq!(
            differs(&["a", "c", "of somebody else"]),
            0,
            "the write of c was not acknowledged"
        );
        assert_eq!(differs(&[]), 1, "a is lost");
        assert_eq!(differs(&["a", "b"]), 1, "b came back");
        assert_eq!((ledger.acknowledged, ledger.unknown), (3, 1));
        assert!(ledger.wrong.is_empty());
        ledger.record_write("d".to_owned(), &ran(0, 3), ExpectedState::There, took);
        assert_eq!(ledger.wrong.len(), 1, "a version came twice");
    }
}
