//! The arguments of `mesh adopt`.

use std::path::PathBuf;

use clap::Args;
use mesh_core::name::NodeName;

use crate::util::host_name::parse_node;

/// The arguments of `mesh adopt`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Samples listening sockets and connections, and changes nothing. Sampling can miss short \
connections, so observe for long enough.

Examples:
  mesh adopt --minutes 60 --out found
  mesh adopt db-1 --minutes 60 --out found
  mesh lint found")]
pub struct AdoptArgs {
    /// Node to observe through its agent [default: this host]
    #[arg(env = "MESH_ADOPT_HOST", value_parser = parse_node)]
    pub host: Option<NodeName>,
    /// How many minutes to observe; 0 takes a single sample
    #[arg(long, env = "MESH_ADOPT_MINUTES", default_value = "1")]
    pub minutes: u32,
    /// Write host.toml and policy.toml to this directory instead of printing them
    #[arg(long, env = "MESH_ADOPT_OUT", value_name = "DIR")]
    pub out: Option<PathBuf>,
}
