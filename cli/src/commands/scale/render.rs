//! The output of `mesh scale status` and `mesh scale why`.

use mesh_core::api::{PoolStatus, ScaleDetail, ScaleMetric, ScaleStatus};
use mesh_core::time::UnixMillis;

use crate::output::{comma_list, sanitize, table};
use crate::util::time::relative;

pub(super) fn status(all: &[ScaleStatus]) -> String {
    if all.is_empty() {
        return "no service is autoscaled; that takes a [pool.NAME] table on a host and [scale.NAME] in the policy".to_owned();
    }
    let rows = all.iter().map(|status| {
        vec![
            name(status),
            format!("{}/{}", status.ready, status.desired),
            comma_list(status.origin.as_ref().map(|_| format!("{}-{}", status.min, status.max))),
            status.slots.to_string(),
            comma_list(status.metrics.iter().map(|metric| amount(metric, metric.value))),
            sanitize(&status.reason),
        ]
    });
    let mut lines = vec![table(&["SERVICE", "READY", "RANGE", "SLOTS", "LOAD", "REASON"], rows)];
    lines.extend(all.iter().flat_map(|status| &status.pools).filter_map(problem));
    lines.join("\n")
}

pub(super) fn why(detail: &ScaleDetail, now: UnixMillis) -> String {
    let mut parts: Vec<String> = detail.subsets.iter().map(explain).collect();
    if !detail.events.is_empty() {
        let rows =
            detail.events.iter().map(|event| vec![relative(event.at, now), sanitize(&event.text)]);
        parts.push(table(&["WHEN", "CHANGE"], rows));
    }
    parts.join("\n\n")
}

fn explain(status: &ScaleStatus) -> String {
    let ScaleStatus { min, max, desired, running, ready, .. } = status;
    let mut lines = vec![
        format!("service    {}", name(status)),
        format!("instances  {desired} desired, {running} running, {ready} ready"),
        format!("reason     {}", sanitize(&status.reason)),
    ];
    lines.extend(status.metrics.iter().map(|metric| {
        let (value, target) = (amount(metric, metric.value), amount(metric, metric.target));
        format!("load       {value} in total, for a target of {target} per instance")
    }));
    lines.extend(
        status
            .origin
            .iter()
            .map(|origin| format!("policy     min {min}, max {max} ({})", sanitize(origin))),
    );
    if !status.pools.is_empty() {
        let headers = ["NODE", "ZONE", "POOL", "READY", "SLOTS", "STATE"];
        lines.push(format!("\n{}", table(&headers, status.pools.iter().map(pool_row))));
    }
    lines.extend(status.pools.iter().filter_map(problem));
    lines.join("\n")
}

fn pool_row(pool: &PoolStatus) -> Vec<String> {
    let state = match (pool.available, pool.reporting, pool.backing_off) {
        (false, _, _) => "out of service",
        (_, false, _) => "not reporting",
        (_, _, true) => "backing off",
        (true, true, false) => "ok",
    };
    vec![
        pool.node.to_string(),
        comma_list(&pool.zone),
        pool.pool.to_string(),
        format!("{}/{}", pool.ready, pool.running),
        pool.slots.to_string(),
        state.to_owned(),
    ]
}

fn problem(pool: &PoolStatus) -> Option<String> {
    Some(format!(
        "problem: pool {} on {}: {}",
        pool.pool,
        pool.node,
        sanitize(pool.error.as_ref()?)
    ))
}

fn name(status: &ScaleStatus) -> String {
    match &status.subset {
        Some(subset) => format!("{} ({})", status.service, sanitize(subset)),
        None => status.service.to_string(),
    }
}

fn amount(metric: &ScaleMetric, value: f64) -> String {
    let precision = if value < 1.0 { 1000.0 } else { 10.0 };
    let value = (value * precision).round() / precision;
    match metric.name.as_str() {
        "rate" => format!("{value}/s"),
        "cpu" => format!("{value}% CPU"),
        other => format!("{value} {}", sanitize(other).replace('_', " ")),
    }
}
