//! Who this host is: the node's certificate, one for each local service, and whom to trust.
//!
//! A join token enrols once ([`enrol`]); from then on the node's key is the credential. Private
//! keys are made here and never leave the host.

mod enrol;
mod manager;
mod renew;
mod revalidate;
mod store;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use arc_swap::ArcSwap;
pub use enrol::{EnrolError, Join, credential, load_or_enrol};
pub(crate) use manager::{Keeper, restore, run};
use mesh_core::identity::SpiffeId;
use mesh_core::name::ServiceName;
use mesh_core::time::UnixMillis;
use mesh_net::pem;
use mesh_net::telemetry::Chain;
use mesh_net::tls::{Svid, SvidSource, TlsError, TrustStore};
pub use mesh_proxy::state::identities::Identities;
pub use renew::{Inverted, renew_at};
use serde::Serialize;
pub(crate) use store::private_dir;
pub use store::{Enrolled, IdentityStore, StoreError};

/// The identity of a service as a program reads it that speaks TLS by itself. Not printed: it holds a
/// key.
#[derive(Serialize)]
pub(crate) struct Shown {
    /// The certificate with its intermediate, and its key.
    identity_pem: String,
    /// The CA certificates of the mesh.
    roots_pem: String,
    expires_at: UnixMillis,
}

/// What a program needs that is `service` and speaks TLS by itself.
///
/// # Errors
/// Why there is none, for people.
pub(crate) fn show(
    store: &IdentityStore, identities: &Identities, service: &ServiceName,
) -> Result<Shown, String> {
    let none = || {
        format!("{service} has no certificate here, expected a service that a host file declares")
    };
    let held = identities.service(service).ok_or_else(none)?.current();
    let kept = store.svid(service).map_err(|why| Chain(&why).to_string())?.ok_or_else(none)?;
    Ok(Shown {
        identity_pem: kept.chain_pem + &pem::encode("PRIVATE KEY", &kept.key_der),
        roots_pem: pem::certificates(&identities.trust().bundle().roots),
        expires_at: held.not_after,
    })
}

/// Why a certificate from a server is not taken.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LeafError {
    /// It is not one, or not of our key.
    #[error("server issued a certificate that cannot be used")]
    Tls(#[from] TlsError),
    /// It names someone else.
    #[error("server issued a certificate for {found}, expected {expected}")]
    Identity {
        /// Whom it names.
        found: Box<SpiffeId>,
        /// Whom it should.
        expected: SpiffeId,
    },
}

/// Reads a certificate that must name `expected` and be of the key `key_der`.
///
/// # Errors
/// [`LeafError`].
pub(crate) fn leaf(
    chain_pem: &str, key_der: &[u8], expected: &SpiffeId,
) -> Result<Svid, LeafError> {
    naming(Svid::from_pem(chain_pem, key_der)?, expected)
}

/// `svid`, if it names `expected`.
fn naming(svid: Svid, expected: &SpiffeId) -> Result<Svid, LeafError> {
    if svid.id != *expected {
        return Err(LeafError::Identity { found: svid.id.into(), expected: expected.clone() });
    }
    Ok(svid)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_net::testing::TestCa;

    use super::*;

    #[test]
    fn connections_lose_an_identity_that_is_taken_back_until_there_is_one_again() {
        let ca = TestCa::new("td.example");
        let identities = Identities::new(ca.source(&ca.node_id("n1")), ca.trust());
        let (web, id): (ServiceName, _) = ("web".parse().unwrap(), ca.service_id("web"));
        identities.put(&web, ca.svid(&id));
        let source = identities.service(&web).unwrap();
        assert!(identities.holds(&id, &source));
        identities.remove(&web);
        assert!(!identities.holds(&id, &source), "taken back");
        let next = ca.svid(&id);
        let serial = next.serial.clone();
        identities.put(&web, next);
        assert!(identities.holds(&id, &source), "there is one again");
        assert_eq!(source.current().serial, serial);
        assert!(identities.holds(&ca.node_id("n1"), &identities.node()));
    }
}
