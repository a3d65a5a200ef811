//! The first bytes of a TLS connection, up to a whole ClientHello: from whoever reaches the port.
//!
//! rustls reads them. What is added is a bound that is small enough for every connection of a full
//! listener to be held just short of it, and an end that the other side is told of.

use tokio_rustls::rustls;
use tokio_rustls::rustls::server::{Accepted, Acceptor};

use super::handshake::Why;

/// Bytes of a ClientHello with its records: a post-quantum one has 2 KiB, in records of one byte
/// 12.
pub(crate) const HELLO_BYTES_MAX: usize = 16 << 10;

/// Bytes of it that are read at once.
pub(crate) const HELLO_READ_SIZE: usize = 2 << 10;

/// Reads a hello from whatever parts it comes in.
pub(crate) struct HelloReader {
    acceptor: Acceptor,
    taken: usize,
}

/// Why there is no hello, and the alert that says so (RFC 8446 §6).
#[derive(Debug)]
pub(crate) struct BadHello {
    pub(crate) why: Why,
    pub(crate) error: rustls::Error,
    pub(crate) alert: Vec<u8>,
}

impl HelloReader {
    pub(crate) fn new() -> Self {
        Self { acceptor: Acceptor::default(), taken: 0 }
    }

    /// Takes at most [`HELLO_READ_SIZE`] bytes more; the hello once it is whole, which keeps what
    /// came after it.
    ///
    /// [`HELLO_READ_SIZE`]: crate::limits::proxy::HELLO_READ_SIZE
    pub(crate) fn take(&mut self, mut bytes: &[u8]) -> Result<Option<Accepted>, BadHello> {
        self.taken += bytes.len();
        let read = self.acceptor.read_tls(&mut bytes);
        match self.acceptor.accept() {
            // rustls has room for more than the bound, so it takes all there is at once
            Ok(_) if read.is_err() || !bytes.is_empty() => Err(BadHello::too_large()),
            Ok(Some(accepted)) => Ok(Some(accepted)),
            Ok(None) if self.taken >= HELLO_BYTES_MAX => Err(BadHello::too_large()),
            Ok(None) => Ok(None),
            Err((error, mut alert)) => {
                let mut bytes = Vec::new();
                // rustls has none for what does not even parse; memory takes all that is written
                if alert.write_all(&mut bytes).is_err() || bytes.is_empty() {
                    bytes = alert(DECODE_ERROR);
                }
                Err(BadHello { why: Why::of(&error), error, alert: bytes })
            }
        }
    }
}

impl BadHello {
    fn too_large() -> Self {
        let error = rustls::Error::General("no hello within its bound".to_owned());
        Self { why: Why::TooLarge, error, alert: alert(DECODE_ERROR) }
    }
}

/// A fatal alert, before there is anything to encrypt it with.
pub(crate) fn alert(description: u8) -> Vec<u8> {
    vec![21, 3, 3, 0, 2, FATAL, description]
}

const FATAL: u8 = 2;
const DECODE_ERROR: u8 = 50;
/// RFC 8446 §6.1: the handshake is given up for a reason that is no fault of the protocol.
pub(crate) const USER_CANCELED: u8 = 90;

/// What [`HelloReader`] makes of `bytes`, given `step` at a time: the server name, and the
/// protocols, of a hello; the alert for what is none; nothing while it wants more.
///
/// # Errors
/// The alert.
#[cfg(feature = "fuzzing")]
pub fn fuzz_client_hello(
    bytes: &[u8], step: usize,
) -> Result<Option<crate::fuzzing::Hello>, Vec<u8>> {
    let mut reader = HelloReader::new();
    for part in bytes.chunks(step.clamp(1, HELLO_READ_SIZE)) {
        if let Some(accepted) = reader.take(part).map_err(|bad| bad.alert)? {
            let hello = accepted.client_hello();
            return Ok(Some(crate::fuzzing::Hello {
                name: hello.server_name().map(str::to_owned),
                protocols: hello.alpn().map(|all| all.map(<[u8]>::to_vec).collect()),
                taken: reader.taken,
            }));
        }
    }
    Ok(None)
}
