//! From an accepted connection to a TLS session, or an end within the time for a handshake.
//!
//! The port is open to whoever reaches the host, so what ends here is told to the other side by an
//! alert, counted by reason, and logged seldom: a scanner fills neither the log nor memory.

use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use mesh_link::ReadAhead;
use mesh_link::tls::Session;
use mesh_net::tls::{self, PeerIdentity};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::rustls::server::Accepted;
use tokio_rustls::rustls::{self, InvalidMessage};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{StartHandshake, TlsAcceptor};

use super::client_hello::{BadHello, HelloReader, USER_CANCELED, alert};
use crate::listener::mtls::client_hello::HELLO_READ_SIZE;
use crate::log_throttle::REFUSAL_SAID_EVERY;
use crate::worker::Worker;

/// How long a handshake that was refused lingers, lest the alert be lost, and for how many bytes.
const REFUSAL_LINGER: Duration = Duration::from_secs(1);
const REFUSAL_LINGER_BYTES_MAX: usize = 64 << 10;

/// Why a handshake ended: the label of a metric, so there are few.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    /// No TLS: plain HTTP, SSL 2, garbage.
    NotTls,
    /// A hello that does not end.
    TooLarge,
    /// No version, group or cipher in common.
    Incompatible,
    /// No protocol in common, such as another major version of the link.
    Protocol,
    /// No server name, or that of no service here.
    Name,
    /// No certificate, or one that is not believed.
    Certificate,
    /// Not done in time.
    Timeout,
    /// The other side left.
    Gone,
    /// It broke the protocol in another way.
    Other,
}

impl Why {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::NotTls => "not_tls",
            Self::TooLarge => "too_large",
            Self::Incompatible => "incompatible",
            Self::Protocol => "protocol",
            Self::Name => "name",
            Self::Certificate => "certificate",
            Self::Timeout => "timeout",
            Self::Gone => "gone",
            Self::Other => "other",
        }
    }

    pub(crate) fn of(error: &rustls::Error) -> Self {
        match error {
            rustls::Error::InvalidMessage(InvalidMessage::HandshakePayloadTooLarge) => {
                Self::TooLarge
            }
            rustls::Error::InvalidMessage(_) => Self::NotTls,
            rustls::Error::PeerIncompatible(_) => Self::Incompatible,
            rustls::Error::NoApplicationProtocol => Self::Protocol,
            // so rustls says that the resolver found none
            rustls::Error::General(_) => Self::Name,
            rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented => {
                Self::Certificate
            }
            _ => Self::Other,
        }
    }

    fn of_io(error: &io::Error) -> Self {
        let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        tls.map_or(Self::Gone, Self::of)
    }
}

/// Who was let in.
pub(crate) struct Entered {
    pub(crate) secured: Secured,
    /// The server name that it asked for.
    pub(crate) name: Option<String>,
    pub(crate) peer: Option<PeerIdentity>,
}

/// A session, by what is spoken in it.
pub(crate) enum Secured {
    /// `mesh/1`, with another agent.
    Link(Session<TcpStream>),
    /// Anything else, with a client that has a certificate and no agent.
    Plain(Box<TlsStream<ReadAhead<TcpStream>>>),
}

/// The way in of one listener.
pub(crate) struct Door {
    acceptor: TlsAcceptor,
    said: Mutex<Said>,
}

/// What was refused since it was last said.
#[derive(Debug, Default)]
struct Said {
    last: Option<Instant>,
    since: u64,
}

impl Said {
    /// Counts a refusal; how many to tell of, if it is time to.
    fn count(&mut self, now: Instant) -> Option<u64> {
        self.since += 1;
        let due = self.last.is_none_or(|last| now.duration_since(last) >= REFUSAL_SAID_EVERY);
        due.then(|| {
            self.last = Some(now);
            std::mem::take(&mut self.since)
        })
    }
}

impl Door {
    pub(crate) fn new(acceptor: TlsAcceptor) -> Self {
        Self { acceptor, said: Mutex::default() }
    }

