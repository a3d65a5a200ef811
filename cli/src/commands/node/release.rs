//! `mesh node release`.

use clap::Args;
use mesh_core::api_routes::route;
use mesh_core::name::NodeName;

use crate::commands::print_committed;
use crate::context::Context;
use crate::error::CliError;

/// Let callers connect to the addresses of a removed node again
#[derive(Args)]
#[command(after_help = "\
After `mesh node remove`, agents refuse connections to the ports on which that host ran services, \
because the host may be compromised. Once released, such connections go directly, without mTLS. An \
address is also released when another node claims it.

Examples:
  mesh node release db-2")]
pub(crate) struct ReleaseArgs {
    /// Name of the removed node
    node: NodeName,
}

pub(crate) async fn run(context: &Context) -> Result<(), CliError> {
    let Some(ReleaseArgs { node }) = context.added_args()? else { return Ok(()) };
    let client = context.client()?;
    let response = client.route::<route::ReleaseNode>().name(node.as_str()).send(&()).await?.value;
    print_committed(context, response, &format!("the addresses of {node} are no longer refused"))
}
