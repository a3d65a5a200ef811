//! The DNS server's UDP and TCP sockets, which share one address.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener as StdTcp, UdpSocket as StdUdp};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;

use mesh_net::fair_pool::FairPool;
use mesh_net::listeners::{Listeners, Listening};
use mesh_net::log_throttle::LogThrottle;
use mesh_net::peer::local_user;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::handler::{QueryHandler, Zone};
use super::limits::{
    CONNECTIONS_MAX, FAILED_PAUSE, QUERY_BYTES_MAX, REBIND_PAUSE, TCP_IDLE_TIMEOUT, WAITING_MAX,
};
use super::message::Transport;

/// Serves `zone` on `address`. A failed bind is retried indefinitely. `report_error` is called with each
/// new bind error, and with `None` on success.
pub(super) async fn serve(
    handler: Arc<QueryHandler>, zone: Zone, (address, sockets): (SocketAddr, &Listeners),
    report_error: impl Fn(Option<String>),
) -> Infallible {
    let mut last_error = None;
    let (_held, udp, tcp) = loop {
        let error = match bind(address, sockets) {
            Ok(all) => break all,
            Err(error) => Some(format!("cannot listen on {address} for DNS: {error}")),
        };
        if error != last_error {
            report_error(error.clone());
            last_error = error;
        }
        sleep(REBIND_PAUSE).await;
    };
    report_error(None);
    let domain = match &zone {
        Zone::Mesh(labels) | Zone::Container(labels) => labels.join("."),
        Zone::Consul => "consul".to_owned(),
    };
    tracing::info!(%address, zone = %domain, "DNS server is listening");
    let zone = Arc::new(zone);
    let streams = serve_tcp(handler.clone(), zone.clone(), tcp);
    tokio::join!(serve_udp(handler, zone, udp), streams).0
}

/// Serves `zone` on whichever `sockets` there are.
pub(super) async fn serve_all(
    handler: Arc<QueryHandler>, zone: Zone, mut sockets: watch::Receiver<Vec<Arc<StdUdp>>>,
) -> Infallible {
    let (zone, mut tasks) = (Arc::new(zone), JoinSet::new());
    // By descriptor, which is not reused while its socket is held here.
    let mut served = BTreeMap::<RawFd, (Arc<StdUdp>, AbortHandle)>::new();
    loop {
        let mut before = std::mem::take(&mut served);
        for socket in sockets.borrow_and_update().iter() {
            let start = || {
                let own = socket.try_clone().and_then(UdpSocket::from_std).ok()?;
                Some((socket.clone(), tasks.spawn(serve_udp(handler.clone(), zone.clone(), own))))
            };
            let fd = socket.as_raw_fd();
            served.extend(before.remove(&fd).or_else(start).map(|entry| (fd, entry)));
        }
        before.into_values().for_each(|(_, task)| task.abort());
        while tasks.try_join_next().is_some() {}
        if sockets.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

type HeldSockets = (Listening<StdUdp>, Listening<StdTcp>);

/// Binds both sockets. The first element keeps them open for the next process; the other two do
/// not.
fn bind(
    address: SocketAddr, sockets: &Listeners,
) -> io::Result<(HeldSockets, UdpSocket, TcpListener)> {
    let (udp, tcp) = (sockets.udp(address)?, sockets.tcp(address)?);
    let datagrams = UdpSocket::from_std(udp.try_clone()?)?;
    let streams = TcpListener::from_std(tcp.try_clone()?)?;
    Ok(((udp, tcp), datagrams, streams))
}

async fn serve_udp(handler: Arc<QueryHandler>, zone: Arc<Zone>, socket: UdpSocket) -> Infallible {
    let socket = Arc::new(socket);
    let errors = LogThrottle::per_minute(1);
    let mut in_flight = JoinSet::new();
    let mut buffer = vec![0; QUERY_BYTES_MAX];
    loop {
        // Cancel safe: each takes one datagram, one task, or nothing.
        let received = tokio::select! {
            received = socket.recv_from(&mut buffer) => received,
            Some(_) = in_flight.join_next() => continue,
        };
        let (len, from) = match received {
            Ok(received) => received,
            Err(error) => {
                if let Some(suppressed) = errors.allow() {
                    tracing::warn!(%error, suppressed, "cannot receive DNS queries");
                }
                sleep(FAILED_PAUSE).await;
                continue;
            }
        };
        // Drop the query when overloaded. The client will retry.
        let (Some(bytes), true) = (buffer.get(..len), in_flight.len() < WAITING_MAX) else {
            continue;
        };
        let (handler, zone, socket) = (handler.clone(), zone.clone(), socket.clone());
        let query = bytes.to_vec();
        in_flight.spawn(async move {
            if let Some(response) = handler.resolve(&zone, &query, Transport::Udp, from.ip()).await
                && let Err(error) = socket.send_to(&response, from).await
            {
                tracing::debug!(%error, %from, "cannot send a DNS response");
            }
        });
    }
}

async fn serve_tcp(
    handler: Arc<QueryHandler>, zone: Arc<Zone>, listener: TcpListener,
) -> Infallible {
    let slots = FairPool::new("DNS connections", CONNECTIONS_MAX);
    let errors = LogThrottle::per_minute(1);
    let mut connections = JoinSet::new();
    loop {
        // Cancel safe: each branch takes one connection, one task, or nothing.
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        match accepted {
            Ok((stream, from)) => {
                let (handler, zone) = (handler.clone(), zone.clone());
                let slot = slots.admit(local_user(&stream));
                connections.spawn(async move {
                    let serving = serve_connection(&handler, &zone, stream, from.ip());
                    if let Some(Err(error)) = slot.run(serving).await {
                        tracing::debug!(%error, "DNS connection closed");
                    }
                });
            }
            Err(error) => {
                if let Some(suppressed) = errors.allow() {
                    tracing::warn!(%error, suppressed, "cannot accept DNS connections");
                }
                sleep(FAILED_PAUSE).await;
            }
        }
    }
}

/// Serves length-prefixed queries one at a time (RFC 7766), until the client closes, goes idle or
/// sends something other than a query.
async fn serve_connection(
    handler: &QueryHandler, zone: &Zone, mut stream: TcpStream, client: IpAddr,
) -> io::Result<()> {
    let mut query = Vec::new();
    loop {
        let reading = async {
            let len = usize::from(stream.read_u16().await?);
            query.resize(len.min(QUERY_BYTES_MAX), 0);
            stream.read_exact(&mut query).await?;
            Ok::<_, io::Error>(len)
        };
        let len = timeout(TCP_IDLE_TIMEOUT, reading).await??;
        let response = handler.resolve(zone, &query, Transport::Tcp, client).await;
        let Some(response) = response.filter(|_| len <= QUERY_BYTES_MAX) else { return Ok(()) };
        let mut message = (response.len() as u16).to_be_bytes().to_vec();
        message.extend(response);
        timeout(TCP_IDLE_TIMEOUT, stream.write_all(&message)).await??;
    }
}
