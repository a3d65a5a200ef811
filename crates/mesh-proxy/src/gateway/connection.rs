//! Serves one client connection, from its handshake to its end.

use std::future::pending;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use mesh_http::{DetectedProtocol, Transport, detect_protocol, http1, http2};
use mesh_net::log_throttle::LogThrottle;
use tokio::net::TcpStream;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::handshake::{Handshake, ListenerRole, OpenedConnection};
use super::request::SiteService;
use super::response::GatewayBody;
use super::{Gateway, Refusal};
use crate::connection::close_signal::CloseSignal;
use crate::connection::cut::Cut;
use crate::connection::tracker::{AuthzCheck, Registration};
use crate::listener::virtual_ip::dialed_service;
use crate::outbound::{LocalConnection, ServeFuture, serve_virtual_ip, set_up_and_serve};
use crate::shares::LocalCaller;
use crate::tcp;
use crate::upstream::pool::configure_client_socket;
use crate::worker::Worker;

/// The time for the PROXY protocol header and the TLS handshake together.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// What the connections of one listener share.
pub(super) struct GatewayPort {
    pub(super) gateway: Arc<Gateway>,
    pub(super) role: ListenerRole,
    /// Whether it listens on all addresses, which include the virtual IPs of services.
    pub(super) is_wildcard: bool,
    /// Cancelled when the listener stops accepting. HTTP/2 clients then get GOAWAY.
    pub(super) closing: CancellationToken,
    /// Cancelled when idle HTTP/1.1 connections are to be closed.
    pub(super) close_idle: CancellationToken,
}

/// Serves a connection from `peer`.
pub(super) fn serve(
    worker: Arc<Worker>, port: Arc<GatewayPort>, stream: TcpStream, peer: IpAddr,
) -> impl Future<Output = ()> + Send {
    let check = AuthzCheck::Local(Some(port.gateway.service.clone()));
    let registration = worker.connections.register(check);
    set_up_and_serve(Box::pin(open(worker, port, stream, peer, registration)))
}

async fn open(
    worker: Arc<Worker>, port: Arc<GatewayPort>, stream: TcpStream, mut address: IpAddr,
    registration: Registration,
) -> ServeFuture {
    if port.is_wildcard
        && let Some(service) = dialed_service(&worker, &stream)
    {
        if let Err(error) = configure_client_socket(&stream) {
            tracing::debug!(%error, "local connection ended at once");
        }
        let caller = LocalCaller { registration, listener: None };
        return ServeFuture(Box::pin(serve_virtual_ip(worker, stream, service, caller)));
    }
    let close = &registration.close;
    let opened = tokio::select! {
        biased;
        opened = Handshake::new(stream).run(&port.gateway, port.role, &mut address, close, &worker) => opened,
        () = sleep(HANDSHAKE_TIMEOUT) => Err(Refusal::Timeout),
        () = close.closed() => Err(Refusal::Disconnected),
    };
    ServeFuture(match opened {
        Ok((client, OpenedConnection::Http(io))) => Box::pin(serve_http(
            SiteService::new(worker, client, None, close.clone()),
            port,
            io,
            registration,
        )),
        Ok((client, OpenedConnection::Https { tls, server_name })) => {
            let service = SiteService::new(worker, client, Some(server_name), close.clone());
            Box::pin(serve_http(service, port, tls, registration))
        }
        Ok((client, OpenedConnection::Opaque { io, site, to })) => Box::pin(async move {
            let close = &registration.close;
            client.gateway.seat(&worker, &site, close);
            let outbound = LocalConnection::for_gateway(worker, &client.gateway.service);
            let relay = Box::pin(outbound.relay(io, to, close));
            relay_until(
                relay,
                client.access_withdrawn(site, None, client.address, None, None),
                close,
            )
            .await;
        }),
        Err(refusal) => {
            record_refusal(&worker, address, refusal);
            Box::pin(async {})
        }
    })
}

fn record_refusal(worker: &Worker, client: IpAddr, refusal: Refusal) {
    static THROTTLE: LogThrottle = LogThrottle::per_minute(10);
    let Some(label) = refusal.label() else { return };
    worker.recorder.metrics.caller_refused(label);
    if let Some(suppressed) = THROTTLE.allow() {
        tracing::info!(%client, suppressed, "the gateway refused a connection: {refusal}");
    }
}

/// Serves HTTP/1.1 or HTTP/2. This is not an `async fn`, because that would store its arguments
/// twice.
fn serve_http(
    service: SiteService, port: Arc<GatewayPort>, io: impl Transport, registration: Registration,
) -> impl Future<Output = ()> + Send {
    let (io, activity) = tcp::counted(io);
    async move {
        let (worker, close) = (&service.outbound.worker, &registration.close);
        let limits = &worker.shared.limits;
        let serving = async {
            let mut config = http1::Config {
                rest: limits.head,
                head: limits.head,
                places: &worker.future_cache,
            };
            let (protocol, io) = Box::pin(detect_protocol(io, &config, &port.close_idle)).await?;
            // Only a client that has sent something gets the longer keep-alive timeout.
            config.rest = limits.rest;
            Some(match protocol {
                DetectedProtocol::Http1 => {
                    http1::serve(io, &service, &config, &port.close_idle).await
                }
                DetectedProtocol::Http2 => {
                    let served = Box::pin(http2::serve(io, &service, &config, &port.closing));
                    http1::Outcome::Ended(served.await)
                }
            })
        };
        let outcome = tokio::select! {
            biased;
            () = close.closed() => None,
            outcome = serving => outcome,
            () = activity.stalled(limits.idle) => None,
        };
        if let Some(http1::Outcome::Switched(io, body)) = outcome
            && let GatewayBody { source, withdrawn: Some(withdrawn), .. } = body
        {
            let relay = Box::pin(service.outbound.relay_upgraded(io, source, close));
            relay_until(relay, withdrawn, close).await;
        }
    }
}

/// Runs `relay`. It is ended through `close` rather than dropped, so that it is still recorded.
async fn relay_until(
    relay: impl Future<Output = ()>, withdrawn: impl Future<Output = ()>, close: &CloseSignal,
) {
    let closing = pin!(async {
        withdrawn.await;
        close.close(Cut::Denied);
        pending::<()>().await;
    });
    tokio::select! {
        () = relay => {}
        () = closing => {}
    }
}
