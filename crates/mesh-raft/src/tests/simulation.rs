//! Simulates whole clusters, with a simulated network, simulated disks and a virtual clock that
//! jumps from one event to the next.
//!
//! The servers run production code from [`Node`] down to the log segments, except for TLS and
//! sockets: [`net`] carries their RPCs. The seed determines faults, delays, losses and openraft's
//! randomness, and `SIM_SEED=7` replays a run (docs/internals/testing.md). A replay is not exact,
//! because tokio has its own randomness and checkpoints are written by real threads, for which the
//! clock waits.
//!
//! [`invariants`] and [`agent`] are checked at each step, and [`clients`] at the end.

mod clients;

mod faults;

mod invariants;

mod net;

mod runtime;

mod snapshots;

mod agent;

use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;

use agent::Watcher;
use clients::Clients;
use invariants::Ledger;
use net::Net;
pub(crate) use net::Port;
pub(crate) use runtime::Host;
#[allow(unreachable_pub, reason = "the public Raft type configuration refers to this type")]
pub use runtime::Runtime;
use tokio::time::{sleep, sleep_until};

use super::*;
use crate::wal::Vfs;
use crate::wal::sim::{FaultTarget, Rng, SimDisk, WriterPacing};

/// How long faults are injected, in simulated time.
const STORM: Duration = Duration::from_secs(15);

/// The minimum average number of client responses per run. Runs with fewer prove nothing.
const ANSWERS_MIN: usize = 50;

/// A running server and its process.
type Server = (Node, Host);

/// The environment of the simulated servers.
pub(crate) struct Lab {
    net: Arc<Net>,
    ledger: Arc<Ledger>,
    rng: Arc<Mutex<Rng>>,
    places: Mutex<BTreeMap<u64, SimMachine>>,
    running: Mutex<BTreeMap<u64, Server>>,
    began: Instant,
    notes: Mutex<Vec<String>>,
}

/// The parts of a simulated server that persist while it is down.
#[derive(Clone, Default)]
struct SimMachine {
    disk: SimDisk,
    /// The maximum extra milliseconds that a sync takes.
    slow: Arc<AtomicU64>,
    may_fail: Arc<AtomicBool>,
}

impl Lab {
    fn new(seed: u64) -> Arc<Self> {
        let ledger = Arc::<Ledger>::default();
        Arc::new(Self {
            net: Arc::new(Net::new(seed + 1_000_000, Arc::clone(&ledger))),
            ledger,
            rng: Arc::new(Mutex::new(Rng(seed + 2_000_000))),
            places: Mutex::default(),
            running: Mutex::default(),
            began: Instant::now(),
            notes: Mutex::default(),
        })
    }

    fn machine(&self, id: u64) -> SimMachine {
        self.places.lock().unwrap().entry(id).or_default().clone()
    }

    /// Returns the disk and the network port for a new process of this server.
    pub(crate) fn parts(&self, id: u64) -> (Arc<dyn Vfs>, Port) {
        let (place, host) = (self.machine(id), Host::default());
        place.may_fail.store(false, Ordering::Relaxed);
        let rng = Arc::clone(&self.rng);
        let takes = move || {
            let mut rng = rng.lock().unwrap();
            let most = 3 + place.slow.load(Ordering::Relaxed);
            let mut drawn = || Duration::from_millis(rng.draw(most));
            (drawn(), drawn())
        };
        let pace = WriterPacing { host: host.clone(), delays: Arc::new(takes) };
        let disk = Arc::new(place.disk.mount_at(pace));
        (disk, Port { net: Arc::clone(&self.net), id, host })
    }

    /// Opens a node as its own simulated process and starts checking its invariants.
    pub(crate) async fn boot(
        &self, port: Port, open: impl Future<Output = Result<Node, OpenError>>,
    ) -> Result<Node, OpenError> {
        let Port { id, host, .. } = port;
        let node = host.run(open).await?;
        self.running.lock().unwrap().insert(id, (node.clone(), host.clone()));
        let (ledger, place, followed) = (Arc::clone(&self.ledger), self.machine(id), node.clone());
        host.spawn(async move { ledger.follow(followed, place.may_fail).await });
        Ok(node)
    }

