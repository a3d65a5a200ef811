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

use super::connect::{self, Connected};
use super::exchange::by_host;
use super::fault::befall_connection;
use super::{Source, Targets};
use crate::body::ProxyBody;
use crate::error::Refusal;
use crate::http::normalize;
use crate::http::normalize::mismatch;
use crate::tcp::Lasting;
use crate::tcp::tunnel::Switched;
use crate::telemetry::flags::Marks;
use crate::worker::Worker;

/// Connects to the service that `request` names, and stores that service in `found` once it is
/// known.
pub(super) async fn open(
    proxy: &Arc<Worker>, source: &Source, targets: &Targets, request: &Request<RecvBody>,
    (found, marks): (&mut Option<ServiceName>, &mut Marks),
) -> Result<Response<ProxyBody>, Refusal> {
    let host = normalize::tunnel(request)?;
    let service = match targets {
        Targets::ByHost => by_host(proxy, &host)?,
        Targets::One(_) => {
            let why = "CONNECT is served by the listener that routes by Host alone";
            return Err(Refusal::BadRequest(why.to_owned()));
        }
    };
    let (snapshot, routes) = proxy.routes(&service).await?;
    *found = Some(service.clone());
    let declared = routes.protocol.unwrap_or_default();
    if declared.is_http() {
        return Err(mismatch(&service, declared, "tcp"));
    }
    let bandwidth = befall_connection(proxy, source, &routes, marks).await?;
    let way = connect::way(proxy, &service, (snapshot, routes)).await?;
    let connected = connect::connect(proxy, source, &way).await?;
    let Connected { carried, flight, place, instead, .. } = connected;
    marks.add(connected.marks);
    let lasting = Lasting::of(way.resilience(), proxy.shared.limits.idle);
    let service = instead.unwrap_or(way.service);
    *found = Some(service.clone());
    let body = ProxyBody::switched(Switched { carried, service, lasting, bandwidth, place });
    Ok(Response::new(StatusCode::OK, body.counted(flight)))
}
