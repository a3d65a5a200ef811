//! The mesh used by most tests: three servers, `web` and `batch` on one host, and two `orders`
//! instances (nginx) and `cache` (redis) on another. `web` may call both services, and `batch`
//! neither.

use std::fs;
use std::time::Duration;

pub(crate) use mesh_tests::backends::local;
use mesh_tests::backends::{echoing_nginx, redis};
use mesh_tests::cluster::Mesh;
use mesh_tests::files::{SHOP_BACKENDS, caller};
use mesh_tests::net::{Host, Net};
use mesh_tests::process::Process;
use mesh_tests::{Needs, eventually, has};

/// The upstream ports on the client host, named by caller and destination.
pub(crate) const WEB_ORDERS: u16 = 9001;
pub(crate) const WEB_CACHE: u16 = 9002;
pub(crate) const BATCH_ORDERS: u16 = 9101;
pub(crate) const BATCH_CACHE: u16 = 9102;

/// The requirements of `World::start`.
pub(crate) const NEEDS: &[Needs] = &[
    Needs::Root,
    Needs::Program("ip"),
    Needs::Program("nsenter"),
    Needs::Program("curl"),
    Needs::Program("nginx"),
    Needs::Program("redis-server"),
    Needs::Program("redis-benchmark"),
];

pub(crate) const POLICY: &str = r#"[service.orders]
protocol = "http"

[[allow.orders]]
name = "callers"
from = ["web"]

[[allow.cache]]
name = "callers"
from = ["web"]
"#;

/// The mesh with its backends.
pub(crate) struct World {
    /// nginx as `orders-1` and as `orders-2`, then redis.
    pub(crate) backends: Vec<Process>,
    pub(crate) mesh: Mesh,
}

impl World {
    /// Starts the mesh. If the test is skipped, prints why and returns `None`.
    pub(crate) fn start() -> Option<Self> {
        if !has(NEEDS) {
            return None;
        }
        let net = Net::new(&["ctl-1", "ctl-2", "ctl-3", "front", "back"]);
        let mut mesh = Mesh::start(net, &["ctl-1", "ctl-2", "ctl-3"]);
        let back = mesh.host("back");
        let backends = vec![
            nginx(&mesh, &back, "orders-1", 8081),
            nginx(&mesh, &back, "orders-2", 8082),
            redis(&back, &mesh.folder("redis"), 6379),
        ];
        let callers = caller("web", 8080, &[("orders", WEB_ORDERS), ("cache", WEB_CACHE)])
            + &caller("batch", 8090, &[("orders", BATCH_ORDERS), ("cache", BATCH_CACHE)]);
        mesh.deploy(&[("back", SHOP_BACKENDS), ("front", &callers)], POLICY);
        let world = Self { backends, mesh };
        world.wait_certificates("front", &["web", "batch"]);
        world.wait_certificates("back", &["orders", "cache"]);
        world.mesh.wait_reaches("front", WEB_ORDERS);
        Some(world)
    }

    /// Waits until the agent on `host` has a certificate for each of its services.
    fn wait_certificates(&self, host: &str, services: &[&str]) {
        eventually("every service has a certificate", Duration::from_secs(20), || {
            let status = self.mesh.agent(host).admin("/status");
            let status: serde_json::Value = serde_json::from_str(&status).ok()?;
            let leaves: Vec<&String> = status["leaves"].as_object()?.keys().collect();
            let has = |name: &&str| leaves.iter().any(|id| id.ends_with(&format!("/svc/{name}")));
            services.iter().all(has).then_some(())
        });
    }

    /// Returns the client host.
    pub(crate) fn front(&self) -> Host {
        self.mesh.host("front")
    }

    /// Counts the lines that contain `path` in the access log of the nginx instance `name`.
    pub(crate) fn instance_request_count(&self, name: &str, path: &str) -> usize {
        let log = fs::read_to_string(self.mesh.folder(name).join("access.log")).unwrap();
        log.lines().filter(|line| line.contains(path)).count()
    }

    /// Like `instance_request_count`, but summed over both instances.
    pub(crate) fn request_count(&self, path: &str) -> usize {
        self.instance_request_count("orders-1", path)
            + self.instance_request_count("orders-2", path)
    }

    /// The backends' host.
    pub(crate) fn back(&self) -> Host {
        self.mesh.host("back")
    }
}

/// Starts the application `name` on `host`. It echoes the request URI and the caller's identity.
pub(crate) fn nginx(mesh: &Mesh, host: &Host, name: &str, port: u16) -> Process {
    echoing_nginx(host, &mesh.folder(name), name, port)
}
