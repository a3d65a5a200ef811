//! Fault injection: aborts, delays and bandwidth limits.

use std::time::Duration;

use mesh_core::resource::{Bandwidth, Fault, ServiceRoutes};
use mesh_core::route::RouteSelection;
use mesh_traffic::low_discrepancy::Draw;
use tokio::time::sleep;

use super::CallerIdentity;
use crate::error::RequestError;
use crate::telemetry::flags::RequestFlags;
use crate::worker::Worker;

/// Applies `fault` to a request from `source` with the given `timeout`. Returns the remaining time
/// and the bandwidth limit for the rest of the request.
///
/// # Errors
/// Returns a `Fault` error if the request is aborted, or a `Timeout` error if the delay uses up the
/// timeout.
pub(super) async fn inject_fault(
    proxy: &Worker, source: &CallerIdentity, dst: &str, fault: &Fault, timeout: Duration,
    marks: &mut RequestFlags,
) -> Result<(Duration, Option<Bandwidth>), RequestError> {
    let mut record = |mark| {
        marks.add(mark);
        proxy.recorder.metrics.steering().fault(&source.name, dst, mark);
    };
    let draw = || proxy.route_state.draw(Draw::Throttle);
    let held = fault.bandwidth.filter(|throttle| throttle.percent.takes(draw()));
    if held.is_some() {
        record(RequestFlags::BANDWIDTH);
    }
    let delay =
        fault.delay.filter(|delay| delay.percent.takes(proxy.route_state.draw(Draw::Delay)));
    let abort =
        fault.abort.filter(|abort| abort.percent.takes(proxy.route_state.draw(Draw::Abort)));
    let mut left = timeout;
    if let Some(delay) = delay {
        record(RequestFlags::DELAY);
        let delay = Duration::from_millis(delay.time_ms);
        sleep(delay.min(timeout)).await;
        left = timeout.saturating_sub(delay);
        if left.is_zero() {
            let ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
            return Err(RequestError::Timeout { what: dst.to_owned(), ms });
        }
    }
    match abort {
        None => Ok((left, held.map(|throttle| throttle.rate))),
        Some(abort) => {
            record(RequestFlags::ABORT);
            Err(RequestError::Fault { status: abort.status(), grpc: abort.grpc() })
        }
    }
}

/// Like `inject_fault`, for an opaque TCP connection. Returns its bandwidth limit.
pub(super) async fn inject_connection_fault(
    proxy: &Worker, source: &CallerIdentity, routes: &ServiceRoutes, marks: &mut RequestFlags,
) -> Result<Option<Bandwidth>, RequestError> {
    let Some(fault) = RouteSelection::Default.fault(routes, &source.id) else { return Ok(None) };
    let dst = routes.service.as_str();
    Ok(inject_fault(proxy, source, dst, fault, Duration::MAX, marks).await?.1)
}
