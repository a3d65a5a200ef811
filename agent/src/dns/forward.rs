//! Relays queries for other zones when the agent is the host's resolver.
//!
//! Responses are passed on unchanged except for their ID. Only the header and the question are
//! parsed, and nothing is cached.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use arc_swap::ArcSwap;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::limits::{FORWARD_NEXT_AFTER, FORWARD_TIMEOUT, FORWARDS_MAX, UDP_BYTES_MAX};
use super::message::{IS_RESPONSE, ResponseCode, TRUNCATED, Transport};

/// The upstream name servers and the limit on queries in flight to them. Ephemeral.
#[derive(Debug)]
pub(super) struct Forwarder {
    /// In order of preference. Empty while the agent does not forward.
    upstreams: ArcSwap<Vec<SocketAddr>>,
    permits: Semaphore,
}

/// Why a forwarded query has no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum ForwardError {
    #[error("{FORWARDS_MAX} forwarded queries are already waiting for upstream name servers")]
    Overloaded,
    #[error("no upstream name server responded within {FORWARD_TIMEOUT:?}: tried {0:?}")]
    Timeout(Arc<Vec<SocketAddr>>),
    #[error("upstream name server {0} failed: {1}")]
    Upstream(SocketAddr, io::Error),
}

impl Default for Forwarder {
    fn default() -> Self {
        Self { upstreams: ArcSwap::default(), permits: Semaphore::new(FORWARDS_MAX) }
    }
}

impl Forwarder {
    pub(super) fn set_upstreams(&self, upstreams: Vec<SocketAddr>) {
        self.upstreams.store(Arc::new(upstreams));
    }

    /// Whether queries from `client` are forwarded. The listener is on loopback, but a NAT rule can
    /// still lead other hosts to it, and they must not find an open resolver.
    pub(super) fn serves(&self, client: IpAddr) -> bool {
        client.to_canonical().is_loopback() && !self.upstreams.load().is_empty()
    }

    /// Returns the first usable response to `query`, whose question section is `question`.
    ///
    /// The next server is added when one fails or is slow; a slow one may still win. If no response
    /// is usable, the last error response is returned.
    pub(super) async fn forward(
        &self, query: &[u8], question: &[u8], transport: Transport,
    ) -> Result<Vec<u8>, ForwardError> {
        let _permit = self.permits.try_acquire().map_err(|_| ForwardError::Overloaded)?;
        let upstreams = self.upstreams.load_full();
        let mut outcome = Err(ForwardError::Timeout(upstreams.clone()));
        let attempt = |upstream: SocketAddr| async move {
            let response = exchange(upstream, query, question, transport).await;
            response.map_err(|error| ForwardError::Upstream(upstream, error))
        };
        let race = async {
            let (mut untried, mut attempts) = (upstreams.iter(), FuturesUnordered::new());
            loop {
                attempts.extend(untried.next().copied().map(attempt));
                // Cancel safe: unfinished attempts stay in the set.
                let finished = tokio::select! {
                    finished = attempts.next() => finished,
                    () = sleep(FORWARD_NEXT_AFTER), if untried.len() > 0 => continue,
                };
                let Some(result) = finished else { return };
                let is_final = result.as_deref().is_ok_and(is_usable);
                if result.is_ok() || outcome.is_err() {
                    outcome = result;
                }
                if is_final {
                    return;
                }
            }
        };
        match timeout(FORWARD_TIMEOUT, race).await {
            Err(_) if outcome.is_err() => Err(ForwardError::Timeout(upstreams)),
            Ok(()) | Err(_) => outcome,
        }
    }
}

/// Sends one query to one server, over the client's transport. The ID and the source port are
/// random, so that responses are hard to forge whatever ID the client chose (RFC 5452 §9.2).
async fn exchange(
    upstream: SocketAddr, query: &[u8], question: &[u8], transport: Transport,
) -> io::Result<Vec<u8>> {
    let (client_id, rest) = query.split_first_chunk::<2>().ok_or(io::ErrorKind::InvalidInput)?;
    let mut id = [0; 2];
    aws_lc_rs::rand::fill(&mut id).map_err(|_| io::Error::other("no random numbers"))?;
    let query = [&id, rest].concat();
    let is_response = |message: &[u8]| responds_to(message, id, question);
    let mut response = match transport {
        Transport::Udp => exchange_udp(upstream, &query, is_response).await?,
        Transport::Tcp => exchange_tcp(upstream, &query, is_response).await?,
    };
    if let Some(id) = response.first_chunk_mut() {
        *id = *client_id;
    }
    Ok(response)
}

async fn exchange_udp(
    upstream: SocketAddr, query: &[u8], is_response: impl Fn(&[u8]) -> bool,
) -> io::Result<Vec<u8>> {
    let any: IpAddr = if upstream.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(upstream).await?;
    socket.send(query).await?;
    // One byte more than the limit shows that a datagram did not fit.
    let mut response = Vec::with_capacity(UDP_BYTES_MAX + 1);
    while !is_response(&response) {
        response.clear();
        socket.recv_buf(&mut response).await?;
    }
    if response.len() > UDP_BYTES_MAX {
        response.truncate(UDP_BYTES_MAX);
        if let Some(flags) = response.get_mut(2) {
            *flags |= TRUNCATED;
        }
    }
    Ok(response)
}

async fn exchange_tcp(
    upstream: SocketAddr, query: &[u8], is_response: impl Fn(&[u8]) -> bool,
) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(upstream).await?;
    stream.write_all(&[&(query.len() as u16).to_be_bytes(), query].concat()).await?;
    let mut response = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut response).await?;
    if !is_response(&response) {
        return Err(io::Error::other("its response does not match the query"));
    }
    Ok(response)
}

/// Whether `message` is the response to the query with this `id` and `question`.
fn responds_to(message: &[u8], id: [u8; 2], question: &[u8]) -> bool {
    let Some((header, body)) = message.split_first_chunk::<12>() else { return false };
    let [id0, id1, flags, _, count0, count1, ..] = *header;
    let has_question = match [count0, count1] {
        // Servers may leave the question out of an error, such as FORMERR for EDNS.
        [0, 0] => !is_usable(message),
        [0, 1] => body.get(..question.len()).is_some_and(|q| q.eq_ignore_ascii_case(question)),
        _ => false,
    };
    [id0, id1] == id && flags & IS_RESPONSE != 0 && has_question
}

/// Whether `response` is NOERROR or NXDOMAIN. After any other code the next server may do better.
fn is_usable(response: &[u8]) -> bool {
    let code = response.get(3).map(|flags| u16::from(flags & 0x0f));
    code == Some(ResponseCode::NoError.number()) || code == Some(ResponseCode::NxDomain.number())
}
