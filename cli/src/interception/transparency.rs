//! Says what a service risks whose callers are intercepted by `intercept.toml` alone.

use std::path::Path;

use crate::agent_socket::{AgentRequest, query_agent};

/// What changes for applications.
pub(crate) const RISKS: &str = "a dialed address may reach an instance on another host, callers \
appear as 127.0.0.1, and `connect` succeeds while the service is down";

pub(crate) const FIX: &str = "set transparent = true in [defaults] or in [service.NAME] (or \
clustered = true), or transparent = false to accept this";

/// Names the upstreams of this host that have that risk. Other checks report an agent that does not
/// respond at `socket`.
pub(crate) async fn risk(socket: &Path) -> Option<String> {
    let services: Vec<String> =
        query_agent(socket, &AgentRequest::UndecidedUpstreams).await.ok()?;
    (!services.is_empty()).then(|| format!("not transparent: {}; {RISKS}", services.join(", ")))
}
