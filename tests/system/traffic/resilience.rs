//! Tests what clients see when instances die, fail, hang or are overloaded.

mod external;
mod outliers;
mod overload;
mod resource_limits;
mod restarts;

use mesh_tests::cluster::Mesh;
use mesh_tests::files::caller;
use mesh_tests::load::Load;
use mesh_tests::net::Host;
use mesh_tests::{Needs, has};

use crate::world::{WEB_ORDERS, local};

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
        let mut mesh = Mesh::with_hosts(&["front", "back"]);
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
        mesh.add_agent("front", "web", &caller("web", 8080, &[("orders", WEB_ORDERS)]));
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
        self.mesh.wait_reaches("front", WEB_ORDERS);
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
