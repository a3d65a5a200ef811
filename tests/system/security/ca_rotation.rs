//! Rotates the CA under traffic, with agents that are partitioned, restarted or down throughout,
//! and with the leader killed at each step. Also tests running with no server to renew
//! certificates.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mesh_tests::backends::{local, nginx};
use mesh_tests::clock::Clock;
use mesh_tests::cluster::Mesh;
use mesh_tests::files::{allow, caller, instances};
use mesh_tests::load::{Load, LoadResults};
use mesh_tests::net::Net;
use mesh_tests::process::Process;
use mesh_tests::{Needs, eventually, has};
use serde_json::Value;

use crate::acquire_slot;

const NEEDS: &[Needs] = &[
    Needs::Root,
    Needs::Program("ip"),
    Needs::Program("nsenter"),
    Needs::Program("nft"),
    Needs::Program("curl"),
    Needs::Program("nginx"),
];
const SERVERS: [&str; 3] = ["ctl-1", "ctl-2", "ctl-3"];
const RATE: u32 = 100;
/// The client-side port of `orders`. `CACHE` is that of `cache`.
const ORDERS: u16 = 9001;
const CACHE: u16 = 9002;

const PROTOCOLS: &str =
    "[service.orders]\nprotocol = \"http\"\n[service.cache]\nprotocol = \"http\"\n";

/// A mesh with five agents. `front` and `far` call the services on `back`; `side` and `off` host
/// other services.
struct World {
    mesh: Mesh,
    clock: Clock,
    _backends: Vec<Process>,
}

impl World {
    fn start() -> Option<Self> {
        if !has(NEEDS) {
            return None;
        }
        let mut net = Net::new(&[&SERVERS[..], &["front", "back", "far", "side", "off"]].concat());
        let Some(clock) = Clock::install(&mut net) else {
            println!("skipped: libfaketime is not installed");
            return None;
        };
        let mut mesh = Mesh::start(net, &SERVERS);
        let back = mesh.host("back");
        let services = [("orders", 8081), ("cache", 8082)];
        let backends = services.map(|(name, port)| nginx(&back, &mesh.folder(name), name, port));
        let upstreams = [("orders", ORDERS), ("cache", CACHE)];
        mesh.deploy(
            &[
                ("back", &instances(&services)),
                ("front", &caller("web", 8080, &upstreams)),
                ("far", &caller("batch", 8080, &upstreams)),
                ("side", &instances(&[("spare", 8083)])),
                ("off", &instances(&[("extra", 8084)])),
            ],
            &(PROTOCOLS.to_owned() + &allow(&["web", "batch"], &["orders", "cache"])),
        );
        mesh.wait_reaches("front", ORDERS);
        mesh.wait_reaches("far", ORDERS);
        Some(Self { mesh, clock, _backends: backends.into() })
    }

    fn load(&self, host: &str) -> Load {
        Load::start(self.mesh.net.host(host), local(ORDERS), "/load", RATE, 10)
    }

    fn ca(&self) -> Value {
        self.mesh.json(&["ca", "status", "--timeout", "5s"])
    }

    /// Waits until the output of `mesh ca status` satisfies `done`.
    fn until(&self, what: &str, done: impl Fn(&Value) -> bool) -> Value {
        let mut last = Value::Null;
        let waited = mesh_tests::within(Duration::from_secs(90), || {
            last = self.mesh.try_json(&["ca", "status", "--timeout", "5s"])?;
            done(&last).then(|| last.clone())
        });
        waited.unwrap_or_else(|| panic!("{what}: {last:#}"))
    }

    /// Waits until the current rotation reaches `phase`.
    fn wait_for_phase(&self, phase: &str) -> Value {
        self.until(phase, |ca| ca["rotation"]["phase"] == *phase)
    }

    /// Advances the clock by half a day, so that every connected agent renews.
    fn advance_half_day(&mut self) {
        self.clock.advance(Duration::from_secs(13 * 3600));
        sleep(Duration::from_secs(1));
    }

    /// Waits until every live agent has a leaf from the new CA, so that the rotation is waiting
    /// only for time to pass.
    fn all_renewed(&self) {
        self.until("all have renewed", |ca| {
            ca["rotation"]["phase"] == "active" && ca["rotation"]["waiting_count"] == 0
        });
    }

    fn retired(&self) -> Value {
        self.until("the old root CA is retired", |ca| ca["rotation"].is_null())
    }

    /// Kills the leader, and waits for the next one.
    fn kill_leader(&mut self, when: &str) {
        let leader = self.mesh.leader();
        self.mesh.server_mut(&leader).kill();
        let other = eventually("another leader", Duration::from_secs(20), || {
            let at = SERVERS.into_iter().find(|name| *name != leader)?;
            let host = self.mesh.net.host(at);
            let ran = self.mesh.cli_at(host, &["status", "-o", "json", "--timeout", "3s"]);
            let status: Value = serde_json::from_str(&ran.stdout).ok()?;
            let now = status["status"]["leader"].as_str()?.to_owned();
            (now != leader).then_some(now)
        });
        println!("{when}: {leader} was killed, {other} leads");
        self.mesh.start_server(&leader);
    }
}

fn names(missing: &Value) -> Vec<&str> {
    let nodes = missing["nodes"].as_array();
    nodes.into_iter().flatten().filter_map(Value::as_str).collect()
}

