//! The errors for invalid certificates, chains and TLS configurations.

use std::sync::Arc;

use mesh_core::catalog::KeyHash;
use mesh_core::identity::{CaRole, InvalidSpiffeId, SpiffeId, TrustDomain};
use mesh_core::time::UnixMillis;

use super::{CERT_BYTES_MAX, CHAIN_CERTS_MAX, ROOTS_MAX};

/// The reason a peer is not trusted or a configuration cannot be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// The chain has too many certificates.
    #[error("chain has {found} certificates, expected at most {CHAIN_CERTS_MAX}")]
    ChainLength {
        /// Certificates presented.
        found: usize,
    },
    /// A certificate is too large.
    #[error("certificate has {found} bytes, expected at most {CERT_BYTES_MAX}")]
    CertLength {
        /// Bytes found.
        found: usize,
    },
    /// The certificate or one of its extensions is not valid X.509.
    #[error("certificate does not parse: {0}")]
    Malformed(String),
    /// The certificate does not have exactly one URI name, as an SVID must.
    #[error("certificate has {found} URI names, expected exactly 1")]
    UriNames {
        /// URI names found.
        found: usize,
    },
    /// The URI name is not a valid mesh identity.
    #[error("certificate's URI name is not a mesh identity")]
    Identity(#[source] InvalidSpiffeId),
    /// The certificate names a CA, which cannot be a peer.
    #[error("certificate names {0}, expected a service, node or server")]
    NotALeaf(SpiffeId),
    /// The certificate belongs to another trust domain.
    #[error("trust domain of {id} is {:?}, expected {expected:?}", id.trust_domain.as_str())]
    TrustDomain {
        /// The identity presented.
        id: SpiffeId,
        /// The bundle's trust domain.
        expected: TrustDomain,
    },
    /// The certificate is a CA certificate.
    #[error("certificate of {0} has CA:TRUE, expected CA:FALSE")]
    IsCa(SpiffeId),
    /// The key usage is invalid.
    #[error("key usage of {id} is {found}, expected {expected}")]
    KeyUsage {
        /// The identity presented.
        id: Box<SpiffeId>,
        /// The key usage found.
        found: String,
        /// The required key usage.
        expected: &'static str,
    },
    /// One of the two extended key usages is missing.
    #[error("extended key usage of {id} lacks {missing}, expected serverAuth and clientAuth")]
    ExtendedKeyUsage {
        /// The identity presented.
        id: SpiffeId,
        /// The missing usage.
        missing: &'static str,
    },
    /// The certificate has expired.
    #[error("certificate of {id} expired at {not_after}, current time is {now}")]
    Expired {
        /// The identity presented.
        id: SpiffeId,
        /// Its expiry time.
        not_after: UnixMillis,
        /// The time of the check.
        now: UnixMillis,
    },
    /// The certificate is not valid yet, usually because of clock skew.
    #[error(
        "certificate of {id} is not valid until {not_before}, current time is {now}: \
         check both clocks"
    )]
    NotYetValid {
        /// The identity presented.
        id: SpiffeId,
        /// The start of its validity.
        not_before: UnixMillis,
        /// The time of the check.
        now: UnixMillis,
    },
    /// No chain leads to a trusted root.
    #[error("certificate of {id} has no valid chain to a trusted root")]
    Chain {
        /// The identity presented.
        id: SpiffeId,
        /// The verification error.
        #[source]
        source: Box<webpki::Error>,
    },
    /// The issuer's role does not allow it to issue this kind of identity.
    #[error("issuer of {id} is {found}, expected /ca/{}", expected.as_str())]
    IssuerRole {
        /// The identity presented.
        id: SpiffeId,
        /// The actual issuer.
        found: String,
        /// The required issuer role.
        expected: CaRole,
    },
    /// The certificate is on the deny list.
    #[error("{id} is revoked by {by}")]
    Revoked {
        /// The identity presented.
        id: SpiffeId,
        /// The matching entry: an identity, key or serial of the leaf or its issuer.
        by: String,
    },
    /// The peer is not the one that the client expected.
    #[error("peer is {found}, expected {expected}")]
    Unexpected {
        /// The identity presented.
        found: SpiffeId,
        /// The expected peer.
        expected: String,
    },
    /// The listener does not accept the peer's role.
    #[error("peer is {found}, expected a certificate issued for: {expected}")]
    Role {
        /// The identity presented.
        found: SpiffeId,
        /// The accepted roles.
        expected: String,
    },
    /// The chain does not contain the certificate that the token pins.
    #[error("no certificate in the chain has SHA-256 {expected}")]
    Pin {
        /// The pinned hash.
        expected: KeyHash,
    },
    /// The bundle has no roots, or too many.
    #[error("bundle has {found} roots, expected 1 to {ROOTS_MAX}")]
    Roots {
        /// Roots found.
        found: usize,
    },
    /// A root is not a valid trust anchor.
    #[error("root {index} of the bundle is not a valid trust anchor: {why}")]
    Root {
        /// Its zero-based index.
        index: usize,
        /// The cause.
        why: String,
    },
    /// The new bundle has a different trust domain, which must never change.
    #[error("trust domain of the bundle is {:?}, expected {:?}", found.as_str(), expected.as_str())]
    BundleDomain {
        /// The new bundle's trust domain.
        found: TrustDomain,
        /// The current trust domain.
        expected: TrustDomain,
    },
    /// The PEM is invalid or contains no certificates.
    #[error("certificates do not parse as PEM: {0}")]
    Pem(String),
    /// The private key is invalid or does not match the certificate.
    #[error("private key is not usable with the certificate")]
    Key(#[source] rustls::Error),
    /// rustls rejected the configuration.
    #[error("cannot configure TLS")]
    Config(#[source] rustls::Error),
}

impl TlsError {
    /// Converts this into the rustls error that fails a handshake. The alert sent is
    /// `certificate_unknown`.
    pub(crate) fn into_rustls(self) -> rustls::Error {
        let other = rustls::OtherError(Arc::new(self));
        rustls::Error::InvalidCertificate(rustls::CertificateError::Other(other))
    }

    /// Returns the `TlsError` that made rustls abort a handshake, if there is one.
    pub fn cause(error: &rustls::Error) -> Option<&Self> {
        match error {
            rustls::Error::InvalidCertificate(rustls::CertificateError::Other(other))
            | rustls::Error::Other(other) => other.0.downcast_ref(),
            _ => None,
        }
    }
}

/// Formats `error` and its sources on one line. A wrapped `TlsError` is shown by its message,
/// whereas rustls would only print its debug form.
pub fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let mut parts: Vec<String> = Vec::new();
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(tls_error) = find_rustls_error(error).and_then(TlsError::cause) {
            parts.push(describe(tls_error));
            break;
        }
        let text = error.to_string();
        // Wrappers such as `io::Error` repeat their source's message.
        if !parts.last().is_some_and(|last| last.ends_with(&text)) {
            parts.push(text);
        }
        next = error.source();
    }
    parts.join(": ")
}

