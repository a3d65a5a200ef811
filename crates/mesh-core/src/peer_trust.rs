//! What it takes to verify the certificates of a peer, which is another mesh.
//!
//! Two meshes may have the same datacenter name, so each calls the other by a name of its own choice.
//! Above TLS, the service `web` of the peer `west` has this mesh's trust domain and the datacenter
//! `west`. Rules, logs and applications see only that *local ID*.

use serde::{Deserialize, Serialize};

use crate::catalog::KeyHash;
use crate::identity::{SpiffeId, TrustDomain};
use crate::name::Datacenter;
pub use crate::pseudo_service::{peer_of, trust_service};

/// A peer's identity, roots and deny list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct PeerTrust {
    /// The trust domain in its certificates.
    pub trust_domain: TrustDomain,
    /// The datacenter in its certificates.
    pub datacenter: Datacenter,
    /// Its root certificates, as PEM.
    pub roots_pem: String,
    /// The identities that it has revoked.
    pub identities: Vec<SpiffeId>,
    /// The keys that it has revoked.
    pub keys: Vec<KeyHash>,
    /// The serials and serial prefixes that it has revoked.
    pub serials: Vec<String>,
}

impl PeerTrust {
    /// Creates a value with an empty deny list.
    pub fn new(trust_domain: TrustDomain, datacenter: Datacenter, roots_pem: String) -> Self {
        let (identities, keys, serials) = Default::default();
        Self { trust_domain, datacenter, roots_pem, identities, keys, serials }
    }

    /// Returns whether `id`, as a certificate has it, belongs to this peer.
    pub fn owns(&self, id: &SpiffeId) -> bool {
        id.trust_domain == self.trust_domain && id.datacenter() == Some(&self.datacenter)
    }
}
