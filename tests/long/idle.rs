//! Idle connection test: many idle connections must stay open, remain usable and leak nothing once
//! closed.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::Outcome;
use super::args::Args;
use super::sample::{AGENT, Sample, Series};
use super::traffic::ping;
use super::world::{self, CACHE, FRONT, ORDERS, World};
use crate::backends::local;
use crate::net::Host;
use crate::within;

const BACK: &str = "back";

/// The options of an idle run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of HTTP connections, split evenly over two ports.
    pub http: usize,
    /// The number of TCP connections.
    pub tcp: usize,
    /// How long the connections stay idle. At most `REST_MAX`, because an agent closes idle HTTP
    /// connections.
    pub rest: Duration,
    /// The number of repetitions, over which leaks accumulate.
    pub rounds: u32,
}

impl Options {
    /// Reads the command-line options.
    ///
    /// # Errors
    /// Fails on an invalid value, or one with which the test cannot pass.
    pub fn from_args(args: &mut Args) -> Result<Self, String> {
        let rest = Duration::from_secs(args.number("seconds", 30)?);
        if rest > REST_MAX {
            return Err(format!(
                "--seconds must be at most {REST_MAX:?}, because agents close idle connections"
            ));
        }
        let (http, tcp) = (args.number("http", 15_000)?, args.number("tcp", 8_000)?);
        Ok(Self { http, tcp, rest, rounds: args.number("rounds", 2)? })
    }
}

/// A kind of connection to keep idle.
#[derive(Clone, Copy, Debug)]
struct Kind {
    name: &'static str,
    ports: &'static [u16],
    ask: fn(&mut TcpStream) -> io::Result<()>,
}

const HTTP: Kind = Kind { name: "http", ports: &[ORDERS, ORDERS_TOO], ask: get };
const TCP: Kind = Kind { name: "tcp", ports: &[CACHE], ask: ping };

/// Runs the idle test.
///
/// # Panics
/// If the mesh cannot be set up.
pub fn run(options: &Options) -> Outcome {
    let world = World::start(world::net(&[BACK]), &[BACK], None);
    // Add a second port for the same service, because the connection limit applies per port.
    let more = world.mesh.folder(FRONT).join("services.d/more.toml");
    fs::write(more, MORE).expect("services.d");
    let front = world.front();
    let asked = || front.run(|| get(&mut connect(local(ORDERS_TOO))?)).ok();
    let there = within(Duration::from_secs(20), asked);
    let mut idle = Idle { world, failures: Vec::new() };
    if there.is_none() {
        idle.failures.push(format!("nothing answers on port {ORDERS_TOO}"));
    }
    let mut rounds = Vec::new();
    for round in 1..=options.rounds {
        for (kind, count) in [(HTTP, options.http), (TCP, options.tcp)] {
            rounds.push(idle.round(round, kind, count, options.rest));
        }
    }
    idle.failures.extend(grown(&rounds));
    let wrong = idle.world.wrong_lines();
    idle.failures.extend(wrong.iter().take(20).map(|line| format!("logged: {line}")));
    Outcome {
        parameters: json!({
            "http": options.http,
            "tcp": options.tcp,
            "rest_s": options.rest.as_secs_f64(),
            "rounds": options.rounds,
        }),
        figures: json!({ "rounds": rounds }),
        failures: idle.failures,
    }
}

/// The state of an idle run.
struct Idle {
    world: World,
    failures: Vec<String>,
}

