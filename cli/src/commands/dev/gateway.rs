//! The ingress gateway of the sample mesh and of the shop.

use std::net::SocketAddr;

use http::StatusCode;

use super::apps;

/// The gateway's service.
pub(super) const SERVICE: &str = "gateway";
/// The site's host name. Browsers and curl resolve it to 127.0.0.1 themselves (RFC 6761 §6.3).
pub(super) const HOST: &str = "shop.localhost";

/// The site, which serves `web`.
pub(super) const POLICY: &str = r#"# What the gateway serves to clients outside the mesh.
[site.shop]
gateway = "gateway"
hosts   = ["shop.localhost"]
tls     = false
to      = "web"

buffer_requests  = true
buffer_responses = true
"#;

/// Returns the services.d file of a gateway that listens on `address`.
pub(super) fn host_file(address: SocketAddr) -> String {
    format!("[instance.gateway-1]\nservice = \"{SERVICE}\"\ngateway = {{ http = \"{address}\" }}\n")
}

/// Returns the URL of the site.
pub(super) fn url(address: SocketAddr) -> String {
    format!("http://{HOST}:{}/", address.port())
}

/// Loads the site's home page.
pub(super) async fn probe(address: SocketAddr) -> Result<(), String> {
    match apps::get(address, "/", &[("host", HOST)]).await {
        Ok((StatusCode::OK, _)) => Ok(()),
        Ok((status, body)) => Err(format!("the gateway returned {status}: {}", body.trim())),
        Err(error) => Err(format!("cannot reach the gateway at {address}: {error}")),
    }
}
