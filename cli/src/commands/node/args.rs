//! The arguments of `mesh node`.

use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, Subcommand};
use mesh_core::catalog::ServiceGlob;
use mesh_core::name::NodeName;

use crate::util::host_name::parse_node;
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
        #[arg(value_parser = parse_node)]
        node: NodeName,
    },
    /// The same as `SetPolicy` without `yes`.
    #[command(skip)]
    Policy(NodePolicyArgs),
    /// The same as `DrainNode` without `wait` and `yes`.
    #[command(skip)]
    Drain(NodeDrainArgs),
    /// Return a drained node to service
    #[command(after_help = "\
Examples:
  mesh node undrain web-7")]
    Undrain {
        /// Node name
        #[arg(value_parser = parse_node)]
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
    /// The same as `RemoveNode` without `yes`.
    #[command(skip)]
    Remove {
        /// Node name
        node: NodeName,
    },
    /// Add services to those that a node may host
    #[command(after_help = "\
Examples:
  mesh node allow web-7 report 'batch-*'")]
    Allow {
        /// Node name
        #[arg(value_parser = parse_node)]
        node: NodeName,
        /// Services to add, such as web or 'batch-*'
        #[arg(required = true, value_delimiter = ',', value_name = "SERVICE")]
        services: Vec<ServiceGlob>,
    },
    /// Replace the list of services that a node may host
    #[command(
        name = "policy",
        after_help = "\
Name every service that the node should host. Services that you omit are deregistered from it. To \
add a service, use `mesh node allow`.

Examples:
  mesh node policy web-7 --service web --service 'batch-*'"
    )]
    SetPolicy {
        /// The node and its services.
        #[command(flatten)]
        args: NodePolicyArgs,
        /// Do not ask for confirmation
        #[arg(long, env = "MESH_NODE_POLICY_YES", value_parser = FalseyValueParser::new())]
        yes: bool,
    },
    /// Stop sending new traffic to a node's instances
    #[command(
        name = "drain",
        after_help = "\
Examples:
  mesh node drain web-7 --reason 'kernel upgrade' --wait"
    )]
    DrainNode {
        /// The node and the reason.
        #[command(flatten)]
        args: NodeDrainArgs,
        /// Wait until all callers are updated and in-flight requests have finished
        #[arg(long, env = "MESH_NODE_DRAIN_WAIT", value_parser = FalseyValueParser::new())]
        wait: bool,
        /// Maximum time to wait; exits with 1 on timeout
        #[arg(long = "for", env = "MESH_NODE_DRAIN_FOR", default_value = "60s", value_parser = parse_duration)]
        limit: Duration,
        /// Do not ask for confirmation
        #[arg(long, env = "MESH_NODE_DRAIN_YES", value_parser = FalseyValueParser::new())]
        yes: bool,
    },
    /// Remove a node and revoke its key
    #[command(name = "remove", visible_alias = "rm")]
    #[command(after_help = "\
Examples:
  mesh node remove web-7")]
    RemoveNode {
        /// Node name
        #[arg(value_parser = parse_node)]
        node: NodeName,
        /// Do not ask for confirmation
        #[arg(long, env = "MESH_NODE_REMOVE_YES", value_parser = FalseyValueParser::new())]
        yes: bool,
    },
}

/// The arguments of `mesh node policy`.
#[derive(Clone, Debug, Args)]
pub struct NodePolicyArgs {
    /// Node name
    #[arg(value_parser = parse_node)]
    pub node: NodeName,
    /// Service that the node may host, such as web, 'batch-*' or '*'; repeat for each one
    #[arg(long, env = "MESH_NODE_POLICY_SERVICE", value_delimiter = ',', required = true)]
    pub service: Vec<ServiceGlob>,
}

/// The arguments of `mesh node drain`.
#[derive(Clone, Debug, Args)]
pub struct NodeDrainArgs {
    /// Node name
    #[arg(value_parser = parse_node)]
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
