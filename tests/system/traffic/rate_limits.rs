//! Tests that a global rate limit applies across all hosts of a service, and follows `on_loss` when
//! no server is available.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mesh_tests::backends::local;
use mesh_tests::cluster::Mesh;
use mesh_tests::load::Load;
use mesh_tests::net::Host;
use mesh_tests::{Needs, eventually, has, http};

use crate::acquire_all_slots;
use crate::world::{WEB_ORDERS, nginx};

const HOSTS: [&str; 3] = ["back-1", "back-2", "back-3"];
const ORDERS: &str = "[instance.orders-1]\nservice = \"orders\"\nport = 8081\n";
const WEB: &str = "[instance.web-1]\nservice = \"web\"\nport = 8080\n\
    upstreams = [{ service = \"orders\", listen = \"127.0.0.1:9001\" }]\n";
const POLICY: &str = r#"[service.orders]
protocol = "http"

[[allow.orders]]
from = ["web"]

[[limit.orders]]
name = "share"
rate = "100/s"
# A host loses what it would have earned while its bucket is full, as when the client stalls.
burst = 60
scope = "mesh"
http = [{ path_prefix = "/share" }]

[[limit.orders]]
name = "open"
rate = "1/h"
scope = "mesh"
on_loss = "open"
http = [{ path_prefix = "/open" }]

[[limit.orders]]
name = "closed"
rate = "100/s"
scope = "mesh"
on_loss = "closed"
http = [{ path_prefix = "/closed" }]
"#;
/// How long a quota lasts without servers.
const LEASE: Duration = Duration::from_secs(10);

#[test]
fn global_rate_limit_works_with_and_without_servers() {
    let _turn = acquire_all_slots();
    let programs = ["ip", "nsenter", "curl", "nginx"].map(Needs::Program);
    if !has(&[Needs::Root]) || !has(&programs) {
        return;
    }
    let mut mesh = Mesh::with_hosts(&["front", HOSTS[0], HOSTS[1], HOSTS[2]]);
    let mut backends = Vec::new();
    for name in HOSTS {
        let host = mesh.net.host(name).clone();
        backends.push(nginx(&mesh, &host, name, 8081));
        mesh.add_agent(name, "orders", ORDERS);
    }
    mesh.add_agent("front", "web", WEB);
    mesh.apply("mesh.toml", POLICY);
    mesh.wait_synced();
    let front = mesh.net.host("front").clone();
    eventually("requests without a limit pass", LEASE, || {
        (count_allowed(&front, "/") == 20).then_some(())
    });
    // The limits are new, so quotas are granted without waiting for old ones to expire.
    eventually("with a server \"closed\" rejects none of these", LEASE / 2, || {
        (count_allowed(&front, "/closed") == 20).then_some(())
    });
    let open = count_allowed(&front, "/open");
    assert!(open <= HOSTS.len() + 1, "{open} pass, expected one an hour and one for each host");
    assert_rate_is_limited(&front, "with a server");
    assert_quotas_add_up(&mesh);

    mesh.server_mut("ctl-1").kill();
    eventually("without servers \"closed\" rejects all", LEASE * 3, || {
        (count_allowed(&front, "/closed") == 0).then_some(())
    });
    assert_eq!(count_allowed(&front, "/open"), 20, "without servers there is no limit");
    assert_rate_is_limited(&front, "without servers");
}

/// Sends 20 sequential requests and returns how many are not rate limited.
fn count_allowed(front: &Host, path: &str) -> usize {
    let get = || http::get(local(WEB_ORDERS), "orders", path);
    front.run(|| (0..20).filter(|_| get().is_ok_and(|answer| answer.status != 429)).count())
}

fn load(front: &Host) -> Load {
    Load::start(front, local(WEB_ORDERS), "/share", 300, 30)
}

/// Sends three times the limit, and checks the allowed rate once the quotas have settled.
fn assert_rate_is_limited(front: &Host, when: &str) {
    let load = load(front);
    sleep(Duration::from_secs(6));
    let (began, before) = (Instant::now(), load.seen().ok);
    sleep(Duration::from_secs(15));
    let (passed, took) = (load.seen().ok - before, began.elapsed());
    let seen = load.stop();
    let other = seen.failed.iter().find(|(_, what)| !what.starts_with("429 "));
    assert_eq!(other, None, "{when}");
    let rate = passed as f64 / took.as_secs_f64();
    println!("measured: {when}, {rate:.1} of 300 requests per second pass, the limit is 100");
    assert!((97.0..=105.0).contains(&rate), "{when}, {rate:.1} requests per second pass");
}

/// Checks that the hosts' quotas add up to the whole limit.
fn assert_quotas_add_up(mesh: &Mesh) {
    let share = |name: &&str| {
        let ran = mesh.agent(name).local_cli(None, &["proxy", "status", "-o", "json"]).good();
        let view: serde_json::Value = serde_json::from_str(&ran.stdout).unwrap();
        let limits = view["limits"].as_array().unwrap().clone();
        let share = limits.iter().find(|limit| limit["id"] == "limit.orders/share").unwrap();
        share["share"].as_u64().unwrap()
    };
    let all: u64 = HOSTS.iter().map(share).sum();
    assert!((950_000..=1_000_000).contains(&all), "{all} millionths are given");
}
