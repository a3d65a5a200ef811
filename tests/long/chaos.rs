//! Injects faults from a seeded plan during traffic and writes. Acknowledged writes must survive,
//! requests may fail only where a fault explains it, and the mesh must recover automatically once
//! the faults are repaired.

mod calm;
mod faults;
mod kv;
mod leader_failover;
mod plan;
mod sign_on;
mod writers;

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

use serde_json::{Value, json};

use self::kv::KvClients;
use self::plan::{BACKS, HOSTS, Plan, SMALL_DISK, Step};
use self::sign_on::SignOn;
use self::writers::{Ledger, Writers, policy_ids};
use super::Outcome;
use super::args::Args;
use super::outage_windows::Windows;
use super::traffic::Traffic;
use super::world::{self, World};
use crate::clock::Clock;
use crate::{Needs, within};

/// The requirements of `run`, in addition to `world::NEEDS`.
pub const NEEDS: &[Needs] = &[Needs::Program("mount"), Needs::Program("nft")];

/// The options of a chaos run.
#[derive(Clone, Debug)]
pub struct Options {
    /// How long new faults keep being started.
    pub length: Duration,
    /// The seed of the fault plan.
    pub seed: u64,
    /// The maximum duration of one fault.
    pub longest: Duration,
    /// Requests per second, HTTP and TCP in equal parts.
    pub rate: u32,
    /// Which faults occur.
    pub faults: Faults,
    /// How often `mesh status` is called before the first fault.
    pub status_calls: usize,
}

/// The forms of the test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Faults {
    /// No fault, and clients that write without a pause.
    None,
    /// The faults of a seeded plan.
    Plain,
    /// Also partitions between two servers, and lost disks.
    All,
    /// Only the leader is killed.
    Leader,
    /// The accidents of virtual machines: reverted snapshots, pauses and clocks that jump.
    Machines,
}

impl Faults {
    const BY_NAME: [(&str, Self); 5] = [
        ("none", Self::None),
        ("plain", Self::Plain),
        ("all", Self::All),
        ("leader", Self::Leader),
        ("machines", Self::Machines),
    ];

    /// Returns how long a client waits between its operations, if it waits `usual` during faults.
    fn pause(self, usual: Duration) -> Duration {
        if self == Self::None { Duration::ZERO } else { usual }
    }
}

/// Returns the chaos test selected by the command-line options.
///
/// # Errors
/// Fails on an invalid value.
pub fn from_args(args: &mut Args) -> Result<Box<dyn Fn() -> Outcome>, String> {
    let minutes: u64 = args.number("minutes", 20)?;
    let rate = args.number("rate", 100)?;
    if rate == 0 {
        return Err("--rate must be at least 1".to_owned());
    }
    let name = args.text("faults", "plain");
    let Some((_, faults)) = Faults::BY_NAME.into_iter().find(|(known, _)| *known == name) else {
        return Err(format!("--faults {name:?}: none, plain, all, leader or machines"));
    };
    let options = Options {
        length: Duration::from_secs(minutes * 60),
        seed: args.number("seed", 1)?,
        longest: Duration::from_secs(60),
        rate,
        faults,
        status_calls: args.number("calls", if faults == Faults::None { 1000 } else { 0 })?,
    };
    Ok(Box::new(move || run(&options)))
}

/// The state of a chaos run.
struct Chaos {
    world: World,
    traffic: Traffic,
    windows: Windows,
    steps: Vec<Value>,
    slowest: Duration,
    failures: Vec<String>,
}

/// Runs the chaos test.
///
/// # Panics
/// If the mesh cannot be set up.
pub fn run(options: &Options) -> Outcome {
    match options.faults {
        Faults::None => under_load(options, |_| {}),
        Faults::Leader => leader_failover::run(options),
        Faults::Plain | Faults::All | Faults::Machines => under_load(options, |chaos| {
            for step in Plan::new(options.seed, options.longest, options.faults) {
                if chaos.world.elapsed() >= options.length {
                    break;
                }
                chaos.run_step(step);
            }
        }),
    }
}

