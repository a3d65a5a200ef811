//! The arguments of `mesh server`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, Subcommand};
use mesh_core::name::ServerName;

use crate::util::time::parse_duration;

/// `mesh server`.
#[derive(Debug, Subcommand)]
pub enum ServerCommand {
    /// List the servers
    #[command(visible_alias = "ls")]
    List,
    /// Make this host a server of a mesh that runs, by a join token
    Join(Box<ServerJoinArgs>),
    /// Make the token by which a new server joins, or one that lost its disk comes back
    Add(ServerAddArgs),
    /// Take a server out of the cluster; refused if the others could not go on
    #[command(visible_alias = "rm")]
    Remove {
        /// The server
        server: ServerName,
    },
    /// Hand leadership over
    Transfer(ServerTransferArgs),
    /// Go on with this host's server alone, when a majority of the servers is lost for good
    Recover(Box<ServerRecoverArgs>),
}

/// `mesh server add`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Example:\n  \
mesh server add ctl-4 --out ctl-4.token      # bring the file to ctl-4, and there:\n  \
mesh server join ctl-1:7300 --token-file ctl-4.token --api-address ctl-4:7300 --raft-address ctl-4:7301")]
pub struct ServerAddArgs {
    /// Its name
    pub server: ServerName,
    /// The token's life, such as 10m or 1h
    #[arg(long, env = "MESH_SERVER_ADD_TTL", default_value = "1h", value_parser = parse_duration)]
    pub ttl: Duration,
    /// Writes the token to this file (0600) rather than to standard output
    #[arg(long, env = "MESH_SERVER_ADD_OUT", value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Waits so long until the server votes
    #[arg(long, env = "MESH_SERVER_ADD_WAIT", value_parser = parse_duration)]
    pub wait: Option<Duration>,
}

/// `mesh server recover`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Nothing may run on this host's data directory meanwhile: systemctl stop meshd.\n\
Choose the server with the longest log: run it on each that is left, and answer no.")]
pub struct ServerRecoverArgs {
    /// A backup to begin the mesh anew with, where no server is left: this host has an empty data
    /// directory, and the key-encryption key
    #[arg(long, env = "MESH_SERVER_RECOVER_BACKUP", value_name = "FILE")]
    pub backup: Option<PathBuf>,
    /// The epoch to begin, if this server's next is too low
    #[arg(long, env = "MESH_SERVER_RECOVER_EPOCH")]
    pub epoch: Option<u64>,
    /// Do not ask
    #[arg(long, env = "MESH_SERVER_RECOVER_YES", value_parser = FalseyValueParser::new())]
    pub yes: bool,
    /// What meshd goes by.
    #[command(flatten)]
    pub server: ServerSettings,
}

/// `mesh server join`. The token comes by `--token-file` or `--token`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Example, with a token made by `mesh token create --server ctl-2`:\n  \
mesh server join ctl-1:7300 --token-file join.token --api-address ctl-2:7300 --raft-address ctl-2:7301\n  \
systemctl enable --now meshd")]
pub struct ServerJoinArgs {
    /// A server that runs, as host:port
    pub member: String,
    /// What meshd goes by.
    #[command(flatten)]
    pub server: ServerSettings,
}

/// `mesh server transfer`.
#[derive(Clone, Debug, Args)]
pub struct ServerTransferArgs {
    /// The new leader; without, the leader chooses
    #[arg(long, env = "MESH_SERVER_TRANSFER_TO")]
    pub to: Option<ServerName>,
}

/// Settings of meshd that `init` and `server join` write down, for meshd to find.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Server settings")]
pub struct ServerSettings {
    /// meshd's settings file: read if it is there, else written from these flags
    #[arg(long, env = "MESH_SERVER_CONFIG", default_value = "/etc/mesh/meshd.toml")]
    pub config: PathBuf,
    /// The name of this server [default: the host's name]
    #[arg(long, env = "MESH_SERVER_NAME")]
    pub name: Option<ServerName>,
    /// Where agents and operators reach its API
    #[arg(long, env = "MESH_SERVER_API_ADDRESS", value_name = "HOST:PORT")]
    pub api_address: Option<String>,
    /// Where the other servers reach it
    #[arg(long, env = "MESH_SERVER_RAFT_ADDRESS", value_name = "HOST:PORT")]
    pub raft_address: Option<String>,
    /// The API's listener [default: 0.0.0.0:7300]
    #[arg(long, env = "MESH_SERVER_API", value_name = "IP:PORT")]
    pub api: Option<SocketAddr>,
    /// The listener for the other servers [default: 0.0.0.0:7301]
    #[arg(long, env = "MESH_SERVER_RAFT", value_name = "IP:PORT")]
    pub raft: Option<SocketAddr>,
    /// Where log, state and keys are kept [default: /var/lib/meshd]
    #[arg(long, env = "MESH_SERVER_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Where the key-encryption key lies (0600) [default: /etc/mesh/kek]
    #[arg(long, env = "MESH_SERVER_KEK_FILE", value_name = "FILE")]
    pub kek_file: Option<PathBuf>,
    /// Where the passphrase is (0600) by which that key lies sealed [default: it lies in plain]
    #[arg(long, env = "MESH_SERVER_KEK_PASSPHRASE_FILE", value_name = "FILE")]
    pub kek_passphrase_file: Option<PathBuf>,
}
