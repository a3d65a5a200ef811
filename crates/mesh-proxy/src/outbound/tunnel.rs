//! CONNECT tunnels (RFC 9110 §9.3.6) on the Host-routed listener, for clients that have no explicit
//! port for a TCP service.
//!
//! Tunnels only lead to mesh services: the target is a name, never an address. The callee's agent
//! authorizes them like any other TCP connection.

use std::sync::Arc;

use http::StatusCode;
use mesh_core::name::ServiceName;
use mesh_http::RecvBody;
use mesh_http::message::{Request, Response};

use super::connect::{self, EstablishedStream};
use super::exchange::service_for_host;
use super::fault::inject_connection_fault;
use super::{CallerIdentity, TargetMode};
use crate::body::ProxyBody;
use crate::error::RequestError;
use crate::http::normalize;
use crate::http::normalize::protocol_mismatch;
use crate::tcp::StreamTimeouts;
use crate::tcp::tunnel::UpgradedStream;
use crate::telemetry::flags::RequestFlags;
use crate::worker::Worker;

/// Connects to the service that `request` names, and stores that service in `found` once it is
/// known.
pub(super) async fn open(
    proxy: &Arc<Worker>, source: &CallerIdentity, targets: &TargetMode,
    request: &Request<RecvBody>, (found, marks): (&mut Option<ServiceName>, &mut RequestFlags),
) -> Result<Response<ProxyBody>, RequestError> {
    let host = normalize::connect_target_host(request)?;
    let service = match targets {
        TargetMode::ByHost => service_for_host(proxy, &host)?,
        TargetMode::One(_) => {
            let why = "CONNECT is only supported on the listener that routes by Host";
            return Err(RequestError::BadRequest(why.to_owned()));
        }
    };
    let (snapshot, routes) = proxy.wait_for_routes(&service).await?;
    *found = Some(service.clone());
    let declared = routes.protocol.unwrap_or_default();
    if declared.is_http() {
        return Err(protocol_mismatch(&service, declared, "tcp"));
    }
    let bandwidth = inject_connection_fault(proxy, source, &routes, marks).await?;
    let way = connect::route_tcp(proxy, &service, (snapshot, routes)).await?;
    let connected = connect::connect(proxy, source, &way).await?;
    let EstablishedStream { carried, flight, place, instead, .. } = connected;
    marks.add(connected.marks);
    let lasting = StreamTimeouts::from_policy(way.resilience(), proxy.shared.limits.idle);
    let service = instead.unwrap_or(way.service);
    *found = Some(service.clone());
    let body = ProxyBody::switched(UpgradedStream { carried, service, lasting, bandwidth, place });
    Ok(Response::new(StatusCode::OK, body.with_in_flight(flight)))
}
