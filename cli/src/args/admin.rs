//! Commands about servers, tokens, nodes, revocation and backups.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use mesh_core::audit::{AuditOf, Mark};
use mesh_core::catalog::{KeyHash, ServiceGlob};
use mesh_core::identity::SpiffeId;
use mesh_core::name::{NodeName, OperatorName, ServerName, TokenId};

use super::ServerSettings;
use crate::times::parse_duration;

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

/// `mesh node`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List the nodes
    #[command(visible_alias = "ls")]
    List,
    /// Show a node and its instances
    Show {
        /// The node
        node: NodeName,
    },
    /// Set which services a node may host
    Policy(NodePolicyArgs),
    /// Take a node out of service: its instances get no new calls
    Drain(NodeDrainArgs),
    /// Take a node back into service
    Undrain {
        /// The node
        node: NodeName,
    },
    /// Take all suspect nodes for gone, which else happens after ten minutes
    AcceptLoss,
    /// Forget nodes that have been silent for long; they join anew if they come back
    Prune(NodePruneArgs),
    /// Forget a node and refuse its key
    #[command(visible_alias = "rm")]
    Remove {
        /// The node
        node: NodeName,
    },
}

/// `mesh node policy`.
#[derive(Clone, Debug, Args)]
pub struct NodePolicyArgs {
    /// The node
    pub node: NodeName,
    /// A service it may host, such as web, 'batch-*' or '*'; replaces what it had
    #[arg(long, env = "MESH_NODE_POLICY_SERVICE", value_delimiter = ',', required = true)]
    pub service: Vec<ServiceGlob>,
}

/// `mesh node drain`.
#[derive(Clone, Debug, Args)]
pub struct NodeDrainArgs {
    /// The node
    pub node: NodeName,
    /// Why, for people
    #[arg(long, env = "MESH_NODE_DRAIN_REASON", default_value = "")]
    pub reason: String,
}

/// `mesh node prune`.
#[derive(Clone, Debug, Args)]
pub struct NodePruneArgs {
    /// For how long they have been silent, such as 72h or 30d; 25h at least
    #[arg(long, env = "MESH_NODE_PRUNE_OLDER_THAN", default_value = "72h", value_parser = parse_duration)]
    pub older_than: Duration,
    /// Only say which they are
    #[arg(long, env = "MESH_NODE_PRUNE_DRY_RUN", value_parser = FalseyValueParser::new())]
    pub dry_run: bool,
}

/// `mesh revoke`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).args(["identity", "node", "operator", "key", "serial"]))]
pub struct RevokeArgs {
    /// Every certificate of this identity
    #[arg(env = "MESH_REVOKE_IDENTITY", value_name = "SPIFFE-ID")]
    pub identity: Option<SpiffeId>,
    /// This node, by the key that it enrolled with; it stays in the catalog
    #[arg(long, env = "MESH_REVOKE_NODE")]
    pub node: Option<NodeName>,
    /// This operator: every certificate by this name, also those to come
    #[arg(long, env = "MESH_REVOKE_OPERATOR")]
    pub operator: Option<OperatorName>,
    /// Every certificate of this public key: its SHA-256 in hex
    #[arg(long, env = "MESH_REVOKE_KEY", value_name = "SHA-256")]
    pub key: Option<KeyHash>,
    /// The certificate with this serial in hex
    #[arg(long, env = "MESH_REVOKE_SERIAL")]
    pub serial: Option<String>,
    /// Why, for people
    #[arg(long, env = "MESH_REVOKE_REASON", default_value = "")]
    pub reason: String,
}

