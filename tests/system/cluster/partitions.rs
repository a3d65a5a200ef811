//! Tests server partitions of various shapes, paused servers and clock jumps. The side with a
//! majority continues, the side without one reports errors, and no client gets an incorrect result.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use mesh_tests::clock::Clock;
use mesh_tests::cluster::Mesh;
use mesh_tests::net::Net;
use mesh_tests::operator::Operator;
use mesh_tests::{Needs, eventually, has};
use rustix::process::Signal;
use serde_json::Value;

use crate::acquire_slot;
use crate::cluster::history::{History, client};

const NEEDS: [Needs; 5] = [
    Needs::Root,
    Needs::Program("ip"),
    Needs::Program("nsenter"),
    Needs::Program("nft"),
    Needs::Program("curl"),
];
/// The documented limits. The tests fail at three times these values.
const WRITES_WITHIN: Duration = Duration::from_secs(3);
const LAG_WITHIN: Duration = Duration::from_secs(5);
/// How long each fault lasts.
const FAULT_DURATION: Duration = Duration::from_secs(5);

/// Starts a mesh of `count` voting servers.
fn start_cluster(count: usize) -> Option<Mesh> {
    if !has(&NEEDS) {
        return None;
    }
    let names: Vec<String> = (1..=count).map(|number| format!("ctl-{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mesh = Mesh::start(Net::new(&names), &names);
    wait_voters(&mesh, count);
    Some(mesh)
}

pub(crate) fn wait_voters(mesh: &Mesh, count: usize) {
    eventually("every server votes", Duration::from_secs(30), || {
        let all = mesh.json(&["server", "list"]);
        let voters = all.as_array()?.iter().filter(|one| one["voter"] == true);
        (voters.count() == count).then_some(())
    });
}

/// Returns a server's own status, even without a leader.
fn status(mesh: &Mesh, server: &str) -> Value {
    let own = client(mesh, server);
    let told = own.json(&["status", "--timeout", "3s"]);
    let all = told["servers"].as_array().cloned().unwrap_or_default();
    let named = |one: &Value| one["info"]["name"] == server;
    let found = all.into_iter().find(named).unwrap_or_default();
    if found["status"].is_null() { told["status"].clone() } else { found["status"].clone() }
}

fn term(mesh: &Mesh, server: &str) -> u64 {
    eventually("its term", Duration::from_secs(10), || status(mesh, server)["term"].as_u64())
}

/// Injects a fault for a while, with a client at each server. Returns when the fault began.
fn under_clients(mesh: &Mesh, history: &History, broken: impl FnOnce()) -> Instant {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for server in mesh.server_names() {
            let (by, stop) = (client(mesh, &server), &stop);
            scope.spawn(move || history.run_until_stopped(&by, stop));
        }
        sleep(Duration::from_secs(1));
        let since = Instant::now();
        broken();
        sleep(FAULT_DURATION);
        mesh.net.heal();
        sleep(Duration::from_secs(1));
        stop.store(true, Ordering::SeqCst);
        since
    })
}

/// Partitions `minority` from the others. The majority must continue, the minority must reject
/// requests, and all must converge afterwards.
fn check_partition(mesh: &Mesh, minority: &[&str], what: &str) {
    let all = mesh.server_names();
    let majority: Vec<&str> =
        all.iter().map(String::as_str).filter(|name| !minority.contains(name)).collect();
    let history = History::default();
    let since = under_clients(mesh, &history, || mesh.net.part(minority, &majority));
    let resumed = history.resumed(&majority, since);
    let resumed = resumed
        .unwrap_or_else(|| panic!("{what}: the majority accepted no write\n{}", mesh.last_words()));
    println!("measured: {what}, a write after {} ms", resumed.as_millis());
    assert!(resumed < 3 * WRITES_WITHIN, "{what}: a write after {resumed:?}");
    mesh.wait_same_state();
    history.assert_consistent(mesh, what);
}

#[test]
fn majority_continues_when_leader_is_partitioned() {
    let _turn = acquire_slot();
    let Some(mesh) = start_cluster(3) else { return };
    let leader = mesh.leader();
    check_partition(&mesh, &[&leader], "the leader cut off");
    assert_ne!(mesh.leader(), leader, "no new leader was elected");
}

#[test]
fn partitioned_follower_does_not_disrupt_leader() {
    let _turn = acquire_slot();
    let Some(mesh) = start_cluster(3) else { return };
    let (leader, before) = (mesh.leader(), term(&mesh, &mesh.leader()));
    let follower = mesh.server_names().into_iter().find(|name| *name != leader).unwrap();
    check_partition(&mesh, &[&follower], "a follower cut off");
    assert_eq!((mesh.leader(), term(&mesh, &leader)), (leader, before), "it disturbed the others");
}