fn nothing_failed(what: &str, seen: &LoadResults) {
    let shown: Vec<_> = seen.failed.iter().take(5).collect();
    assert!(seen.failed.is_empty(), "{what}: {} failed: {shown:?}", seen.failed.len());
    assert!(seen.ok > 1_000, "{what}: only {} requests", seen.ok);
    println!("measured: {what}, {} requests, none failed, slowest {:?}", seen.ok, seen.slowest);
}

#[test]
fn root_ca_is_rotated_under_load() {
    let _turn = acquire_slot();
    let Some(mut world) = World::start() else { return };
    let first = world.ca()["anchor"]["fingerprint"].clone();
    let loads = ["front", "far"].map(|host| world.load(host));
    // One host is down from the start. Another is partitioned from the servers, but not from the
    // other agents.
    world.mesh.agent_mut("off").kill();
    world.mesh.net.part(&["far"], &SERVERS);
    let plan = world.mesh.cli(&["ca", "rotate", "--plan"]).good().stdout;
    assert!(plan.contains("retiring"), "{plan}");
    world.mesh.cli(&["ca", "rotate"]).good();
    world.mesh.agent_mut("side").kill();
    world.mesh.agent_mut("side").start();
    let staged = world.ca();
    let shown = staged["rotation"].to_string();
    assert!(shown.contains("\"far\""), "the one that is cut off is named: {shown}");
    let active = world.wait_for_phase("active");
    assert_ne!(active["anchor"]["fingerprint"], first);
    let mut missing = names(&active["rotation"]["missing"]);
    missing.sort_unstable();
    assert_eq!(missing, ["far", "off"], "{active:#}");
    println!("measured: active without {missing:?}");
    let says = world.mesh.cli(&["ca", "status"]).good().stdout;
    assert!(says.contains("continued without: far, off"), "{says}");
    world.advance_half_day();
    world.all_renewed();
    // Use a new link, so that an agent that knows only the old CA sees a leaf from the new one.
    world.mesh.wait_reaches("far", CACHE);
    world.mesh.net.heal();
    let nobody = |ca: &Value| ca["away"]["count"] == 1 && ca["rotation"]["waiting_count"] == 0;
    world.until("far is back and has renewed", nobody);
    world.advance_half_day();
    let retired = world.retired();
    assert_eq!(retired["former"][0]["anchor"]["fingerprint"], first);
    // The host that was down throughout recovers automatically.
    world.mesh.agent_mut("off").start();
    world.until("off is back", |ca| ca["away"]["count"] == 0);
    for (host, load) in ["front", "far"].into_iter().zip(loads) {
        nothing_failed(&format!("root CA rotated under load from {host}"), &load.stop());
    }
    world.mesh.wait_synced();
    world.mesh.wait_same_state();
}

#[test]
fn rotation_survives_leader_loss_at_each_step() {
    let _turn = acquire_slot();
    let Some(mut world) = World::start() else { return };
    let load = world.load("front");
    // An agent that is alive but unresponsive blocks the rotation.
    let side = world.mesh.agent("side").process.as_ref().unwrap();
    side.signal(rustix::process::Signal::STOP);
    world.mesh.cli(&["ca", "rotate"]).good();
    assert_eq!(world.ca()["rotation"]["phase"], "staged");
    world.kill_leader("staged");
    let side = world.mesh.agent("side").process.as_ref().unwrap();
    side.signal(rustix::process::Signal::CONT);
    world.wait_for_phase("active");
    world.kill_leader("active");
    world.advance_half_day();
    world.all_renewed();
    world.kill_leader("all renewed");
    world.advance_half_day();
    world.retired();
    world.kill_leader("retiring");
    nothing_failed("leaders killed in a rotation", &load.stop());
    world.mesh.wait_synced();
    // Rotate again, and kill the leader just as the rotation begins.
    world.mesh.cli(&["ca", "rotate"]).good();
    world.kill_leader("beginning");
    let active = world.wait_for_phase("active");
    // With `--force` the rotation does not wait for the old leaves to expire, and agents get new
    // ones immediately.
    let number = active["rotation"]["number"].to_string();
    world.mesh.cli(&["ca", "rotate", "--force", &number]).good();
    world.retired();
    world.mesh.wait_reaches("front", ORDERS);
    world.mesh.wait_synced();
    world.mesh.wait_same_state();
}

#[test]
fn traffic_continues_without_servers_until_certificates_expire() {
    let _turn = acquire_slot();
    let Some(mut world) = World::start() else { return };
    let limit = Duration::from_secs(20);
    world.mesh.wait_reaches("front", CACHE);
    let load = world.load("front");
    SERVERS.iter().for_each(|name| world.mesh.server_mut(name).kill());
    for _ in 0..8 {
        world.clock.advance(Duration::from_secs(3600));
        sleep(Duration::from_millis(400));
    }
    let seen = load.stop();
    assert!(seen.failed.is_empty() && seen.ok > 0, "{} good, {:?}", seen.ok, seen.failed.first());
    // Restart the server-side agent and a client-side one, with only their on-disk state.
    for host in ["back", "far"] {
        world.mesh.agent_mut(host).kill();
        world.mesh.agent_mut(host).start();
        let began = Instant::now();
        for port in [ORDERS, CACHE] {
            eventually("requests succeed", limit, || world.mesh.reaches("far", port).then_some(()));
        }
        println!(
            "measured: no servers, requests succeed {:?} after {host} was started",
            began.elapsed()
        );
    }
    world.clock.advance(Duration::from_secs(17 * 3600));
    eventually("requests fail after a day", limit, || {
        (!world.mesh.reaches("far", ORDERS)).then_some(())
    });
}
