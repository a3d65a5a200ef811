//! The arguments of `mesh why`.

use clap::Args;
use mesh_core::name::ServiceName;
use mesh_core::why::WhyCaller;

use crate::util::host_name::parse_node;

/// The arguments of `mesh why`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Exits with 0 if the request would be allowed, and with 1 if it would be denied or has no endpoint \
to serve it.

On a node without an API token, asks through the local agent about requests from or to that node, \
and omits header values. That needs root or the group mesh. MESH_AGENT_SOCKET selects another agent.

Examples:
  mesh why web db
  mesh why web orders GET /v2/items -H 'x-canary: 1'
  mesh why node:web-7 orders")]
pub struct WhyArgs {
    /// Caller: a service name, node:NAME or a SPIFFE ID
    #[arg(value_parser = caller)]
    pub caller: WhyCaller,
    /// Destination service
    pub service: ServiceName,
    /// HTTP method
    #[arg(requires = "path")]
    pub method: Option<String>,
    /// HTTP path
    pub path: Option<String>,
    /// Request header, as 'name: value'
    #[arg(long, short = 'H', env = "MESH_WHY_HEADER", value_parser = header, value_name = "NAME: VALUE", requires = "method")]
    pub header: Vec<(String, String)>,
}

fn caller(text: &str) -> Result<WhyCaller, String> {
    if let Some(node) = text.strip_prefix("node:") {
        return parse_node(node).map(WhyCaller::Node).map_err(|error| format!("{error}"));
    }
    if text.starts_with("spiffe://") {
        return text.parse().map(WhyCaller::Spiffe).map_err(|error| format!("{error}"));
    }
    text.parse()
        .map(WhyCaller::Service)
        .map_err(|error| format!("{error}; a caller is a service, node:NAME or spiffe://..."))
}

/// Parses `name: value`, as curl does, or `name=value`.
fn header(text: &str) -> Result<(String, String), String> {
    let cut = text.split_once([':', '=']);
    match cut.map(|(name, value)| (name.trim(), value.trim())) {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        Some(_) | None => Err(format!("invalid header {text:?}: expected 'name: value'")),
    }
}
