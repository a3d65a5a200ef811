//! Tests that requests stay in their zone, as set in each agent's configuration, for as long as
//! possible.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write;
use std::time::Duration;

use mesh_tests::backends::local;
use mesh_tests::cluster::Mesh;
use mesh_tests::{Needs, eventually, has, http};

use crate::acquire_slot;
use crate::world::{WEB_ORDERS, nginx};

const ORDERS: &str = "[instance.orders-1]\nservice = \"orders\"\nport = 8081\n\
    [[instance.orders-1.check]]\ntcp = true\ninterval = \"500ms\"\n";
const WEB: &str = "[instance.web-1]\nservice = \"web\"\nport = 8080\n\
    upstreams = [{ service = \"orders\", listen = \"127.0.0.1:9001\" }]\n";
const POLICY: &str = "[service.orders]\nprotocol = \"http\"\n\
    balance = { by = \"round_robin\", locality = { prefer = \"zone\", spill = \"80%\" } }\n\
    [[allow.orders]]\nfrom = [\"web\"]\n";

#[test]
fn requests_leave_their_zone_only_when_necessary() {
    let _turn = acquire_slot();
    let programs = ["ip", "nsenter", "nginx"].map(Needs::Program);
    if !has(&[Needs::Root]) || !has(&programs) {
        return;
    }
    let hosts = [("near", "rack-1", ORDERS), ("far", "rack-2", ORDERS), ("front", "rack-1", WEB)];
    let mut mesh = Mesh::with_hosts(&["near", "far", "front"]);
    let mut backends = BTreeMap::new();
    for (name, zone, files) in hosts {
        let host = mesh.net.host(name).clone();
        let services = if name == "front" { "web" } else { "orders" };
        if name != "front" {
            backends.insert(name, nginx(&mesh, &host, name, 8081));
        }
        let token = mesh.token(&["--node", name, "--service", services]);
        mesh.prepare_agent(name, &token, files);
        let settings = mesh.agent(name).dir.join("agent.toml");
        let mut settings = OpenOptions::new().append(true).open(settings).unwrap();
        settings.write_all(format!("zone = \"{zone}\"\n").as_bytes()).unwrap();
        mesh.agent_mut(name).start();
        mesh.wait_ready(name);
    }
    mesh.apply("orders.toml", POLICY);
    mesh.wait_synced();
    let front = mesh.net.host("front").clone();
    let called = || {
        let get = || http::get(local(WEB_ORDERS), "orders", "/");
        let answers = front.run(|| (0..40).map(|_| get()).collect::<Vec<_>>());
        let mut by = BTreeMap::new();
        for answer in answers {
            let text = answer.map_or_else(|error| error.to_string(), |answer| answer.body);
            let who = ["near", "far"].into_iter().find(|name| text.contains(name));
            *by.entry(who.unwrap_or("nobody")).or_default() += 1;
        }
        by
    };
    let all_by = |name: &'static str| BTreeMap::from([(name, 40)]);
    eventually(
        "both instances are known, and the near one gets all requests",
        Duration::from_secs(20),
        || (called() == all_by("near")).then_some(()),
    );
    drop(backends.remove("near"));
    eventually("the far instance gets all requests", Duration::from_secs(20), || {
        (called() == all_by("far")).then_some(())
    });
    let near = mesh.net.host("near").clone();
    backends.insert("near", nginx(&mesh, &near, "near", 8081));
    eventually("requests return to their zone", Duration::from_secs(20), || {
        (called() == all_by("near")).then_some(())
    });
}
