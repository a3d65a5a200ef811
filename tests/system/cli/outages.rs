//! Causes each kind of outage, and checks that `mesh status` names it and is green after the fix.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use mesh_tests::backends::{local, nginx};
use mesh_tests::clock::Clock;
use mesh_tests::cluster::Mesh;
use mesh_tests::net::{Host, Net};
use mesh_tests::process::{CommandOutput, Process, output};
use mesh_tests::{Needs, has, http, within};

use crate::acquire_slot;

/// Status aims to follow within 15 s. The rest is for slow machines.
const DEADLINE: Duration = Duration::from_secs(45);
const ORDERS_PORT: u16 = 9001;
const CACHE_PORT: u16 = 9002;

const FRONT: &str = r#"
[instance.web-1]
service = "web"
port = 8080
upstreams = [
    { service = "orders", listen = "127.0.0.1:9001" },
    { service = "cache", listen = "127.0.0.1:9002" },
]
"#;

const BACK: &str = r#"
[instance.orders-1]
service = "orders"
port = 8081
meta = { version = "2" }
[[instance.orders-1.check]]
tcp = true
interval = "200ms"
timeout = "200ms"
"#;

const CACHE: &str = "[instance.cache-1]\nservice = \"cache\"\nport = 8082\n";
/// This instance listens on all addresses throughout the test, which is not a problem.
const EDGE: &str = "[instance.edge-1]\nservice = \"edge\"\nport = 8443\npublic = true\n";
const BILLING: &str = "[instance.billing-1]\nservice = \"billing\"\nport = 8099\n";

const POLICY: &str = r#"
[[allow.orders]]
from = ["web"]
[[allow.cache]]
from = ["web"]
[service.cache]
protocol = "http"
[service.orders]
protocol = "http"
"#;

const CANARY: &str = r#"
[service.orders.subset.v1]
meta = { version = "1" }
[service.orders.subset.v2]
meta = { version = "2" }
[[service.orders.route]]
to = [{ subset = "v1", weight = 100 }, { subset = "v2", weight = 0 }]
"#;

/// The applications are declared first, so that they are dropped before their hosts.
struct Outages {
    orders: Option<Process>,
    _cache: Process,
    _edge: TcpListener,
    /// The clock of `edge` alone.
    clock: Clock,
    mesh: Mesh,
}

#[test]
fn status_names_each_outage_and_turns_green_after_the_fix() {
    let _turn = acquire_slot();
    let Some(mut outages) = Outages::start() else { return };
    outages.wait_until_green();
    outages.empty_subset();
    outages.stopped_application();
    outages.wrong_protocol();
    outages.faulty_hosts();
}

impl Outages {
    fn start() -> Option<Self> {
        let programs = ["ip", "nsenter", "nft", "curl", "nginx"].map(Needs::Program);
        if !has(&[Needs::Root]) || !has(&programs) {
            return None;
        }
        let net = Net::new(&["ctl-1", "front", "back", "store", "edge", "clone"]);
        let mut mesh = Mesh::start(net, &["ctl-1"]);
        let host = |name: &str| mesh.net.host(name).clone();
        let orders = Some(nginx(&host("back"), &mesh.folder("orders-1"), "orders-1", 8081));
        let cache = nginx(&host("store"), &mesh.folder("cache-1"), "cache-1", 8082);
        let edge = host("edge").run(|| TcpListener::bind("0.0.0.0:8443")).unwrap();
        mesh.add_agent("back", "orders", BACK);
        mesh.add_agent("store", "cache", CACHE);
        mesh.add_agent("front", "web", FRONT);
        // The server and the agents above have already copied their hosts' environment.
        let Some(clock) = Clock::install(&mut mesh.net) else {
            assert!(std::env::var("MESH_TESTS_REQUIRE").is_err(), "no libfaketime");
            println!("skipped: libfaketime is not installed");
            return None;
        };
        mesh.add_agent("edge", "edge", EDGE);
        mesh.apply("mesh.toml", POLICY);
        mesh.wait_synced();
        Some(Self { orders, _cache: cache, _edge: edge, clock, mesh })
    }

    fn empty_subset(&self) {
        self.mesh.apply("mesh.toml", &format!("{POLICY}{CANARY}"));
        let status = self.mesh.cli(&["status"]).bad(1, "").stdout;
        assert!(status.contains("subset v1 of service orders"), "expected at once: {status}");
        self.wait_for_response("no healthy endpoint of orders in subset v1");
        self.mesh.apply("mesh.toml", POLICY);
        self.wait_until_green();
    }

    fn stopped_application(&mut self) {
        self.orders = None;
        self.wait_for_problems(&["service orders is called but has no usable endpoint"]);
        let shown = self.mesh.cli(&["service", "show", "orders"]).good().stdout;
        let listed = self.mesh.agent("back").local_cli(None, &["service", "list"]).good().stdout;
        for text in [shown, listed] {
            assert!(text.contains("cannot connect to 127.0.0.1:8081"), "{text}");
        }
        let back = self.host("back");
        self.orders = Some(nginx(&back, &self.mesh.folder("orders-1"), "orders-1", 8081));
        self.wait_until_green();
    }

