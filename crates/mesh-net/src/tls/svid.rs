//! This process's own identities: `Svid` is a certificate with its key, and `SvidSource` holds the
//! current one across renewals.

use std::fmt;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use mesh_core::catalog::KeyHash;
use mesh_core::identity::SpiffeId;
use mesh_core::time::UnixMillis;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use tokio::sync::Notify;
use zeroize::Zeroizing;

use super::profile::Leaf;
use super::trust::certs_from_pem;
use super::{CHAIN_CERTS_MAX, TlsError, provider};

/// A certificate chain and its private key, with which this process authenticates.
#[derive(Clone)]
pub struct Svid {
    /// Its identity.
    pub id: SpiffeId,
    /// The leaf, its intermediate, and cross-certificates if any.
    pub chain: Vec<CertificateDer<'static>>,
    /// SHA-256 of the public key (SPKI, DER).
    pub key_hash: KeyHash,
    /// The start of its validity.
    pub not_before: UnixMillis,
    /// When it expires.
    pub not_after: UnixMillis,
    /// Its serial: big-endian, no leading zero byte, as hex.
    pub serial: String,
    /// The private key in PKCS#8.
    key_der: Zeroizing<Vec<u8>>,
    /// The signing key, created at the first handshake because it takes more memory than all other
    /// fields. `None` if the key does not match the leaf.
    certified: OnceLock<Option<Arc<CertifiedKey>>>,
}

impl Svid {
    /// Parses a PEM chain, leaf first, and its key in PKCS#8 DER.
    ///
    /// # Errors
    /// Returns a `TlsError` if the leaf violates the SPIFFE profile or the key does not match it.
    pub fn from_pem(chain_pem: &str, key_pkcs8_der: &[u8]) -> Result<Self, TlsError> {
        Self::from_der(certs_from_pem(chain_pem)?, key_pkcs8_der)
    }

    /// Like `from_pem`, for a chain in DER.
    ///
    /// # Errors
    /// The same as `from_pem`.
    pub fn from_der(
        chain: Vec<CertificateDer<'static>>, key_pkcs8_der: &[u8],
    ) -> Result<Self, TlsError> {
        let svid = Self::unchecked(chain, key_pkcs8_der)?;
        svid.certify()?;
        Ok(svid)
    }

    /// Loads a stored SVID that `from_pem` accepted earlier. Skips the key check, which would
    /// dominate the startup time with many services. If the key does not match, handshakes fail.
    ///
    /// # Errors
    /// Returns a `TlsError` if the leaf violates the SPIFFE profile.
    pub fn from_kept(chain_pem: &str, key_pkcs8_der: &[u8]) -> Result<Self, TlsError> {
        Self::unchecked(certs_from_pem(chain_pem)?, key_pkcs8_der)
    }

    fn unchecked(chain: Vec<CertificateDer<'_>>, key_pkcs8_der: &[u8]) -> Result<Self, TlsError> {
        if chain.len() > CHAIN_CERTS_MAX {
            return Err(TlsError::ChainLength { found: chain.len() });
        }
        let first = chain.first().ok_or(TlsError::Pem("no certificate found".to_owned()))?;
        let leaf = Leaf::parse(first)?;
        Ok(Self {
            id: leaf.id,
            // Copy the certificates to drop the spare capacity left over from parsing.
            chain: chain.iter().map(|cert| cert.to_vec().into()).collect(),
            key_hash: leaf.key,
            not_before: leaf.not_before,
            not_after: leaf.not_after,
            serial: leaf.serial,
            key_der: Zeroizing::new(key_pkcs8_der.to_vec()),
            certified: OnceLock::new(),
        })
    }

    /// Returns the private key in PKCS#8, for a program that does its own TLS.
    pub fn reveal_key(&self) -> &[u8] {
        &self.key_der
    }

    fn certify(&self) -> Result<CertifiedKey, TlsError> {
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.key_der.to_vec()));
        CertifiedKey::from_der(self.chain.clone(), key, &provider()).map_err(TlsError::Key)
    }

    fn certified(&self) -> Option<Arc<CertifiedKey>> {
        let make = || {
            let failed = |error: &TlsError| tracing::error!(id = %self.id, why = %error, "private key is not usable with its certificate");
            self.certify().inspect_err(failed).ok().map(Arc::new)
        };
        self.certified.get_or_init(make).clone()
    }

    /// Signs `content`, and returns the TLS signature scheme and the signature.
    ///
    /// The same key signs handshakes, so `content` must begin with a context of its own.
    pub fn sign(&self, content: &[u8]) -> Option<(u16, Vec<u8>)> {
        let signer = self.certified()?.key.choose_scheme(&super::verify::PROOF_SCHEMES)?;
        Some((signer.scheme().into(), signer.sign(content).ok()?))
    }

    /// Returns the DNS names of the certificate, in order.
    pub fn dns_names(&self) -> Vec<String> {
        self.chain.first().and_then(super::profile::dns_names).unwrap_or_default()
    }

    /// Returns the midpoint of its lifetime, when renewal starts.
    pub fn half_life(&self) -> UnixMillis {
        self.not_before.plus(self.not_after.since(self.not_before) / 2)
    }
}

impl fmt::Debug for Svid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Svid({}, serial {}, until {})", self.id, self.serial, self.not_after)
    }
}

/// The current SVID of one identity. It is swapped at renewal, and later handshakes use the new
/// one.
#[derive(Debug)]
pub struct SvidSource(ArcSwap<Svid>, Notify);

impl SvidSource {
    /// Creates a source that holds `svid`.
    pub fn new(svid: Svid) -> Arc<Self> {
        Arc::new(Self(ArcSwap::from_pointee(svid), Notify::new()))
    }

    /// Replaces the current SVID.
    pub fn swap(&self, svid: Svid) {
        self.0.store(Arc::new(svid));
        super::advance_generation();
        self.1.notify_waiters();
    }

    /// Waits until the current SVID has another serial than `known`, and returns it. Cancel safe.
    pub async fn renewed(&self, known: &str) -> Arc<Svid> {
        loop {
            // `Notified` receives every notification from the moment it is created.
            let (swapped, current) = (self.1.notified(), self.current());
            if current.serial != known {
                return current;
            }
            swapped.await;
        }
    }

    /// Returns the current SVID. Two calls return the same `Arc` unless it was swapped in between.
    pub fn current(&self) -> Arc<Svid> {
        self.0.load_full()
    }

    pub(crate) fn certified(&self) -> Option<Arc<CertifiedKey>> {
        self.0.load().certified()
    }
}

impl ResolvesClientCert for SvidSource {
    fn resolve(
        &self, _root_hint_subjects: &[&[u8]], sigschemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        let certified = self.certified()?;
        certified.key.choose_scheme(sigschemes).is_some().then_some(certified)
    }

    fn has_certs(&self) -> bool {
        true
    }
}
