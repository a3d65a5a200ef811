//! Stops the client-side and the server-side agent under load. In-flight requests must complete,
//! and long-lived streams must close at the drain deadline.

pub(crate) mod app;
pub(crate) mod clients;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use app::App;
use clients::{ClientLog, http1, http2, tcp, websocket};
use mesh_tests::cluster::Mesh;
use mesh_tests::files::{allow, caller, instances};
use mesh_tests::process::{Process, output};
use mesh_tests::{Needs, eventually, has, python};

use crate::acquire_slot;
use crate::traffic::clients::grpc;

const ORDERS: u16 = 9001;
const CACHE: u16 = 9002;
const RPC: u16 = 9003;

const PROTOCOLS: &str =
    "[service.orders]\nprotocol = \"http\"\n[service.rpc]\nprotocol = \"grpc\"\n";

/// The agent's default `limits.drain`.
const DRAIN: Duration = Duration::from_secs(5);
/// The extra time allowed for a busy machine.
const GRACE: Duration = Duration::from_secs(10);
/// The number of clients per protocol.
const CLIENTS: usize = 4;

/// The mesh with its applications.
struct World {
    mesh: Mesh,
    rpc: Option<Rpc>,
    _apps: [App; 2],
}

/// A gRPC server that uses the official library.
struct Rpc {
    venv: PathBuf,
    folder: PathBuf,
    _server: Process,
}

impl World {
    fn start() -> Self {
        let mut mesh = Mesh::with_hosts(&["front", "back"]);
        let back = mesh.host("back");
        let apps = [App::http(&back, 8081), App::echo(&back, 8082)];
        let backends = instances(&[("orders", 8081), ("cache", 8082), ("rpc", 8083)]);
        let web = caller("web", 8080, &[("orders", ORDERS), ("cache", CACHE), ("rpc", RPC)]);
        let policy = PROTOCOLS.to_owned() + &allow(&["web"], &["orders", "cache", "rpc"]);
        mesh.deploy(&[("back", &backends), ("front", &web)], &policy);
        let root = Path::new(env!("CARGO_TARGET_TMPDIR"));
        let rpc = python::venv(root, grpc::LIBRARY).map(|venv| {
            let folder = mesh.folder("python");
            grpc::write_programs(&folder);
            let server = grpc::server(&venv, &folder, &back, 8083);
            Rpc { venv, folder, _server: server }
        });
        let world = Self { mesh, rpc, _apps: apps };
        world.wait_until_serving();
        world
    }

    /// Waits until every service responds.
    fn wait_until_serving(&self) {
        let front = self.mesh.host("front");
        eventually("HTTP, TCP and gRPC respond", Duration::from_secs(30), || {
            let once = AtomicBool::new(false);
            let echo = || {
                scope(|scope| {
                    let one = scope.spawn(|| std::panic::catch_unwind(|| tcp(CACHE, &once)));
                    sleep(Duration::from_millis(200));
                    once.store(true, Ordering::Relaxed);
                    one.join().ok()?.ok()
                })
            };
            let http = self.mesh.reaches("front", ORDERS);
            let echoed = front.run(echo).is_some_and(|seen| seen.ended.is_none());
            (http && echoed && self.rpc_is_there()).then_some(())
        });
    }

    fn rpc_is_there(&self) -> bool {
        let Some(rpc) = &self.rpc else { return true };
        let asked = grpc::client(&rpc.venv, &rpc.folder, &self.mesh.host("front"), "caller", RPC);
        output(asked, Duration::from_secs(20)).code == Some(0)
    }