/// Two sides are connected only through one server in the middle.
#[test]
fn cluster_survives_bridge_partition() {
    let _turn = acquire_slot();
    let Some(mesh) = start_cluster(5) else { return };
    let history = History::default();
    let (left, right) = (["ctl-1", "ctl-2"], ["ctl-4", "ctl-5"]);
    let since = under_clients(&mesh, &history, || mesh.net.part(&left, &right));
    let all = mesh.server_names();
    let all: Vec<&str> = all.iter().map(String::as_str).collect();
    let resumed =
        history.resumed(&all, since).expect("no write succeeded during the bridge partition");
    println!("measured: a bridge, a write after {} ms", resumed.as_millis());
    assert!(resumed < 3 * WRITES_WITHIN, "a write after {resumed:?}");
    mesh.wait_same_state();
    history.assert_consistent(&mesh, "a bridge");
}

/// Each server reaches only its two neighbours, so each sees a different majority of five.
#[test]
fn cluster_survives_ring_partition() {
    let _turn = acquire_slot();
    let Some(mesh) = start_cluster(5) else { return };
    let history = History::default();
    let before = term(&mesh, &mesh.leader());
    let since = under_clients(&mesh, &history, || {
        for (one, others) in [
            ("ctl-1", ["ctl-3", "ctl-4"]),
            ("ctl-2", ["ctl-4", "ctl-5"]),
            ("ctl-3", ["ctl-5", "ctl-1"]),
        ] {
            for other in others {
                mesh.net.part(&[one], &[other]);
            }
        }
    });
    let all = mesh.server_names();
    let all: Vec<&str> = all.iter().map(String::as_str).collect();
    let resumed =
        history.resumed(&all, since).expect("no write succeeded during the ring partition");
    println!("measured: a ring, a write after {} ms", resumed.as_millis());
    mesh.wait_same_state();
    let after = term(&mesh, &mesh.leader());
    println!("measured: a ring, {} terms", after - before);
    assert!(after - before <= 3, "terms ran away from {before} to {after}");
    history.assert_consistent(&mesh, "a ring");
}

/// A follower stops receiving from the leader, but not the reverse. Its election attempts are
/// rejected, because the others still hear from the leader.
#[test]
fn one_way_partition_causes_few_elections() {
    let _turn = acquire_slot();
    let Some(mesh) = start_cluster(3) else { return };
    let leader = mesh.leader();
    let follower = mesh.server_names().into_iter().find(|name| *name != leader).unwrap();
    let (before, history) = (term(&mesh, &leader), History::default());
    let since = under_clients(&mesh, &history, || mesh.net.block(&leader, &follower));
    let others = mesh.server_names().into_iter().filter(|name| *name != follower);
    let others: Vec<String> = others.collect();
    let others: Vec<&str> = others.iter().map(String::as_str).collect();
    let resumed = history.resumed(&others, since).expect("the other servers accepted no write");
    println!("measured: one way cut, a write after {} ms", resumed.as_millis());
    mesh.wait_same_state();
    let (after, now) = (term(&mesh, &mesh.leader()), mesh.leader());
    println!(
        "measured: one way cut, {} terms, the leader stayed: {}",
        after - before,
        now == leader
    );
    assert!(after - before <= 2, "terms ran away from {before} to {after}");
    history.assert_consistent(&mesh, "one way cut");

    // Block the leader's outgoing packets for a minute, and count the terms.
    let (leader, before) = (now, after);
    mesh.server_names().iter().filter(|name| **name != leader).for_each(|name| {
        mesh.net.block(&leader, name);
    });
    sleep(Duration::from_secs(60));
    let mute = leader;
    let others = mesh.server_names().into_iter().filter(|name| *name != mute);
    let after = others.map(|name| term(&mesh, &name)).max().unwrap();
    println!("measured: a mute leader, {} terms in a minute", after - before);
    assert!(after - before <= 2, "terms ran away from {before} to {after}");
    mesh.net.heal();
    mesh.wait_same_state();
}

/// Existing connections are black-holed for a while, without either end being notified. Writes
/// continue, and the follower catches up soon afterwards.
#[test]
fn follower_catches_up_after_half_open_connections() {
    let _turn = acquire_slot();
    let Some(mesh) = start_cluster(3) else { return };
    let leader = mesh.leader();
    let follower = mesh.server_names().into_iter().find(|name| *name != leader).unwrap();
    let (history, by) = (History::default(), client(&mesh, &leader));
    mesh.net.part(&[&leader], &[&follower]);
    let began = Instant::now();
    let mut slowest = Duration::ZERO;
    while began.elapsed() < FAULT_DURATION {
        let asked = Instant::now();
        assert!(history.write(&by), "a write while one of three is in a black hole");
        slowest = slowest.max(asked.elapsed());
    }
    println!("measured: half open, slowest write {slowest:?}");
    assert!(slowest < 3 * WRITES_WITHIN, "{slowest:?}");
    mesh.net.heal();
    let healed = Instant::now();
    let wanted = status(&mesh, &leader)["applied_index"].as_u64().unwrap();
    eventually("it catches up", 3 * LAG_WITHIN, || {
        (status(&mesh, &follower)["applied_index"].as_u64()? >= wanted).then_some(())
    });
    println!("measured: half open, caught up after {:?}", healed.elapsed());
    mesh.wait_same_state();
    history.assert_consistent(&mesh, "half open");
}