    /// Kills a server's process. With `power`, its machine also loses everything that was not
    /// synced.
    fn kill(&self, world: &mut TestCluster, id: u64, power: Option<&mut Rng>) {
        let Some((_, host)) = self.running.lock().unwrap().remove(&id) else { return };
        host.kill();
        world.nodes.remove(&id);
        match power {
            Some(rng) => self.machine(id).disk.power_cycle(rng),
            None => self.machine(id).disk.process_restart(),
        }
    }

    /// Makes the server's disk fail once, which must stop the server.
    fn fail(&self, id: u64, (on, errno): (FaultTarget, i32)) {
        let place = self.machine(id);
        place.may_fail.store(true, Ordering::Relaxed);
        place.disk.fail_next(on, errno);
    }

    fn slow(&self, id: u64, ms: u64) {
        self.machine(id).slow.store(ms, Ordering::Relaxed);
    }

    fn server(&self, id: u64) -> Option<Server> {
        self.running.lock().unwrap().get(&id).cloned()
    }

    /// Returns a random running server.
    fn any(&self, rng: &mut Rng) -> Option<Server> {
        let running = self.running.lock().unwrap();
        let at = rng.draw(running.len().max(1) as u64);
        running.values().nth(at as usize).cloned()
    }

    /// Logs leader changes until it is aborted.
    async fn watch(&self) {
        let mut last = Vec::new();
        loop {
            let leading = |(id, (node, _)): (&u64, &Server)| node.is_leader().then_some(*id);
            let now: Vec<u64> = self.running.lock().unwrap().iter().filter_map(leading).collect();
            if now != last {
                self.note(format!("leading: {now:?}"));
                last = now;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Adds a line to the timeline that is printed on failure.
    fn note(&self, what: String) {
        let at = self.began.elapsed().as_millis();
        self.notes.lock().unwrap().push(format!("{at:>6} ms {what}"));
    }
}

/// The statistics of a successful run.
#[derive(Debug, Default)]
struct Run {
    answers: usize,
    terms: usize,
    /// How often the agent queried a server that was behind it.
    behind: usize,
}

/// Returns how long a fault has effects after it is repaired: a lost message is awaited until its
/// deadline, and the next one is sent after openraft's pause of 200 ms.
fn recovery_delay(options: &Options) -> Duration {
    options.timing.append_deadline() + Duration::from_millis(200)
}

/// Runs a cluster through the faults of `seed`.
async fn run_with_faults(
    seed: u64, servers: u64, options: Options, lab: Arc<Lab>,
) -> Result<Run, String> {
    let mut world = TestCluster::simulated(servers, options.clone(), Arc::clone(&lab)).await;
    lab.note("all servers are running".to_owned());
    let (clients, stop) = (Arc::<Clients>::default(), Arc::<AtomicBool>::default());
    let mut tasks = tokio::task::JoinSet::new();
    for client in 0..4 {
        let (clients, lab, stop) = (Arc::clone(&clients), Arc::clone(&lab), Arc::clone(&stop));
        let rng = Rng(seed ^ (client << 32));
        tasks.spawn(async move { clients.go(&lab, rng, &stop).await });
    }
    let (agent, around, end) = (Watcher::new(&world.ca), Arc::clone(&lab), Arc::clone(&stop));
    let rng = Rng(seed ^ (4 << 32));
    let agent = tokio::spawn(async move { agent.go(&around, rng, &end).await });
    let watched = Arc::clone(&lab);
    let watch = tokio::spawn(async move { watched.watch().await });
    faults::inject_faults(&mut world, &mut Rng(seed), STORM).await;
    lab.note("all faults are repaired".to_owned());
    let settled = Instant::now() + recovery_delay(&options);
    world.leader().await;
    watch.abort();
    stop.store(true, Ordering::Relaxed);
    tasks.join_all().await;
    let agent = agent.await.unwrap();
    sleep_until(settled).await;
    world.converge().await;
    for id in world.nodes.keys() {
        clients.read_all(&lab.server(*id).unwrap()).await?;
    }
    let terms = lab.ledger.verify()?;
    let (mut answers, mut behind) = (0, 0);
    for node in world.nodes.values() {
        answers = clients.verify(node)?;
        behind = agent.verify(&node.state())?;
    }
    Ok(Run { answers, terms, behind })
}

/// Returns a runtime with a simulated clock, and seeds openraft's randomness with `seed`.
fn simulated_runtime(seed: u64) -> tokio::runtime::Runtime {
    runtime::seed(seed);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().start_paused(true).build().unwrap()
}

fn simulate(seed: u64, servers: u64, prepare: impl FnOnce(&Lab)) -> Result<Run, String> {
    let runtime = simulated_runtime(seed);
    let _inside = runtime.enter();
    let lab = Lab::new(seed);
    prepare(&lab);
    let run = run_with_faults(seed, servers, options(), Arc::clone(&lab));
    let ran = catch_unwind(AssertUnwindSafe(|| runtime.block_on(run)));
    let ran = ran.unwrap_or_else(|_| Err("a panic, above".to_owned()));
    // The first invariant violation is the most informative.
    let ran = lab.ledger.verify().and(ran);
    ran.map_err(|wrong| {
        let notes = lab.notes.lock().unwrap().join("\n");
        format!("{notes}\n{servers} servers: {wrong}; replay it with SIM_SEED={seed}")
    })
}

fn options() -> Options {
    Options { checkpoint_every: 40, ..Options::default() }
}

/// Returns the seeds that `SIM_SEED` selects: one, such as `7`, or a range, such as `1-200`.
fn seeds_from_env() -> Option<RangeInclusive<u64>> {
    let asked = std::env::var("SIM_SEED").ok()?;
    let (first, last) = asked.split_once('-').unwrap_or((&asked, &asked));
    Some(first.parse().unwrap()..=last.parse().unwrap())
}

/// Simulates `seeds`, unless `SIM_SEED` selects others.
fn sweep(servers: u64, seeds: RangeInclusive<u64>) {
    let (since, mut all, mut failed) = (std::time::Instant::now(), Run::default(), Vec::new());
    let seeds = seeds_from_env().unwrap_or(seeds);
    for seed in seeds.clone() {
        match simulate(seed, servers, |_| ()) {
            Ok(ran) => {
                println!("seed {seed}: {ran:?}");
                (all.answers, all.terms) = (all.answers + ran.answers, all.terms + ran.terms);
                all.behind += ran.behind;
            }
            Err(wrong) => {
                println!("{wrong}\n");
                failed.push(seed);
            }
        }
    }
    println!("measured: {seeds:?} of {servers} servers in {:?}, {all:?}", since.elapsed());
    assert!(failed.is_empty(), "seeds {failed:?} failed, see above");
    let least = seeds.count() * ANSWERS_MIN;
    assert!(
        seeds_from_env().is_some() || all.answers >= least,
        "too few responses, expected {least}"
    );
    assert!(seeds_from_env().is_some() || all.behind > 0, "no server was ever behind the agent");
}

#[test]
fn three_servers_keep_invariants_under_faults() {
    sweep(3, 1..=12);
}

#[test]
fn five_servers_keep_invariants_under_faults() {
    sweep(5, 1..=3);
}

/// Shows that the simulation can fail, as it must if acknowledged writes are not durable.
#[test]
fn simulation_detects_disks_that_ignore_syncs() {
    let spoil = |lab: &Lab| (1..=3).for_each(|id| lab.machine(id).disk.ignore_syncs());
    let seeds = seeds_from_env().unwrap_or(1..=40);
    let mut failures = seeds.filter_map(|seed| simulate(seed, 3, spoil).err());
    // A server that cannot open its log proves nothing about the invariants.
    let found = failures.find(|wrong| !wrong.contains("a panic"));
    println!("{}", found.expect("the bug was not detected"));
}

/// Seed 3 with five servers reaches this case if the final reads are issued too early.
#[test]
fn follower_with_lost_entries_serves_no_stale_read_and_catches_up() {
    simulated_runtime(1).block_on(async {
        let lab = Lab::new(1);
        let world = TestCluster::simulated(3, options(), Arc::clone(&lab)).await;
        let (leader, follower) = (world.leader().await, world.follower().await);
        world.converge().await;
        lab.net.cut(&[(leader, follower)], true);
        world.nodes[&leader].propose(admin(), numbered(1)).await.unwrap();
        sleep(Duration::from_millis(50)).await;
        lab.net.heal();
        let settled = Instant::now() + recovery_delay(&options());
        let (node, host) = lab.server(follower).unwrap();
        let read = || host.run(node.linearizable(Duration::from_millis(500)));
        let early = read().await;
        assert!(matches!(early, Err(ReadError::Behind(_))), "{early:?}");
        sleep_until(settled).await;
        read().await.unwrap();
        assert!(holds(&node, 1));
    });
}
