//! `GET /v1/scrape`: Prometheus HTTP service discovery, so that one job scrapes the whole mesh.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use mesh_core::api::ScrapeGroup;
use mesh_core::state::ClusterState;

use super::HandlerResponse;
use super::error::Failure;
use super::request::ApiRequest;

pub(super) fn targets(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = request.server.node.cluster_state();
    HandlerResponse::json(&groups(&state), state.revision)
}

/// Returns a target for every agent, at its inbound port, and for every server. Gone nodes are
/// included, because alerts depend on their scrapes failing, unless they belong to a host group.
fn groups(state: &ClusterState) -> Vec<ScrapeGroup> {
    let nodes = state.nodes.values().filter(|node| !state.has_vanished(node)).map(|node| {
        let zone = node.zone.as_ref().map(|zone| ("zone", zone.to_string()));
        let labels: Vec<_> = [("node", node.name.to_string())].into_iter().chain(zone).collect();
        group(SocketAddr::new(node.address, node.port).to_string(), "/metrics", &labels)
    });
    let servers = state.servers.values().map(|server| {
        let labels = [("server", server.name.to_string())];
        group(server.api_address.clone(), "/v1/metrics", &labels)
    });
    nodes.chain(servers).collect()
}

fn group(target: String, path: &str, labels: &[(&str, String)]) -> ScrapeGroup {
    let mut all = BTreeMap::from([("__metrics_path__".to_owned(), path.to_owned())]);
    all.extend(labels.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
    ScrapeGroup { targets: vec![target], labels: all }
}
