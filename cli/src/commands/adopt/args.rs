//! The arguments of `mesh adopt`.

use std::path::PathBuf;

use clap::Args;
use mesh_core::name::NodeName;

/// `mesh adopt`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Only looks: at who listens, and at who is connected to whom. Short connections are seen by chance, so look \
for long enough.\n\
Examples:\n  \
mesh adopt --minutes 60 --out found\n  \
mesh adopt db-1 --minutes 60 --out found\n  \
mesh lint found")]
pub struct AdoptArgs {
    /// A host of the mesh, whose agent tells what it sees [default: this one]
    #[arg(env = "MESH_ADOPT_HOST")]
    pub host: Option<NodeName>,
    /// How long to look; 0 looks once
    #[arg(long, env = "MESH_ADOPT_MINUTES", default_value = "1")]
    pub minutes: u32,
    /// Write host.toml and policy.toml into this directory instead of printing them
    #[arg(long, env = "MESH_ADOPT_OUT", value_name = "DIR")]
    pub out: Option<PathBuf>,
}