/// The leader is paused for much longer than its lease and then resumes. Its reads must include the
/// others' writes, or fail.
#[test]
fn paused_leader_serves_no_stale_reads() {
    let _turn = acquire_slot();
    let Some(mesh) = start_cluster(3) else { return };
    let history = History::default();
    for round in 0..2 {
        let leader = mesh.leader();
        let others: Vec<String> =
            mesh.server_names().into_iter().filter(|name| *name != leader).collect();
        let process = mesh.server(&leader).process.as_ref().unwrap();
        process.signal(Signal::STOP);
        let paused = Instant::now();
        let by = client(&mesh, &others[0]);
        eventually("the other servers accept a write", 3 * WRITES_WITHIN, || {
            history.write(&by).then_some(())
        });
        println!("measured: pause {round}, a write after {} ms", paused.elapsed().as_millis());
        let old = client(&mesh, &leader);
        std::thread::scope(|scope| {
            // These reads are sent during the pause and handled as soon as the server resumes.
            for _ in 0..3 {
                scope.spawn(|| history.read(&old));
            }
            sleep(Duration::from_millis(1500));
            process.signal(Signal::CONT);
            for _ in 0..5 {
                history.read(&old);
            }
        });
        mesh.wait_same_state();
    }
    history.assert_consistent(&mesh, "pauses");
}

/// Returns a client of `server` that runs on another host, with that host's clock.
fn remote_client(mesh: &Mesh, server: &str) -> Operator {
    Operator { host: mesh.server("ctl-1").host.clone(), ..client(mesh, server) }
}

/// One server's wall clock jumps an hour forwards and backwards, and runs 10% fast and slow. Raft
/// uses monotonic time, so there is no election. While that server leads, its writes never fall
/// behind earlier ones.
#[test]
fn wall_clock_faults_cause_no_election() {
    let _turn = acquire_slot();
    if !has(&NEEDS) {
        return;
    }
    let names = ["ctl-1", "ctl-2", "ctl-3"];
    let mut mesh = Mesh::start(Net::new(&names), &names[..2]);
    let Some(clock) = Clock::install(&mut mesh.net) else {
        assert!(!has(&[]) || std::env::var("MESH_TESTS_REQUIRE").is_err(), "no libfaketime");
        println!("skipped: needs libfaketime");
        return;
    };
    mesh.add_server("ctl-3");
    wait_voters(&mesh, 3);
    let history = History::default();
    let (leader, before) = (mesh.leader(), term(&mesh, &mesh.leader()));
    for seconds in [3_600, -3_600, 0] {
        clock.jump(seconds);
        let by = remote_client(&mesh, "ctl-3");
        for _ in 0..3 {
            assert!(history.write(&by) && history.read(&by), "with a clock {seconds} s off");
        }
        sleep(Duration::from_secs(1));
        assert_eq!((mesh.leader(), term(&mesh, &leader)), (leader.clone(), before), "an election");
    }
    for (rate, sign) in [(1.1, 1), (0.9, -1)] {
        clock.drift(rate);
        let (by, began) = (remote_client(&mesh, "ctl-3"), Instant::now());
        eventually("the leader sees the drift", Duration::from_secs(20), || {
            assert!(history.write(&by) && history.read(&by), "with a clock at {rate} times");
            let all = mesh.json(&["server", "list"]);
            let own = all.as_array()?.iter().find(|one| one["name"] == "ctl-3")?;
            let off_ms = own["health"]["clock_off_ms"].as_i64()? * sign;
            // Keep going for longer than the election timeout.
            (off_ms > 200 && began.elapsed() > Duration::from_secs(2)).then_some(())
        });
        assert_eq!((mesh.leader(), term(&mesh, &leader)), (leader.clone(), before), "an election");
    }
    clock.jump(-3_600);
    eventually("the status reports the server's clock", Duration::from_secs(15), || {
        let problems = mesh.json(&["status"])["problems"].to_string();
        problems.contains("ctl-3: its clock is").then_some(())
    });
    mesh.cli(&["server", "transfer", "--to", "ctl-3"]).good();
    let by = remote_client(&mesh, "ctl-3");
    assert!(history.write(&by), "it leads an hour behind");
    let token = mesh.token(&["--node", "web-1", "--service", "web", "--ttl", "30m"]);
    assert!(!token.is_empty());
    clock.jump(0);
    mesh.wait_same_state();
    history.assert_consistent(&mesh, "clocks that jump");
}
