//! The accidents of virtual machines: a reverted snapshot, a clone, a pause and a wrong clock.
//! `mesh-long chaos --faults machines` mixes them under load.

use std::fs;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mesh_tests::backends::nginx;
use mesh_tests::clock::Clock;
use mesh_tests::cluster::{Mesh, path};
use mesh_tests::files::{WEB_CALLS_ORDERS, caller, instances};
use mesh_tests::net::Net;
use mesh_tests::process::output;
use mesh_tests::{Needs, eventually, has};
use rustix::process::Signal;

use crate::acquire_slot;
use crate::cluster::partitions::wait_voters;

const SERVERS: [&str; 3] = ["ctl-1", "ctl-2", "ctl-3"];
const WAIT: Duration = Duration::from_secs(60);

fn can_run() -> bool {
    has(&[Needs::Root]) && has(&["ip", "nsenter", "curl", "nginx"].map(Needs::Program))
}

fn log(mesh: &Mesh, host: &str) -> String {
    fs::read_to_string(mesh.folder(host).join("log")).unwrap()
}

fn signal(mesh: &Mesh, server: &str, signal: Signal) {
    mesh.server(server).process.as_ref().unwrap().signal(signal);
}

#[test]
fn reverted_server_catches_up_and_its_clone_exits() {
    let _turn = acquire_slot();
    if !can_run() {
        return;
    }
    let mut mesh = Mesh::start(Net::new(&[&SERVERS[..], &["clone"]].concat()), &SERVERS);
    wait_voters(&mesh, 3);
    let leader = mesh.leader();
    let followers = Vec::from_iter(SERVERS.into_iter().filter(|name| *name != leader));
    let (reverted, other) = (followers[0], followers[1]);
    let (data, snapshot) = (mesh.folder(reverted).join("data"), mesh.folder("snapshot"));
    let copy = |from: &_, to: &_| {
        let mut command = Command::new("cp");
        command.args(["-aT", path(from), path(to)]);
        output(command, WAIT).good();
    };
    signal(&mesh, reverted, Signal::STOP);
    copy(&data, &snapshot);
    signal(&mesh, reverted, Signal::CONT);
    (0..5).for_each(|_| drop(mesh.token(&["--role", "viewer"])));
    mesh.wait_same_state();

    let earlier = log(&mesh, &leader).len();
    let lines = |mesh: &Mesh| log(mesh, &leader).split_off(earlier);
    mesh.server_mut(reverted).kill();
    eventually("the absence is logged", WAIT, || {
        lines(&mesh).contains("a server does not respond").then_some(())
    });
    fs::remove_dir_all(&data).unwrap();
    copy(&snapshot, &data);
    mesh.server_mut(reverted).start();
    mesh.wait_same_state();
    let said = lines(&mesh);
    assert!(said.contains("a server responds again") && said.lines().count() < 10, "{said}");

    let mut clone = mesh.host("clone").mesh("meshd");
    let address = |port: u16| format!("{}:{port}", mesh.host("clone").ip);
    clone.args(["--config", path(&mesh.server(reverted).config()), "--data-dir", path(&snapshot)]);
    clone.args(["--api", &address(7300), "--raft", &address(7301)]);
    output(clone, WAIT).bad(78, "so this one is a clone");

    mesh.server_mut(other).kill();
    eventually("the reverted server stands in", WAIT, || {
        (mesh.cli(&["token", "create", "--role", "viewer"]).code == Some(0)).then_some(())
    });
}

#[test]
fn mesh_outlasts_a_pause_and_a_clock_that_was_months_ahead() {
    let _turn = acquire_slot();
    if !can_run() {
        return;
    }
    let mut net = Net::new(&["ctl-1", "front", "back"]);
    let Some(clock) = Clock::install(&mut net) else {
        assert!(std::env::var("MESH_TESTS_REQUIRE").is_err(), "no libfaketime");
        return println!("skipped: needs libfaketime");
    };
    let mut mesh = Mesh::start(net, &["ctl-1"]);
    let _orders = nginx(&mesh.host("back"), &mesh.folder("orders-1"), "orders-1", 8081);
    let (web, orders) = (caller("web", 8080, &[("orders", 9001)]), instances(&[("orders", 8081)]));
    mesh.deploy(&[("back", &orders), ("front", &web)], WEB_CALLS_ORDERS);
    mesh.wait_reaches("front", 9001);

    let count = |mesh: &Mesh, host, text| log(mesh, host).matches(text).count();
    let (streams, began) = (count(&mesh, "ctl-1", "opened its stream"), Instant::now());
    signal(&mesh, "ctl-1", Signal::STOP);
    sleep(Duration::from_secs(3));
    signal(&mesh, "ctl-1", Signal::CONT);
    mesh.cli(&["server", "list"]).good();
    // A crowded machine prolongs the pause.
    let was_short = began.elapsed() < Duration::from_millis(3_500);
    mesh.wait_synced();
    assert!(count(&mesh, "ctl-1", "opened its stream") == streams || !was_short);

    // Seven months make the intermediates due too.
    let issued = ["front", "back"].map(|host| count(&mesh, host, "certificate issued"));
    clock.jump(18_400_000);
    eventually("all certificates are from the future", WAIT, || {
        let now = ["front", "back"].map(|host| count(&mesh, host, "certificate issued"));
        let has_rotated = count(&mesh, "ctl-1", "the CA rotation advanced") > 1;
        (has_rotated && now[0] >= issued[0] + 2 && now[1] >= issued[1] + 2).then_some(())
    });
    heals(&mut mesh, &clock);
    // The rotation would wait for the future in which it began.
    let rotation = |mesh: &Mesh| mesh.try_json(&["ca", "status"]).map(|it| it["rotation"].clone());
    let number = eventually("the CLI works", WAIT, || rotation(&mesh))["number"].to_string();
    mesh.cli(&["ca", "rotate", "--advance", &number]).good();
    eventually("the rotation has ended", WAIT, || rotation(&mesh)?.is_null().then_some(()));
    heals(&mut mesh, &clock);

    clock.jump(604_800);
    eventually("the CLI works a week ahead", WAIT, || mesh.try_json(&["ca", "status"]));
    // An agent that misses the rotation holds a certificate that looks valid to it.
    eventually("calls work a week ahead", WAIT, || mesh.reaches("front", 9001).then_some(()));
    eventually("the node has renewed", WAIT, || {
        let agents = mesh.cli(&["status"]).stdout;
        (agents.matches("expires in 23h").count() == 2).then_some(())
    });
    mesh.agent_mut("back").kill();
    mesh.cli(&["ca", "rotate", "--compromised", "--yes"]).good();
    mesh.agent_mut("back").start();
    mesh.wait_reaches("front", 9001);
    heals(&mut mesh, &clock);
}

/// Corrects the clock, and restarts an agent so that no open connection hides a bad certificate.
fn heals(mesh: &mut Mesh, clock: &Clock) {
    clock.jump(0);
    mesh.agent_mut("back").kill();
    mesh.agent_mut("back").start();
    let roots = mesh.folder("ctl-1").join("data/roots.pem");
    eventually("calls and the CLI work again", WAIT, || {
        let listed = mesh.cli(&["server", "list", "--cacert", path(&roots)]);
        (mesh.reaches("front", 9001) && listed.code == Some(0)).then_some(())
    });
}
