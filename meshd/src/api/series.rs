//! Handlers for charts and the service graph. They show a caller what `flows` shows it.

use std::collections::BTreeMap;

use mesh_core::api::{
    Edge, EdgesResponse, GroupBy, Series, SeriesPoint, SeriesResponse, TopologyEdge,
    TopologyResponse, TopologyService, TrafficStats, Window,
};
use mesh_core::feature::Feature;
use mesh_core::flow::{FlowKey, Traffic, Wire};
use mesh_core::name::ServiceName;
use mesh_core::time::UnixMillis;
use mesh_net::clock;

use super::error::{Failure, FailureKind};
use super::flows::{build_flow_query, is_visible, may_see, run_blocking, since_ms};
use super::request::ApiRequest;
use super::{HandlerResponse, rules};
use crate::flows::endpoints::{EndpointQuery, Timeline};

/// A point needs data for this long. Agents report every five seconds, so a shorter one would show
/// a rate that is far off.
const POINT_MS_MIN: u64 = 10_000;

pub(super) async fn series(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let service = request.query.service.as_ref();
    let mut response = match (service, request.query.by) {
        (_, None) => total(request),
        (Some(service), Some(by)) => grouped(request, service, by).await?,
        (None, Some(_)) => {
            return Err(Failure::field("service", "by requires one service: add ?service=NAME"));
        }
    };
    let state = request.server.node.state();
    response.changes = run_blocking(|| rules::changes_since(&state, response.window.from, service));
    HandlerResponse::json(&response, state.revision)
}

/// Returns the traffic to the requested service, or else all traffic.
fn total(request: &ApiRequest) -> SeriesResponse {
    let name = request.query.service.as_ref().map(ToString::to_string).unwrap_or_default();
    let query = build_flow_query(request, |key: &FlowKey| {
        (name.is_empty() || key.dst == name) && may_see(&request.principal, [&key.src, &key.dst])
    });
    let (window, step_ms, timeline) =
        run_blocking(|| request.server.flows.timeline(&query, clock::now()));
    let points = points(&window, step_ms, &timeline);
    let series = vec![build_series(name, timeline, points)];
    SeriesResponse { window, step_ms, series, ..SeriesResponse::default() }
}

/// Returns the traffic to `service` by subset or instance.
async fn grouped(
    request: &ApiRequest, service: &ServiceName, by: GroupBy,
) -> Result<SeriesResponse, Failure> {
    let (server, name) = (&request.server, service.to_string());
    if !may_see(&request.principal, [&name, &name]) {
        let text = format!("{} may not see all traffic to service {service}", request.principal);
        return Err(Failure::new(FailureKind::Forbidden, "forbidden", text));
    }
    Feature::EndpointReports.require(server.node.state().feature_level)?;
    let now = clock::now();
    let query = EndpointQuery::new(service.clone(), by, since_ms(request), now);
    let (all, missing_servers) = server.flows.endpoints.gather(&server.node, &query).await;
    let window =
        Window { from: query.from, to: now, known_since: all.known_since, gaps: Vec::new() };
    let series = all.series.into_iter().map(|(name, timeline)| {
        let is_charted = !timeline.slots.is_empty();
        let points =
            if is_charted { points(&window, query.step_ms, &timeline) } else { Vec::new() };
        build_series(name, timeline, points)
    });
    let series = series.collect();
    Ok(SeriesResponse {
        window,
        step_ms: query.step_ms,
        series,
        changes: Vec::new(),
        older_agents: all.older_agents.into_iter().collect(),
        missing_servers,
        omitted: all.omitted,
    })
}

fn build_series(name: String, timeline: Timeline, points: Vec<SeriesPoint>) -> Series {
    let total = TrafficStats::from(&timeline.total);
    Series { name, total, latency: timeline.total.latency, points }
}

/// Returns a point for every step of `window` that has enough data, even if it had no traffic.
fn points(window: &Window, step_ms: u64, timeline: &Timeline) -> Vec<SeriesPoint> {
    // A window can start a few seconds before its first slot.
    let slots = window.from.0.div_ceil(step_ms)..window.to.0.div_ceil(step_ms);
    let point = |slot: u64| {
        let (at, end) = (UnixMillis(slot * step_ms), UnixMillis((slot + 1) * step_ms));
        let duration_ms = end.min(window.to).since(at.max(window.known_since));
        let stats = timeline.slots.get(&at).map(TrafficStats::from).unwrap_or_default();
        SeriesPoint { at, duration_ms, stats }
    };
    slots.map(point).filter(|point| point.duration_ms >= POINT_MS_MIN).collect()
}

pub(super) fn topology(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let query = build_flow_query(request, |key| is_visible(request, key));
    let topology = run_blocking(|| summarize(request.server.flows.edges(&query, clock::now())));
    HandlerResponse::json(&topology, request.server.node.state().revision)
}

fn summarize(response: EdgesResponse) -> TopologyResponse {
    let (mut inbound, mut edges) = (BTreeMap::<String, Traffic>::new(), Vec::new());
    for Edge { src, dst, traffic, .. } in response.edges {
        // An edge without traffic only marks that plaintext connections are being counted.
        if traffic.is_none() {
            continue;
        }
        inbound.entry(dst.clone()).or_default().add(&traffic);
        let (stats, mtls_percent) = (TrafficStats::from(&traffic), mtls_percent(&traffic));
        edges.push(TopologyEdge { src, dst, stats, wires: traffic.wires, mtls_percent });
    }
    let services = inbound
        .into_iter()
        .map(|(name, traffic)| TopologyService { name, stats: TrafficStats::from(&traffic) })
        .collect();
    TopologyResponse { window: response.window, services, edges }
}

fn mtls_percent(traffic: &Traffic) -> Option<u64> {
    let count = |wire: Wire| u128::from(traffic.wires.get(&wire).copied().unwrap_or(0));
    let protected = count(Wire::Mtls) + count(Wire::Host);
    u64::try_from((protected * 100).checked_div(protected + count(Wire::Plain))?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_fill_idle_steps_and_state_their_duration() {
        let mut timeline = Timeline::default();
        timeline.add(UnixMillis(120_000), &Traffic { calls: 9, ..Traffic::default() });
        let shown = |known_since: u64, to: u64| -> Vec<[u64; 3]> {
            let [from, to, known_since] = [57_000, to, known_since].map(UnixMillis);
            let window = Window { from, to, known_since, gaps: Vec::new() };
            let points = points(&window, 60_000, &timeline);
            points.iter().map(|one| [one.at.0, one.duration_ms, one.stats.calls]).collect()
        };
        assert_eq!(shown(0, 182_000), [[60_000, 60_000, 0], [120_000, 60_000, 9]]);
        assert_eq!(shown(130_000, 200_000), [[120_000, 50_000, 9], [180_000, 20_000, 0]]);
    }

    #[test]
    fn any_plaintext_keeps_the_mtls_share_below_100() {
        let share = |wires: &[(Wire, u64)]| {
            mtls_percent(&Traffic { wires: wires.iter().copied().collect(), ..Traffic::default() })
        };
        assert_eq!(share(&[(Wire::Mtls, 5), (Wire::Host, 5)]), Some(100));
        assert_eq!(share(&[(Wire::Mtls, 9_999), (Wire::Plain, 1)]), Some(99));
        assert_eq!(share(&[(Wire::Outside, 5)]), None);
    }
}
