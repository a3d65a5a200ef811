//! The mesh used by the long-running tests: three servers, `web` on the host `front`, and on each
//! other host two `orders` instances (nginx) and `cache` (redis). `web` may call both services.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::backends::{local, nginx, redis};
use crate::cluster::Mesh;
use crate::files::{SHOP_BACKENDS, caller};
use crate::net::{Host, Net};
use crate::process::Process;
use crate::tmpfs::Tmpfs;
use crate::{Needs, eventually, within};

/// The control servers' hosts.
pub const SERVERS: [&str; 3] = ["ctl-1", "ctl-2", "ctl-3"];
/// The client host.
pub const FRONT: &str = "front";

/// The requirements of `World::start`.
pub const NEEDS: &[Needs] = &[
    Needs::Root,
    Needs::Program("ip"),
    Needs::Program("tc"),
    Needs::Program("nsenter"),
    Needs::Program("curl"),
    Needs::Program("nginx"),
    Needs::Program("redis-server"),
];

/// One clean call of `mesh status` would hide an alarm that comes and goes.
const CLEAN_CALLS: usize = 5;

/// The local port on which `web` reaches `orders`.
pub const ORDERS: u16 = 9001;
/// The local port on which `web` reaches `cache`.
pub const CACHE: u16 = 9002;

/// Completes `SHOP_BACKENDS`, because these tests stop either instance of `orders`.
const SECOND_CHECK: &str =
    "[[instance.orders-2.check]]\nhttp = \"/health\"\ninterval = \"500ms\"\n";

/// The initial policy, applied as `mesh.toml`.
pub const POLICY: &str = r#"[service.orders]
protocol = "http"
timeout = "5s"

[[allow.orders]]
name = "callers"
from = ["web"]

[[allow.cache]]
name = "callers"
from = ["web"]
"#;

/// An application on a host.
#[derive(Debug)]
pub struct Backend {
    /// The name of the host.
    pub host: String,
    /// `orders-1`, `orders-2` or `cache-1`.
    pub instance: &'static str,
    /// Its process, while it runs.
    pub process: Option<Process>,
}

/// The mesh with its applications.
#[derive(Debug)]
pub struct World {
    /// The applications.
    pub backends: Vec<Backend>,
    /// The mesh.
    pub mesh: Mesh,
    /// The small file system that holds one server's data, if the test fills it.
    pub disk: Option<Tmpfs>,
    /// The clock of each host, if the test sets them.
    pub clocks: Vec<(&'static str, crate::clock::Clock)>,
    began: Instant,
}

/// Creates the network for the servers, the client host and the application hosts `backs`.
pub fn net(backs: &[&str]) -> Net {
    Net::new(&[&SERVERS[..], &[FRONT], backs].concat())
}

impl World {
    /// Starts the mesh on `net`, with applications on `backs`. The server `small` gets a small file
    /// system.
    ///
    /// # Panics
    /// If any step fails.
    pub fn start(net: Net, backs: &[&str], small: Option<&str>) -> Self {
        let mut mesh = Mesh::new(net);
        let disk = small.map(|name| Tmpfs::mount(&mesh.folder(name).join("data"), "96m"));
        for name in SERVERS {
            mesh.add_server(name);
        }
        let mut world =
            Self { backends: Vec::new(), mesh, disk, clocks: Vec::new(), began: Instant::now() };
        for back in backs {
            for instance in ["orders-1", "orders-2", "cache-1"] {
                let host = (*back).to_owned();
                world.backends.push(Backend { host, instance, process: None });
                world.start_backend(world.backends.len() - 1);
            }
            world.mesh.add_agent(
                back,
                "orders,cache,spare",
                &[SHOP_BACKENDS, SECOND_CHECK].concat(),
            );
        }
        let web = caller("web", 8080, &[("orders", ORDERS), ("cache", CACHE)]);
        world.mesh.deploy(&[(FRONT, &web)], POLICY);
        // One successful request shows only that one instance is healthy. A test that then routes
        // to a subset, or stops that instance, would get 503 until the others are reported too.
        eventually("every backend is healthy", Duration::from_secs(20), || {
            (world.healthy_endpoints() >= world.backends.len()).then_some(())
        });
        let front = world.front();
        eventually("web reaches both services", Duration::from_secs(20), || {
            let cache = front.run(|| super::traffic::ping_once(local(CACHE)));
            (world.mesh.reaches(FRONT, ORDERS) && cache.is_ok()).then_some(())
        });
        world.began = Instant::now();
        world
    }

