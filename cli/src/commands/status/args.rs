//! The arguments of `mesh status`.

use std::time::Duration;

use clap::Args;
use clap::builder::FalseyValueParser;

use crate::agent_socket::SocketArgs;
use crate::util::parse::parse_since_6h;

/// `mesh status`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:\n  \
mesh status\n  \
mesh status --adoption\n\n\
It ends with 1 while something is wrong; with --adoption while calls in plain may still come.")]
pub struct StatusArgs {
    /// Say instead how much of what is called is on the mesh, and who still calls in plain
    #[arg(long, env = "MESH_STATUS_ADOPTION", value_parser = FalseyValueParser::new())]
    pub adoption: bool,
    /// How far back that looks, 6h at most
    #[arg(
        long,
        env = "MESH_STATUS_SINCE",
        default_value = "6h",
        value_parser = parse_since_6h,
        requires = "adoption"
    )]
    pub since: Duration,
    /// Asked what this host has, if no server answers.
    #[command(flatten)]
    pub agent: SocketArgs,
}
