//! The trust store: the current roots and deny list, which can be replaced while connections are
//! open.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use mesh_core::catalog::KeyHash;
use mesh_core::identity::{SpiffeId, TrustDomain};
use mesh_core::name::Datacenter;
use mesh_core::peer_trust::PeerTrust;
use mesh_core::time::UnixMillis;
use mesh_core::trust::{Bundle, CertDer, Revocation, Revoked, SERIAL_TAG_LEN, serial_prefix};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, TrustAnchor};

use super::{PeerIdentity, ROOTS_MAX, TlsError};
use crate::clock;

/// The current roots and deny list. Each handshake loads them once, without blocking.
#[derive(Debug)]
pub struct TrustStore {
    /// This mesh's own.
    own: ArcSwap<PreparedBundle>,
    peers: ArcSwap<Vec<TrustedPeer>>,
    admits_long_expired: AtomicBool,
}

/// Another mesh, whose services may use the data path.
#[derive(Debug)]
struct TrustedPeer {
    name: Datacenter,
    trust: Arc<PeerTrust>,
    prepared: Arc<PreparedBundle>,
}

impl TrustedPeer {
    /// Returns `None` if the peer's roots are invalid.
    fn new(name: &Datacenter, trust: &Arc<PeerTrust>) -> Option<Self> {
        let prepared = Arc::new(PreparedBundle::new(&bundle_of(trust).ok()?).ok()?);
        Some(Self { name: name.clone(), trust: Arc::clone(trust), prepared })
    }
}

/// A bundle prepared for verification, with parsed anchors and an indexed deny list.
#[derive(Clone, Debug)]
pub(crate) struct PreparedBundle {
    pub(crate) bundle: Arc<Bundle>,
    pub(crate) anchors: Vec<TrustAnchor<'static>>,
    /// Retired root CAs, trusted only for nodes that are renewing and for `servers`.
    pub(crate) retired_anchors: Vec<TrustAnchor<'static>>,
    /// The keys of the known servers.
    pub(crate) servers: HashSet<KeyHash>,
    identities: HashSet<SpiffeId>,
    keys: HashSet<KeyHash>,
    serials: HashSet<String>,
    /// The revoked serial prefixes.
    prefixes: HashSet<String>,
}

impl TrustStore {
    /// Creates a store that trusts `bundle`.
    ///
    /// # Errors
    /// `TlsError::Root` if a root is not a valid trust anchor, or `TlsError::Roots` if there are
    /// none or too many.
    pub fn new(bundle: &Bundle) -> Result<Arc<Self>, TlsError> {
        Ok(Self::without_peers(PreparedBundle::new(bundle)?))
    }

    /// Creates a store that trusts nothing, for configurations that pin a root before the bundle is
    /// known.
    pub fn empty() -> Arc<Self> {
        #[expect(clippy::expect_used, reason = "the literal is a valid trust domain")]
        let trust_domain: TrustDomain = "nobody.invalid".parse().expect("a trust domain");
        let bundle = Bundle { trust_domain, roots: Vec::new(), revoked: Vec::new() };
        Self::without_peers(PreparedBundle::index(&bundle, Vec::new()))
    }

    fn without_peers(own: PreparedBundle) -> Arc<Self> {
        let (own, peers) = (ArcSwap::from_pointee(own), ArcSwap::default());
        Arc::new(Self { own, peers, admits_long_expired: AtomicBool::new(false) })
    }

    /// Lets a node whose certificate has expired complete a handshake to renew it, however long ago
    /// that was. The caller must then enforce the grace period.
    pub fn admit_long_expired_nodes(&self) {
        self.admits_long_expired.store(true, Ordering::Relaxed);
    }

    /// Returns for how long after its expiry a node's certificate passes a handshake for renewal.
    pub(super) fn grace_ms(&self) -> u64 {
        if self.admits_long_expired.load(Ordering::Relaxed) {
            u64::MAX
        } else {
            super::OFFLINE_GRACE_MS
        }
    }

    /// Uses `bundle` for all later handshakes. On error, the current bundle is kept.
    ///
    /// # Errors
    /// The same as `new`, and `TlsError::BundleDomain` if the bundle has a different trust domain.
    pub fn update(&self, bundle: &Bundle) -> Result<(), TlsError> {
        self.update_with(bundle, &[], &[])
    }

    /// Like `update`, with retired roots for hosts that were offline during a rotation. Listeners
    /// that accept expired nodes also accept node certificates under a `retired_roots` root, and mark them
    /// as expired. A server under such a root is accepted if its key is in `servers`.
    ///
    /// # Errors
    /// The same as `update`.
    pub fn update_with(
        &self, bundle: &Bundle, retired_roots: &[CertDer], servers: &[KeyHash],
    ) -> Result<(), TlsError> {
        let current = self.own.load();
        if !current.bundle.roots.is_empty() && current.bundle.trust_domain != bundle.trust_domain {
            let (found, expected) =
                (bundle.trust_domain.clone(), current.bundle.trust_domain.clone());
            return Err(TlsError::BundleDomain { found, expected });
        }
        let mut trusted = PreparedBundle::new(bundle)?;
        if !retired_roots.is_empty() {
            trusted.retired_anchors = anchors(retired_roots)?;
            trusted.servers = servers.iter().copied().collect();
        }
        self.own.store(Arc::new(trusted));
        super::advance_generation();
        Ok(())
    }

