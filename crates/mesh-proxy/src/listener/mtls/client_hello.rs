//! Reads the first bytes of a TLS connection, up to a complete ClientHello, from an unauthenticated
//! peer.
//!
//! rustls does the parsing. This module adds a size limit that is low enough for every connection
//! of a full listener to sit just below it, and an alert that tells the peer about a failure.

use tokio_rustls::rustls;
use tokio_rustls::rustls::server::{Accepted, Acceptor};

use super::handshake::HandshakeFailure;

/// Maximum size of a ClientHello including record framing. A post-quantum one takes 2 KiB, or 12
/// KiB in one-byte records.
pub(crate) const HELLO_BYTES_MAX: usize = 16 << 10;

/// The read size for a ClientHello.
pub(crate) const HELLO_READ_SIZE: usize = 2 << 10;

/// Reads a ClientHello incrementally.
pub(crate) struct HelloReader {
    acceptor: Acceptor,
    consumed: usize,
}

/// The reason a ClientHello was rejected, and the alert to send (RFC 8446 §6).
#[derive(Debug)]
pub(crate) struct BadHello {
    pub(crate) reason: HandshakeFailure,
    pub(crate) error: rustls::Error,
    pub(crate) alert: Vec<u8>,
}

impl HelloReader {
    pub(crate) fn new() -> Self {
        Self { acceptor: Acceptor::default(), consumed: 0 }
    }

    /// Feeds at most `HELLO_READ_SIZE` more bytes. Returns the ClientHello once it is complete; the
    /// result retains any bytes that followed it.
    pub(crate) fn feed(&mut self, mut bytes: &[u8]) -> Result<Option<Accepted>, BadHello> {
        self.consumed += bytes.len();
        let read = self.acceptor.read_tls(&mut bytes);
        match self.acceptor.accept() {
            // The rustls buffer is larger than the limit, so it normally consumes all input at
            // once.
            Ok(_) if read.is_err() || !bytes.is_empty() => Err(BadHello::too_large()),
            Ok(Some(accepted)) => Ok(Some(accepted)),
            Ok(None) if self.consumed >= HELLO_BYTES_MAX => Err(BadHello::too_large()),
            Ok(None) => Ok(None),
            Err((error, mut alert)) => {
                let mut bytes = Vec::new();
                // rustls has no alert for input that does not parse at all. Writing to a `Vec`
                // cannot fail.
                if alert.write_all(&mut bytes).is_err() || bytes.is_empty() {
                    bytes = self::alert(DECODE_ERROR);
                }
                Err(BadHello {
                    reason: HandshakeFailure::from_tls_error(&error),
                    error,
                    alert: bytes,
                })
            }
        }
    }
}

impl BadHello {
    fn too_large() -> Self {
        let error = rustls::Error::General("ClientHello exceeds the size limit".to_owned());
        Self { reason: HandshakeFailure::TooLarge, error, alert: alert(DECODE_ERROR) }
    }
}

/// Builds an unencrypted fatal alert record.
pub(crate) fn alert(description: u8) -> Vec<u8> {
    vec![21, 3, 3, 0, 2, FATAL, description]
}

const FATAL: u8 = 2;
const DECODE_ERROR: u8 = 50;
/// The handshake is abandoned for a reason unrelated to a protocol failure (RFC 8446 §6.1).
pub(crate) const USER_CANCELED: u8 = 90;

/// A parsed ClientHello.
#[cfg(feature = "fuzzing")]
#[derive(Debug, PartialEq, Eq)]
pub struct Hello {
    /// The requested service.
    pub name: Option<String>,
    /// The protocols offered.
    pub protocols: Option<Vec<Vec<u8>>>,
    /// The number of bytes consumed until the ClientHello was complete.
    pub consumed: usize,
}

/// Feeds `bytes` to a `HelloReader`, `step` bytes at a time. Returns the server name and ALPN
/// protocols of a complete ClientHello, or `None` if more input is needed.
///
/// # Errors
/// Returns the alert to send if the input is not a valid ClientHello.
#[cfg(feature = "fuzzing")]
pub fn fuzz_client_hello(bytes: &[u8], step: usize) -> Result<Option<Hello>, Vec<u8>> {
    let mut reader = HelloReader::new();
    for part in bytes.chunks(step.clamp(1, HELLO_READ_SIZE)) {
        if let Some(accepted) = reader.feed(part).map_err(|bad| bad.alert)? {
            let hello = accepted.client_hello();
            return Ok(Some(Hello {
                name: hello.server_name().map(str::to_owned),
                protocols: hello.alpn().map(|all| all.map(<[u8]>::to_vec).collect()),
                consumed: reader.consumed,
            }));
        }
    }
    Ok(None)
}
