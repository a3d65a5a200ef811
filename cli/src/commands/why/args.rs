//! The arguments of `mesh why`.

use clap::Args;
use mesh_core::name::ServiceName;
use mesh_core::why::WhyCaller;

/// `mesh why`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:\n  \
mesh why web db\n  \
mesh why web orders GET /v2/items -H 'x-canary: 1'\n  \
mesh why node:web-7 orders\n\n\
Exits with 0 if the call would pass, and with 1 if it is denied or nobody could answer it.")]
pub struct WhyArgs {
    /// Who calls: a service, node:NAME or spiffe://...
    #[arg(value_parser = caller)]
    pub caller: WhyCaller,
    /// The service called
    pub service: ServiceName,
    /// The HTTP method
    #[arg(requires = "path")]
    pub method: Option<String>,
    /// The path
    pub path: Option<String>,
    /// A header of the request, as 'name: value'
    #[arg(long, short = 'H', env = "MESH_WHY_HEADER", value_parser = header, value_name = "NAME: VALUE", requires = "method")]
    pub header: Vec<(String, String)>,
}

fn caller(text: &str) -> Result<WhyCaller, String> {
    if let Some(node) = text.strip_prefix("node:") {
        return node.parse().map(WhyCaller::Node).map_err(|why| format!("{why}"));
    }
    if text.starts_with("spiffe://") {
        return text.parse().map(WhyCaller::Spiffe).map_err(|why| format!("{why}"));
    }
    text.parse()
        .map(WhyCaller::Service)
        .map_err(|why| format!("{why}; a caller is a service, node:NAME or spiffe://..."))
}

/// `name: value`, as curl takes it, or `name=value`.
fn header(text: &str) -> Result<(String, String), String> {
    let cut = text.split_once([':', '=']);
    match cut.map(|(name, value)| (name.trim(), value.trim())) {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        Some(_) | None => Err(format!("header is {text:?}, expected 'name: value'")),
    }
}