impl Idle {
    /// Opens `count` connections, uses each once, leaves them idle, uses each again and closes
    /// them.
    fn round(&mut self, round: u32, kind: Kind, count: usize, rest: Duration) -> Value {
        let before = self.sample_agents();
        let (front, began) = (self.world.front(), Instant::now());
        let mut open = open(&front, kind, count);
        let opened_in = began.elapsed();
        let failed = count - open.len();
        self.world.say(&format!("round {round}: {} of {count} {} open", open.len(), kind.name));
        sleep(rest);
        let resting = self.sample_agents();
        let lost = use_each(&front, kind, &mut open);
        let used = self.sample_agents();
        drop(open);
        if failed + lost > 0 {
            let reason = format!("round {round}, {}: {failed} not opened, {lost} lost", kind.name);
            self.failures.push(reason);
        }
        let gone = self.wait_for_files_closed(round, kind, &before);
        let after = self.wait_for_memory_released(round, kind, [&before, &resting]);
        let agents = [FRONT, BACK].iter().enumerate().map(|(at, name)| {
            let each = |of: &[Sample; 2]| (of[at].rss - before[at].rss) / count as f64;
            let figures = json!({
                "rss_kib_before": before[at].rss,
                "rss_kib_resting": resting[at].rss,
                "rss_kib_after": after[at].rss,
                "kib_each_resting": (each(&resting) * 100.0).round() / 100.0,
                "kib_each_used_again": (each(&used) * 100.0).round() / 100.0,
                "files_before": before[at].fds,
                "files_resting": resting[at].fds,
                "files_after": after[at].fds,
            });
            ((*name).to_owned(), figures)
        });
        json!({
            "round": round,
            "kind": kind.name,
            "open": count - failed,
            "lost": lost,
            "opened_in_ms": opened_in.as_millis() as u64,
            "given_back_in_ms": gone.map(|took| took.as_millis() as u64),
            "agents": Value::Object(agents.collect()),
        })
    }

    /// Waits until the agents' file descriptor counts are back to their earlier level, and returns
    /// how long that took.
    fn wait_for_files_closed(
        &mut self, round: u32, kind: Kind, before: &[Sample; 2],
    ) -> Option<Duration> {
        let began = Instant::now();
        let mut last = [Sample::default(); 2];
        let back = within(BACK_WITHIN, || {
            last = self.sample_agents();
            let fewer = (0..2).all(|at| last[at].fds <= before[at].fds + KEPT_FILES);
            fewer.then(|| began.elapsed())
        });
        if back.is_none() {
            let files = [0, 1].map(|at| (before[at].fds, last[at].fds));
            let reason = format!("round {round}, {}: files stay open: {files:?}", kind.name);
            self.failures.push(reason);
        }
        back
    }

    /// Waits until the agents have returned most of any large memory growth to the kernel, and
    /// returns their usage.
    fn wait_for_memory_released(
        &mut self, round: u32, kind: Kind, [before, resting]: [&[Sample; 2]; 2],
    ) -> [Sample; 2] {
        let is_back = |now: &[Sample; 2], at: usize| {
            now[at].rss - before[at].rss <= ((resting[at].rss - before[at].rss) / 3.0).max(KEPT_KIB)
        };
        let back = || Some(self.sample_agents()).filter(|now| (0..2).all(|at| is_back(now, at)));
        within(BACK_WITHIN, back).unwrap_or_else(|| {
            let now = self.sample_agents();
            let kib = [0, 1].map(|at| (before[at].rss, now[at].rss));
            self.failures
                .push(format!("round {round}, {}: memory was not released: {kib:?}", kind.name));
            now
        })
    }

    /// Samples the client-side and server-side agents.
    fn sample_agents(&self) -> [Sample; 2] {
        [FRONT, BACK].map(|name| {
            let data = self.world.mesh.folder(name).join("data");
            let mut series = Series::new(name, data, AGENT);
            if let Some(process) = &self.world.mesh.agent(name).process {
                series.look(self.world.elapsed(), process.pid());
            }
            series.last().unwrap_or_default()
        })
    }
}

