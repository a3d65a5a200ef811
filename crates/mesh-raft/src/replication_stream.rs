//! The replication stream: a dedicated connection on which the leader sends log entries to one
//! follower.
//!
//! State kind: *ephemeral*. A follower has one message in flight at a time, so HTTP/2 streams and
//! headers would only add overhead (docs/internals/decisions/0020-durable-writes.md). The protocol
//! runs inside mutual TLS and is selected by `ALPN`. Each frame is a big-endian u32 length followed
//! by that much MessagePack. The first frame is the leader's `Caller`. Every further one is a
//! `wire::Append`, which gets one `Reply`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Buf;
use mesh_net::tls::{PeerIdentity, Svid};
use rustix::net::sockopt;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::client::TlsStream;

use crate::codec;
use crate::peers::{self, CallError, KEEP_ALIVE, Peer, describe};
use crate::service::{RpcFailure, SERVICE_BODY_MAX, Service};
use crate::wire::{self, Appended, Caller, SERVER_HANDSHAKE_MAX};

/// A replication stream is closed once the other host has acknowledged nothing for this long.
const REPLICATION_SILENT_MS_MAX: u32 = 4_000;
/// The delay before a replication stream that could not be opened is tried again.
const REPLICATION_RETRY_AFTER: Duration = Duration::from_secs(60);
pub(crate) const CALLER_BYTES_MAX: usize = 1 << 10;

/// The ALPN identifier of the protocol and its version.
pub(crate) const ALPN: &[u8] = b"mesh-append/1";

/// A follower's response to one message. The follower closes the stream after anything but `Done`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
enum Reply {
    Done(Appended),
    /// The message had no effect.
    Refused(String),
    /// The message may have had an effect.
    Failed(String),
}

/// The leader's end of a replication stream.
pub(crate) struct ReplicationStream {
    peer: Arc<Peer>,
    /// `None` during a call, so that a cancelled call leaves no partial frame behind.
    open: Option<Box<OpenStream>>,
    /// After a failed connect, the time before which no new attempt is made.
    retry_at: Option<Instant>,
}

struct OpenStream {
    stream: TlsStream<TcpStream>,
    /// The certificate that the connection was authenticated with. A renewed certificate needs a
    /// new connection.
    svid: Arc<Svid>,
}

impl ReplicationStream {
    /// Creates a stream that connects on first use.
    pub(crate) fn new(peer: Arc<Peer>) -> Self {
        Self { peer, open: None, retry_at: None }
    }

    /// Sends an encoded `wire::Append` and waits for the response until `deadline`. Returns `None` if no
    /// stream to the peer is available, in which case the caller uses HTTP/2. Cancel safe.
    ///
    /// # Errors
    /// `CallError`, after which the next call reconnects.
    pub(crate) async fn append(
        &mut self, message: &[u8], deadline: Instant,
    ) -> Result<Option<Appended>, CallError> {
        if self.peer.me().is_cut() {
            return Err(self.peer.unreachable("cut off by a test"));
        }
        let limit = deadline.saturating_duration_since(Instant::now());
        let response = timeout_at(deadline, self.send(message, limit / 2)).await;
        response.map_err(|_| self.peer.timed_out(limit))?
    }

    async fn send(
        &mut self, message: &[u8], connect_timeout: Duration,
    ) -> Result<Option<Appended>, CallError> {
        let svid = self.peer.me().identity.current();
        // An idle stream is not read, so a restart of the peer is only noticed here. Retry on a new
        // connection: appending twice is harmless, whereas an error would make openraft back off.
        if let Some(mut open) = self.open.take().filter(|open| Arc::ptr_eq(&open.svid, &svid))
            && let Ok(reply) = open.exchange(message).await
        {
            return self.handle_reply(open, reply).map(Some);
        }
        let Some(mut open) = self.connect(connect_timeout).await? else { return Ok(None) };
        let reply = open.exchange(message).await.map_err(|e| self.peer.lost(describe(&e)))?;
        self.handle_reply(open, reply).map(Some)
    }

    fn handle_reply(&mut self, open: Box<OpenStream>, reply: Reply) -> Result<Appended, CallError> {
        match reply {
            Reply::Done(appended) => {
                self.open = Some(open);
                Ok(appended)
            }
            Reply::Refused(reason) => Err(self.peer.refused(reason.as_bytes())),
            Reply::Failed(reason) => Err(self.peer.lost(peers::error_text(reason.as_bytes()))),
        }
    }

    async fn connect(&mut self, limit: Duration) -> Result<Option<Box<OpenStream>>, CallError> {
        if self.retry_at.is_some_and(|until| Instant::now() < until) {
            return Ok(None);
        }
        // A peer that is down or paused gets one connection attempt at a time, not two.
        self.peer.ready().await?;
        // New connections may fail (DNS errors, exhausted ports) while the existing one still
        // carries heartbeats. No new leader would be elected then, so entries must fall back to
        // that connection too.
        let open = timeout(limit, dial(&self.peer)).await;
        let open = open.unwrap_or_else(|_| Err(format!("no connection within {limit:?}")));
        let open = open.inspect_err(|error| {
            tracing::info!(peer = %self.peer.name(), why = error, "no replication stream; sending entries over HTTP/2");
            self.retry_at = Some(Instant::now() + REPLICATION_RETRY_AFTER);
        });
        Ok(open.ok())
    }