    /// Stops the agent on `host` under load, checks what the clients saw, and starts it again.
    fn stop_agent_under_load(&mut self, host: &str) {
        let front = self.mesh.host("front");
        let stop = AtomicBool::new(false);
        let lasting = self.rpc.as_ref().map(|rpc| {
            let command = grpc::client(&rpc.venv, &rpc.folder, &front, "lasting", RPC);
            let mut process = Process::start(command, &rpc.folder.join(format!("{host}.log")));
            eventually("a gRPC stream is running", Duration::from_secs(30), || {
                assert!(process.is_alive(), "{}", process.output());
                process.output().contains("begun").then_some(())
            });
            process
        });
        let (seen, stopped, took) = scope(|scope| {
            let mut threads = Vec::new();
            let kinds: [(&str, u16, Client); 4] = [
                ("HTTP/1.1", ORDERS, http1),
                ("HTTP/2", ORDERS, http2),
                ("WebSocket", ORDERS, websocket),
                ("TCP", CACHE, tcp),
            ];
            for (kind, port, client) in kinds {
                for _ in 0..CLIENTS {
                    let (front, stop) = (front.clone(), &stop);
                    let thread = scope.spawn(move || front.run(|| client(port, stop)));
                    threads.push((kind, thread));
                    // Stagger the clients, so that they are never all between two requests.
                    sleep(app::RESPONSE_DELAY / CLIENTS as u32);
                }
            }
            sleep(Duration::from_secs(1));
            let agent = self.mesh.agent_mut(host).process.as_mut().unwrap();
            let stopped = Instant::now();
            let code = agent.stop(DRAIN + GRACE);
            let took = stopped.elapsed();
            // Give the long-lived clients time to notice that their connections were closed.
            sleep(Duration::from_secs(1));
            stop.store(true, Ordering::Relaxed);
            assert_eq!(code, Some(0), "the agent on {host}: {}", agent.output());
            let join = |(kind, thread): (_, std::thread::ScopedJoinHandle<'_, ClientLog>)| {
                (kind, thread.join().unwrap())
            };
            (threads.into_iter().map(join).collect::<Vec<_>>(), stopped, took)
        });
        if let Some(mut lasting) = lasting {
            let code = lasting.wait(GRACE);
            assert_eq!(code, Some(0), "gRPC, {host} stops: {}", lasting.output());
        }
        check_drain(host, &seen, stopped);
        assert!(took >= DRAIN - Duration::from_millis(500), "{host} stopped after {took:?}");
        println!("measured: the agent on {host} stopped {:.1} s after SIGTERM", took.as_secs_f64());
        self.mesh.agent_mut(host).start();
        self.mesh.wait_ready(host);
        self.wait_until_serving();
    }
}

type Client = fn(u16, &AtomicBool) -> ClientLog;

fn check_drain(host: &str, all: &[(&str, ClientLog)], stopped: Instant) {
    for kind in ["HTTP/1.1", "HTTP/2", "WebSocket", "TCP"] {
        let seen: Vec<&ClientLog> =
            all.iter().filter(|one| one.0 == kind).map(|one| &one.1).collect();
        let lasts = matches!(kind, "WebSocket" | "TCP");
        let (mut before, mut under_way) = (0, 0);
        for seen in &seen {
            let begun: Vec<_> = seen.exchanges.iter().filter(|one| one.began < stopped).collect();
            before += begun.len();
            let failed: Vec<_> = begun.iter().filter(|one| one.failed.is_some()).collect();
            assert!(failed.is_empty(), "{kind}, {host} stops: {failed:#?}");
            if lasts {
                let ended = seen.ended.expect("it ended").duration_since(stopped);
                let least = DRAIN - Duration::from_millis(500);
                assert!(ended >= least && ended < DRAIN + GRACE, "{kind}: ended after {ended:?}");
                let good = seen.exchanges.iter().rev().find(|one| one.failed.is_none()).unwrap();
                let good = good.began.saturating_duration_since(stopped);
                assert!(good + Duration::from_secs(1) >= DRAIN, "{kind}: usable for only {good:?}");
            } else {
                let last = begun.iter().map(|one| one.began).max().expect("exchanges");
                under_way += usize::from(stopped.duration_since(last) < app::RESPONSE_DELAY);
            }
            // Only the client-side agent talks to the clients directly.
            if host == "front" && !lasts {
                let told = seen.told.expect("the agent announced the close");
                assert!(told >= stopped, "{kind}: the close was announced too early");
            }
        }
        assert!(before > CLIENTS, "{kind}: {before} exchanges");
        assert!(lasts || under_way > 0, "{kind}: no request was in flight");
        println!("measured: {kind}, {host} stops: {before} exchanges begun before, 0 failed");
    }
}

#[test]
fn in_flight_requests_complete_when_agent_stops() {
    let _turn = acquire_slot();
    let needs = ["ip", "nsenter", "curl", "python3"].map(Needs::Program);
    if !has(&[&[Needs::Root][..], &needs].concat()) {
        return;
    }
    let mut world = World::start();
    world.stop_agent_under_load("back");
    world.stop_agent_under_load("front");
}