/// Runs `faults` against a mesh under traffic and writes, and evaluates the results.
fn under_load(options: &Options, faults: impl FnOnce(&mut Chaos)) -> Outcome {
    let mut net = world::net(&BACKS);
    net.set_env("MESHD_CHECKPOINT_EVERY", "100");
    let shared = (options.faults == Faults::Machines)
        .then(|| Clock::install(&mut net).expect("libfaketime"));
    let of_hosts =
        shared.iter().flat_map(|shared| HOSTS.map(|host| (host, shared.split(&mut net, host))));
    let clocks = of_hosts.collect();
    let mut world = World::start(net, &BACKS, Some(SMALL_DISK));
    world.clocks = clocks;
    let kv_clients = KvClients::start(&mut world, options.faults.pause(kv::PAUSE));
    let sign_on = SignOn::start(&world, options.faults.pause(Duration::from_secs(2)));
    let traffic = Traffic::start(&world.front(), options.rate, world.began());
    let writers = Writers::start(&world, options.faults.pause(writers::WRITE_INTERVAL));
    let mut chaos = Chaos {
        world,
        traffic,
        windows: Windows::default(),
        steps: Vec::new(),
        slowest: Duration::ZERO,
        failures: Vec::new(),
    };
    chaos.raises_no_alarm(options.status_calls);
    faults(&mut chaos);
    let (policy, services, registers) = writers.stop();
    match registers.judge() {
        Ok(answers) => chaos.world.say(&format!("{answers} register operations are linearizable")),
        Err(wrong) => chaos.failures.push(format!("not linearizable: {wrong}")),
    }
    match kv_clients.judge() {
        Ok(summary) => chaos.world.say(&summary),
        Err(wrong) => chaos.failures.push(wrong),
    }
    chaos.verify_writes(&policy, &services, "after the last fault");
    chaos.restart_all_servers();
    chaos.verify_writes(&policy, &services, "after all servers were killed");
    match sign_on.stop() {
        0 => chaos.failures.push("no sign-in succeeded".to_owned()),
        sessions => chaos.world.say(&format!("{sessions} sign-ins")),
    }
    chaos.evaluate(options, &[policy, services].concat())
}

impl Chaos {
    fn run_step(&mut self, step: Step) {
        let names: Vec<String> = step.faults.iter().map(ToString::to_string).collect();
        let names = names.join("; ");
        let lasts = step.lasts.as_secs_f64();
        self.world.say(&format!("{names}, for {lasts:.1} s"));
        let (from, alone) = (self.world.elapsed(), step.faults.len() == 1);
        let begin = |fault| faults::begin(&mut self.world, fault);
        let broken: Vec<_> = step.faults.into_iter().map(begin).collect();
        sleep(step.lasts);
        let repair_start = self.world.elapsed();
        for one in &broken {
            self.failures.extend(one.repair(&mut self.world));
        }
        let repair_end = self.world.elapsed();
        for one in &broken {
            one.add_failure_windows(&mut self.windows, repair_start, repair_end, alone);
        }
        // Certificates are replaced, and the data that was dropped meanwhile is a warning.
        if names.contains("clock") && self.world.converges(RECOVERY_TIMEOUT).is_err() {
            self.world.say("the warnings of a wrong clock have outlasted a minute");
        }
        let converged = self.converges(&names);
        self.steps.push(json!({
            "at_s": from.as_secs_f64(),
            "faults": names,
            "lasted_s": (repair_start - from).as_secs_f64(),
            "clean_after_ms": converged.map(|time| time.as_millis() as u64),
        }));
        sleep(step.rest);
        let (good, failed) = self.traffic.counts();
        self.world.say(&format!("{good} requests, {failed} failed"));
    }

    fn restart_all_servers(&mut self) {
        self.world.say("kill every server at once");
        for name in self.world.mesh.server_names() {
            self.world.mesh.server_mut(&name).kill();
        }
        for name in self.world.mesh.server_names() {
            self.world.mesh.server_mut(&name).start();
        }
        self.converges("killing every server");
    }

