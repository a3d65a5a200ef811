//! Fault injection: aborts, delays and bandwidth limits.

use std::time::Duration;

use mesh_core::resource::{Bandwidth, Fault, ServiceRoutes};
use mesh_core::route::Found;
use mesh_traffic::low_discrepancy::Draw;
use tokio::time::sleep;

use super::Source;
use crate::error::Refusal;
use crate::telemetry::flags::Marks;
use crate::worker::Worker;

/// Applies `fault` to a request from `source` with the given `timeout`. Returns the remaining time
/// and the bandwidth limit for the rest of the request.
///
/// # Errors
/// Returns a `Fault` error if the request is aborted, or a `Timeout` error if the delay uses up the
/// timeout.
pub(super) async fn befall(
    proxy: &Worker, source: &Source, dst: &str, fault: &Fault, timeout: Duration, marks: &mut Marks,
) -> Result<(Duration, Option<Bandwidth>), Refusal> {
    let mut befalls = |mark| {
        marks.add(mark);
        proxy.recorder.metrics.steering().fault(&source.name, dst, mark);
    };
    let draw = || proxy.route_state.draw(Draw::Throttle);
    let held = fault.bandwidth.filter(|throttle| throttle.percent.takes(draw()));
    if held.is_some() {
        befalls(Marks::BANDWIDTH);
    }
    let delay =
        fault.delay.filter(|delay| delay.percent.takes(proxy.route_state.draw(Draw::Delay)));
    let abort =
        fault.abort.filter(|abort| abort.percent.takes(proxy.route_state.draw(Draw::Abort)));
    let mut left = timeout;
    if let Some(delay) = delay {
        befalls(Marks::DELAY);
        let delay = Duration::from_millis(delay.time_ms);
        sleep(delay.min(timeout)).await;
        left = timeout.saturating_sub(delay);
        if left.is_zero() {
            let ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
            return Err(Refusal::Timeout { what: dst.to_owned(), ms });
        }
    }
    match abort {
        None => Ok((left, held.map(|throttle| throttle.rate))),
        Some(abort) => {
            befalls(Marks::ABORT);
            Err(Refusal::Fault { status: abort.status(), grpc: abort.grpc() })
        }
    }
}

/// Like `inject_fault`, for an opaque TCP connection. Returns its bandwidth limit.
pub(super) async fn befall_connection(
    proxy: &Worker, source: &Source, routes: &ServiceRoutes, marks: &mut Marks,
) -> Result<Option<Bandwidth>, Refusal> {
    let Some(fault) = Found::Default.fault(routes, &source.id) else { return Ok(None) };
    let dst = routes.service.as_str();
    Ok(befall(proxy, source, dst, fault, Duration::MAX, marks).await?.1)
}
