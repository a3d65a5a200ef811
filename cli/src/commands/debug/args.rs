//! The arguments of `mesh debug`.

use std::path::PathBuf;

use clap::Args;
use mesh_core::name::NodeName;

/// `mesh debug`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Example:\n  \
mesh debug --node web-7,db-1 --out fault.tar\n\n\
No secret is in the archive; names, addresses and paths of your hosts are.")]
pub struct DebugArgs {
    /// Also these hosts' agents
    #[arg(long, env = "MESH_DEBUG_NODE", value_delimiter = ',')]
    pub node: Vec<NodeName>,
    /// The archive to write (0600), - for standard output [default: mesh-debug-TIME.tar]
    #[arg(long, env = "MESH_DEBUG_OUT", value_name = "FILE")]
    pub out: Option<PathBuf>,
}