    #[cfg(test)]
    pub(crate) fn is_open(&self) -> bool {
        self.open.is_some()
    }
}

impl OpenStream {
    async fn exchange(&mut self, message: &[u8]) -> io::Result<Reply> {
        send(&mut self.stream, message).await?;
        let reply = receive(&mut self.stream, wire::META_BYTES_MAX).await?;
        codec::decode(&reply).map_err(io::Error::other)
    }
}

/// Also offers HTTP/2, so that the handshake does not fail with a release that has no replication
/// streams.
async fn dial(peer: &Peer) -> Result<Box<OpenStream>, String> {
    let me = peer.me();
    let svid = me.identity.current();
    let mut stream = peers::connect_tls(me, peer.node(), &[ALPN, peers::ALPN]).await?;
    let (tcp, tls) = stream.get_ref();
    if tls.alpn_protocol() != Some(ALPN) {
        return Err("its release does not support replication streams".to_owned());
    }
    keep_alive(tcp).map_err(|e| describe(&e))?;
    let caller = Caller { cluster: me.trust_domain.to_string(), to: peer.id(), from: me.id };
    let caller = codec::encode(&caller).map_err(|e| describe(&e))?;
    send(&mut stream, &caller).await.map_err(|e| describe(&e))?;
    Ok(Box::new(OpenStream { stream, svid }))
}

/// The follower's end: serves the stream until the leader disconnects or is rejected.
///
/// # Errors
/// The reason why the stream ended, for the log.
pub(crate) async fn serve(
    mut stream: impl AsyncRead + AsyncWrite + Unpin, peer: &PeerIdentity, service: &Service,
) -> io::Result<()> {
    let caller = timeout(SERVER_HANDSHAKE_MAX, receive(&mut stream, CALLER_BYTES_MAX)).await??;
    let caller: Caller = codec::decode(&caller).map_err(io::Error::other)?;
    loop {
        // There is no deadline, because a cluster may be idle for a long time and `keep_alive`
        // detects a dead leader.
        let len = read_length(&mut stream, wire::APPEND_BYTES_MAX).await?;
        let appended = match service.authorize(peer, &caller, true) {
            Ok(_) => append(&mut stream, len, service).await?,
            Err(refusal) => Err(refusal),
        };
        let reply = match appended {
            Ok(appended) => Reply::Done(appended),
            Err(RpcFailure::Rejected(_, reason)) => Reply::Refused(reason),
            Err(RpcFailure::Failed(reason)) => Reply::Failed(reason),
        };
        let encoded = codec::encode(&reply).map_err(io::Error::other)?;
        timeout(SERVICE_BODY_MAX, send(&mut stream, &encoded)).await??;
        if let Reply::Refused(reason) | Reply::Failed(reason) = reply {
            return Err(io::Error::other(reason));
        }
    }
}

async fn append(
    stream: &mut (impl AsyncRead + Unpin), len: usize, service: &Service,
) -> io::Result<Result<Appended, RpcFailure>> {
    let message =
        timeout(SERVICE_BODY_MAX + wire::transfer_allowance(len), read_body(stream, len)).await??;
    // A waiting leader sends nothing, so any read result means that it gave up. Without this, each
    // retry during a disk stall would leave a stream behind. Both branches are cancel safe.
    tokio::select! {
        biased;
        appended = service.append(&message) => Ok(appended),
        _ = stream.read_u8() => Err(io::Error::other("the leader did not wait for the response")),
    }
}

/// Makes the kernel close a stream whose other end has silently disappeared.
pub(crate) fn keep_alive(tcp: &TcpStream) -> io::Result<()> {
    sockopt::set_tcp_keepidle(tcp, KEEP_ALIVE)?;
    sockopt::set_tcp_keepintvl(tcp, KEEP_ALIVE)?;
    sockopt::set_tcp_user_timeout(tcp, REPLICATION_SILENT_MS_MAX)?;
    Ok(sockopt::set_socket_keepalive(tcp, true)?)
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> io::Result<()> {
    let len = u32::try_from(frame.len()).map_err(io::Error::other)?.to_be_bytes();
    // Write both together, so that they share one TLS record and one packet.
    stream.write_all_buf(&mut Buf::chain(&len[..], frame)).await?;
    stream.flush().await
}

async fn receive(stream: &mut (impl AsyncRead + Unpin), max: usize) -> io::Result<Vec<u8>> {
    let len = read_length(stream, max).await?;
    read_body(stream, len).await
}

async fn read_length(stream: &mut (impl AsyncRead + Unpin), max: usize) -> io::Result<usize> {
    let found = stream.read_u32().await?;
    let len = usize::try_from(found).ok().filter(|len| *len <= max);
    len.ok_or_else(|| io::Error::other(format!("frame has {found} bytes, expected at most {max}")))
}

async fn read_body(stream: &mut (impl AsyncRead + Unpin), len: usize) -> io::Result<Vec<u8>> {
    let mut body = vec![0; len];
    stream.read_exact(&mut body).await?;
    Ok(body)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn reply_encoding_is_stable() {
        let bytes = |reply| codec::encode(&reply).unwrap();
        assert_eq!(bytes(Reply::Done(Appended::Success)), b"\x81\xa4Done\xa7Success");
        assert_eq!(bytes(Reply::Failed("x".to_owned())), b"\x81\xa6Failed\xa1x");
    }
}
