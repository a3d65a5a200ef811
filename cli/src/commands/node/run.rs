//! Runs `mesh node`.

use mesh_core::api::{DrainRequest, PruneRequest};
use mesh_core::name::NodeName;
use mesh_net::clock::now;

use super::args::{NodeCommand, NodePruneArgs};
use super::{capacity, render};
use crate::commands::print_committed;
use crate::context::Context;
use crate::error::{CliError, count};
use crate::util::time::whole_seconds;

/// `mesh node`.
pub(crate) async fn run(context: &Context, command: NodeCommand) -> Result<(), CliError> {
    match command {
        NodeCommand::List => list(context).await,
        NodeCommand::Show { node } => show(context, &node).await,
        NodeCommand::Allow { node, services } => capacity::allow(context, &node, services).await,
        NodeCommand::Policy(args) => capacity::set_policy(context, args, false).await,
        NodeCommand::SetPolicy { args, yes } => capacity::set_policy(context, args, yes).await,
        NodeCommand::Drain(args) => capacity::drain(context, args, None, false).await,
        NodeCommand::DrainNode { args, wait, limit, yes } => {
            capacity::drain(context, args, wait.then_some(limit), yes).await
        }
        NodeCommand::Undrain { node } => {
            let request = DrainRequest { drained: false, reason: String::new() };
            let response = context.client()?.drain_node(&node, &request).await?;
            print_committed(context, response, &format!("{node} receives requests again"))
        }
        NodeCommand::AcceptLoss => {
            let response = context.client()?.accept_loss().await?;
            let text = || format_node_list(&response.nodes, "no node is suspect", "marked as gone");
            context.output.show(&response, text)
        }
        NodeCommand::Prune(args) => prune(context, &args).await,
        NodeCommand::Remove { node } => capacity::remove(context, &node, false).await,
        NodeCommand::RemoveNode { node, yes } => capacity::remove(context, &node, yes).await,
    }
}

async fn prune(context: &Context, args: &NodePruneArgs) -> Result<(), CliError> {
    let (silent_seconds, dry_run) = (whole_seconds("older-than", args.older_than), args.dry_run);
    let request = PruneRequest { silent_seconds, dry_run };
    let response = context.client()?.prune_nodes(&request).await?;
    let action = if dry_run { "would be removed" } else { "removed" };
    let text =
        || format_node_list(&response.nodes, "no node has been unreachable for that long", action);
    context.output.show(&response, text)
}

/// Formats one line per node, followed by a count and the action `action`.
fn format_node_list(nodes: &[NodeName], empty_message: &str, action: &str) -> String {
    if nodes.is_empty() {
        return empty_message.to_owned();
    }
    let lines: String = nodes.iter().map(|node| format!("{node}\n")).collect();
    format!("{lines}{} {action}", count(nodes.len(), "node"))
}

/// Lists the nodes.
pub(crate) async fn list(context: &Context) -> Result<(), CliError> {
    let nodes = context.client()?.nodes(context.read()).await?.value;
    context.output.show(&nodes, || render::nodes(&nodes, now()))
}

/// Shows one node.
pub(crate) async fn show(context: &Context, node: &NodeName) -> Result<(), CliError> {
    let response = context.client()?.node(node, context.read()).await?.value;
    context.output.show(&response, || render::node(&response, now()))
}