    fn wrong_protocol(&self) {
        let http2 = POLICY.replace("orders]\nprotocol = \"http\"", "orders]\nprotocol = \"http2\"");
        self.mesh.apply("mesh.toml", &http2);
        self.wait_for_response("speaks HTTP/2");
        // A PostgreSQL client starts with an SSLRequest, and then waits.
        let reply = self.host("front").run(|| {
            let mut stream = TcpStream::connect(local(CACHE_PORT)).unwrap();
            stream.set_read_timeout(Some(DEADLINE)).unwrap();
            stream.write_all(&[0, 0, 0, 8, 4, 210, 22, 47]).unwrap();
            let mut reply = [0; 12];
            stream.read_exact(&mut reply).unwrap();
            reply
        });
        assert_eq!(&reply, b"HTTP/1.1 400");
        self.wait_for_problems(&["requests to service orders from web are failing", "(connect)"]);
        let log = fs::read_to_string(self.mesh.agent("front").dir.join("log")).unwrap();
        assert!(log.contains("a client sent data that is not HTTP"), "{log}");
        self.mesh.apply("mesh.toml", POLICY);
        self.wait_until_green();
    }

    /// Breaks four hosts at once, because each fault takes several seconds to detect.
    fn faulty_hosts(&self) {
        self.mesh.net.block("front", "store");
        self.clock.jump(-120);
        fs::write(self.mesh.agent("back").dir.join("services.d/billing.toml"), BILLING).unwrap();
        let mut clone = self.start_clone("edge");
        // The open link is only found to be dead when it is used.
        drop(self.host("front").run(|| http::get(local(CACHE_PORT), "cache", "/")));
        let rejected = "back: the registration of instance billing-1 of billing was rejected";
        let fix = ["node", "allow", "back", "billing"];
        let problems = [
            "store: its agent is unreachable at",
            "edge: its clock is 120 s behind",
            "edge: two agents are running",
            rejected,
        ];
        let status = self.wait_for_problems(&problems);
        assert!(status.contains(&format!("`mesh {}`", fix.join(" "))), "{status}");
        let doctor = self.mesh.cli(&["doctor", "cluster"]).bad(1, "");
        assert!(problems.iter().all(|text| doctor.stdout.contains(text)), "{doctor:?}");
        self.mesh.cli(&["service", "show", "billing"]).bad(1, rejected);
        let listed = self.mesh.agent("back").local_cli(None, &["service", "list"]).good().stdout;
        assert!(listed.contains("billing-1: registration rejected: "), "{listed}");
        let events = self.mesh.cli(&["events"]).good().stdout;
        assert!(events.contains("may not host service billing"), "{events}");

        self.mesh.net.heal();
        self.clock.jump(0);
        self.mesh.cli(&fix).good();
        clone.kill();
        self.wait_until_green();
    }

    /// Starts an agent on the host `clone` with a copy of the data and settings of `original`.
    fn start_clone(&self, original: &str) -> Process {
        let (from, to) = (&self.mesh.agent(original).dir, self.mesh.folder("clone"));
        let mut copy = Command::new("cp");
        copy.arg("-a").args([from.join("data"), from.join("services.d")]).arg(&to);
        output(copy, DEADLINE).good();
        let host = self.host("clone");
        let settings = fs::read_to_string(from.join("agent.toml"))
            .unwrap()
            .replace(from.to_str().unwrap(), to.to_str().unwrap())
            .replace(&self.host(original).ip.to_string(), &host.ip.to_string());
        fs::write(to.join("agent.toml"), settings).unwrap();
        let mut command = host.mesh("mesh-agent");
        command.arg("--config").arg(to.join("agent.toml"));
        Process::start(command, &to.join("log"))
    }

    fn host(&self, name: &str) -> Host {
        self.mesh.net.host(name).clone()
    }

    /// Sends a request from `web` to `orders`, and returns the response body.
    fn call_orders(&self) -> String {
        let response = self.host("front").run(|| http::get(local(ORDERS_PORT), "orders", "/"));
        response.map(|response| response.body).unwrap_or_default()
    }

    fn wait_for_response(&self, text: &str) {
        let found = within(DEADLINE, || self.call_orders().contains(text).then_some(()));
        assert!(found.is_some(), "expected {text:?}, got {:?}", self.call_orders());
    }

    fn wait_for_problems(&self, texts: &[&str]) -> String {
        self.wait_for_status(&texts.join(", "), |status| {
            status.code == Some(1) && texts.iter().all(|text| status.stdout.contains(text))
        })
    }

    fn wait_until_green(&self) {
        self.wait_for_response("orders-1");
        self.wait_for_status("no problems", |status| status.code == Some(0));
    }

    /// Keeps `web` calling `orders` until `mesh status` satisfies `is_expected`.
    fn wait_for_status(&self, what: &str, is_expected: impl Fn(&CommandOutput) -> bool) -> String {
        let (started, mut last) = (Instant::now(), None);
        let status = within(DEADLINE, || {
            self.call_orders();
            last = Some(self.mesh.cli(&["status"]));
            last.take_if(|status| is_expected(status))
        });
        let status = status.unwrap_or_else(|| panic!("expected {what}: {last:#?}"));
        println!("measured: {what} after {:?}", started.elapsed());
        status.stdout
    }
}
