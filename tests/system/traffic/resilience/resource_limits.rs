//! Tests an agent at its kernel limits on memory and open files. Clients that hold on to their
//! connections exceed the limits, and the agent sheds load, survives and recovers.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use mesh_tests::process::output;
use mesh_tests::{Needs, has, http};

use super::{Scenario, name, port};
use crate::acquire_slot;
use crate::world::{WEB_ORDERS, local, nginx};

/// Slightly less than the maximum header size, so that each incomplete header block stays buffered.
const HEADER_BYTES: usize = 30 << 10;
/// How long the flood lasts. It must not outlast the header timeout.
const FLOOD: Duration = Duration::from_secs(6);
const CLIENTS_MAX: usize = 900;

#[test]
fn agent_sheds_load_at_process_limits_and_survives() {
    let _turn = acquire_slot();
    if !has(&[Needs::Program("prlimit")]) {
        return;
    }
    let Some(mut scene) = Scenario::start(1) else { return };
    let _app = nginx(&scene.mesh, &scene.back, &name(1), port(1));
    scene.apply("");
    let pid = scene.mesh.agent("front").process.as_ref().unwrap().pid();
    let files = open_files(pid);
    let memory = address_space(pid);
    println!("measured: when idle, {files} files and {} MiB", memory >> 20);
    for (limit, at_rest) in [("as", memory + (16 << 20)), ("nofile", files + 100)] {
        let set = move |to: &str| {
            let mut command = Command::new("prlimit");
            command.arg(format!("--pid={pid}")).arg(format!("--{limit}={to}"));
            output(command, Duration::from_secs(5)).good();
        };
        set(&format!("{at_rest}:"));
        // An agent that stops accepting in time has no need to shed, so its limit then comes down to it.
        let tighten = move || {
            let used = if limit == "as" { address_space(pid) } else { open_files(pid) };
            set(&format!("{}:", at_rest.min(used + used / 50)));
        };
        let seen = scene.front.run(move || flood(tighten));
        set(&format!("{at_rest}:"));
        println!("measured: {limit} of {at_rest}: {seen:?}");
        assert!(seen.shed, "{limit}: {seen:?}");
        // New clients are served again.
        scene.mesh.wait_reaches("front", WEB_ORDERS);
        println!("measured: it has {} MiB then", address_space(pid) >> 20);
        assert!(scene.mesh.agent_mut("front").process.as_mut().unwrap().is_alive());
        if limit == "as" {
            set("unlimited:");
        }
    }
    let log = fs::read_to_string(scene.mesh.agent("front").dir.join("log")).unwrap();
    assert!(log.contains("overload protection changed the admission level"), "{log}");
    assert!(!log.contains("panicked"), "{log}");
}

#[derive(Clone, Copy, Debug, Default)]
struct FloodResult {
    /// The number of clients that connected and sent most of a header block.
    clients: usize,
    /// The number of successful responses on a connection opened before the flood.
    served: usize,
    /// Whether that connection received an overload response.
    shed: bool,
}

/// Opens connections as fast as possible and keeps all of them open. Calls `tighten` if that sheds nothing.
fn flood(tighten: impl Fn()) -> FloodResult {
    let mut before = http::Connection::open(local(WEB_ORDERS), "orders").unwrap();
    let (mut seen, mut clients) = (FloodResult::default(), Vec::new());
    let head = format!("GET / HTTP/1.1\r\nhost: orders\r\nx-much: {}", "m".repeat(HEADER_BYTES));
    let began = Instant::now();
    while began.elapsed() < FLOOD {
        for _ in 0..50 {
            if clients.len() < CLIENTS_MAX
                && let Ok(mut stream) =
                    TcpStream::connect_timeout(&local(WEB_ORDERS), Duration::from_millis(100))
            {
                stream.set_nonblocking(true).unwrap();
                // Do not wait if the socket buffer is full.
                let _ = stream.write(head.as_bytes());
                clients.push(stream);
            }
        }
        if !seen.shed {
            if began.elapsed() > FLOOD / 3 {
                tighten();
            }
            let answer = before.get("/").unwrap();
            seen.shed = answer.headers.contains_key("x-mesh-shed");
            assert!(answer.status == 200 || seen.shed, "{answer:?}");
            seen.served += usize::from(!seen.shed);
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    seen.clients = clients.len();
    seen
}

fn open_files(pid: i32) -> u64 {
    fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count() as u64
}

/// Returns a process's virtual memory size in bytes, which `RLIMIT_AS` limits.
fn address_space(pid: i32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmSize:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}
