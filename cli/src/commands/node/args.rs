//! The arguments of `mesh node`.

use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, Subcommand};
use mesh_core::catalog::ServiceGlob;
use mesh_core::name::NodeName;

use crate::util::time::parse_duration;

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
