//! Client errors, and their classification for callers.

use std::time::Duration;

use mesh_core::api::ApiError;

use crate::files::FileError;
use crate::tls::TlsError;

/// The class of an error, which tells a caller how to react. It determines the CLI's exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ErrorKind {
    /// The request or the client's configuration is invalid and must be changed.
    Invalid,
    /// The caller lacks permission and needs another token or certificate.
    Forbidden,
    /// The object does not exist.
    NotFound,
    /// Another write came first. Read the current state, then retry.
    Conflict,
    /// Nothing was changed. Retry later.
    Unavailable,
    /// A write may or may not have been applied. Read the current state before retrying.
    Unknown,
}

/// Why an API request failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// A server returned an error response.
    #[error("{} ({})", error.message, error.code)]
    Api {
        /// The HTTP status.
        status: u16,
        /// The response body.
        error: ApiError,
    },
    /// No server could be reached, and nothing was sent.
    #[error("cannot reach any server: {}", tried.join("; "))]
    Unreachable {
        /// Each address with its error.
        tried: Vec<String>,
    },
    /// A server rejected the client certificate before reading the request.
    #[error("{address} does not accept this client's certificate: {why}")]
    Rejected {
        /// The server's address.
        address: String,
        /// The TLS alert.
        why: String,
    },
    /// A read timed out.
    #[error("no response from {address} within {after:?}")]
    Timeout {
        /// The last server that was tried.
        address: String,
        /// The timeout.
        after: Duration,
    },
    /// The connection failed during a read.
    #[error("connection to {address} broke: {why}")]
    Lost {
        /// The server's address.
        address: String,
        /// The cause.
        why: String,
    },
    /// A write was sent but got no response, so it may or may not have been applied.
    #[error("no response from {address} ({why}): the write may or may not have been applied")]
    Unknown {
        /// The server's address.
        address: String,
        /// The cause.
        why: String,
    },
    /// The response exceeds the size limit.
    #[error("response from {address} has more than {max} bytes")]
    TooLarge {
        /// The server's address.
        address: String,
        /// The limit, in bytes.
        max: usize,
    },
    /// The response does not have the expected format. The peer may run another version, or may not
    /// be a mesh server.
    #[error("invalid response from {address}: {why}")]
    Malformed {
        /// The server's address.
        address: String,
        /// The cause.
        why: String,
    },
    /// A server address is not `host:port`.
    #[error("server address {found:?} is invalid, expected HOST:PORT")]
    Address {
        /// The invalid address.
        found: String,
    },
    /// There are no addresses, or too many.
    #[error("{found} server addresses given, expected 1 to {}", super::ADDRESSES_MAX)]
    Addresses {
        /// The number of addresses.
        found: usize,
    },
    /// No trust was configured.
    #[error("no trust given: a CA certificate, a bundle, or a token with the CA's hash")]
    NoTrust,
    /// The token is not a valid header value.
    #[error("token contains invalid characters")]
    Token,
    /// The trust or identity is invalid.
    #[error("cannot use the given trust or identity")]
    Tls(#[from] TlsError),
    /// The HTTP client could not be built.
    #[error("cannot set up the HTTP client")]
    Setup(#[source] reqwest::Error),
    /// The request could not be encoded as JSON.
    #[error("cannot write the request")]
    Encode(#[source] serde_json::Error),
    /// A snapshot could not be written to its destination.
    #[error("cannot write the snapshot")]
    Sink(#[source] std::io::Error),
    /// A file that the caller specified cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
}

impl ClientError {
    /// Returns the class of the error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Api { status, .. } => kind_of(*status),
            Self::Rejected { .. } => ErrorKind::Forbidden,
            Self::Unreachable { .. }
            | Self::Timeout { .. }
            | Self::Lost { .. }
            | Self::TooLarge { .. }
            | Self::Malformed { .. }
            | Self::Setup(_)
            | Self::Sink(_) => ErrorKind::Unavailable,
            Self::Unknown { .. } => ErrorKind::Unknown,
            Self::Address { .. }
            | Self::Addresses { .. }
            | Self::NoTrust
            | Self::Token
            | Self::Tls(_)
            | Self::Encode(_)
            | Self::File(_) => ErrorKind::Invalid,
        }
    }

    /// Returns the server's error, if a server responded.
    pub fn api(&self) -> Option<&ApiError> {
        match self {
            Self::Api { error, .. } => Some(error),
            _ => None,
        }
    }

    /// Returns whether a server responded with this error code.
    pub fn has_code(&self, code: &str) -> bool {
        self.api().is_some_and(|error| error.code == code)
    }
}

/// Classifies an HTTP status. A 500 or 504 can occur after a write has been proposed, so its
/// outcome is unknown.
fn kind_of(status: u16) -> ErrorKind {
    match status {
        401 | 403 => ErrorKind::Forbidden,
        404 | 410 => ErrorKind::NotFound,
        409 | 412 => ErrorKind::Conflict,
        408 | 429 | 502 | 503 => ErrorKind::Unavailable,
        500..=599 => ErrorKind::Unknown,
        _ => ErrorKind::Invalid,
    }
}

/// Returns the TLS alert if `error` means that the peer rejected the client certificate.
///
/// In TLS 1.3 the client finishes the handshake first, and may already have sent its request when
/// the alert arrives. The server never reads that request.
pub(crate) fn certificate_alert(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    use rustls::AlertDescription as A;
    let certificate_alerts = [
        A::BadCertificate,
        A::UnsupportedCertificate,
        A::CertificateRevoked,
        A::CertificateExpired,
        A::CertificateUnknown,
        A::UnknownCA,
        A::AccessDenied,
        A::CertificateRequired,
    ];
    let mut next = Some(error);
    while let Some(error) = next {
        let text = match crate::tls::find_rustls_error(error) {
            Some(error) => error.to_string(),
            // h2 keeps only the text of an I/O error.
            None if error.is::<std::io::Error>() => error.to_string(),
            None => String::new(),
        };
        let matches_alert = |alert: &&A| text == rustls::Error::AlertReceived(**alert).to_string();
        if let Some(alert) = certificate_alerts.iter().find(matches_alert) {
            return Some(format!("{alert:?}"));
        }
        next = error.source();
    }
    None
}
