//! Tests third-party clients and servers across two hosts: gRPC, HTTP/2, redis and PostgreSQL.

pub(crate) mod grpc;
mod http;
pub(crate) mod tcp;

use std::time::Duration;

use mesh_tests::cluster::Mesh;
use mesh_tests::net::Host;
use mesh_tests::process::CommandOutput;
use mesh_tests::within;

/// The client host's port to the service under test. `BATCH` is the port of `batch`, which is
/// denied.
const CALLED: u16 = 9001;
const BATCH: u16 = 9101;
/// The application's port.
pub(crate) const APP: u16 = 8081;

const FRONT: &str = r#"
[instance.web-1]
service = "web"
port = 8080
upstreams = [{ service = "app", listen = "127.0.0.1:9001" }]
[instance.batch-1]
service = "batch"
port = 8090
upstreams = [{ service = "app", listen = "127.0.0.1:9101" }]
"#;

const BACK: &str = "[instance.app-1]\nservice = \"app\"\nport = 8081\n";

/// The service `app` on the host `back`, which `web` on the host `front` may call.
struct Pair {
    mesh: Mesh,
    front: Host,
    back: Host,
}

impl Pair {
    /// Starts the mesh, with `protocol` for `app` and the additional policy `rules`.
    fn start(protocol: &str, rules: &str) -> Self {
        let mut mesh = Mesh::with_hosts(&["front", "back"]);
        mesh.add_agent("back", "app,shop", BACK);
        mesh.add_agent("front", "web,batch,job", FRONT);
        let policy = format!(
            "[service.app]\nprotocol = \"{protocol}\"\n[[allow.app]]\nfrom = [\"web\", \"job\", \"shop\"]\n{rules}"
        );
        mesh.apply("mesh.toml", &policy);
        mesh.wait_synced();
        let (front, back) = (mesh.net.host("front").clone(), mesh.net.host("back").clone());
        Self { mesh, front, back }
    }
}

/// Retries `ask` until its command succeeds.
fn retry_until_success(what: &str, ask: impl Fn() -> CommandOutput) -> CommandOutput {
    let mut last = None;
    let good = within(Duration::from_secs(30), || {
        let ran = last.insert(ask());
        (ran.code == Some(0)).then(|| ran.clone())
    });
    good.unwrap_or_else(|| panic!("{what}: {last:?}"))
}
