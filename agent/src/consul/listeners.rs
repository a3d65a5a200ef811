//! Accepts the API's connections: from this host, from its containers, and from other machines.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, TcpListener as StdListener, TcpStream as StdStream};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use mesh_core::name::ServiceName;
use mesh_net::fair_pool::FairPool;
use mesh_net::listeners::Listening;
use mesh_net::log_throttle::LogThrottle;
use mesh_net::tls::{CertificateFiles, LoadedCertificate};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::ConsulDeps;
use super::client::{ClientOrigin, ConsulClient};
use super::server::ConsulApi;

/// Prometheus holds one connection for each service that it watches.
const CONNECTIONS_MAX: usize = 8_192;
/// The limit for clients that belong to no service, and only ever get an error.
const DENIED_CONNECTIONS_MAX: usize = 64;
const REMOTE_CONNECTIONS_MAX: usize = 2_048;
const QUEUE_MAX: usize = 1_024;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long requests to the servers may take to finish when the agent stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A connection that the proxy has accepted in the container network `key`.
pub(crate) struct ContainerConnection {
    pub(crate) stream: StdStream,
    pub(crate) key: String,
    pub(crate) service: ServiceName,
}

/// Where the API's connections come from.
pub(crate) struct ConsulListeners {
    local: Listening<StdListener>,
    remote: Option<Listening<StdListener>>,
    certificate: Option<(CertificateFiles, LoadedCertificate)>,
    queue: mpsc::Sender<ContainerConnection>,
    queued: mpsc::Receiver<ContainerConnection>,
}

impl ConsulListeners {
    pub(crate) fn new(local: Listening<StdListener>) -> Self {
        let (queue, queued) = mpsc::channel(QUEUE_MAX);
        Self { local, remote: None, certificate: None, queue, queued }
    }

    /// Adds the listener for tokens. Fails if its certificate cannot be loaded.
    pub(crate) async fn add_remote(
        &mut self, listener: Listening<StdListener>, files: Option<CertificateFiles>,
    ) -> Result<(), String> {
        if let Some(files) = files {
            self.certificate = Some((files.clone(), files.load().await?));
        }
        self.remote = Some(listener);
        Ok(())
    }

    pub(crate) fn container_queue(&self) -> mpsc::Sender<ContainerConnection> {
        self.queue.clone()
    }
}

/// Returns a task that serves the API until `stop`, which also makes blocking queries return.
pub(crate) fn serve(
    mut listeners: ConsulListeners, deps: ConsulDeps, stop: CancellationToken,
) -> io::Result<impl Future<Output = ()> + Send + use<>> {
    let open = |listener: &Listening<StdListener>| TcpListener::from_std(listener.try_clone()?);
    let (local, remote) =
        (open(&listeners.local)?, listeners.remote.as_ref().map(open).transpose()?);
    let (api, certificate) = (Arc::new(ConsulApi::new(deps, &stop)), listeners.certificate.take());
    let (acceptor, reloading) = certificate.map(reload).unzip();
    Ok(async move {
        let identified = FairPool::new("connections to Consul's API", CONNECTIONS_MAX);
        let denied =
            FairPool::new("unidentified connections to Consul's API", DENIED_CONNECTIONS_MAX);
        let of_others = FairPool::new("remote connections to Consul's API", REMOTE_CONNECTIONS_MAX);
        let (errors, mut connections) = (LogThrottle::per_minute(1), JoinSet::new());
        let mut background =
            Box::pin(async { tokio::join!(api.run_background(), OptionFuture::from(reloading)) });
        loop {
            // Cancel safe: each branch takes one item or none.
            let (stream, client) = tokio::select! {
                () = stop.cancelled() => break,
                _ = &mut background => break,
                Some(_) = connections.join_next() => continue,
                (stream, _) = accept(&local, &errors) => {
                    let client = ConsulClient::of_process(&api.deps.callers, &stream);
                    (stream, client)
                }
                Some(ContainerConnection { stream, key, service }) = listeners.queued.recv() => {
                    let Ok(stream) = TcpStream::from_std(stream) else { continue };
                    (stream, Ok(ConsulClient { service, origin: ClientOrigin::Container(key) }))
                }
                Some((stream, from)) = OptionFuture::from(remote.as_ref().map(|it| accept(it, &errors))) => {
                    let tls = acceptor.as_ref().map(|current| current.borrow().clone());
                    let serving = Box::pin(serve_remote(api.clone(), stream, tls, stop.clone()));
                    let slot = of_others.admit(from);
                    connections.spawn(async move { slot.run(serving).await });
                    continue;
                }
            };
            let service = client.as_ref().ok().map(|client| client.service.clone());
            let slot = if service.is_some() { &identified } else { &denied }.admit(service);
            let serving =
                Box::pin(api.clone().serve_connection(stream, Some(client), stop.clone()));
            connections.spawn(async move { slot.run(serving).await });
        }
        drop(background);
        let finished = async { while connections.join_next().await.is_some() {} };
        let _late = timeout(DRAIN_TIMEOUT, finished).await;
        connections.shutdown().await;
        drop(listeners);
    })
}

fn reload(
    (files, loaded): (CertificateFiles, LoadedCertificate),
) -> (watch::Receiver<TlsAcceptor>, impl Future<Output = Infallible>) {
    let (sender, current) = watch::channel(loaded.acceptor);
    (current, async move { files.watch(loaded.digest, sender).await })
}

async fn accept(listener: &TcpListener, errors: &LogThrottle) -> (TcpStream, IpAddr) {
    loop {
        match listener.accept().await {
            Ok((stream, from)) => return (stream, from.ip()),
            Err(error) => {
                if let Some(suppressed) = errors.allow() {
                    tracing::warn!(
                        suppressed,
                        "cannot accept a connection to Consul's API: {error}"
                    );
                }
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve_remote(
    api: Arc<ConsulApi>, stream: TcpStream, tls: Option<TlsAcceptor>, stop: CancellationToken,
) {
    let Some(tls) = tls else { return api.serve_connection(stream, None, stop).await };
    if let Ok(Ok(stream)) = timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await {
        api.serve_connection(stream, None, stop).await;
    }
}
