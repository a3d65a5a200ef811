//! The arguments of `mesh token`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use mesh_core::catalog::ServiceGlob;
use mesh_core::name::{NodeName, ServerName, TokenId};

use crate::commands::server::args::ServerSettings;
use crate::util::host_name::parse_new_node;
use crate::util::time::parse_duration;

/// The subcommands of `mesh token`.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mesh token create --node web-7 --service web
  mesh token list")]
pub enum TokenCommand {
    /// Create a join token or an API token; it is shown only once
    #[command(after_help = "\
Examples:
  mesh token create --node web-7 --service web --service 'batch-*'
  mesh token create --server ctl-2 --ttl 10m
  mesh token create --role viewer --ttl 30d --out viewer.token")]
    Create(TokenCreateArgs),
    /// Replace the admin token in use with a new one, and delete the old one
    #[command(after_help = "\
Examples:
  mesh token renew --ttl 30d")]
    Renew(TokenRenewArgs),
    /// Create an admin token when none is left, as root on a server
    #[command(after_help = "\
Authenticates with this server's private key. meshd must be running on this host, and the cluster \
must have a leader. The audit log records the server as the author.

Examples:
  mesh token rescue")]
    Rescue(Box<TokenRescueArgs>),
    /// List tokens, without their secrets
    #[command(visible_alias = "ls")]
    #[command(after_help = "\
Examples:
  mesh token list")]
    List,
    /// Delete a token
    #[command(visible_alias = "rm")]
    #[command(after_help = "\
Examples:
  mesh token delete gdmksybjwgp7")]
    Delete {
        /// Token ID, as shown by `mesh token list`
        id: TokenId,
    },
}

/// The arguments of `mesh token renew`.
#[derive(Clone, Debug, Args)]
pub struct TokenRenewArgs {
    /// Lifetime of the new token, at most 365d
    #[arg(long, env = "MESH_TOKEN_RENEW_TTL", default_value = "90d", value_parser = parse_duration)]
    pub ttl: Duration,
    /// File for the new token (mode 0600) [default: the file of the token in use]
    #[arg(long, env = "MESH_TOKEN_RENEW_OUT", value_name = "FILE")]
    pub out: Option<PathBuf>,
}

/// The arguments of `mesh token rescue`.
#[derive(Clone, Debug, Args)]
pub struct TokenRescueArgs {
    /// Token lifetime, at most 365d
    #[arg(long, env = "MESH_TOKEN_RESCUE_TTL", default_value = "90d", value_parser = parse_duration)]
    pub ttl: Duration,
    /// File for the token (mode 0600); an existing file is replaced
    #[arg(
        long,
        env = "MESH_TOKEN_RESCUE_OUT",
        value_name = "FILE",
        default_value = "/etc/mesh/admin.token"
    )]
    pub out: PathBuf,
    /// The meshd settings.
    #[command(flatten)]
    pub server: ServerSettings,
}

/// The arguments of `mesh token create`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("purpose").args(["node", "any_node", "server", "any_server", "role"]))]
pub struct TokenCreateArgs {
    /// Create a join token for this node; a host name is shortened to its first label
    #[arg(long, env = "MESH_TOKEN_CREATE_NODE", value_parser = parse_new_node)]
    pub node: Option<NodeName>,
    /// Create a join token for a node with any unused name
    #[arg(long, env = "MESH_TOKEN_CREATE_ANY_NODE", value_parser = FalseyValueParser::new())]
    pub any_node: bool,
    /// Create a join token for this server
    #[arg(long, env = "MESH_TOKEN_CREATE_SERVER")]
    pub server: Option<ServerName>,
    /// Create a join token for a server with any unused name
    #[arg(long, env = "MESH_TOKEN_CREATE_ANY_SERVER", value_parser = FalseyValueParser::new())]
    pub any_server: bool,
    /// Create an API token with this role
    #[arg(long, env = "MESH_TOKEN_CREATE_ROLE", value_enum)]
    pub role: Option<RoleName>,
    /// Service that the node may host or the operator may manage, such as web or 'batch-*'
    #[arg(long, env = "MESH_TOKEN_CREATE_SERVICE", value_delimiter = ',')]
    pub service: Vec<ServiceGlob>,
    /// Token lifetime, such as 10m, 1h or 30d
    #[arg(long, env = "MESH_TOKEN_CREATE_TTL", default_value = "1h", value_parser = parse_duration)]
    pub ttl: Duration,
    /// Description of the token
    #[arg(long, env = "MESH_TOKEN_CREATE_NOTE", default_value = "")]
    pub note: String,
    /// Write the token to this file (mode 0600) instead of standard output
    #[arg(long, env = "MESH_TOKEN_CREATE_OUT", value_name = "FILE")]
    pub out: Option<PathBuf>,
}

/// The role of an API token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RoleName {
    /// Full access
    Admin,
    /// Read access, and write access to the policy of the given services
    Operator,
    /// Read access
    Viewer,
    /// Access to metrics only
    Metrics,
}