/// A failed handshake that shows that a client has reached the wrong peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WrongPeer {
    /// The peer's chain lacks the pinned certificate.
    OtherCa,
    /// The peer does not speak TLS, or has refused the handshake.
    OtherProtocol,
}

impl WrongPeer {
    /// Finds such a failure in `text`, which contains the result of [`describe`]. That is all that
    /// the released variants of `ClientError` keep of a cause.
    pub fn from_description(text: &str) -> Option<Self> {
        if text.contains("no certificate in the chain has") {
            return Some(Self::OtherCa);
        }
        (text.contains("received corrupt message") || text.contains("received fatal alert"))
            .then_some(Self::OtherProtocol)
    }
}

/// Returns the rustls error that `error` is, or that it wraps in any number of I/O errors.
pub(crate) fn find_rustls_error<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> Option<&'a rustls::Error> {
    let mut error = error;
    while let Some(io) = error.downcast_ref::<std::io::Error>() {
        error = io.get_ref()?;
    }
    error.downcast_ref()
}

#[cfg(test)]
mod tests {
    use rustls::{AlertDescription, Error, InvalidMessage};

    use super::*;

    #[test]
    fn wrong_peer_is_recognized_in_a_description() {
        let pin = TlsError::Pin { expected: KeyHash([7; 32]) };
        let cases = [
            (pin.into_rustls(), Some(WrongPeer::OtherCa)),
            (InvalidMessage::InvalidContentType.into(), Some(WrongPeer::OtherProtocol)),
            (Error::AlertReceived(AlertDescription::AccessDenied), Some(WrongPeer::OtherProtocol)),
            (TlsError::ChainLength { found: 9 }.into_rustls(), None),
        ];
        for (error, want) in cases {
            let text = describe(&std::io::Error::other(error));
            assert_eq!(WrongPeer::from_description(&text), want, "{text}");
        }
    }
}
