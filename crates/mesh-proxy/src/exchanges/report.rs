//! Turns the counts of all workers into reports.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mesh_core::evidence::{ExchangeReport, Sample};
use mesh_core::flow::OTHER;
use mesh_core::name::ServiceName;
use mesh_core::snapshot::ProxySnapshot;

use super::SEPARATOR;

/// The routes of an edge that a report names. The rarer ones are counted together.
const ROUTES_PER_EDGE_MAX: usize = 32;
/// It names this many more, even if they only got 4xx responses. They may have worked before.
const REFUSED_ROUTES_MAX: usize = 4;

/// Returns the reports for the series that were `taken`.
pub(crate) fn report(
    taken: &[(Box<str>, Sample)], snapshot: &ProxySnapshot,
) -> Vec<ExchangeReport> {
    let mut report = ExchangeReport::default();
    let mut edges = BTreeMap::<(&str, ServiceName), BTreeMap<&str, Sample>>::new();
    for (key, sample) in taken {
        let mut labels = key.splitn(5, SEPARATOR);
        let [src, dst, node, instance, route] = [(); 5].map(|()| labels.next().unwrap_or_default());
        let Ok(dst) = dst.parse::<ServiceName>() else { continue };
        let is_in_catalog = snapshot.outside(&dst).is_none() && !snapshot.is_import(&dst);
        if let (true, Ok(node), Ok(instance)) = (is_in_catalog, node.parse(), instance.parse()) {
            report.push_instance(dst.clone(), node, instance, sample.clone());
        }
        edges.entry((src, dst)).or_default().entry(route).or_default().add(sample);
    }
    for ((src, dst), routes) in edges {
        let mut routes = Vec::from_iter(routes);
        // Scanners ask for any number of paths that do not exist.
        routes.sort_by_key(|(_, sample)| Reverse((sample.served(), sample.count)));
        let served = routes.iter().filter(|(_, sample)| sample.served() > 0).count();
        let named = served.min(ROUTES_PER_EDGE_MAX) + REFUSED_ROUTES_MAX;
        for (rank, (route, mut sample)) in routes.into_iter().enumerate() {
            let is_named = route.is_empty() || rank < named;
            sample.remove_unreachable();
            sample.pause_s.get_or_insert(0);
            let route = if is_named { route } else { OTHER };
            report.push_route(src.to_owned(), dst.clone(), route.to_owned(), sample);
        }
    }
    report.into_parts()
}