    /// Creates a store that trusts only `peer`, including its servers.
    ///
    /// # Errors
    /// The same as `new`, and `TlsError::Pem`.
    pub fn of_peer(peer: &PeerTrust) -> Result<Arc<Self>, TlsError> {
        Self::new(&bundle_of(peer)?)
    }

    /// Accepts the services of exactly these `peers`, each under its own roots and deny list. One
    /// whose roots are invalid is left out.
    pub fn set_peers(&self, peers: &[(Datacenter, Arc<PeerTrust>)]) {
        let current = self.peers.load();
        let trusted = current.iter().map(|peer| (&peer.name, &peer.trust));
        if trusted.eq(peers.iter().map(|(name, trust)| (name, trust))) {
            return;
        }
        let valid = peers.iter().filter_map(|(name, trust)| TrustedPeer::new(name, trust));
        self.peers.store(Arc::new(valid.collect()));
        // Open connections are checked again when the bundle is another object.
        self.own.rcu(|old| PreparedBundle {
            bundle: Arc::new(Bundle::clone(&old.bundle)),
            ..PreparedBundle::clone(old)
        });
        super::advance_generation();
    }

    /// Returns the local ID of a peer's service, given the `id` in its certificate.
    pub fn local_id(&self, id: &SpiffeId) -> Option<SpiffeId> {
        let peers = self.peers.load();
        let peer = peers.iter().find(|one| one.trust.owns(id))?;
        Some(SpiffeId::service(
            &self.own.load().bundle.trust_domain,
            &peer.name,
            id.as_service()?.1,
        ))
    }

    /// The inverse of `local_id`.
    pub fn certified_id(&self, local: &SpiffeId) -> Option<SpiffeId> {
        let (peers, (name, service)) = (self.peers.load(), local.as_service()?);
        let PeerTrust { trust_domain, datacenter, .. } =
            &*peers.iter().find(|one| one.name == *name)?.trust;
        Some(SpiffeId::service(trust_domain, datacenter, service))
    }

    /// Returns the bundle that must verify `id`: that of its peer, or else this mesh's.
    pub(crate) fn bundle_for(&self, id: &SpiffeId) -> Arc<PreparedBundle> {
        let peers = self.peers.load();
        let peer =
            peers.iter().find(|one| one.trust.owns(id)).filter(|_| id.as_service().is_some());
        peer.map_or_else(|| self.load(), |peer| Arc::clone(&peer.prepared))
    }

    /// Returns the current bundle.
    pub fn bundle(&self) -> Arc<Bundle> {
        self.own.load().bundle.clone()
    }

    /// Returns whether the deny list matches the peer's identity, key or serial, or its issuer's
    /// key. Open connections are rechecked with this when the list changes.
    pub fn is_revoked(&self, peer: &PeerIdentity) -> bool {
        self.own.load().denies(peer)
    }

    /// Like `is_revoked`, for the service of another mesh that has connected under the local ID `id`.
    /// Either mesh may revoke it, and so does the end of the peering.
    pub fn is_foreign_revoked(&self, peer: &PeerIdentity, id: &SpiffeId) -> bool {
        self.local_id(&peer.id).as_ref() != Some(id)
            || self.bundle_for(&peer.id).denies(peer)
            || self.own.load().identities.contains(id)
            || self.is_revoked(peer)
    }

    /// Returns whether the deny list matches a certificate itself, ignoring its issuer. Used for
    /// this process's own certificates and for those whose key is already known.
    pub fn is_named(&self, id: &SpiffeId, key: &KeyHash, serial: &str) -> bool {
        self.own.load().revoked_by(id, key, serial).is_some()
    }

