//! Runs `mesh node`.

use mesh_core::api::{DrainRequest, PruneRequest};
use mesh_core::catalog::NodePolicy;
use mesh_core::name::NodeName;
use mesh_net::clock::now;

use super::args::{NodeCommand, NodeDrainArgs, NodePruneArgs};
use super::render;
use crate::commands::print_committed;
use crate::context::Context;
use crate::error::{CliError, count};

/// `mesh node`.
pub(crate) async fn run(context: &Context, command: NodeCommand) -> Result<(), CliError> {
    match command {
        NodeCommand::List => list(context).await,
        NodeCommand::Show { node } => show(context, &node).await,
        NodeCommand::Policy(args) => {
            let policy = NodePolicy { services: args.service };
            let response = context.client()?.set_node_policy(&args.node, &policy).await?;
            let globs: Vec<String> = policy.services.iter().map(ToString::to_string).collect();
            let (node, globs) = (&args.node, globs.join(", "));
            let message = format!(
                "{node} may host {globs}; its existing certificates for other services stay valid for up to 24 h unless you use `mesh revoke`"
            );
            print_committed(context, response, &message)
        }
        NodeCommand::Drain(NodeDrainArgs { node, reason }) => {
            let request = DrainRequest { drained: true, reason };
            let response = context.client()?.drain_node(&node, &request).await?;
            print_committed(
                context,
                response,
                &format!("{node} is drained and receives no new requests"),
            )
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
        NodeCommand::Remove { node } => {
            let response = context.client()?.remove_node(&node).await?;
            print_committed(context, response, &format!("{node} was removed and its key revoked"))
        }
    }
}

async fn prune(context: &Context, args: &NodePruneArgs) -> Result<(), CliError> {
    let (silent_seconds, dry_run) = (args.older_than.as_secs(), args.dry_run);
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
