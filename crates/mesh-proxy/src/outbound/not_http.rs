//! Reports clients that do not speak HTTP to a service whose `protocol` says that it does.

use std::sync::Arc;
use std::time::Duration;

use mesh_http::http1::{self, Raw};
use mesh_http::message::Response;
use mesh_http::{DetectedProtocol, Reject, Transport, detect_protocol};
use mesh_net::log_throttle::LogThrottle;
use tokio::time::Instant;

use super::{CallerIdentity, LocalConnection, TargetMode, caller_name, exchange};
use crate::body::ProxyBody;
use crate::error::{RequestError, request_log_throttle};
use crate::telemetry::flow::Flow;
use crate::telemetry::metrics::{RequestRecord, Side};
use crate::worker::Worker;

/// A client that sends nothing for this long may be waiting for the server to speak first.
const SILENCE_MIN: Duration = Duration::from_secs(2);
const ADVICE: &str = "if the service does not speak HTTP, set protocol = \"tcp\" in its policy";

/// Detects the client's HTTP version, and logs a client that gives up without sending anything, as
/// those of MySQL and SMTP do. Unused connections of a pool look the same, so it is no warning.
pub(super) async fn detect<IO: Transport>(
    local: &LocalConnection, stream: IO, config: &http1::Config<'_>,
) -> Option<(DetectedProtocol, Raw<IO>)> {
    static THROTTLE: LogThrottle = request_log_throttle();
    let (started_at, close_idle) = (Instant::now(), local.close_idle());
    let detected = detect_protocol(stream, config, close_idle).await;
    if let (None, TargetMode::Fixed(service)) = (&detected, &local.target_mode)
        && started_at.elapsed() >= SILENCE_MIN
        && !close_idle.is_cancelled()
        && THROTTLE.allow().is_some()
    {
        let src = caller_name(&local.source);
        tracing::info!(src, dst = %service, "a connection ended without an HTTP request; {ADVICE}");
    }
    detected
}

/// Responds to input that the HTTP server rejected. If it is not HTTP at all, it counts as a failed
/// connection to the service, so that `mesh status` sees it.
pub(super) fn reject(local: &LocalConnection, reject: &Reject) -> Response<ProxyBody> {
    match &local.target_mode {
        TargetMode::Fixed(service) if *reject == Reject::NOT_HTTP => {
            record(&local.worker, &local.source, service.as_str());
            RequestError::Rejected(reject.clone()).response()
        }
        TargetMode::Fixed(_)
        | TargetMode::Instance(_)
        | TargetMode::ByHost
        | TargetMode::Intercepted(_) => {
            exchange::reject_request(&local.worker, &local.source, reject)
        }
    }
}

fn record(worker: &Arc<Worker>, source: &Result<CallerIdentity, RequestError>, dst: &str) {
    static THROTTLE: LogThrottle = request_log_throttle();
    let src = caller_name(source);
    if THROTTLE.allow().is_some() {
        tracing::warn!(src, dst, "a client sent data that is not HTTP; {ADVICE}");
    }
    let service = dst.to_owned();
    let error = RequestError::Protocol { service, declared: "HTTP", found: "another protocol" };
    worker.recorder.observe(&RequestRecord {
        error: Some(&error),
        flow: Some(Flow::outbound((src, dst), None, None, Some(&error))),
        ..RequestRecord::new(Side::Outbound, (src, dst), "refused")
    });
}
