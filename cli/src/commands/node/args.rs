//! The arguments of `mesh node`.

use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, Subcommand};
use mesh_core::catalog::ServiceGlob;
use mesh_core::name::NodeName;

use crate::util::time::parse_duration;

/// The subcommands of `mesh node`.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mesh node list
  mesh node drain web-7 --reason 'kernel upgrade'")]
pub enum NodeCommand {
    /// List nodes
    #[command(visible_alias = "ls")]
    #[command(after_help = "\
Examples:
  mesh node list")]
    List,
    /// Show a node and its service instances
    #[command(after_help = "\
Examples:
  mesh node show web-7")]
    Show {
        /// Node name
        node: NodeName,
    },
    /// Replace the list of services that a node may host
    #[command(after_help = "\
Name every service that the node should host. Services that you omit are deregistered from it.

Examples:
  mesh node policy web-7 --service web --service 'batch-*'")]
    Policy(NodePolicyArgs),
    /// Stop sending new traffic to a node's instances
    #[command(after_help = "\
Examples:
  mesh node drain web-7 --reason 'kernel upgrade'")]
    Drain(NodeDrainArgs),
    /// Return a drained node to service
    #[command(after_help = "\
Examples:
  mesh node undrain web-7")]
    Undrain {
        /// Node name
        node: NodeName,
    },
    /// Mark all suspect nodes as gone now, instead of after ten minutes
    #[command(after_help = "\
When many nodes become unreachable at once, the servers mark them as suspect and keep them in the \
catalog.

Examples:
  mesh node accept-loss")]
    AcceptLoss,
    /// Remove nodes that have long been unreachable; they must rejoin to return
    #[command(after_help = "\
Examples:
  mesh node prune --older-than 30d --dry-run")]
    Prune(NodePruneArgs),
    /// Remove a node and revoke its key
    #[command(visible_alias = "rm")]
    #[command(after_help = "\
Examples:
  mesh node remove web-7")]
    Remove {
        /// Node name
        node: NodeName,
    },
}

/// The arguments of `mesh node policy`.
#[derive(Clone, Debug, Args)]
pub struct NodePolicyArgs {
    /// Node name
    pub node: NodeName,
    /// Service that the node may host, such as web, 'batch-*' or '*'; repeat for each one
    #[arg(long, env = "MESH_NODE_POLICY_SERVICE", value_delimiter = ',', required = true)]
    pub service: Vec<ServiceGlob>,
}

/// The arguments of `mesh node drain`.
#[derive(Clone, Debug, Args)]
pub struct NodeDrainArgs {
    /// Node name
    pub node: NodeName,
    /// Reason, shown to other operators
    #[arg(long, env = "MESH_NODE_DRAIN_REASON", default_value = "")]
    pub reason: String,
}

/// The arguments of `mesh node prune`.
#[derive(Clone, Debug, Args)]
pub struct NodePruneArgs {
    /// Minimum time since the node was last seen, such as 72h or 30d; at least 25h
    #[arg(long, env = "MESH_NODE_PRUNE_OLDER_THAN", default_value = "72h", value_parser = parse_duration)]
    pub older_than: Duration,
    /// List the nodes without removing them
    #[arg(long, env = "MESH_NODE_PRUNE_DRY_RUN", value_parser = FalseyValueParser::new())]
    pub dry_run: bool,
}
