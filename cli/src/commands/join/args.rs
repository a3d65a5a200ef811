//! The arguments of `mesh join`.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use clap::builder::FalseyValueParser;
use mesh_core::name::NodeName;
use mesh_net::token::JOIN_TOKEN_FILE;

/// `mesh join`. The token comes by `--token-file` or `--token`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Example, with a token made by `mesh token create --node web-7 --service web`:\n  \
mesh join ctl-1:7300 --token-file join.token\n  \
systemctl enable --now mesh-agent")]
pub struct JoinArgs {
    /// Control servers, as host:port
    #[arg(required = true, value_delimiter = ',', value_name = "SERVER")]
    pub servers: Vec<String>,
    /// The name of this node [default: the host's name]
    #[arg(long, env = "MESH_JOIN_NODE")]
    pub node: Option<NodeName>,
    /// Where other agents dial this host [default: its address towards the servers]
    #[arg(long, env = "MESH_JOIN_ADDRESS")]
    pub address: Option<IpAddr>,
    /// The agent's settings file to write
    #[arg(long, env = "MESH_JOIN_CONFIG", default_value = "/etc/mesh/agent.toml")]
    pub config: PathBuf,
    /// Where the agent finds the token (0600)
    #[arg(long, env = "MESH_JOIN_TOKEN_OUT", default_value = JOIN_TOKEN_FILE)]
    pub token_out: PathBuf,
    /// Join although there are settings: those given here take the place of theirs, the others stay
    #[arg(long, env = "MESH_JOIN_FORCE", value_parser = FalseyValueParser::new())]
    pub force: bool,
}
