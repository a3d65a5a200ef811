//! Tests the access log with many sinks at once: working ones, and ones that are full, dead or
//! slow.

use std::fs::{self, OpenOptions};
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_tests::cluster::path;
use mesh_tests::load::Load;
use mesh_tests::process::{Process, binary, run};
use mesh_tests::tmpfs::Tmpfs;
use mesh_tests::{Needs, eventually, has, http};
use serde_json::Value;

use crate::acquire_slot;
use crate::world::{BATCH_ORDERS, WEB_ORDERS, World, local};

const RATE: u32 = 1_500;
const SOON: Duration = Duration::from_secs(30);
const JOURNALD: &str = "/usr/lib/systemd/systemd-journald";

#[test]
fn stuck_access_log_sinks_do_not_affect_requests() {
    let _turn = acquire_slot();
    if !has(&[Needs::Program("journalctl"), Needs::Program("setpriv")]) {
        return;
    }
    let Some(mut world) = World::start() else { return };
    let home = world.mesh.folder("sinks");
    let (good, pipe, socket) = (home.join("good.log"), home.join("pipe"), home.join("socket"));
    let disk = Tmpfs::mount(&home.join("disk"), "256k");
    disk.fill();
    let mut mkfifo = std::process::Command::new("mkfifo");
    mkfifo.arg(&pipe);
    assert_eq!(run(mkfifo, SOON).0, Some(0));
    let _reads_nothing = OpenOptions::new().read(true).write(true).open(&pipe).unwrap();
    let _neither = UnixDatagram::bind(&socket).unwrap();
    let stalled = world.back().run(|| TcpListener::bind(local(6514))).unwrap();
    // Use no backlog, or each new connection would absorb several more megabytes.
    rustix::net::listen(&stalled, 0).unwrap();
    let full = home.join("disk/access.log");
    let socket = format!("unix:{}", path(&socket));
    let sinks = [
        ("good", path(&good), "side = \\\"inbound\\\""),
        ("disk", path(&full), "dst = \\\"*\\\""),
        ("pipe", path(&pipe), "dst = \\\"*\\\""),
        ("socket", socket.as_str(), "dst = \\\"*\\\""),
        ("stalled", "tcp://127.0.0.1:6514", "dst = \\\"*\\\""),
        ("journal", "journal", "flags or path = \\\"/journal*\\\""),
    ];
    restart_with(&mut world, &sinks);

    let load = Load::start(&world.front(), local(WEB_ORDERS), "/lines", RATE, 30);
    eventually("every stuck sink drops lines", Duration::from_secs(240), || {
        let stuck = ["disk", "pipe", "socket", "stalled"];
        stuck.iter().all(|sink| sink_line_count(&world, sink, "queue_full") > 0).then_some(())
    });
    let seen = load.stop();
    println!(
        "measured: {} requests, the slowest {:?}, while four sinks were stuck",
        seen.ok, seen.slowest
    );
    assert!(seen.failed.is_empty(), "of {} requests {:?} failed", seen.ok, seen.failed);
    let mut found = 0;
    let all = eventually("the working sink has every line", SOON, || {
        found = lines_with_path(&good, "/lines").len() as u64;
        (found >= seen.ok).then_some(found)
    });
    assert_eq!((all, sink_line_count(&world, "good", "queue_full")), (seen.ok, 0));
    eventually("the agent logs each stuck sink, at a limited rate", SOON, || {
        let log = fs::read_to_string(world.mesh.agent("back").dir.join("log")).unwrap();
        let said = log
            .lines()
            .filter(|line| line.contains("access log sink is failing or dropping lines"));
        let said: Vec<&str> = said.collect();
        assert!(said.len() <= 12, "{said:#?}");
        let stuck = ["disk", "pipe", "socket", "stalled"].map(|name| format!("sink=\"{name}\""));
        stuck.iter().all(|sink| said.iter().any(|line| line.contains(sink))).then_some(())
    });

    disk.empty();
    eventually("the disk has space again, and every line is complete", SOON, || {
        (lines_with_path(&full, "/lines").len() > 100).then_some(())
    });
    check_file_rotation(&world, &good);
    check_journal_fields(&world);
    drop(stalled);
}

