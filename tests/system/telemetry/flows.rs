//! Tests that the servers' traffic statistics match what clients saw, despite restarts and
//! partitions.

use std::fs;
use std::ops::RangeInclusive;
use std::thread::sleep;
use std::time::Duration;

use mesh_tests::load::{Load, LoadResults};
use mesh_tests::{eventually, http, within};

use crate::acquire_slot;
use crate::world::{BATCH_ORDERS, WEB_ORDERS, World, local};

const RATE: u32 = 100;
/// How long reports may take to appear. An agent reports every five seconds, and the servers need a
/// few more to replicate them.
const REPORTED_WITHIN: Duration = Duration::from_secs(120);
/// The maximum gap: five seconds between reports, plus five for a killed agent to come back.
const LOST_MS: u64 = 10_000;
/// The seconds of traffic that may be lost: one report interval, plus one second for a busy
/// machine.
const LOST_SECS: u64 = 6;
/// The maximum body size of an error response.
const REFUSAL_MAX: u64 = 1024;

fn load(world: &World, path: &str) -> Load {
    Load::start(&world.front(), local(WEB_ORDERS), path, RATE, 10)
}

/// Returns the possible number of requests: all that got a response, and perhaps those that did
/// not.
fn request_count_range(seen: &LoadResults) -> RangeInclusive<u64> {
    let is_answer = |what: &str| what.starts_with(|first: char| first.is_ascii_digit());
    let other = seen.failed.iter().filter(|(_, what)| !is_answer(what)).count() as u64;
    let all = seen.ok + seen.failed.len() as u64;
    all - other..=all
}

/// Returns the number of requests for `path` that the server on `name` reports.
fn reported_requests(world: &World, name: &str, path: &str) -> Option<u64> {
    let api = world.mesh.server(name).api();
    let answer = world.mesh.try_json(&["top", "--since", "1h", "--addr", &api])?;
    let flows = answer["flows"].as_array()?;
    let of_path = flows.iter().filter(|one| one["flow"]["template"] == path);
    Some(of_path.filter_map(|one| one["sums"]["calls"].as_u64()).sum())
}

fn assert_servers_report(
    world: &World, servers: &[&str], path: &str, want: &RangeInclusive<u64>, when: &str,
) {
    for name in servers {
        let mut last = None;
        let told = within(REPORTED_WITHIN, || {
            last = reported_requests(world, name, path);
            last.filter(|calls| want.contains(calls))
        });
        assert!(told.is_some(), "{when}, {name} reports {last:?}, expected {want:?}");
    }
}

#[test]
fn every_server_counts_each_request_once_despite_failures() {
    let _turn = acquire_slot();
    let Some(mut world) = World::start() else { return };
    let servers = ["ctl-1", "ctl-2", "ctl-3"];
    let running = load(&world, "/sums");
    sleep(Duration::from_secs(7));
    restart_agent(&mut world, true);
    let leader = world.mesh.leader();
    world.mesh.server_mut(&leader).kill();
    sleep(Duration::from_secs(7));
    let seen = running.stop();
    let sent = request_count_range(&seen);
    println!("measured: {sent:?} requests, {} of them failed", seen.failed.len());
    let left: Vec<&str> = servers.into_iter().filter(|name| *name != leader).collect();
    assert_servers_report(&world, &left, "/sums", &sent, "without the leader");
    world.mesh.start_server(&leader);
    assert_servers_report(&world, &servers, "/sums", &sent, "once it is back");

    let running = load(&world, "/parted");
    sleep(Duration::from_secs(3));
    world.mesh.net.part(&["front", "back"], &servers);
    sleep(Duration::from_secs(12));
    world.mesh.net.heal();
    sleep(Duration::from_secs(3));
    let parted = running.stop();
    assert_servers_report(
        &world,
        &servers,
        "/parted",
        &request_count_range(&parted),
        "after a partition",
    );
    check_series_totals(&world);
    check_six_hour_totals(&world, &[("/sums", &seen), ("/parted", &parted)]);

    let running = load(&world, "/killed");
    sleep(Duration::from_secs(17));
    restart_agent(&mut world, false);
    sleep(Duration::from_secs(3));
    let sent = request_count_range(&running.stop());
    let gap = eventually("the gap is reported", REPORTED_WITHIN, || {
        let answer = world.mesh.try_json(&["edges", "--since", "10m"])?;
        answer["window"]["gaps"].as_array()?.iter().find(|gap| gap["node"] == "back").cloned()
    });
    let lasted = gap["gap"]["to"].as_u64().unwrap() - gap["gap"]["from"].as_u64().unwrap();
    assert!(
        lasted <= LOST_MS,
        "{lasted} ms are lost, expected only the unreported interval: {gap}"
    );
    // Only requests since the last report are lost. While this agent is down, the client-side agent
    // counts them.
    let lost = u64::from(RATE) * LOST_SECS;
    let want = sent.start().saturating_sub(lost)..=*sent.end();
    assert_servers_report(&world, &servers, "/killed", &want, "after a kill");
    println!("measured: of {sent:?} requests {want:?} are known after a kill, with the gap {gap}");
    // Wait long enough for any duplicate report to arrive.
    sleep(Duration::from_secs(10));
    for name in servers {
        let calls = eventually("a response", REPORTED_WITHIN, || {
            reported_requests(&world, name, "/killed")
        });
        assert!(
            want.contains(&calls),
            "{name} finally reports {calls} requests, expected {want:?}"
        );
    }

    denied_requests_are_reported_with_reason(&world);
    lost_flow_store_is_rebuilt(&mut world);
}

