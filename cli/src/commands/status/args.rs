//! The arguments of `mesh status`.

use std::time::Duration;

use clap::Args;
use clap::builder::FalseyValueParser;

use crate::agent_socket::SocketArgs;
use crate::util::parse::parse_since_6h;

/// The arguments of `mesh status`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Exits with 1 if there is a problem. With --adoption, exits with 1 while plaintext traffic is \
still possible.

Examples:
  mesh status
  mesh status --adoption")]
pub struct StatusArgs {
    /// Show how much traffic uses the mesh, and which clients still use plaintext
    #[arg(long, env = "MESH_STATUS_ADOPTION", value_parser = FalseyValueParser::new())]
    pub adoption: bool,
    /// Time window for --adoption, at most 6h
    #[arg(
        long,
        env = "MESH_STATUS_SINCE",
        default_value = "6h",
        value_parser = parse_since_6h,
        requires = "adoption"
    )]
    pub since: Duration,
    /// The local agent, which is queried if no server responds.
    #[command(flatten)]
    pub agent: SocketArgs,
}

/// Further arguments of `mesh status`.
#[derive(Args)]
pub(crate) struct OutageArgs {
    /// Exit with 1 only if traffic fails, and not for warnings
    #[arg(long, env = "MESH_STATUS_OUTAGES", value_parser = FalseyValueParser::new(), conflicts_with = "adoption")]
    pub(crate) outages: bool,
    /// List the healthy agents too, even if there are more than 20 agents
    #[arg(
        long,
        env = "MESH_STATUS_ALL_AGENTS",
        value_parser = FalseyValueParser::new(),
        conflicts_with = "adoption"
    )]
    pub(crate) all_agents: bool,
}