/// Restarts the server-side agent with these sinks and a private journald.
fn restart_with(world: &mut World, sinks: &[(&str, &str, &str)]) {
    let agent = world.mesh.agent_mut("back");
    let settings = agent.dir.join("agent.toml");
    let mut text = fs::read_to_string(&settings).unwrap();
    for (name, to, when) in sinks {
        text.push_str(&format!("[access_log.{name}]\nto = \"{to}\"\nwhen = \"{when}\"\n"));
    }
    fs::write(&settings, text).unwrap();
    assert_eq!(agent.process.as_mut().unwrap().stop(SOON), Some(0));
    let script = format!(
        "mount -t tmpfs tmpfs /run && mkdir -p /run/systemd/journal /run/log/journal && \
         {{ setpriv --pdeathsig KILL {JOURNALD} & }} && exec {} --config {}",
        binary("mesh-agent").display(),
        settings.display()
    );
    let mut command = agent.host.command("unshare");
    command.args(["--mount", "--propagation", "private", "sh", "-c", &script]);
    agent.process = Some(Process::start(command, &agent.dir.join("log")));
    world.mesh.wait_ready("back");
    world.mesh.wait_reaches("front", WEB_ORDERS);
}

/// Returns the agent's count of lines with this outcome for a sink.
fn sink_line_count(world: &World, sink: &str, outcome: &str) -> u64 {
    let metrics = world.mesh.agent("back").admin("/metrics");
    let name = format!("mesh_access_log_lines_total{{sink=\"{sink}\",outcome=\"{outcome}\"}} ");
    let line = metrics.lines().find_map(|line| line.strip_prefix(&name));
    line.unwrap_or_else(|| panic!("{name} is not in {metrics}")).parse().unwrap()
}

/// Returns the lines of `file` whose path is `wanted`. Only the last line may be incomplete.
fn lines_with_path(file: &Path, wanted: &str) -> Vec<Value> {
    let text = fs::read_to_string(file).unwrap_or_default();
    let whole = text.rfind('\n').map_or("", |end| &text[..end]);
    let lines = whole.lines().map(|line| {
        serde_json::from_str::<Value>(line).unwrap_or_else(|error| panic!("{error}: {line:?}"))
    });
    lines.filter(|line| line["path"] == wanted).collect()
}

fn check_file_rotation(world: &World, good: &Path) {
    let moved = PathBuf::from(format!("{}.1", path(good)));
    fs::rename(good, &moved).unwrap();
    let front = world.front();
    assert_eq!(front.run(|| http::get(local(WEB_ORDERS), "orders", "/after")).unwrap().status, 200);
    eventually("the next line is in another file", SOON, || {
        (lines_with_path(good, "/after").len() == 1).then_some(())
    });
    assert!(lines_with_path(&moved, "/after").is_empty());
}

fn check_journal_fields(world: &World) {
    let front = world.front();
    let ask =
        |port, path: &str| front.run(|| http::get(local(port), "orders", path)).unwrap().status;
    assert_eq!(ask(WEB_ORDERS, "/journal/1"), 200);
    assert_eq!(ask(BATCH_ORDERS, "/journal/2%20MESH_DST=cache"), 403);
    let agent = world.mesh.agent("back").process.as_ref().unwrap().pid().to_string();
    let asked = |field: &str| -> Vec<Value> {
        let mut journalctl = std::process::Command::new("nsenter");
        journalctl.args(["-t", &agent, "-m", "journalctl", "-D", "/run/log/journal"]);
        journalctl.args(["--no-pager", "-o", "json", "-t", "mesh-access", field]);
        let text = run(journalctl, SOON).1;
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    };
    let found = eventually("both are in the journal", SOON, || {
        let found = asked("MESH_DST=orders");
        (found.len() == 2).then_some(found)
    });
    let message = found[0]["MESSAGE"].as_str().unwrap();
    assert!(message.starts_with("inbound web orders GET /journal/1 200 "), "{message}");
    let refused = &asked("MESH_FLAGS=denied")[0];
    assert_eq!((&refused["MESH_SRC"], &refused["MESH_CODE"]), (&"batch".into(), &"403".into()));
    assert_eq!(asked("MESH_DST=cache"), [] as [Value; 0], "a client cannot inject journal fields");
}
