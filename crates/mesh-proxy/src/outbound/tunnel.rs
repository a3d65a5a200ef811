//! CONNECT tunnels (RFC 9110 §9.3.6) on the Host-routed listener, for clients that have no explicit
//! port for a TCP service.
//!
//! The target is a service's name, or a host of an external service. Tunnels are authorized like any
//! other TCP connection.

use std::sync::Arc;

use http::StatusCode;
use mesh_core::policy::egress::HostPattern;
use mesh_http::RecvBody;
use mesh_http::message::{Request, Response};

use super::connect::{self, EstablishedStream};
use super::fault::inject_connection_fault;
use super::request_info::RequestInfo;
use super::routing::service_for_host;
use super::{CallerIdentity, Destination, TargetMode};
use crate::body::ProxyBody;
use crate::error::RequestError;
use crate::http::normalize;
use crate::http::normalize::protocol_mismatch;
use crate::tcp::StreamTimeouts;
use crate::tcp::tunnel::UpgradedStream;
use crate::worker::Worker;

/// Connects to the service that `request` names, and stores that service in `info` once it is known.
pub(super) async fn open(
    worker: &Arc<Worker>, source: &CallerIdentity, target_mode: &TargetMode,
    request: &Request<RecvBody>, info: &mut RequestInfo,
) -> Result<Response<ProxyBody>, RequestError> {
    let (name, port) = normalize::connect_target_host(request)?;
    let (service, host) = match target_mode {
        TargetMode::ByHost => match service_for_host(worker, &name) {
            Ok(service) => (service, None),
            Err(error) => {
                let host = HostPattern::host(&name, port).map_err(|_| error)?;
                (worker.service_of_tunnel(source, &host).await?, Some(Box::new(host)))
            }
        },
        TargetMode::Fixed(_) | TargetMode::Instance(_) | TargetMode::Intercepted(_) => {
            let reason = "CONNECT is only supported on the listener that routes by Host";
            return Err(RequestError::BadRequest(reason.to_owned()));
        }
    };
    let destination = Destination { host, ..service.into() };
    let body = dial(worker, source, destination, false, info).await?;
    Ok(Response::new(StatusCode::OK, body))
}

/// Opens a stream, and returns the body that a connection switches to. `is_http` says that it will
/// carry plain HTTP/1.1.
pub(super) async fn dial(
    worker: &Arc<Worker>, source: &CallerIdentity, mut destination: Destination, is_http: bool,
    RequestInfo { service: recorded_service, flags, .. }: &mut RequestInfo,
) -> Result<ProxyBody, RequestError> {
    let service = destination.service.clone();
    let (snapshot, routes) = worker.wait_for_routes(&service).await?;
    *recorded_service = Some(service.clone());
    let declared = routes.protocol.unwrap_or_default();
    if declared.is_http() {
        return Err(protocol_mismatch(&service, declared, "tcp"));
    }
    let bandwidth = inject_connection_fault(worker, source, &routes, flags).await?;
    super::recording::record_connection(worker, source, &routes);
    let decision = connect::route_tcp(worker, &service, (snapshot, routes)).await?;
    let mut decision = decision.with_dialed(&mut destination);
    decision.hints.is_http = is_http;
    let connected = connect::connect(worker, source, &decision).await?;
    let EstablishedStream { stream, in_flight, permit, fallback_service, .. } = connected;
    flags.add(connected.flags);
    let timeouts =
        StreamTimeouts::of_stream(decision.resilience(), worker.shared.limits.idle, false);
    let service = fallback_service.unwrap_or(decision.service);
    *recorded_service = Some(service.clone());
    let turns = Some(connected.turns);
    let body =
        ProxyBody::switched(UpgradedStream { stream, service, timeouts, bandwidth, permit, turns });
    Ok(body.with_in_flight(in_flight))
}