    /// Returns the peer identified by `certs`, the chain of a completed handshake, or `None` if
    /// there is no certificate. A peer that chains only to a retired root counts as expired.
    ///
    /// # Errors
    /// The same as `peer_identity`.
    pub fn peer(
        &self, certs: Option<&[CertificateDer<'_>]>,
    ) -> Result<Option<PeerIdentity>, TlsError> {
        let mut peer = super::peer_identity(certs)?;
        let rotated = !self.own.load().retired_anchors.is_empty();
        if let (Some(peer), Some(certs), true) = (&mut peer, certs, rotated) {
            peer.expired |= self.verify(certs, clock::now()).is_err();
        }
        Ok(peer)
    }

    /// Verifies the chain `certs`, leaf first, at time `now`, as a client connecting to its holder
    /// would.
    ///
    /// # Errors
    /// Returns the first violation.
    pub fn verify(
        &self, certs: &[CertificateDer<'_>], now: UnixMillis,
    ) -> Result<PeerIdentity, TlsError> {
        super::verify::chain(self, certs, now)
    }

    pub(crate) fn load(&self) -> Arc<PreparedBundle> {
        self.own.load_full()
    }
}

impl PreparedBundle {
    fn new(bundle: &Bundle) -> Result<Self, TlsError> {
        Ok(Self::index(bundle, anchors(&bundle.roots)?))
    }

    fn index(bundle: &Bundle, anchors: Vec<TrustAnchor<'static>>) -> Self {
        let mut trusted = Self {
            bundle: Arc::new(bundle.clone()),
            anchors,
            retired_anchors: Vec::new(),
            servers: HashSet::new(),
            identities: HashSet::new(),
            keys: HashSet::new(),
            serials: HashSet::new(),
            prefixes: HashSet::new(),
        };
        for entry in &bundle.revoked {
            match &entry.what {
                Revoked::Identity(id) => trusted.identities.insert(id.clone()),
                Revoked::Key(key) => trusted.keys.insert(*key),
                Revoked::Serial(serial) => {
                    let serial = serial.to_ascii_lowercase();
                    match serial_prefix(&serial) {
                        Some(digits) => trusted.prefixes.insert(digits.to_owned()),
                        None => trusted.serials.insert(serial),
                    }
                }
            };
        }
        trusted
    }

    fn denies(&self, peer: &PeerIdentity) -> bool {
        self.revoked_by(&peer.id, &peer.key, &peer.serial).is_some()
            || peer.beside.iter().any(|key| self.keys.contains(key))
    }

    /// Describes the deny list entry that matches a certificate of `id`, if any.
    pub(crate) fn revoked_by(&self, id: &SpiffeId, key: &KeyHash, serial: &str) -> Option<String> {
        if self.identities.contains(id) {
            return Some(format!("identity {id}"));
        }
        self.key_or_serial(key, serial)
    }

    /// Like `revoked_by`, for a certificate that may have no identity, such as a cross-signed root.
    pub(crate) fn key_or_serial(&self, key: &KeyHash, serial: &str) -> Option<String> {
        if self.keys.contains(key) {
            return Some(format!("key {key}"));
        }
        let prefix = serial.get(..2 * SERIAL_TAG_LEN);
        let denied = self.serials.contains(serial)
            || prefix.is_some_and(|digits| self.prefixes.contains(digits));
        denied.then(|| format!("serial {serial}"))
    }
}

fn bundle_of(peer: &PeerTrust) -> Result<Bundle, TlsError> {
    let revoked = (peer.identities.iter().cloned().map(Revoked::Identity))
        .chain(peer.keys.iter().copied().map(Revoked::Key))
        .chain(peer.serials.iter().cloned().map(Revoked::Serial));
    let revoked = revoked.map(|what| Revocation { what, at: UnixMillis(0), reason: String::new() });
    Ok(Bundle {
        trust_domain: peer.trust_domain.clone(),
        roots: roots_from_pem(&peer.roots_pem)?,
        revoked: revoked.collect(),
    })
}

/// Parses `roots` into trust anchors, in order.
pub(crate) fn anchors(roots: &[CertDer]) -> Result<Vec<TrustAnchor<'static>>, TlsError> {
    let found = roots.len();
    if found == 0 || found > ROOTS_MAX {
        return Err(TlsError::Roots { found });
    }
    let parse = |(index, root): (usize, &CertDer)| {
        let der = CertificateDer::from(root.0.as_slice());
        anchor(&der).map_err(|error| TlsError::Root { index, why: error.to_string() })
    };
    roots.iter().enumerate().map(parse).collect()
}

/// Parses `der` into a trust anchor.
pub(crate) fn anchor(der: &CertificateDer<'_>) -> Result<TrustAnchor<'static>, webpki::Error> {
    webpki::anchor_from_trusted_cert(der).map(|anchor| anchor.to_owned())
}

/// Parses the certificates in a PEM text as the roots of a bundle.
///
/// # Errors
/// `TlsError::Pem` if a section does not parse, or `TlsError::Roots` if there are none or too many.
pub fn roots_from_pem(pem: &str) -> Result<Vec<CertDer>, TlsError> {
    let roots: Vec<CertDer> = certs_from_pem(pem)?.iter().map(|c| CertDer(c.to_vec())).collect();
    match roots.len() {
        1..=ROOTS_MAX => Ok(roots),
        found => Err(TlsError::Roots { found }),
    }
}

/// Parses all certificates in a PEM text, skipping other sections.
pub(crate) fn certs_from_pem(pem: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    CertificateDer::pem_slice_iter(pem.trim_start_matches('\u{feff}').as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|error| TlsError::Pem(error.to_string()))
}
