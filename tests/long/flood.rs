//! Cardinality test: a flood of unique requests must not increase memory use or the number of
//! metric series.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde_json::{Value, json};

use super::Outcome;
use super::args::Args;
use super::sample::{AGENT, SERVER, Series};
use super::world::{self, ORDERS, World};
use crate::backends::local;
use crate::within;

const BACK: &str = "back";

/// The options of a flood run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of requests. Each has a unique path, Host, method, headers and trace.
    pub calls: u64,
}

impl Options {
    /// Reads the command-line options.
    ///
    /// # Errors
    /// Fails on an invalid value.
    pub fn from_args(args: &mut Args) -> Result<Self, String> {
        Ok(Self { calls: args.number("calls", 1_000_000)? })
    }
}

/// Runs the flood test.
///
/// # Panics
/// If the mesh cannot be set up.
pub fn run(options: &Options) -> Outcome {
    let world = World::start(world::net(&[BACK]), &[BACK], None);
    let names = world.agent_names();
    let new = |name: &String| Series::new(name, world.mesh.folder(name).join("data"), AGENT);
    let mut series: Vec<Series> = names.iter().map(new).collect();
    let new = |name: &str| Series::new(name, world.mesh.server(name).dir.join("data"), SERVER);
    let mut servers = world::SERVERS.map(new);
    // The first tenth of the requests exceeds every limit, so all bounded structures are full by
    // then.
    let (first, all) = (options.calls / 10, options.calls);
    let (mut sent, mut lines) = (0, Vec::new());
    for until in (1..=10).map(|part| all * part / 10) {
        flood(&world, sent, until);
        sent = until;
        // The metrics of exchanges are updated every few seconds, and not with each request.
        let has_exchanges = |name: &String| {
            world.mesh.agent(name).admin("/metrics").contains("\nmesh_exchanges_total{")
        };
        let is_fed = || names.iter().any(has_exchanges).then_some(());
        assert!(within(Duration::from_secs(60), is_fed).is_some(), "no agent counts exchanges");
        for one in &mut series {
            if let Some(process) = &world.mesh.agent(&one.name).process {
                one.look(world.elapsed(), process.pid());
            }
        }
        for one in &mut servers {
            if let Some(process) = &world.mesh.server(&one.name).process {
                one.look(world.elapsed(), process.pid());
            }
        }
        lines.push(names.iter().map(|name| metrics(&world, name)).collect::<Vec<usize>>());
        world.say(&format!("{sent} requests, lines of metrics {:?}", lines[lines.len() - 1]));
    }
    let mut failures = Vec::new();
    let grown = lines[9].iter().zip(&lines[0]).any(|(last, first)| last > first);
    if grown || lines[9].iter().any(|count| *count > LINES_MAX) {
        failures.push(format!("lines of metrics: {lines:?}, {LINES_MAX} at most"));
    }
    if first >= JUDGED_FROM {
        failures.extend(series.iter().flat_map(Series::grown));
    }
    let highest = |one: &Series| one.last().map_or(0.0, |sample| sample.rss);
    let large = series.iter().find(|one| highest(one) > RSS_KIB_MAX);
    failures.extend(large.map(|one| format!("{} has {} KiB", one.name, highest(one))));
    let large = servers.iter().find(|one| highest(one) > SERVER_KIB_MAX);
    failures.extend(large.map(|one| format!("{} has {} KiB", one.name, highest(one))));
    let flows = reported_flows(&world, all);
    if flows["calls"].as_u64().is_none_or(|calls| calls < all / 2) {
        failures.push(format!("of {all} requests, the servers report {flows}"));
    }
    if flows["kinds"].as_u64().is_none_or(|kinds| kinds > KINDS_MAX) {
        failures.push(format!("the servers report {flows}, expected at most {KINDS_MAX} kinds"));
    }
    let logs: Vec<u64> = names.iter().map(|name| log_bytes(&world, name)).collect();
    if logs.iter().any(|bytes| *bytes > LOG_BYTES_A_SECOND * (world.elapsed().as_secs() + 10)) {
        failures.push(format!("the agents' logs have {logs:?} bytes"));
    }
    failures.extend(world.wrong_lines().iter().take(20).map(|line| format!("logged: {line}")));
    let figures =
        series.iter().chain(&servers).map(|one| (one.name.clone(), one.figures())).collect();
    Outcome {
        parameters: json!({ "calls": all, "growth_judged": first >= JUDGED_FROM }),
        figures: json!({
            "calls_a_second": (all as f64 / world.elapsed().as_secs_f64()).round(),
            "lines_of_metrics": lines,
            "flows": flows,
            "log_bytes": logs,
            "processes": Value::Object(figures),
        }),
        failures,
    }
}

