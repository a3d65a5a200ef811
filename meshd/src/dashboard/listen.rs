//! Accepts the dashboard's connections. At the limit, the network with the most loses one.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures_util::FutureExt;
use http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use mesh_net::fair_pool::{FairPool, Slot};
use mesh_net::listeners::canonical;
use mesh_net::log_throttle::LogThrottle;
use mesh_net::peer::network;
use mesh_net::tls::describe;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::handler::Dashboard;
use crate::http_limits::{H2, connection_builder};

const CONNECTIONS_MAX: usize = 1_024;
const HANDSHAKE_MAX: Duration = Duration::from_secs(5);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long in-flight requests may take to finish on shutdown.
const DRAIN_MAX: Duration = Duration::from_secs(2);

/// Serves `dashboard` until `stop` completes. `tls` holds the current certificate, or is `None` for
/// plain HTTP.
pub(super) async fn serve(
    dashboard: Arc<Dashboard>, listener: TcpListener, tls: Option<watch::Receiver<TlsAcceptor>>,
    stop: impl Future<Output = ()>,
) {
    let pool = FairPool::new("dashboard connections", CONNECTIONS_MAX);
    let (draining, accept_errors) = (CancellationToken::new(), LogThrottle::per_minute(1));
    let (mut connections, mut stop) = (JoinSet::new(), pin!(stop));
    loop {
        // All branches are cancel safe.
        let accepted = tokio::select! {
            () = &mut stop => break,
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        let (stream, client) = match accepted {
            Ok((stream, client)) => (stream, canonical(client)),
            Err(error) => {
                if let Some(suppressed) = accept_errors.allow() {
                    tracing::warn!(%error, suppressed, "the dashboard cannot accept a connection");
                }
                // Most likely out of file descriptors. Wait for some to close.
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let connection = BrowserConnection {
            dashboard: Arc::clone(&dashboard),
            client,
            slot: pool.admit(network(client.ip())),
            draining: draining.clone(),
        };
        let acceptor = tls.as_ref().map(|current| current.borrow().clone());
        connections.spawn(async move {
            if let Some(Err(cause)) = connection.slot.run(connection.serve(stream, acceptor)).await
            {
                tracing::debug!(%client, why = cause, "a connection to the dashboard ended");
            }
        });
    }
    drop(listener);
    draining.cancel();
    let drained = async { while connections.join_next().await.is_some() {} };
    if timeout(DRAIN_MAX, drained).await.is_err() {
        connections.shutdown().await;
    }
}

struct BrowserConnection {
    dashboard: Arc<Dashboard>,
    client: SocketAddr,
    slot: Slot<IpAddr>,
    draining: CancellationToken,
}

impl BrowserConnection {
    async fn serve(&self, stream: TcpStream, tls: Option<TlsAcceptor>) -> Result<(), String> {
        stream.set_nodelay(true).map_err(|error| describe(&error))?;
        let Some(acceptor) = tls else { return self.serve_requests(stream, false).await };
        let stream = timeout(HANDSHAKE_MAX, acceptor.accept(stream))
            .await
            .map_err(|_| format!("no handshake within {HANDSHAKE_MAX:?}"))?
            .map_err(|error| describe(&error))?;
        let is_h2 = stream.get_ref().1.alpn_protocol() == Some(H2);
        self.serve_requests(stream, is_h2).await
    }

    async fn serve_requests<S>(&self, stream: S, is_h2: bool) -> Result<(), String>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let builder = connection_builder(is_h2);
        let service = service_fn(|request: Request<Incoming>| {
            self.slot.touch(None);
            let response = Arc::clone(&self.dashboard).handle(request.map(Body::new), self.client);
            response.map(Ok::<_, Infallible>).boxed()
        });
        let connection = builder.serve_connection(TokioIo::new(stream), service);
        tokio::pin!(connection);
        // After the signal the connection is polled further, not dropped.
        tokio::select! {
            ended = connection.as_mut() => return ended.map_err(|error| describe(&*error)),
            () = self.draining.cancelled() => {}
        }
        connection.as_mut().graceful_shutdown();
        connection.await.map_err(|error| describe(&*error))
    }
}
