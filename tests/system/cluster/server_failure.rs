//! Kills servers while traffic is flowing.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use mesh_tests::cluster::Mesh;
use mesh_tests::load::Load;
use mesh_tests::{http, within};

use crate::acquire_slot;
use crate::world::{WEB_ORDERS, World, local};

const RATE: u32 = 500;
const CONNECTIONS: u32 = 20;
const WRITERS: usize = 3;
/// The documented limits. The test fails at three times these values.
const WRITES_WITHIN: Duration = Duration::from_secs(3);
const SERVES_WITHIN: Duration = Duration::from_secs(1);

#[test]
fn traffic_survives_loss_of_leader_and_all_servers() {
    let _turn = acquire_slot();
    let Some(mut world) = World::start() else { return };
    kill_leader_under_load(&mut world);
    kill_all_servers_under_load(&mut world);
}

fn load(world: &World) -> Load {
    Load::start(&world.front(), local(WEB_ORDERS), "/load", RATE, CONNECTIONS)
}

fn nothing_failed(what: &str, load: Load, at_least: u64) {
    let seen = load.stop_after(at_least);
    let shown: Vec<_> = seen.failed.iter().take(5).collect();
    assert!(seen.failed.is_empty(), "{what}: {} failed: {shown:?}", seen.failed.len());
    assert!(seen.ok >= at_least, "{what}: only {} requests, expected {at_least}", seen.ok);
    println!("measured: {what}, {} requests, none failed, slowest {:?}", seen.ok, seen.slowest);
}

/// An acknowledged write, with its start time, end time and note.
struct Write {
    began: Instant,
    ended: Instant,
    note: String,
}

/// Writes repeatedly through the CLI until `stop`.
fn write(mesh: &Mesh, writer: usize, stop: &AtomicBool, answered: &Mutex<Vec<Write>>) {
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let note = format!("write-{writer}-{number}");
        let began = Instant::now();
        let host = mesh.net.host(["ctl-1", "ctl-2", "ctl-3"][writer % 3]);
        let args = ["token", "create", "--role", "viewer", "--note", &note, "--timeout", "2s"];
        if mesh.cli_at(host, &args).code == Some(0) {
            answered.lock().unwrap().push(Write { began, ended: Instant::now(), note });
        }
    }
}

fn kill_leader_under_load(world: &mut World) {
    let leader = world.mesh.leader();
    let (stop, answered) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    let load = load(world);
    let mesh = &world.mesh;
    let killed = std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let (stop, answered) = (&stop, &answered);
            scope.spawn(move || write(mesh, writer, stop, answered));
        }
        sleep(Duration::from_secs(2));
        let process = mesh.server(&leader).process.as_ref().unwrap();
        process.signal(rustix::process::Signal::KILL);
        let killed = Instant::now();
        sleep(Duration::from_secs(6));
        stop.store(true, Ordering::Relaxed);
        killed
    });
    nothing_failed("leader killed under load", load, 7 * u64::from(RATE));
    let answered = answered.into_inner().unwrap();
    let before = answered.iter().filter(|write| write.ended < killed).count();
    assert!(before > 0, "no write before the leader was killed");
    let resumed = answered.iter().filter(|write| write.began > killed).map(|write| write.ended);
    let resumed = resumed.min().expect("no write after the leader was killed") - killed;
    println!(
        "measured: leader kill, writes resumed after {} ms (promised {WRITES_WITHIN:?})",
        resumed.as_millis()
    );
    assert!(resumed < 3 * WRITES_WITHIN, "writes resumed after {resumed:?}");
    world.mesh.server_mut(&leader).kill();
    assert_ne!(world.mesh.leader(), leader);
    assert_writes_kept(world, &answered, "after the leader was killed");
    world.mesh.start_server(&leader);
    world.mesh.wait_synced();
    assert_writes_kept(world, &answered, "after it came back");
    world.mesh.wait_same_state();
}

fn assert_writes_kept(world: &World, answered: &[Write], when: &str) {
    let tokens = world.mesh.json(&["tokens", "--consistent"]).to_string();
    let lost: Vec<&str> = answered
        .iter()
        .map(|write| write.note.as_str())
        .filter(|note| !tokens.contains(&format!("\"{note}\"")))
        .collect();
    assert!(lost.is_empty(), "{when}, {} acknowledged writes are lost: {lost:?}", lost.len());
    println!("measured: {when}, all {} acknowledged writes are there", answered.len());
}

fn kill_all_servers_under_load(world: &mut World) {
    let running = load(world);
    sleep(Duration::from_secs(1));
    for name in world.mesh.server_names() {
        world.mesh.server_mut(&name).kill();
    }
    sleep(Duration::from_secs(3));
    nothing_failed("every server killed under load", running, 3 * u64::from(RATE));
    restart_agent_without_servers(world);
    for name in world.mesh.server_names() {
        world.mesh.server_mut(&name).start();
    }
    for name in world.mesh.server_names() {
        world.mesh.wait_server(&name);
    }
    world.mesh.wait_synced();
    world.mesh.wait_same_state();
}

/// Kills the client-side agent and restarts it while no server is reachable.
fn restart_agent_without_servers(world: &mut World) {
    let front = world.front();
    let agent = world.mesh.agent_mut("front");
    agent.kill();
    let began = Instant::now();
    agent.start();
    let first = within(Duration::from_secs(20), || {
        let answer = front.run(|| http::get(local(WEB_ORDERS), "orders", "/first"));
        answer.is_ok_and(|answer| answer.status == 200).then(|| began.elapsed())
    });
    let log = agent.process.as_ref().unwrap().output();
    let first = first.unwrap_or_else(|| panic!("the agent does not serve without servers:\n{log}"));
    println!(
        "measured: agent restart without any server, first 200 after {} ms (promised \
         {SERVES_WITHIN:?})",
        first.as_millis()
    );
    assert!(first < 3 * SERVES_WITHIN, "first 200 after {first:?}");
    let status = agent.admin("/status");
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    assert!(
        !status["stale_since"].is_null(),
        "the agent does not report that it is stale: {status}"
    );
    let said = agent.local_cli(None, &["status"]);
    assert!(said.stderr.contains("this host, front, has been stale for"), "{said:?}");
}
