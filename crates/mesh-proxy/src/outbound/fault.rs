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
    worker: &Worker, source: &CallerIdentity, dst: &str, fault: &Fault, timeout: Duration,
    flags: &mut RequestFlags,
) -> Result<(Duration, Option<Bandwidth>), RequestError> {
    let mut record = |flag| {
        flags.add(flag);
        worker.recorder.metrics.steering().fault(&source.name, dst, flag);
    };
    let draw = || worker.route_state.draw(Draw::Throttle);
    let bandwidth = fault.bandwidth.filter(|throttle| throttle.percent.takes(draw()));
    if bandwidth.is_some() {
        record(RequestFlags::BANDWIDTH);
    }
    let delay =
        fault.delay.filter(|delay| delay.percent.takes(worker.route_state.draw(Draw::Delay)));
    let abort =
        fault.abort.filter(|abort| abort.percent.takes(worker.route_state.draw(Draw::Abort)));
    let mut remaining = timeout;
    if let Some(delay) = delay {
        record(RequestFlags::DELAY);
        let delay = Duration::from_millis(delay.time_ms);
        sleep(delay.min(timeout)).await;
        remaining = timeout.saturating_sub(delay);
        if remaining.is_zero() {
            let ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
            return Err(RequestError::Timeout { what: dst.to_owned(), ms });
        }
    }
    match abort {
        None => Ok((remaining, bandwidth.map(|throttle| throttle.rate))),
        Some(abort) => {
            record(RequestFlags::ABORT);
            Err(RequestError::Fault { status: abort.status(), grpc: abort.grpc() })
        }
    }
}

/// Like `inject_fault`, for an opaque TCP connection. Returns its bandwidth limit.
pub(super) async fn inject_connection_fault(
    worker: &Worker, source: &CallerIdentity, routes: &ServiceRoutes, flags: &mut RequestFlags,
) -> Result<Option<Bandwidth>, RequestError> {
    let Some(fault) = RouteSelection::Default.fault(routes, &source.id) else { return Ok(None) };
    let dst = routes.service.as_str();
    Ok(inject_fault(worker, source, dst, fault, Duration::MAX, flags).await?.1)
}