    /// How many backends the caller's agent considers healthy.
    fn healthy_endpoints(&self) -> usize {
        let shown = self.mesh.agent(FRONT).local_cli(None, &["proxy", "endpoints", "-o", "json"]);
        let endpoints: Vec<Value> = serde_json::from_str(&shown.stdout).unwrap_or_default();
        let backends = endpoints.iter().filter(|one| one["service"] != "web");
        backends.filter(|one| one["endpoint"]["state"] == "healthy").count()
    }

    /// Returns the time since startup completed.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Returns when startup completed.
    pub fn began(&self) -> Instant {
        self.began
    }

    /// Prints a line of progress.
    pub fn say(&self, what: &str) {
        println!("[{:7.1} s] {what}", self.elapsed().as_secs_f64());
    }

    /// Returns the client host.
    pub fn front(&self) -> Host {
        self.mesh.host(FRONT)
    }

    /// The hosts with agents.
    pub fn agent_names(&self) -> Vec<String> {
        let mut names = vec![FRONT.to_owned()];
        for backend in &self.backends {
            if !names.contains(&backend.host) {
                names.push(backend.host.clone());
            }
        }
        names
    }

    /// Returns the index of an application in `backends`.
    ///
    /// # Panics
    /// If there is none.
    pub fn backend(&self, host: &str, instance: &str) -> usize {
        let found =
            self.backends.iter().position(|one| one.host == host && one.instance == instance);
        found.expect("an application of this mesh")
    }

    /// The leader, if the servers know one.
    pub fn leader(&self) -> Option<String> {
        let status = self.mesh.operator().json(&["status", "--timeout", "3s"]);
        status["status"]["leader"].as_str().map(str::to_owned)
    }

    /// Starts the stopped application at index `at`.
    pub fn start_backend(&mut self, at: usize) {
        let Backend { host, instance, .. } = &self.backends[at];
        let dir = self.mesh.folder(&format!("{host}-{instance}"));
        let place = self.mesh.net.host(host).clone();
        let process = match *instance {
            "orders-1" => nginx(&place, &dir, instance, 8081),
            "orders-2" => nginx(&place, &dir, instance, 8082),
            _ => redis(&place, &dir, 6379),
        };
        self.backends[at].process = Some(process);
    }

    /// Waits until the agent on `host` is ready. Returns `false` on timeout.
    pub fn agent_is_ready(&self, host: &str, limit: Duration) -> bool {
        within(limit, || self.mesh.is_ready(host).then_some(())).is_some()
    }

    /// Waits until `mesh status` is clean several times in a row, every agent is present and all servers
    /// have the same state. Returns the time until the first of those calls.
    ///
    /// # Errors
    /// Describes what is still wrong after `limit`.
    ///
    /// # Panics
    /// If the servers have different states at one revision.
    pub fn converges(&self, limit: Duration) -> Result<Duration, String> {
        let (began, operator) = (Instant::now(), self.mesh.operator());
        let agents = self.agent_names().len();
        let mut last = Value::Null;
        // An incident stays listed for two quiet minutes, so only problems may outlast `limit`.
        let clean = within(limit + Duration::from_secs(120), || {
            let mut is_clean_now = |must_compare: bool| {
                last = operator.json(&["status", "--timeout", "3s"]);
                let same_hashes = compare_hashes(&last);
                assert!(same_hashes != Some(false), "the replicas differ: {}", last["servers"]);
                is_clean(&last, agents) && (same_hashes.is_some() || !must_compare)
            };
            if let Some(first) = is_clean_now(true).then(|| began.elapsed())
                && (1..CLEAN_CALLS).all(|_| is_clean_now(false))
            {
                return Some(Some(first));
            }
            let mut others = last.clone();
            others["ok"] = Value::Bool(true);
            (began.elapsed() > limit && !is_clean(&others, agents)).then_some(None)
        });
        clean.flatten().ok_or_else(|| {
            let of = |list: &str, field: &str| {
                let all = last[list].as_array().cloned().unwrap_or_default();
                all.iter().map(|one| one["status"][field].to_string()).collect::<Vec<_>>().join(" ")
            };
            format!(
                "not clean within {limit:?}: {}; {agents} agents expected; log indexes {}",
                last["problems"],
                of("servers", "applied_index"),
            )
        })
    }

