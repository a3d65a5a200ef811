//! The rustls client and server configurations, which every TLS connection in the mesh uses.

use std::fmt;
use std::sync::Arc;

use mesh_core::identity::{CaRole, SpiffeId};
use mesh_core::trust::CertDer;
use rustls::client::Resumption;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{ClientConfig, ServerConfig};

use super::trust::anchors;
use super::verify::{ClientVerifier, ServerVerifier};
use super::{SvidSource, TlsError, TrustStore, provider};

/// The peer that a client expects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expected {
    /// Exactly this identity.
    Id(SpiffeId),
    /// Any server of the mesh.
    AnyServer,
    /// Any server under the root whose DER has this SHA-256. The server must present that root in
    /// its chain. The trust store is not used, because a joining host has none yet.
    Pin([u8; 32]),
    /// Any server under one of these roots, in any trust domain. The trust store is not used. This
    /// is for clients that only have a CA file.
    Roots(Vec<CertDer>),
}

/// Which clients a listener accepts.
#[derive(Clone, Copy, Debug)]
pub enum ClientAuth {
    /// Only clients with a certificate of one of these roles.
    Required(&'static [CaRole]),
    /// Also clients without a certificate, which authenticate in another way.
    Optional {
        /// The allowed roles, if a certificate is presented.
        roles: &'static [CaRole],
        /// Whether to accept a node certificate that expired within the offline grace period. The
        /// peer is then marked as expired.
        allow_expired: bool,
    },
}

/// Selects the identity that a listener presents.
#[derive(Clone)]
pub enum Resolver {
    /// Always this identity.
    One(Arc<SvidSource>),
    /// The identity for the requested TLS server name. Clients that send no name or an unknown one
    /// are rejected.
    BySni(Arc<SvidBySni>),
}

/// Finds an identity by TLS server name.
pub type SvidBySni = dyn Fn(&str) -> Option<Arc<SvidSource>> + Send + Sync;

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::One(source) => f.debug_tuple("One").field(source).finish(),
            Self::BySni(_) => f.write_str("BySni"),
        }
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        match self {
            Self::One(source) => source.certified(),
            Self::BySni(find) => find(hello.server_name()?)?.certified(),
        }
    }
}

/// Creates a client configuration: TLS 1.3, no resumption, and the peer verified against
/// `expected`.
///
/// `identity` and `trust` are read at each handshake, so swapping them needs no new configuration.
///
/// # Errors
/// `TlsError::Root` or `TlsError::Roots` if the given roots are invalid, or `TlsError::Config` if
/// the provider lacks TLS 1.3.
pub fn client_config(
    identity: Option<Arc<SvidSource>>, trust: Arc<TrustStore>, expected: Expected, alpn: &[&[u8]],
) -> Result<Arc<ClientConfig>, TlsError> {
    let anchors = match &expected {
        Expected::Roots(roots) => anchors(roots)?,
        Expected::Id(_) | Expected::AnyServer | Expected::Pin(_) => Vec::new(),
    };
    let verifier = ServerVerifier { trust, expected, anchors, provider: provider() };
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(TlsError::Config)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match identity {
        Some(source) => builder.with_client_cert_resolver(source),
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    config.alpn_protocols = protocols(alpn);
    Ok(Arc::new(config))
}

/// Creates a client configuration for joining, when only the root's hash is known. See
/// `Expected::Pin`.
///
/// # Errors
/// The same as `client_config`.
pub fn pinned_client_config(pin: [u8; 32], alpn: &[&[u8]]) -> Result<Arc<ClientConfig>, TlsError> {
    client_config(None, TrustStore::empty(), Expected::Pin(pin), alpn)
}

/// Creates a server configuration: TLS 1.3, no resumption, and clients verified according to
/// `auth`.
///
/// `identity` and `trust` are read at each handshake, so swapping them needs no new configuration.
///
/// # Errors
/// `TlsError::Config` if the provider lacks TLS 1.3.
pub fn server_config(
    identity: Resolver, trust: Arc<TrustStore>, auth: ClientAuth, alpn: &[&[u8]],
) -> Result<Arc<ServerConfig>, TlsError> {
    let (roles, mandatory, allow_expired) = match auth {
        ClientAuth::Required(roles) => (roles, true, false),
        ClientAuth::Optional { roles, allow_expired } => (roles, false, allow_expired),
    };
    let verifier = ClientVerifier { trust, roles, mandatory, allow_expired, provider: provider() };
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(TlsError::Config)?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(Arc::new(identity));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    config.alpn_protocols = protocols(alpn);
    Ok(Arc::new(config))
}

fn protocols(alpn: &[&[u8]]) -> Vec<Vec<u8>> {
    alpn.iter().map(|protocol| protocol.to_vec()).collect()
}
