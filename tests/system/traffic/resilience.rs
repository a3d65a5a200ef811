//! Tests what clients see when instances die, fail, hang or are overloaded.

mod external;
mod outliers;
mod overload;
mod resource_limits;
mod restarts;

use std::time::Duration;

use mesh_tests::cluster::Mesh;
use mesh_tests::load::Load;
use mesh_tests::net::{Host, Net};
use mesh_tests::{Needs, eventually, has, http};

use crate::world::{WEB_ORDERS, local};

const WEB: &str = "[instance.web-1]\nservice = \"web\"\nport = 8080\n\
    upstreams = [{ service = \"orders\", listen = \"127.0.0.1:9001\" }]\n";

/// A mesh in which `web` on one host calls `orders` on another.
struct Scenario {
    mesh: Mesh,
    front: Host,
    back: Host,
}

impl Scenario {
    /// Starts a mesh with `instances` instances of `orders`, whose applications are not started
    /// yet. If the test is skipped, prints why and returns `None`.
    fn start(instances: u16) -> Option<Self> {
        let programs = ["ip", "nsenter", "curl", "nginx"].map(Needs::Program);
        if !has(&[Needs::Root]) || !has(&programs) {
            return None;
        }
        let mut mesh = Mesh::start(Net::new(&["ctl-1", "front", "back"]), &["ctl-1"]);
        let instance = |number| {
            let name = name(number);
            let port = port(number);
            format!(
                "[instance.{name}]\nservice = \"orders\"\nport = {port}\n\
                 meta = {{ number = \"{number}\" }}\n"
            )
        };
        let declared: String = (1..=instances).map(instance).collect();
        mesh.add_agent("back", "orders", &declared);
        mesh.add_agent("front", "web", WEB);
        let (front, back) = (mesh.net.host("front").clone(), mesh.net.host("back").clone());
        Some(Self { mesh, front, back })
    }

    /// Applies `keys` as the policy of `orders`, and waits until it responds.
    fn apply(&self, keys: &str) {
        let text = format!(
            "[service.orders]\nprotocol = \"http\"\n{keys}\n[[allow.orders]]\nfrom = [\"web\"]\n"
        );
        self.mesh.apply("orders.toml", &text);
        self.mesh.wait_synced();
        eventually("web reaches orders", Duration::from_secs(20), || {
            let answer = self.front.run(|| http::get(local(WEB_ORDERS), "orders", "/"));
            answer.is_ok_and(|answer| answer.status == 200).then_some(())
        });
    }

    /// Starts sending `rate` requests per second from `web` over `connections` connections.
    fn load(&self, rate: u32, connections: u32) -> Load {
        Load::start(&self.front, local(WEB_ORDERS), "/load", rate, connections)
    }
}

/// Returns the name of instance `number`, counted from 1.
fn name(number: u16) -> String {
    format!("orders-{number}")
}

/// Returns the application port of instance `number`.
fn port(number: u16) -> u16 {
    8080 + number
}