    /// Returns the errors and panics in the logs of all mesh processes, each prefixed with its
    /// host.
    pub fn wrong_lines(&self) -> Vec<String> {
        let names = self.mesh.server_names().into_iter().chain(self.agent_names());
        let lines = names.flat_map(|name| {
            let text = fs::read_to_string(self.mesh.folder(&name).join("log")).unwrap_or_default();
            let wrong = text.lines().filter(|line| is_wrong(line));
            wrong.map(|line| format!("{name}: {line}")).collect::<Vec<_>>()
        });
        lines.collect()
    }

    /// Returns the number of lines that contain `text` in the log of `name`.
    pub fn logged(&self, name: &str, text: &str) -> usize {
        let log = fs::read_to_string(self.mesh.folder(name).join("log")).unwrap_or_default();
        log.lines().filter(|line| line.contains(text)).count()
    }
}

fn is_clean(status: &Value, agents: usize) -> bool {
    let servers = status["servers"].as_array().map(Vec::as_slice).unwrap_or_default();
    // The leader's own comparison also covers what changes without a revision, such as the KV store.
    let same = servers.iter().all(|server| server["info"]["health"]["same_state"] == true);
    let all = status["agents"].as_array().map_or(0, Vec::len) == agents;
    status["ok"] == true && servers.len() == SERVERS.len() && same && all
}

/// Returns whether all servers report the same state hash, or `None` if they are not at one revision.
/// The leader's verdict alone would not do, because it outlasts the comparison that it is based on.
fn compare_hashes(status: &Value) -> Option<bool> {
    let states = status["servers"].as_array()?.iter().map(|server| {
        let own = &server["status"];
        Some((own["revision"].as_str()?, own["state_hash"].as_str()?))
    });
    let states: Vec<_> = states.collect::<Option<_>>()?;
    let (revision, hash) = *states.first()?;
    let is_comparable = states.iter().all(|state| state.0 == revision);
    is_comparable.then(|| states.iter().all(|state| state.1 == hash))
}

/// Returns whether a log line reports an error or a panic.
pub fn is_wrong(line: &str) -> bool {
    // A callee that is stopped on purpose takes no data, and the caller's agent must say so.
    let is_expected = line.contains("was dropped, because `connect` had succeeded");
    line.contains("panicked at") || line.split_whitespace().nth(1) == Some("ERROR") && !is_expected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_error_level_and_panics_count_as_errors() {
        assert!(is_wrong("2026-01-01T00:00:00.000000Z ERROR meshd: a request failed"));
        assert!(is_wrong("thread 'main' panicked at agent/src/main.rs:1:1:"));
        assert!(!is_wrong("2026-01-01T00:00:00.000000Z  INFO meshd: no ERROR so far"));
    }

    #[test]
    fn hashes_are_compared_at_one_revision() {
        let compare = |revision: &str, hash: &str| {
            let own =
                |revision, hash| serde_json::json!({ "revision": revision, "state_hash": hash });
            let servers = [own("1.7", "a"), own("1.7", "a"), own(revision, hash)];
            let servers = servers.map(|own| serde_json::json!({ "status": own }));
            compare_hashes(&serde_json::json!({ "servers": servers }))
        };
        assert_eq!(compare("1.7", "a"), Some(true));
        assert_eq!(compare("1.7", "b"), Some(false));
        assert_eq!(compare("1.8", "b"), None);
        assert_eq!(compare_hashes(&Value::Null), None);
    }

    #[test]
    fn clean_status_needs_same_state_and_all_agents() {
        let server =
            |same: bool| serde_json::json!({ "info": { "health": { "same_state": same } } });
        let status = |ok: bool, last: bool, agents: usize| {
            serde_json::json!({
                "ok": ok,
                "servers": [server(true), server(true), server(last)],
                "agents": vec![0; agents],
            })
        };
        assert!(is_clean(&status(true, true, 2), 2));
        assert!(!is_clean(&status(false, true, 2), 2));
        assert!(!is_clean(&status(true, false, 2), 2));
        assert!(!is_clean(&status(true, true, 1), 2));
        assert!(!is_clean(&Value::Null, 0));
    }
}
