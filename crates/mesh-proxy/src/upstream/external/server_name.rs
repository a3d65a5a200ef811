//! Keeps a client from naming another site in its TLS handshake than the one that it may reach.
//!
//! Many sites share the addresses of a CDN, which chooses among them by the server name.

use std::io;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use mesh_core::policy::egress::HostPattern;
use mesh_net::log_throttle::LogThrottle;
use tokio::io::AsyncWrite;
use tokio::net::TcpStream;
use tokio_rustls::rustls::server::Acceptor;

/// The largest ClientHello.
const HELLO_BYTES_MAX: usize = 16 << 10;

/// A connection that completes no ClientHello unless that names an allowed host.
pub(crate) struct GuardedStream {
    pub(super) stream: TcpStream,
    /// The host that the stream is connected to.
    pub(super) host: HostPattern,
    /// Further hosts whose names are allowed.
    others: Vec<HostPattern>,
    stage: Stage,
    /// A part of the ClientHello, which the writer regards as written.
    held: Vec<u8>,
}

enum Stage {
    /// These bytes could begin any protocol. They have been sent, because the client may be waiting.
    Unclear(Vec<u8>),
    Hello(Box<Acceptor>),
    Passed,
}

/// Returns whether `sent` has the start of a ClientHello, or `None` if it is too short to tell. The
/// hello may follow other records, and be split among several.
pub(crate) fn begins_hello(mut sent: &[u8]) -> Option<bool> {
    const HANDSHAKE: u8 = 22;
    /// The type, the three bytes of the length, and the major version.
    const START: [RangeInclusive<u8>; 5] = [1..=1, 0..=0, 0..=255, 0..=255, 3..=255];
    let mut start = START.iter();
    loop {
        if sent.first().is_some_and(|kind| !(20..=24).contains(kind)) || sent.get(1) > Some(&15) {
            return Some(false);
        }
        let (&[kind, _, _, high, low], rest) = sent.split_first_chunk()?;
        let len = usize::from(u16::from_be_bytes([high, low])).min(rest.len());
        let payload;
        (payload, sent) = rest.split_at(len);
        let mut pairs = payload.iter().filter(|_| kind == HANDSHAKE).zip(&mut start);
        if !pairs.all(|(byte, allowed)| allowed.contains(byte)) {
            return Some(false);
        }
        if start.len() == 0 {
            return Some(true);
        }
    }
}

impl GuardedStream {
    pub(crate) fn new(stream: TcpStream, host: HostPattern, others: Vec<HostPattern>) -> Self {
        // Policy that allows an address allows everything there.
        let stage = if host.is_address() { Stage::Passed } else { Stage::Unclear(Vec::new()) };
        Self { stream, host, others, stage, held: Vec::new() }
    }

    pub(super) fn poll_write(
        &mut self, cx: &mut Context<'_>, mut buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Stage::Unclear(sent) = &mut self.stage {
            let before = sent.len();
            buf = &buf[..buf.len().min(HELLO_BYTES_MAX - before)];
            sent.extend_from_slice(buf);
            let is_hello = begins_hello(sent).or((sent.len() == HELLO_BYTES_MAX).then_some(false));
            sent.truncate(before);
            self.stage = match is_hello {
                None => {
                    let len = ready!(Pin::new(&mut self.stream).poll_write(cx, buf))?;
                    sent.extend(buf.iter().take(len));
                    return Poll::Ready(Ok(len));
                }
                Some(true) => {
                    let (mut reader, mut rest) = (Box::<Acceptor>::default(), &sent[..]);
                    while !rest.is_empty() && reader.read_tls(&mut rest)? > 0 {}
                    Stage::Hello(reader)
                }
                Some(false) => Stage::Passed,
            };
        }
        if let (Stage::Hello(reader), false) = (&mut self.stage, buf.is_empty()) {
            let len = reader.read_tls(&mut { buf })?;
            match reader.accept() {
                Ok(None) if self.held.len() + len < HELLO_BYTES_MAX => {
                    self.held.extend(buf.iter().take(len));
                    return Poll::Ready(Ok(len));
                }
                Ok(Some(accepted)) => self.check(accepted.client_hello().server_name())?,
                Ok(None) | Err(_) => self.check(None)?,
            }
            self.stage = Stage::Passed;
        }
        while matches!(self.stage, Stage::Passed) && !self.held.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.held))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(self.held.drain(..written)),
            }
        }
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn check(&self, name: Option<&str>) -> io::Result<()> {
        static REFUSALS: LogThrottle = LogThrottle::per_minute(10);
        let is_named = |host: &HostPattern| {
            name.is_some_and(|name| name.trim_end_matches('.').eq_ignore_ascii_case(host.name()))
        };
        if is_named(&self.host) || self.others.iter().any(is_named) {
            return Ok(());
        }
        if REFUSALS.allow().is_some() {
            let server_name = name.unwrap_or("none");
            tracing::warn!(host = %self.host, server_name, "refused a TLS handshake for another server name");
        }
        Err(io::ErrorKind::PermissionDenied.into())
    }
}

impl std::fmt::Debug for GuardedStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GuardedStream").field("host", &self.host).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_client_hello_counts_as_tls() {
        let hello = [22, 3, 1, 2, 0, 1, 0, 1, 252, 3];
        assert!((0..hello.len()).all(|len| begins_hello(&hello[..len]).is_none()));
        let split = hello[5..].iter().flat_map(|byte| [22, 3, 3, 0, 1, *byte]);
        let after_alert = [&[21, 3, 3, 0, 2, 1, 90], &hello[..]].concat();
        for sent in [hello.to_vec(), split.collect(), after_alert] {
            assert_eq!(begins_hello(&sent), Some(true), "{sent:?}");
        }
        // MySQL and MongoDB begin with a length.
        for len in 0..70_000_u32 {
            let message = [&len.to_le_bytes()[..], &[1, 0, 0, 0, 0, 0, 0, 0, 221, 7]].concat();
            assert_ne!(begins_hello(&message), Some(true), "{len}");
        }
    }
}
