//! This host's identities: the node certificate, one certificate per local service, and the trust
//! bundle.
//!
//! The node enrolls once with a join token, and its key is the credential from then on. Private
//! keys are generated here and never leave the host.

mod enrol;
mod export;
mod follow;
mod manager;
mod renew;
mod revalidate;
mod store;

pub use enrol::{EnrolError, Join, credential, load_or_enrol};
pub(crate) use export::{IdentityExporter, check_export};
pub(crate) use follow::CertFollower;
pub(crate) use manager::{CertManager, restore, run, used_leaves};
use mesh_core::identity::SpiffeId;
use mesh_net::tls::{Svid, TlsError};
pub use mesh_proxy::state::identities::Identities;
pub use renew::{InvertedValidity, renew_at};
pub(crate) use store::private_dir;
pub use store::{Enrolled, IdentityStore, StoreError};

#[doc(hidden)]
pub use crate::compat::identity_aliases::*;

/// Why a certificate from a server was rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LeafError {
    /// The certificate is invalid, or does not match the key.
    #[error("server issued a certificate that cannot be used")]
    Tls(#[from] TlsError),
    /// The certificate is for a different identity.
    #[error("server issued a certificate for {found}, expected {expected}")]
    Identity {
        /// The identity in the certificate.
        found: Box<SpiffeId>,
        /// The requested identity.
        expected: SpiffeId,
    },
}

/// Parses a certificate that must name `expected` and match the key `key_der`.
///
/// # Errors
/// Returns `LeafError` otherwise.
pub(crate) fn parse_leaf(
    chain_pem: &str, key_der: &[u8], expected: &SpiffeId,
) -> Result<Svid, LeafError> {
    check_identity(Svid::from_pem(chain_pem, key_der)?, expected)
}

/// Returns `svid` if it names `expected`.
fn check_identity(svid: Svid, expected: &SpiffeId) -> Result<Svid, LeafError> {
    if svid.id != *expected {
        return Err(LeafError::Identity { found: svid.id.into(), expected: expected.clone() });
    }
    Ok(svid)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::name::ServiceName;
    use mesh_net::testing::TestCa;

    use super::*;

    #[test]
    fn removed_identity_is_invalid_until_reissued() {
        let ca = TestCa::new("td.example");
        let identities = Identities::new(ca.source(&ca.node_id("n1")), ca.trust());
        let (web, id): (ServiceName, _) = ("web".parse().unwrap(), ca.service_id("web"));
        identities.put(&web, ca.svid(&id));
        let source = identities.service(&web).unwrap();
        assert!(identities.is_current(&id, &source));
        identities.remove(&web);
        assert!(!identities.is_current(&id, &source), "the identity was removed");
        let next = ca.svid(&id);
        let serial = next.serial.clone();
        identities.put(&web, next);
        assert!(identities.is_current(&id, &source), "the identity was reissued");
        assert_eq!(source.current().serial, serial);
        assert!(identities.is_current(&ca.node_id("n1"), &identities.node()));
    }
}
