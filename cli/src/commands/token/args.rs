//! The arguments of `mesh token`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use mesh_core::catalog::ServiceGlob;
use mesh_core::name::{NodeName, ServerName, TokenId};

use crate::commands::server::args::ServerSettings;
use crate::util::time::parse_duration;

/// `mesh token`.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Make a token; it is printed once
    Create(TokenCreateArgs),
    /// Get the next admin token by the one in use, into its file, and forget that
    Renew(TokenRenewArgs),
    /// Make an admin token as root on a server's host, when none is left
    Rescue(Box<TokenRescueArgs>),
    /// List the tokens, without their secrets
    #[command(visible_alias = "ls")]
    List,
    /// Forget a token
    #[command(visible_alias = "rm")]
    Delete {
        /// Its id
        id: TokenId,
    },
}

/// `mesh token renew`.
#[derive(Clone, Debug, Args)]
pub struct TokenRenewArgs {
    /// How long the next one lasts, 365d at most
    #[arg(long, env = "MESH_TOKEN_RENEW_TTL", default_value = "90d", value_parser = parse_duration)]
    pub ttl: Duration,
    /// Where it goes (0600) [default: the file of the token in use]
    #[arg(long, env = "MESH_TOKEN_RENEW_OUT", value_name = "FILE")]
    pub out: Option<PathBuf>,
}

/// `mesh token rescue`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
It shows the key of this host's server, which root can read; meshd must run here, and the servers must \
have a leader. The audit log names the server.")]
pub struct TokenRescueArgs {
    /// How long it lasts, 365d at most
    #[arg(long, env = "MESH_TOKEN_RESCUE_TTL", default_value = "90d", value_parser = parse_duration)]
    pub ttl: Duration,
    /// Where it goes (0600); a file that is there is replaced
    #[arg(
        long,
        env = "MESH_TOKEN_RESCUE_OUT",
        value_name = "FILE",
        default_value = "/etc/mesh/admin.token"
    )]
    pub out: PathBuf,
    /// What meshd goes by.
    #[command(flatten)]
    pub server: ServerSettings,
}

/// `mesh token create`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("purpose").args(["node", "any_node", "server", "any_server", "role"]))]
#[command(after_help = "\
Examples:\n  \
mesh token create --node web-7 --service web --service 'batch-*'\n  \
mesh token create --server ctl-2 --ttl 10m\n  \
mesh token create --role viewer --ttl 30d --out viewer.token")]
pub struct TokenCreateArgs {
    /// Lets this node join
    #[arg(long, env = "MESH_TOKEN_CREATE_NODE")]
    pub node: Option<NodeName>,
    /// Lets a node of any free name join
    #[arg(long, env = "MESH_TOKEN_CREATE_ANY_NODE", value_parser = FalseyValueParser::new())]
    pub any_node: bool,
    /// Lets this server join
    #[arg(long, env = "MESH_TOKEN_CREATE_SERVER")]
    pub server: Option<ServerName>,
    /// Lets a server of any free name join
    #[arg(long, env = "MESH_TOKEN_CREATE_ANY_SERVER", value_parser = FalseyValueParser::new())]
    pub any_server: bool,
    /// Lets a person or program use the API
    #[arg(long, env = "MESH_TOKEN_CREATE_ROLE", value_enum)]
    pub role: Option<RoleName>,
    /// A service that the node may host or the operator may write, such as web or 'batch-*'
    #[arg(long, env = "MESH_TOKEN_CREATE_SERVICE", value_delimiter = ',')]
    pub service: Vec<ServiceGlob>,
    /// Its life, such as 10m, 1h or 30d
    #[arg(long, env = "MESH_TOKEN_CREATE_TTL", default_value = "1h", value_parser = parse_duration)]
    pub ttl: Duration,
    /// A note for people
    #[arg(long, env = "MESH_TOKEN_CREATE_NOTE", default_value = "")]
    pub note: String,
    /// Writes the token to this file (0600) rather than to standard output
    #[arg(long, env = "MESH_TOKEN_CREATE_OUT", value_name = "FILE")]
    pub out: Option<PathBuf>,
}

/// What a person may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RoleName {
    /// Everything
    Admin,
    /// Reads all, writes policy of the services given
    Operator,
    /// Reads all
    Viewer,
    /// Reads metrics
    Metrics,
}
