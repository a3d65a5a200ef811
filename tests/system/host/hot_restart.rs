//! Reloads, upgrades, restarts and kills agents under load, running them as systemd does.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread::{ScopedJoinHandle, scope, sleep};
use std::time::{Duration, Instant};

use mesh_tests::backends::{local, nginx};
use mesh_tests::cluster::Mesh;
use mesh_tests::files::{allow, caller, instances};
use mesh_tests::load::{Load, LoadResults as Loaded};
use mesh_tests::process::{CommandOutput, Process, binary, copy_program, output};
use mesh_tests::systemd_unit::Unit;
use mesh_tests::{Needs, eventually, has, within};

use crate::acquire_slot;
use crate::host::drain::app::App;
use crate::host::drain::clients::{ClientLog, tcp, websocket};

const ORDERS: u16 = 9001;
const CACHE: u16 = 9002;
const SOCKETS: u16 = 9003;

/// The timeouts are long so that clients wait for a process that is slow to start on a busy
/// machine.
const SERVICES: &str = r#"[service.orders]
protocol = "http"
connect_timeout = "15s"
timeout = "30s"
[service.sockets]
protocol = "http"
"#;

/// The requests per second, spread over `CONNECTIONS`.
const RATE: u32 = 400;
const CONNECTIONS: u32 = 16;
/// The number of long-lived connections per protocol.
const LASTING: usize = 4;
/// The agent's default `limits.drain`.
const DRAIN: Duration = Duration::from_secs(5);

struct World {
    mesh: Mesh,
    program: PathBuf,
    _nginx: Process,
    cache: App,
    sockets: App,
}

impl World {
    fn start() -> Self {
        let mut mesh = Mesh::with_hosts(&["front", "back"]);
        let back = mesh.host("back");
        let nginx = nginx(&back, &mesh.folder("nginx"), "orders-1", 8081);
        let (cache, sockets) = (App::echo(&back, 8082), App::http(&back, 8083));
        // Copy the binary, so that an upgrade can replace it.
        let program = mesh.folder("bin").join("mesh-agent");
        copy_program(&binary("mesh-agent"), &program);
        let backends = instances(&[("orders", 8081), ("cache", 8082), ("sockets", 8083)]);
        let web =
            caller("web", 8080, &[("orders", ORDERS), ("cache", CACHE), ("sockets", SOCKETS)]);
        let hosts = [("back", "orders,cache,sockets", backends), ("front", "web", web)];
        for (host, services, files) in hosts {
            let token = mesh.token(&["--node", host, "--service", services]);
            mesh.prepare_agent(host, &token, &files);
            mesh.agent_mut(host).start_unit(&program);
        }
        mesh.apply(
            "mesh.toml",
            &(SERVICES.to_owned() + &allow(&["web"], &["orders", "cache", "sockets"])),
        );
        mesh.wait_synced();
        mesh.wait_reaches("front", ORDERS);
        Self { mesh, program, _nginx: nginx, cache, sockets }
    }

    fn unit(&mut self, host: &str) -> &mut Unit {
        self.mesh.agent_mut(host).unit.as_mut().unwrap()
    }

    fn reload(&self, host: &str) -> CommandOutput {
        self.mesh.agent(host).local_cli(None, &["agent", "reload"])
    }

    /// The number of long-lived connections that have reached their applications so far.
    fn accepted(&self) -> usize {
        self.cache.accepted() + self.sockets.accepted()
    }

    /// Returns whether `accepted` reaches `count` in time. It does not panic, because the caller
    /// must first stop its clients.
    fn accepts(&self, count: usize) -> bool {
        within(Duration::from_secs(30), || (self.accepted() >= count).then_some(())).is_some()
    }

    /// Runs `what` while traffic of every kind is in flight. Returns what the clients saw and the
    /// timing of `what`.
    fn under_load(&mut self, what: impl FnOnce(&mut Self)) -> Outcome {
        let front = self.mesh.host("front");
        let stop = AtomicBool::new(false);
        let load = Load::start(&front, local(ORDERS), "/", RATE, CONNECTIONS);
        let before = self.accepted();
        scope(|scope| {
            let mut lasting = Vec::new();
            for (port, client) in [(CACHE, tcp as Client), (SOCKETS, websocket as Client)] {
                for _ in 0..LASTING {
                    let (front, stop) = (front.clone(), &stop);
                    lasting.push(scope.spawn(move || front.run(|| client(port, stop))));
                }
            }
            let connected = self.accepts(before + lasting.len());
            // Let the load run for a while before and after.
            sleep(Duration::from_secs(1));
            let began = Instant::now();
            what(self);
            let took = began.elapsed();
            sleep(Duration::from_secs(1));
            stop.store(true, Ordering::Relaxed);
            assert!(connected, "the long-lived clients did not connect");
            let joined = lasting.into_iter().map(ScopedJoinHandle::join);
            let lasting = joined.map(Result::unwrap).collect();
            Outcome { load: load.stop(), lasting, began, took }
        })
    }
}