/// Reports memory growth in the last round, relative to the first. The allocator may retain memory
/// from the first round, but it needs more only if something leaked.
fn grown(rounds: &[Value]) -> Vec<String> {
    let mut found = Vec::new();
    for kind in [HTTP, TCP] {
        let mut of_kind = rounds.iter().filter(|round| round["kind"] == kind.name);
        let (Some(first), Some(last)) = (of_kind.next(), of_kind.next_back()) else { continue };
        // The baseline includes anything that the other kind of connection left since the first
        // round.
        let (before, kept) = (&last["agents"], &first["agents"]);
        for name in [FRONT, BACK] {
            let at = |of: &Value, when: &str| of[name][when].as_f64().unwrap_or(0.0);
            let (then, now) = (at(before, "rss_kib_before"), at(before, "rss_kib_after"));
            let took = at(kept, "rss_kib_after") - at(kept, "rss_kib_before");
            if now - then > AGENT.rss + took.max(0.0) / 4.0 {
                found.push(format!("{name} grew from {then} to {now} KiB by {} again", kind.name));
            }
        }
    }
    found
}

/// Opens connections and uses each once. Returns those that worked.
fn open(host: &Host, kind: Kind, count: usize) -> Vec<TcpStream> {
    scope(|scope| {
        let threads = (0..THREADS).map(|thread| {
            let mine = (thread..count).step_by(THREADS);
            let opening = move || {
                let ports = kind.ports;
                let opened = mine.filter_map(|number| {
                    let mut stream = connect(local(ports[number / THREADS % ports.len()])).ok()?;
                    (kind.ask)(&mut stream).ok().map(|()| stream)
                });
                opened.collect::<Vec<_>>()
            };
            scope.spawn(move || host.run(opening))
        });
        let threads: Vec<_> = threads.collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("a client")).collect()
    })
}

/// Uses each connection once and returns the number that failed.
fn use_each(host: &Host, kind: Kind, open: &mut [TcpStream]) -> usize {
    let size = open.len().div_ceil(THREADS).max(1);
    scope(|scope| {
        let threads = open.chunks_mut(size).map(|mine| {
            let using = move || mine.iter_mut().filter_map(|one| (kind.ask)(one).err()).count();
            scope.spawn(move || host.run(using))
        });
        let threads: Vec<_> = threads.collect();
        threads.into_iter().map(|thread| thread.join().expect("a client")).sum()
    })
}

fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, Duration::from_secs(10))?;
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Sends a request and reads the response, which may arrive in more than one piece.
fn get(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(b"GET /idle HTTP/1.1\r\nhost: orders\r\n\r\n")?;
    let (mut seen, mut space) = (Vec::new(), [0; 1024]);
    while !seen.ends_with(b"orders-1") && !seen.ends_with(b"orders-2") {
        let len = stream.read(&mut space)?;
        if len == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        seen.extend_from_slice(&space[..len]);
    }
    let good = seen.starts_with(b"HTTP/1.1 200 ");
    if good { Ok(()) } else { Err(io::Error::other(String::from_utf8_lossy(&seen))) }
}

/// The maximum idle time. It is below the 75 s after which an agent closes an idle HTTP connection.
pub const REST_MAX: Duration = Duration::from_secs(60);
const ORDERS_TOO: u16 = 9003;
const MORE: &str = r#"
[instance.web-2]
service = "web"
port = 8085
upstreams = [{ service = "orders", listen = "127.0.0.1:9003" }]
"#;
const THREADS: usize = 8;
/// The allowed number of extra file descriptors. Application connections are pooled for a few
/// seconds, and the agent's own connections vary.
const KEPT_FILES: f64 = 8.0;
/// The allowed memory growth, for per-thread caches and newly touched code pages.
const KEPT_KIB: f64 = 12_288.0;
const BACK_WITHIN: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leak_is_detected_in_second_round() {
        let round = |before: f64, after: f64| {
            let one = json!({ "rss_kib_before": before, "rss_kib_after": after });
            json!({ "kind": "http", "agents": { FRONT: one, BACK: one } })
        };
        let kept = [round(15_000.0, 60_000.0), round(60_000.0, 61_000.0)];
        assert!(grown(&kept).is_empty(), "{:?}", grown(&kept));
        let lost = [round(15_000.0, 60_000.0), round(60_000.0, 105_000.0)];
        assert_eq!(grown(&lost).len(), 2, "{:?}", grown(&lost));
    }
}
