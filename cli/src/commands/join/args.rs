//! The arguments of `mesh join`.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use clap::builder::FalseyValueParser;
use mesh_core::name::NodeName;
use mesh_net::token::JOIN_TOKEN_FILE;

use crate::util::host_name::parse_new_node;

/// The arguments of `mesh join`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Checks the servers and the join token, and writes the agent's settings. The agent enrolls when it \
starts. Create the token with `mesh token create --node NAME --service SERVICE`, and pass it with \
--token-file or --token.

Examples:
  mesh join ctl-1:7300 --token-file join.token
  systemctl enable --now mesh-agent mesh-names")]
pub struct JoinArgs {
    /// Control servers, as HOST or HOST:PORT; the default port is 7300
    #[arg(required = true, value_delimiter = ',', value_name = "SERVER")]
    pub servers: Vec<String>,
    /// Name of this node [default: the host name]
    #[arg(long, env = "MESH_JOIN_NODE", value_parser = parse_new_node)]
    pub node: Option<NodeName>,
    /// IP address advertised to other agents [default: the address used to reach the servers]
    #[arg(long, env = "MESH_JOIN_ADDRESS")]
    pub address: Option<IpAddr>,
    /// Agent settings file to write
    #[arg(long, env = "MESH_JOIN_CONFIG", default_value = "/etc/mesh/agent.toml")]
    pub config: PathBuf,
    /// File in which to store the token for the agent (mode 0600)
    #[arg(long, env = "MESH_JOIN_TOKEN_OUT", default_value = JOIN_TOKEN_FILE)]
    pub token_out: PathBuf,
    /// Overwrite the given settings in an existing settings file, and keep the others
    #[arg(long, env = "MESH_JOIN_FORCE", value_parser = FalseyValueParser::new())]
    pub force: bool,
}

/// The `--adopt` of `mesh join`.
#[derive(Clone, Debug, Args)]
pub(crate) struct OptInArgs {
    /// Record this host's connections, and let an admin put them on the mesh
    #[arg(long, env = "MESH_JOIN_ADOPT", value_parser = FalseyValueParser::new())]
    pub(crate) adopt: bool,
}
