//! Clients of Consul's API that share a key and a lock during faults. Both are registers of one
//! history, which must be linearizable.
//!
//! Each holder of the lock writes a value as it acquires it, and swaps that value as it releases it.
//! If there were ever two holders, no order would explain the swap.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;

use mesh_net::testing::linearizability::{History, Operation, OperationResult, Value};

use super::plan::BACKS;
use crate::backends::local;
use crate::eventually;
use crate::http::{Connection, HttpResponse};
use crate::long::world::World;

const POLICY: &str = "[[consul.kv]]\nprefix = \"chaos/\"\nwrite = [\"locker\"]\n";
const INSTANCE: &str = "[instance.locker]\nservice = \"locker\"\nuser = 0\n";
const PORT: u16 = 8500;
pub(super) const PAUSE: Duration = Duration::from_millis(100);
/// The registers, by their numbers in the history.
const KEY: usize = 0;
const LOCK: usize = 1;

/// Two clients on each application host.
pub(super) struct KvClients {
    shared: Arc<SharedHistory>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct SharedHistory {
    history: History,
    last_value: AtomicU64,
    releases: AtomicU64,
    lost_locks: AtomicU64,
    stop: AtomicBool,
    /// How long a client holds the lock, and waits before it takes it again.
    pause: Duration,
}

impl KvClients {
    /// Restarts the agents of the application hosts with Consul's API, and starts the clients.
    pub(super) fn start(world: &mut World, pause: Duration) -> Self {
        world.mesh.apply("kv.toml", POLICY).good();
        let (shared, mut threads) =
            (Arc::new(SharedHistory { pause, ..SharedHistory::default() }), Vec::new());
        for name in BACKS {
            world.mesh.cli(&["node", "allow", name, "locker"]).good();
            let agent = world.mesh.agent_mut(name);
            let config = agent.dir.join("agent.toml");
            let settings = fs::read_to_string(&config).expect("agent.toml");
            fs::write(config, format!("consul_http = \"{}\"\n{settings}", local(PORT)))
                .expect("agent.toml");
            fs::write(agent.dir.join("services.d/locker.toml"), INSTANCE).expect("a service file");
            agent.kill();
            agent.start();
            let host = agent.host.clone();
            eventually("the KV store accepts writes", Duration::from_secs(60), || {
                host.run(|| send("PUT", "kv/chaos/ready", ""))
            });
            threads.extend([host.clone(), host].map(|host| {
                let shared = Arc::clone(&shared);
                spawn(move || host.run(|| shared.run_client()))
            }));
        }
        world.converges(super::RECOVERY_TIMEOUT).expect("a healthy mesh");
        Self { shared, threads }
    }

    /// Stops the clients, and describes the history if it is correct.
    pub(super) fn judge(self) -> Result<String, String> {
        let SharedHistory { history, releases, lost_locks, stop, .. } = &*self.shared;
        stop.store(true, Ordering::Relaxed);
        self.threads.into_iter().for_each(|thread| thread.join().expect("a KV client"));
        history
            .judge()
            .map_err(|violation| format!("the KV store is not linearizable: {violation}"))?;
        match [releases, lost_locks].map(|count| count.load(Ordering::Relaxed)) {
            [held, 0] if held > 0 => Ok(format!(
                "{} KV operations are linearizable, with {held} turns of a lock",
                history.answered()
            )),
            [held, lost] => Err(format!("a lock was released {held} times, and lost {lost} times")),
        }
    }
}

impl SharedHistory {
    fn run_client(&self) {
        while let Some(session) = self.repeat(create_session) {
            while self.lock_once(&session) && !self.stop.load(Ordering::Relaxed) {
                self.swap_once();
                sleep(self.pause);
            }
            // A request with an unknown outcome has no effect once its session has ended.
            self.repeat(|| send("PUT", &format!("session/destroy/{session}"), ""));
        }
    }

    fn swap_once(&self) {
        let Some((from, index)) = self.read(KEY) else { return };
        let to = self.next_value();
        self.write(KEY, &format!("cas={index}"), Operation::Swap { from, to });
    }

    /// Returns false if it is unknown whether `session` holds the lock.
    fn lock_once(&self, session: &str) -> bool {
        let held = self.next_value();
        match self.write(LOCK, &format!("acquire={session}"), Operation::Write(held)) {
            OperationResult::Done => {}
            other => return other == OperationResult::Refused,
        }
        sleep(self.pause);
        self.read(LOCK);
        let swap = Operation::Swap { from: Some(held), to: self.next_value() };
        let count = match self.write(LOCK, &format!("release={session}"), swap) {
            OperationResult::Done => &self.releases,
            OperationResult::Refused => &self.lost_locks,
            _ => return false,
        };
        count.fetch_add(1, Ordering::Relaxed);
        true
    }

    /// Returns the value, and the index to compare with.
    fn read(&self, register: usize) -> Option<(Value, String)> {
        let pending = self.history.ask(register, Operation::Read);
        let found =
            send("GET", &format!("kv/chaos/{register}?raw&consistent"), "").map(|mut it| {
                let index = it.headers.remove("x-consul-index").filter(|_| it.status == 200);
                (it.body.parse().ok(), index.unwrap_or_else(|| "0".to_owned()))
            });
        let result = found.as_ref().map(|(value, _)| OperationResult::Holds(*value));
        self.history.answer(pending, result.unwrap_or(OperationResult::Nothing));
        found
    }

    fn write(&self, register: usize, query: &str, operation: Operation) -> OperationResult {
        let (Operation::Write(value) | Operation::Swap { to: value, .. }) = operation else {
            return OperationResult::Nothing;
        };
        let pending = self.history.ask(register, operation);
        let response = send("PUT", &format!("kv/chaos/{register}?{query}"), &value.to_string());
        let result = match response.as_ref().map(|it| it.body.trim()) {
            Some("true") => OperationResult::Done,
            Some("false") => OperationResult::Refused,
            _ => OperationResult::Nothing,
        };
        self.history.answer(pending, result);
        result
    }

    fn next_value(&self) -> u64 {
        self.last_value.fetch_add(1, Ordering::Relaxed)
    }

    /// Repeats `attempt` until it succeeds or the clients stop.
    fn repeat<T>(&self, attempt: impl Fn() -> Option<T>) -> Option<T> {
        while !self.stop.load(Ordering::Relaxed) {
            match attempt() {
                None => sleep(PAUSE),
                done => return done,
            }
        }
        None
    }
}

/// Creates a session that nothing but its client ends.
fn create_session() -> Option<String> {
    let response = send("PUT", "session/create", r#"{"Checks":[],"LockDelay":"0s"}"#)?;
    let created: serde_json::Value = serde_json::from_str(&response.body).ok()?;
    created["ID"].as_str().map(str::to_owned)
}

/// Returns the response, unless it is an error.
fn send(method: &str, path: &str, body: &str) -> Option<HttpResponse> {
    let mut connection = Connection::open(local(PORT), "localhost").ok()?;
    let response = connection.send(method, &format!("/v1/{path}"), &[], body).ok()?;
    matches!(response.status, 200 | 404).then_some(response)
}