    /// The session, or nothing once its end was told, counted and perhaps logged.
    pub(crate) async fn enter(
        &self, proxy: &Worker, mut stream: TcpStream, from: SocketAddr,
    ) -> Option<Entered> {
        let deadline = Instant::now() + proxy.limits.handshake;
        let (accepted, read) = match timeout_at(deadline, hello(&mut stream)).await {
            Ok(Ok(hello)) => hello,
            Ok(Err(NoHello::Gone(error))) => {
                self.refuse(proxy, from, Why::Gone, &error);
                return None;
            }
            Ok(Err(NoHello::Bad(BadHello { why, error, alert }))) => {
                self.refuse(proxy, from, why, &tls::describe(&error));
                end(stream, &alert).await;
                return None;
            }
            Err(late) => {
                self.refuse(proxy, from, Why::Timeout, &late);
                end(stream, &alert(USER_CANCELED)).await;
                return None;
            }
        };
        match timeout_at(deadline, Box::pin(self.shake(stream, accepted, read))).await {
            Ok(Ok(entered)) => Some(entered),
            Ok(Err((error, io))) => {
                self.refuse(proxy, from, Why::of_io(&error), &tls::describe(&error));
                // its alert is written, if there is one
                end(io, &[]).await;
                None
            }
            Err(late) => {
                self.refuse(proxy, from, Why::Timeout, &late);
                None
            }
        }
    }

    /// The rest of the handshake that began with the hello `accepted`, which is in `read`.
    async fn shake(
        &self, mut stream: TcpStream, accepted: Accepted, read: Vec<u8>,
    ) -> Result<Entered, (io::Error, ReadAhead<TcpStream>)> {
        let (hello, config) = (accepted.client_hello(), self.acceptor.config().clone());
        let name = hello.server_name().map(str::to_owned);
        // of all protocols that are offered this one is chosen
        let is_link = hello.alpn().is_some_and(|mut all| all.any(|one| one == mesh_link::ALPN));
        let (peer, secured) = if is_link {
            drop(accepted);
            let shaken = match mesh_link::tls::accept(&mut stream, config, read).await {
                Ok(shaken) => shaken,
                Err(error) => return Err((error, ReadAhead::new(stream))),
            };
            (
                tls::peer_identity(shaken.chain.as_deref()),
                Secured::Link(Session::new(stream, shaken)),
            )
        } else {
            drop(read);
            let start = StartHandshake::from_parts(accepted, ReadAhead::new(stream));
            let session = Box::new(start.into_stream(config).into_fallible().await?);
            (tls::peer_identity(session.get_ref().1.peer_certificates()), Secured::Plain(session))
        };
        Ok(Entered { secured, name, peer: peer.ok().flatten() })
    }

    /// Counts what was not let in, and tells of it now and then.
    pub(crate) fn refuse(
        &self, proxy: &Worker, from: SocketAddr, why: Why, error: &dyn fmt::Display,
    ) {
        proxy.metrics.handshake_refused(why.as_str());
        tracing::debug!(%from, why = why.as_str(), %error, "handshake refused");
        let mut said = self.said.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(refused) = said.count(Instant::now()) {
            tracing::info!(refused, last = %from, why = why.as_str(), %error, "handshakes of others refused; metric mesh_handshakes_refused counts them");
        }
    }
}

/// Why no hello came.
enum NoHello {
    Bad(BadHello),
    Gone(io::Error),
}

/// The hello, and all that was read with it.
async fn hello(stream: &mut TcpStream) -> Result<(Accepted, Vec<u8>), NoHello> {
    let mut read = Vec::new();
    let (mut reader, mut space) = (HelloReader::new(), [0; HELLO_READ_SIZE]);
    loop {
        let len = stream.read(&mut space).await.map_err(NoHello::Gone)?;
        if len == 0 {
            return Err(NoHello::Gone(io::ErrorKind::UnexpectedEof.into()));
        }
        read.extend_from_slice(&space[..len]);
        if let Some(accepted) = reader.take(&space[..len]).map_err(NoHello::Bad)? {
            return Ok((accepted, read));
        }
    }
}

/// Writes `alert` and closes so that it arrives: what the other side sent and nobody reads would
/// make the kernel take back what it was told.
async fn end(mut io: impl AsyncReadExt + AsyncWriteExt + Unpin, alert: &[u8]) {
    let ending = async {
        io.write_all(alert).await?;
        io.shutdown().await?;
        let (mut space, mut rest) = ([0; HELLO_READ_SIZE], REFUSAL_LINGER_BYTES_MAX);
        while let len @ 1.. = io.read(&mut space).await? {
            rest = rest.saturating_sub(len);
            if rest == 0 {
                break;
            }
        }
        Ok::<(), io::Error>(())
    };
    // whoever does not hear of it ends all the same
    let _told = timeout(REFUSAL_LINGER, ending).await;
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn refusals_are_said_at_once_and_then_seldom() {
        let (mut said, began) = (Said::default(), Instant::now());
        assert_eq!(said.count(began), Some(1));
        for millis in 1..10_000 {
            assert_eq!(said.count(began + Duration::from_millis(millis)), None);
        }
        assert_eq!(said.count(began + REFUSAL_SAID_EVERY), Some(10_000));
        assert_eq!(said.count(began + REFUSAL_SAID_EVERY), None);
    }
}