/// Sends the requests numbered `from..until` over a few connections, reusing them for as long as
/// possible.
fn flood(world: &World, from: u64, until: u64) {
    let next = AtomicU64::new(from);
    let host = world.front();
    std::thread::scope(|threads| {
        for _ in 0..THREADS {
            threads.spawn(|| {
                host.run(|| {
                    let mut open = None;
                    loop {
                        let number = next.fetch_add(1, Ordering::Relaxed);
                        if number >= until {
                            break;
                        }
                        open = send_request(open.take(), number);
                    }
                });
            });
        }
    });
}

/// Sends request `number`. Returns the connection if it can be reused.
fn send_request(open: Option<(u16, TcpStream)>, number: u64) -> Option<(u16, TcpStream)> {
    // Scramble the number, so that consecutive requests do not look alike.
    let id = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let method = if number % 4 == 1 { format!("M{id:X}") } else { "GET".to_owned() };
    // Every eighth request names a nonexistent service.
    let (port, to) = match number % 8 {
        7 => (BY_HOST, format!("h{id:x}.example")),
        _ => (ORDERS, "orders".to_owned()),
    };
    let request = format!(
        "{method} /p{id:x}/{number}/{} HTTP/1.1\r\nHost: {to}\r\nX-{id:x}: {id}\r\n\
         Traceparent: 00-{id:032x}-{id:016x}-00\r\nUser-Agent: {id:x}\r\n\r\n",
        word(id)
    );
    let mut stream = match open {
        Some((known, stream)) if known == port => stream,
        Some(_) | None => TcpStream::connect(local(port)).ok()?,
    };
    stream.set_read_timeout(Some(Duration::from_secs(20))).ok()?;
    stream.write_all(request.as_bytes()).ok()?;
    let (mut seen, mut buffer) = (Vec::new(), [0; 4096]);
    loop {
        let len = stream.read(&mut buffer).ok().filter(|len| *len > 0)?;
        seen.extend_from_slice(&buffer[..len]);
        let text = String::from_utf8_lossy(&seen).to_lowercase();
        let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        if body.len() >= length.and_then(|length| length.trim().parse().ok()).unwrap_or(0) {
            return (!head.contains("connection: close")).then_some((port, stream));
        }
    }
}

/// Returns a word of letters only, like a user name, which no rule treats as a numeric id.
fn word(id: u64) -> String {
    id.to_be_bytes().iter().map(|byte| char::from(b'a' + byte % 26)).collect()
}

fn metrics(world: &World, name: &str) -> usize {
    world.mesh.agent(name).admin("/metrics").lines().count()
}

/// Waits until the servers have counted most requests, and returns their totals.
fn reported_flows(world: &World, all: u64) -> Value {
    let mut last = Value::Null;
    let operator = world.mesh.operator();
    let _all = within(Duration::from_secs(60), || {
        let answer = operator.json(&["top", "--since", "1h"]);
        let flows = answer["flows"].as_array()?;
        let calls: u64 = flows.iter().filter_map(|one| one["sums"]["calls"].as_u64()).sum();
        last = json!({ "calls": calls, "kinds": flows.len() });
        (calls >= all * 99 / 100).then_some(())
    });
    last
}

fn log_bytes(world: &World, name: &str) -> u64 {
    std::fs::metadata(world.mesh.folder(name).join("log")).map_or(0, |found| found.len())
}

const THREADS: usize = 16;
/// The client-side listener that routes by Host.
const BY_HOST: u16 = 7380;
/// The maximum number of lines in one agent's metrics, regardless of traffic.
const LINES_MAX: usize = 1_500;
/// The minimum size of a tenth of the requests for growth to be meaningful.
const JUDGED_FROM: u64 = 50_000;
const RSS_KIB_MAX: f64 = 256.0 * 1024.0;
/// The memory limit for a server, which keeps the agents' flow reports for hours.
const SERVER_KIB_MAX: f64 = 256.0 * 1024.0;
/// The maximum number of flows in one response.
const KINDS_MAX: u64 = 10_000;
/// Allows 150 lines per second at twice the usual length. Rejected requests arrive faster than
/// that.
const LOG_BYTES_A_SECOND: u64 = 300 * 700;