/// `mesh ca`.
#[derive(Debug, Subcommand)]
pub enum CaCommand {
    /// Show the CA's certificates, how far a rotation is, and whom it waits for
    Status,
    /// Replace the anchor, or the intermediates, without a connection lost
    Rotate(CaRotateArgs),
    /// Make a request for an anchor that another X.509 CA is to sign
    Csr {
        /// Writes the request to this file rather than to standard output
        #[arg(long, env = "MESH_CA_CSR_OUT", value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Rotate to the anchor that another CA signed
    Import {
        /// The certificate in PEM, - for standard input; those above it may stand in it too
        file: PathBuf,
    },
}

/// `mesh ca rotate`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("how").args(["plan", "force", "abort"]))]
#[command(after_help = "\
Every live agent must trust the new anchor before it signs; `mesh ca status` names those that do not.\n\
Examples:\n  \
mesh ca rotate --plan\n  \
mesh ca rotate\n  \
mesh ca rotate --force 3    (rotation 3 goes on without who is missing)\n  \
mesh ca rotate --abort 3    (until the new anchor signs)\n  \
mesh ca rotate --compromised --plan")]
pub struct CaRotateArgs {
    /// Only say what would happen
    #[arg(long, env = "MESH_CA_ROTATE_PLAN", value_parser = FalseyValueParser::new())]
    pub plan: bool,
    /// Replace the intermediates only; they also are by themselves, at half of their life
    #[arg(long, env = "MESH_CA_ROTATE_INTERMEDIATES", value_parser = FalseyValueParser::new())]
    pub intermediates: bool,
    /// Have the rotation of this number not wait any longer
    #[arg(long, env = "MESH_CA_ROTATE_FORCE", value_name = "NUMBER")]
    pub force: Option<u64>,
    /// Undo the rotation of this number
    #[arg(long, env = "MESH_CA_ROTATE_ABORT", value_name = "NUMBER")]
    pub abort: Option<u64>,
    /// Somebody else may have the CA's keys: replace the anchor at once, and refuse all that was signed
    #[arg(
        long,
        env = "MESH_CA_ROTATE_COMPROMISED",
        value_parser = FalseyValueParser::new(),
        conflicts_with_all = ["intermediates", "force", "abort"]
    )]
    pub compromised: bool,
    /// Do not ask before `--compromised`
    #[arg(long, env = "MESH_CA_ROTATE_YES", value_parser = FalseyValueParser::new())]
    pub yes: bool,
}

/// `mesh snapshot`.
#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Save the whole state to a file
    Save {
        /// The file, - for standard output
        file: PathBuf,
    },
    /// Replace the whole state by a backup, in a new epoch
    Restore {
        /// The file, - for standard input
        file: PathBuf,
        /// Do not ask
        #[arg(long, env = "MESH_SNAPSHOT_RESTORE_YES", value_parser = FalseyValueParser::new())]
        yes: bool,
    },
    /// Say what a backup holds, and whether it is whole
    Inspect {
        /// The file, - for standard input
        file: PathBuf,
    },
}

/// `mesh audit`.
#[derive(Debug, Subcommand)]
pub enum AuditCommand {
    /// List who changed what
    #[command(visible_alias = "ls")]
    List(AuditListArgs),
    /// Say whether any entry was changed, dropped or moved
    Verify(AuditVerifyArgs),
}

/// `mesh audit list`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:\n  \
mesh audit list --since 24h\n  \
mesh audit list --by token:k3v9 --what policy\n  \
mesh audit list -o json > audit.json      # to keep, and for `mesh audit verify --file`")]
pub struct AuditListArgs {
    /// Only entries of the last so long, such as 24h
    #[arg(long, env = "MESH_AUDIT_LIST_SINCE", value_parser = parse_duration)]
    pub since: Option<Duration>,
    /// Only changes by whom this is a part of, such as token:k3v9 or node:
    #[arg(long, env = "MESH_AUDIT_LIST_BY", value_name = "TEXT")]
    pub by: Option<String>,
    /// Only changes with this in what was done or to what, such as policy or web-7
    #[arg(long, env = "MESH_AUDIT_LIST_WHAT", value_name = "TEXT")]
    pub what: Option<String>,
    /// Whose changes: admins (and servers), operators, or nodes by themselves
    #[arg(long, env = "MESH_AUDIT_LIST_OF", value_name = "WHO", default_value = "admins")]
    pub of: AuditOf,
}

/// `mesh audit verify`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Every entry holds the hash of the one before. Who can write a server's disk can write the whole log \
anew: keep what this prints elsewhere, and give it to --expect the next time.\n\
Example:\n  \
mesh audit verify --expect 57:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08")]
pub struct AuditVerifyArgs {
    /// The end of the log as an earlier run printed it: that entry must still be the same
    #[arg(long, env = "MESH_AUDIT_VERIFY_EXPECT", value_name = "NUMBER:HASH")]
    pub expect: Option<Mark>,
    /// Verifies what `mesh audit list -o json` printed without filters, - for standard input
    #[arg(long, env = "MESH_AUDIT_VERIFY_FILE", value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Whose log: that of admins (and servers), operators or nodes
    #[arg(long, env = "MESH_AUDIT_VERIFY_OF", value_name = "WHO", default_value = "admins")]
    pub of: AuditOf,
}
