//! The text output of `mesh node`.

use mesh_core::api::NodeResponse;
use mesh_core::catalog::{Liveness, Node};
use mesh_core::time::UnixMillis;

use crate::commands::service::render::instances;
use crate::output::{sanitize, table};
use crate::util::time::relative;

/// Formats the list of nodes.
pub(crate) fn nodes(nodes: &[Node], now: UnixMillis) -> String {
    if nodes.is_empty() {
        return "no nodes yet: `mesh token create --node NAME --service SERVICE`, then `mesh join` on the host".to_owned();
    }
    let rows = nodes.iter().map(|node| {
        vec![
            node.name.to_string(),
            state(node).to_owned(),
            address(node),
            relative(node.last_seen, now),
            hosts(node),
        ]
    });
    table(&["NODE", "STATE", "AGENT", "SEEN", "MAY HOST"], rows)
}

/// Formats one node with its instances.
pub(super) fn node(response: &NodeResponse, now: UnixMillis) -> String {
    let node = &response.node;
    let mut out = format!(
        "node      {}\nstate     {}, seen {}\nagent     {}\nmay host  {}\nenrolled  {} ({})\nkey       {}\n",
        node.name,
        state(node),
        relative(node.last_seen, now),
        address(node),
        hosts(node),
        node.enrolled_at,
        relative(node.enrolled_at, now),
        node.key,
    );
    if let Some(reason) = &node.drained {
        out = format!("{out}drained   receives no new requests: {}\n", sanitize(reason));
    }
    if !response.instances.is_empty() {
        out = format!("{out}\n{}", instances(&response.instances));
    }
    out
}

fn state(node: &Node) -> &'static str {
    match (node.liveness, &node.drained) {
        (Liveness::Alive, None) => "alive",
        (Liveness::Alive, Some(_)) => "drained",
        (Liveness::Suspect, _) => "suspect",
        (Liveness::Gone, _) => "gone",
    }
}

fn address(node: &Node) -> String {
    std::net::SocketAddr::new(node.address, node.port).to_string()
}

fn hosts(node: &Node) -> String {
    let globs: Vec<String> = node.policy.services.iter().map(ToString::to_string).collect();
    if globs.is_empty() { "nothing".to_owned() } else { globs.join(",") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::samples::NOW;

    #[test]
    fn empty_node_list_explains_how_to_join() {
        assert!(nodes(&[], NOW).contains("mesh join"));
    }
}