/// Checks that the total over all time steps equals the total over all paths.
fn check_series_totals(world: &World) {
    let (mut steps, mut paths) = (0, 0);
    let equal = within(REPORTED_WITHIN, || {
        let answer = world.mesh.try_json(&["stat", "orders", "--since", "1h"])?;
        let edges = answer["edges"].as_array()?.clone();
        let web = edges.into_iter().find(|edge| edge["src"] == "web")?;
        let series = web["series"].as_array()?;
        steps = series.iter().filter_map(|point| point["traffic"]["calls"].as_u64()).sum();
        let answer = world.mesh.try_json(&["top", "orders", "--since", "1h"])?;
        let flows = answer["flows"].as_array()?;
        let of_web = flows.iter().filter(|one| one["flow"]["src"] == "web");
        paths = of_web.filter_map(|one| one["sums"]["calls"].as_u64()).sum::<u64>();
        (steps == paths && steps > 0).then_some(())
    });
    assert!(equal.is_some(), "{steps} requests by steps, {paths} by paths");
}

/// Checks the six-hour history, which is stored separately from the last hour and only per pair of
/// services. Its totals for `web` must equal what `loads` saw plus the setup requests before them.
fn check_six_hour_totals(world: &World, loads: &[(&str, &LoadResults)]) {
    let (mut good, mut bytes, mut refused, mut failed) = (0, 0, 0, 0);
    for (path, seen) in loads {
        // Send one more request to learn the response size.
        let answer = world.front().run(|| http::get(local(WEB_ORDERS), "orders", path)).unwrap();
        assert_eq!(answer.status, 200, "{answer:?}");
        good += seen.ok + 1;
        bytes += (seen.ok + 1) * answer.body.len() as u64;
        refused += seen.failed.iter().filter(|(_, what)| what.starts_with("503")).count() as u64;
        failed += seen.failed.len() as u64;
    }
    // It is unknown how far an aborted request got.
    let want =
        [good + refused..=good + failed, refused..=failed, bytes..=bytes + failed * REFUSAL_MAX];
    let mut last = None;
    let equal = within(REPORTED_WITHIN, || {
        let before = setup_totals(world)?;
        let answer = world.mesh.try_json(&["stat", "orders", "--since", "6h"])?;
        assert_eq!(answer["step_ms"], 300_000, "of the last hour: {answer}");
        let web = answer["edges"].as_array()?.iter().find(|edge| edge["src"] == "web")?;
        let of_web = |what: &str| web["traffic"][what].as_u64();
        let all = [of_web("calls")?, of_web("failed")?, of_web("received")?];
        // A total that is too low wraps around, and so fails too.
        let found = all.iter().zip(before).map(|(all, before)| all.wrapping_sub(before));
        let found = last.insert(found.collect::<Vec<u64>>());
        found.iter().zip(&want).all(|(found, want)| want.contains(found)).then_some(())
    });
    assert!(equal.is_some(), "requests, failures and bytes are {last:?}, expected {want:?}");
    println!("measured: requests, failures and bytes of six hours are {last:?}, as clients saw");
}

/// Returns the requests, failures and response bytes of the setup requests from `web`, which use
/// the path `/`.
fn setup_totals(world: &World) -> Option<[u64; 3]> {
    let answer = world.mesh.try_json(&["top", "orders", "--since", "1h"])?;
    let mut sums = [0; 3];
    for one in answer["flows"].as_array()? {
        let (flow, of) = (&one["flow"], |what: &str| one["sums"][what].as_u64());
        if flow["src"] != "web" || flow["template"] != "/" {
            continue;
        }
        let failed = match (flow["verdict"].as_str()?, flow["class"].as_str()?) {
            ("denied" | "limited", _) => 0,
            (_, "5xx") => of("calls")?,
            _ => of("failed")?,
        };
        for (sum, more) in sums.iter_mut().zip([of("calls")?, failed, of("received")?]) {
            *sum += more;
        }
    }
    Some(sums)
}

/// Stops or kills the server-side agent and starts it again.
fn restart_agent(world: &mut World, gently: bool) {
    let agent = world.mesh.agent_mut("back");
    let process = agent.process.as_mut().unwrap();
    if gently {
        assert_eq!(process.stop(Duration::from_secs(20)), Some(0));
    } else {
        process.kill();
    }
    agent.start();
    world.mesh.wait_ready("back");
}

fn denied_requests_are_reported_with_reason(world: &World) {
    let get = || http::get(local(BATCH_ORDERS), "orders", "/secret/17");
    assert_eq!(world.front().run(get).unwrap().status, 403);
    eventually("the denied request is reported", REPORTED_WITHIN, || {
        let said = world.mesh.cli(&["denied", "orders", "--since", "15m"]).stdout;
        let row = said.lines().find(|line| line.contains("batch"))?.to_owned();
        (row.contains("GET /secret/*") && row.contains("no rule allows it")).then_some(())
    });
}

fn lost_flow_store_is_rebuilt(world: &mut World) {
    let server = world.mesh.server_mut("ctl-2");
    assert_eq!(server.process.as_mut().unwrap().stop(Duration::from_secs(20)), Some(0));
    fs::remove_dir_all(server.dir.join("data/flows")).unwrap();
    world.mesh.start_server("ctl-2");
    let running = load(world, "/again");
    sleep(Duration::from_secs(3));
    let sent = request_count_range(&running.stop());
    assert_servers_report(world, &["ctl-2"], "/again", &sent, "with a new store");
    let before =
        eventually("a response", REPORTED_WITHIN, || reported_requests(world, "ctl-1", "/sums"));
    assert_servers_report(
        world,
        &["ctl-2"],
        "/sums",
        &(before..=before),
        "after syncing from a peer",
    );
}