type Client = fn(u16, &AtomicBool) -> ClientLog;

/// The clients' observations.
struct Outcome {
    load: Loaded,
    lasting: Vec<ClientLog>,
    began: Instant,
    took: Duration,
}

impl Outcome {
    #[track_caller]
    fn assert_no_failures(&self, what: &str) {
        let Loaded { ok, failed, slowest } = &self.load;
        println!(
            "measured: {what} in {:.1} s: {ok} requests, {} failed, the slowest took {} ms",
            self.took.as_secs_f64(),
            failed.len(),
            slowest.as_millis()
        );
        assert!(failed.is_empty(), "{what}: {failed:?}");
        // A busy machine may not reach the full rate.
        assert!(*ok > u64::from(CONNECTIONS), "{what}: only {ok} requests");
    }

    #[track_caller]
    fn assert_no_disconnects(&self, what: &str) {
        for seen in &self.lasting {
            let failed = seen.exchanges.iter().find(|one| one.failed.is_some());
            assert!(failed.is_none() && seen.ended.is_none(), "{what}: {failed:?}");
            assert!(seen.exchanges.len() > 1, "{what}: {} exchanges", seen.exchanges.len());
        }
    }
}

/// Asserts that a new process serves `host`, and that the old one exits once its connections are
/// closed.
fn assert_process_replaced(world: &mut World, host: &str, before: u32) {
    let unit = world.unit(host);
    assert_ne!(unit.main(), before, "{host} has another main process");
    eventually("the old process exits", Duration::from_secs(20), || {
        (unit.processes() == 1).then_some(())
    });
}

fn reload_is_hitless(world: &mut World) {
    for host in ["front", "back"] {
        let before = world.unit(host).main();
        let seen = world.under_load(|world| {
            world.reload(host).good();
            assert_eq!(
                world.unit(host).processes(),
                2,
                "the old process keeps its open connections"
            );
        });
        seen.assert_no_failures(&format!("{host} reloaded"));
        seen.assert_no_disconnects(&format!("{host} reloaded"));
        assert_process_replaced(world, host, before);
    }
}

fn upgrade_is_hitless(world: &mut World) {
    let before = world.unit("front").main();
    let exe = |pid: u32| fs::read_link(format!("/proc/{pid}/exe")).unwrap();
    let seen = world.under_load(|world| {
        // Replace the binary as a package manager would.
        let new = world.program.with_extension("new");
        copy_program(&world.program, &new);
        fs::rename(&new, &world.program).unwrap();
        assert!(exe(before).to_string_lossy().ends_with("(deleted)"));
        world.reload("front").good();
    });
    seen.assert_no_failures("front upgraded");
    seen.assert_no_disconnects("front upgraded");
    assert_process_replaced(world, "front", before);
    let now = world.unit("front").main();
    assert_eq!(exe(now), world.program, "the new binary is running");
}

fn failed_reload_changes_nothing(world: &mut World) {
    let settings = world.mesh.agent("front").dir.join("agent.toml");
    let good = fs::read_to_string(&settings).unwrap();
    let before = world.unit("front").main();
    let seen = world.under_load(|world| {
        fs::write(&settings, format!("{good}colour = \"red\"\n")).unwrap();
        world.reload("front").bad(1, "unknown key \"colour\"");
        fs::write(&settings, format!("{good}http = \"127.0.0.1:8099\"\n")).unwrap();
        let taken =
            world.mesh.host("front").run(|| std::net::TcpListener::bind(local(8099)).unwrap());
        world.reload("front").bad(1, "127.0.0.1:8099");
        drop(taken);
        fs::write(&settings, &good).unwrap();
    });
    seen.assert_no_failures("two reloads rejected");
    seen.assert_no_disconnects("two reloads rejected");
    let unit = world.unit("front");
    assert_eq!((unit.main(), unit.processes()), (before, 1));
    // The agent still accepts new instances.
    let added = ["service", "add", "web", "--name", "web-2", "--port", "8077"];
    world.mesh.agent("front").local_cli(None, &added).good();
    world.mesh.wait_synced();
}