    /// Waits until the mesh is healthy, and checks that no process has exited unexpectedly.
    fn converges(&mut self, after: &str) -> Option<Duration> {
        let converged = self.world.converges(RECOVERY_TIMEOUT);
        let at = self.world.elapsed().as_secs_f64();
        for name in faults::restart_exited(&mut self.world) {
            self.failures.push(format!("{name} exited unexpectedly before {at:.1} s, {after}"));
        }
        match converged {
            Ok(time) => {
                self.slowest = self.slowest.max(time);
                Some(time)
            }
            Err(error) => {
                self.world.say(&error);
                self.failures.push(format!("at {at:.1} s, after {after}: {error}"));
                None
            }
        }
    }

    /// Checks the writes acknowledged to clients against the servers' state.
    fn verify_writes(&mut self, policy: &[Ledger], services: &[Ledger], when: &str) {
        let operator = self.world.mesh.operator();
        let mut differs = |ledgers: &[Ledger], found: &dyn Fn() -> Option<BTreeSet<String>>| {
            let mut last = vec!["no server responds".to_owned()];
            within(RECOVERY_TIMEOUT, || {
                let found = found()?;
                last = ledgers.iter().flat_map(|ledger| ledger.differs(&found)).collect();
                last.is_empty().then_some(())
            });
            self.failures.extend(last.iter().take(20).map(|reason| format!("{when}: {reason}")));
        };
        differs(policy, &|| policy_ids(&operator.json(&["get", "--consistent"])));
        differs(services, &|| {
            let spare = operator.json(&["get", "service", "spare", "--consistent"]);
            let all = spare["instances"].as_array()?;
            all.iter().map(|one| Some(one["spec"]["id"].as_str()?.to_owned())).collect()
        });
        self.world.say(&format!("checked the acknowledged writes {when}"));
    }

    fn evaluate(mut self, options: &Options, ledgers: &[Ledger]) -> Outcome {
        let seen = self.traffic.stop();
        self.failures.extend(self.windows.unexplained(&seen.failed));
        let panics = self.world.wrong_lines();
        let panics = panics.iter().filter(|line| line.contains("panicked at"));
        self.failures.extend(panics.map(|line| format!("logged: {line}")));
        self.failures.extend(ledgers.iter().flat_map(|ledger| ledger.wrong.clone()));
        let sum = |of: fn(&Ledger) -> u64| ledgers.iter().map(of).sum::<u64>();
        let acknowledged = sum(|ledger| ledger.acknowledged);
        if acknowledged == 0 || seen.took.is_empty() {
            self.failures.push("no write or no request succeeded".to_owned());
        }
        let slowest_write = ledgers.iter().map(|ledger| ledger.slowest).max().unwrap_or_default();
        let grace = |time: Duration| time.as_secs();
        Outcome {
            parameters: json!({
                "minutes": options.length.as_secs_f64() / 60.0,
                "seed": options.seed,
                "rate": options.rate,
                "faults": format!("{:?}", options.faults).to_lowercase(),
                "status_calls": options.status_calls,
                "longest_fault_s": options.longest.as_secs(),
                "whole_again_within_s": RECOVERY_TIMEOUT.as_secs(),
                "grace_s": {
                    "application_gone": grace(faults::CHECK_GRACE),
                    "host_gone": grace(faults::LEASE_GRACE),
                    "after_mending": grace(faults::REPAIR_GRACE),
                },
            }),
            figures: json!({
                "steps": self.steps,
                "slowest_clean_ms": self.slowest.as_millis() as u64,
                "requests": seen.figures(),
                "failed_where_explained": self.windows.explained(&seen.failed),
                "windows": self.windows.figures(),
                "writes": {
                    "acknowledged": acknowledged,
                    "unknown": sum(|ledger| ledger.unknown),
                    "slowest_ms": slowest_write.as_millis() as u64,
                    "consistent_reads": sum(|ledger| ledger.reads),
                },
            }),
            failures: self.failures,
        }
    }
}

/// How long the mesh may take to recover after the last fault is repaired.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_fault_set_is_rejected() {
        let is_known = |faults: &str| {
            let words = ["--faults", faults].map(str::to_owned);
            from_args(&mut Args::parse(words.into_iter()).unwrap()).is_ok()
        };
        assert!(
            ["none", "plain", "all", "leader"].into_iter().all(is_known) && !is_known("leaders")
        );
    }
}