/// A service is not safe to stop while the process from before a reload still has a connection to
/// it.
fn drain_waits_for_old_process(world: &mut World) {
    let (front, stop) = (world.mesh.host("front"), AtomicBool::new(false));
    let drain = |world: &World, within: &str| {
        let words = ["service", "drain", "cache-1", "--wait", "--for", within];
        world.mesh.agent("back").local_cli(None, &words)
    };
    let before = world.accepted();
    let early = scope(|scope| {
        let call = scope.spawn(|| front.run(|| tcp(CACHE, &stop)));
        let connected = world.accepts(before + 1);
        let reloaded = world.reload("back");
        let early = drain(world, "4s");
        // Stop the client before any assertion, or a failure would wait for its thread forever.
        stop.store(true, Ordering::Relaxed);
        call.join().unwrap();
        assert!(connected, "the client did not connect");
        reloaded.good();
        early
    });
    early.bad(1, "1 request still in flight");
    drain(world, "15s").good();
    world.mesh.agent("back").local_cli(None, &["service", "undrain", "cache-1"]).good();
    world.mesh.wait_synced();
}

fn restart_refuses_no_connections(world: &mut World) {
    for host in ["front", "back"] {
        let seen = world.under_load(|world| world.unit(host).restart());
        seen.assert_no_failures(&format!("{host} restarted"));
        for one in &seen.lasting {
            let ended = one.ended.expect("it ended").duration_since(seen.began);
            assert!(ended >= DRAIN - Duration::from_millis(500), "it lasted {ended:?} only");
        }
    }
}

fn kill_fails_only_in_flight_requests(world: &mut World) {
    let seen = world.under_load(|world| world.unit("front").kill());
    let Loaded { ok, failed, slowest } = &seen.load;
    println!(
        "measured: front killed: {ok} requests, {} failed, the slowest took {} ms",
        failed.len(),
        slowest.as_millis()
    );
    assert!(failed.len() <= CONNECTIONS as usize, "{failed:?}");
    let refused = failed.iter().find(|(_, reason)| reason.contains("refused"));
    assert!(refused.is_none(), "{refused:?}");
    assert!(*slowest < Duration::from_secs(15), "served after {slowest:?}");
}

/// Checks that a removed listener is closed and dropped from the file descriptor store.
fn removed_listener_is_closed(world: &mut World) {
    let files = world.mesh.agent("front").dir.join("services.d/host.toml");
    let name = format!("tcp-127.0.0.1_{CACHE}");
    assert!(world.unit("front").kept().contains(&name));
    let original = fs::read_to_string(&files).unwrap();
    let without = caller("web", 8080, &[("orders", ORDERS), ("sockets", SOCKETS)]);
    fs::write(&files, without).unwrap();
    let front = world.mesh.host("front");
    eventually("the port is closed", Duration::from_secs(10), || {
        let refused = front.run(|| std::net::TcpStream::connect(local(CACHE)).is_err());
        (refused && !world.unit("front").kept().contains(&name)).then_some(())
    });
    fs::write(&files, original).unwrap();
}

#[test]
fn agent_reload_upgrade_and_restart_are_hitless() {
    let _turn = acquire_slot();
    let needs = ["ip", "nsenter", "curl", "nginx", "bash"].map(Needs::Program);
    if !has(&[&[Needs::Root][..], &needs].concat()) {
        return;
    }
    let mut world = World::start();
    reload_is_hitless(&mut world);
    upgrade_is_hitless(&mut world);
    failed_reload_changes_nothing(&mut world);
    drain_waits_for_old_process(&mut world);
    restart_refuses_no_connections(&mut world);
    kill_fails_only_in_flight_requests(&mut world);
    removed_listener_is_closed(&mut world);
}

/// Connections from agents and operators wait while a server restarts.
#[test]
fn server_restart_refuses_no_connections() {
    let _turn = acquire_slot();
    if !has(&[Needs::Root, Needs::Program("ip"), Needs::Program("curl"), Needs::Program("bash")]) {
        return;
    }
    let mut mesh = Mesh::with_hosts(&[]);
    let server = mesh.server_mut("ctl-1");
    server.process.take().unwrap().stop(Duration::from_secs(20));
    let mut command = server.host.mesh("meshd");
    command.arg("--config").arg(server.config());
    let mut unit = Unit::start(&server.dir, &command);
    let url = format!("https://{}/v1/ready", server.api());
    let (host, stop) = (server.host.clone(), AtomicBool::new(false));
    let (first_ended, first) = mpsc::channel();
    let codes = scope(|scope| {
        let asking = scope.spawn(|| {
            let mut codes = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                let mut curl = host.command("curl");
                curl.args(["-sk", "-o", "/dev/null", "--max-time", "20", &url]);
                // curl exits with 7 if the connection is refused.
                codes.push(output(curl, Duration::from_secs(25)).code);
                first_ended.send(()).unwrap();
            }
            codes
        });
        first.recv_timeout(Duration::from_secs(30)).unwrap();
        unit.restart();
        stop.store(true, Ordering::Relaxed);
        asking.join().unwrap()
    });
    assert!(codes.len() > 1 && !codes.contains(&Some(7)), "{codes:?}");
}
