//! Prepares the next CA: a new root, new intermediates, or a root that an external CA signs.
//!
//! The new CA is tested before it is staged. Its leaf certificates must verify on hosts that only
//! know the new root, and on hosts that only know one of the older roots.

use std::time::Duration;

use mesh_core::catalog::KeyHash;
use mesh_core::command::{AnchorRequest1, StageCa1};
use mesh_core::identity::{CaRole, SpiffeId};
use mesh_core::rotation::{AnchorRequest, CrossCert, Rotation, Scope};
use mesh_core::state::{ClusterState, Mesh, MeshState};
use mesh_core::time::UnixMillis;
use mesh_core::trust::{Bundle, CertAuthority, CertDer, Intermediate, Revoked};
use mesh_net::tls::{TlsError, TrustStore};
use rustls_pki_types::CertificateDer;

use super::authority::{self, CaError, CaParams};
use super::import::{self, ImportError};
use super::issue::{IssueError, Issuer};
use super::key::{CaKey, Curve};
use super::{CsrKey, Kek};

/// The lifetime of the test certificates that a CA issues before it is staged.
const TEST_LEAF_LIFETIME: Duration = Duration::from_secs(60);

/// The reason why a new CA could not be staged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StageError {
    /// The mesh is not initialized yet.
    #[error("the mesh is not initialised")]
    NotInitialised,
    /// A key or certificate could not be created or opened.
    #[error("cannot create the new CA")]
    Ca(#[source] Box<CaError>),
    /// The imported certificate cannot serve as the root CA.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// No certificate request is pending.
    #[error("no certificate request is pending: create one with `mesh ca csr` first")]
    NoRequest,
    /// The new CA could not issue a test certificate.
    #[error("the new CA cannot issue certificates")]
    Issue(#[source] Box<IssueError>),
    /// The new CA's leaf certificates would be rejected.
    #[error("the new CA does not verify at {at}")]
    Trial {
        /// The hosts on which verification would fail.
        at: &'static str,
        /// The verification error.
        #[source]
        source: Box<TlsError>,
    },
}

impl From<CaError> for StageError {
    fn from(error: CaError) -> Self {
        Self::Ca(Box::new(error))
    }
}

impl From<IssueError> for StageError {
    fn from(error: IssueError) -> Self {
        Self::Issue(Box::new(error))
    }
}

/// Prepares CA changes for a mesh, as of a given state and time.
#[derive(Clone, Copy)]
pub struct Stage<'a> {
    mesh: &'a Mesh,
    state: &'a MeshState,
    params: CaParams<'a>,
}

impl<'a> Stage<'a> {
    /// Creates a stage for the mesh of `state`, whose keys are sealed with `kek`.
    ///
    /// # Errors
    /// `StageError::NotInitialised` if there is no mesh yet.
    pub fn new(state: &'a MeshState, kek: &'a Kek, now: UnixMillis) -> Result<Self, StageError> {
        let mesh = state.mesh.as_deref().ok_or(StageError::NotInitialised)?;
        let (trust_domain, datacenter) = (&mesh.trust_domain, &mesh.datacenter);
        let params = CaParams { trust_domain, datacenter, kek, now, valid_from: now };
        Ok(Self { mesh, state, params })
    }

    /// Like `new`, but all certificates stay valid if a recent leap of the clock is corrected.
    pub(crate) fn of_cluster(
        state: &'a ClusterState, kek: &'a Kek, now: UnixMillis,
    ) -> Result<Self, StageError> {
        let mut stage = Self::new(state, kek, now)?;
        // The certificates must also be valid once a wrong clock has been corrected, either way.
        (stage.params.valid_from, stage.params.now) =
            (state.certain_time(now), now.max(state.clock));
        Ok(stage)
    }

    /// Prepares a rotation to a new self-signed root.
    ///
    /// # Errors
    /// `StageError` if the new CA cannot be created or does not verify.
    pub fn root(self) -> Result<StageCa1, StageError> {
        self.rotation_to(authority::create_with(self.params)?)
    }

    /// Like `root`, for a CA whose keys may be compromised. The command lists the current issuers
    /// for revocation, and also the issuers in `previous_issuers`, from a rotation that has just ended,
    /// unless they are already revoked.
    ///
    /// # Errors
    /// The errors of `Stage::root`.
    pub fn replacement(self, previous_issuers: Vec<KeyHash>) -> Result<StageCa1, StageError> {
        let is_denied =
            |key: &KeyHash| self.state.revoked.iter().any(|known| known.what == Revoked::Key(*key));
        let mut compromised = self.issuers()?;
        compromised.extend(previous_issuers.into_iter().filter(|key| !is_denied(key)));
        compromised.sort();
        compromised.dedup();
        Ok(StageCa1 { compromised, ..self.root()? })
    }

    /// Returns the keys of all issuers: those of the active CA, and those of the other CA during a
    /// rotation.
    ///
    /// # Errors
    /// `StageError::Ca` if a certificate is malformed.
    pub fn issuers(self) -> Result<Vec<KeyHash>, StageError> {
        let other = self.state.rotation().map(Rotation::other);
        self.keys(other.into_iter().chain([&self.mesh.ca]))
    }

    /// Returns the keys of the issuers that have stopped signing during an active rotation. They
    /// can be revoked before the rotation ends.
    ///
    /// # Errors
    /// `StageError::Ca` if a certificate is malformed.
    pub fn issuers_before(self) -> Result<Vec<KeyHash>, StageError> {
        let active = self.state.rotation().filter(|rotation| rotation.is_active());
        self.keys(active.map(Rotation::other))
    }

    /// Prepares a rotation to new intermediates below the active root.
    ///
    /// # Errors
    /// The errors of `Stage::root`.
    pub fn intermediates(self) -> Result<StageCa1, StageError> {
        let CertAuthority { root, root_key, .. } = self.mesh.ca.clone();
        let key = CaKey::open_for(self.params.kek, &self.params.name(None), &root_key, &root)?;
        let intermediates = self.params.intermediates(&root, key)?;
        let next = CertAuthority { root, root_key, intermediates };
        self.check(&next, &[])?;
        let (number, scope) = (self.next_rotation_number(), Scope::Intermediates);
        Ok(StageCa1 { number, scope, next, crosses: Vec::new(), compromised: Vec::new() })
    }

    /// Generates the key of a new root, and a CSR for an external CA to sign.
    ///
    /// # Errors
    /// `StageError::Ca` if the key or the request cannot be created.
    pub fn request(self) -> Result<AnchorRequest1, StageError> {
        let key = CaKey::generate(Curve::P384)?;
        let mut params = self.params.root_params()?;
        // The signer chooses the certificate's serial. The serial in the subject stays.
        params.serial_number = None;
        let csr_pem = params.serialize_request(&key).and_then(|csr| csr.pem());
        let csr_pem = csr_pem.map_err(CaError::Sign)?;
        let key = key.seal(self.params.kek, &self.params.name(None))?;
        Ok(AnchorRequest1 { key, csr_pem })
    }

    /// Prepares a rotation to the requested root, using the certificate in `pem` that an external
    /// CA issued for its key. No other certificate in `pem` is trusted.
    ///
    /// # Errors
    /// `StageError` if no request is pending, the certificate is unsuitable, or the new CA does not
    /// verify.
    pub fn import(self, pem: &str) -> Result<StageCa1, StageError> {
        let history = self.state.ca.as_deref();
        let request =
            history.and_then(|history| history.request.as_ref()).ok_or(StageError::NoRequest)?;
        let AnchorRequest { key: root_key, .. } = request.clone();
        let key = CaKey::open(self.params.kek, &self.params.name(None), &root_key)?;
        let root = import::anchor(pem, &key, self.params.now)?;
        let intermediates = self.params.intermediates(&root, key)?;
        self.rotation_to(CertAuthority { root, root_key, intermediates })
    }

    /// Returns the keys of all issuers of `cas`.
    fn keys<'b>(
        self, cas: impl IntoIterator<Item = &'b CertAuthority>,
    ) -> Result<Vec<KeyHash>, StageError> {
        let key = |(role, intermediate): (&CaRole, &Intermediate)| {
            authority::key_hash(&intermediate.cert, &self.params.name(Some(*role)))
        };
        let issuers = cas.into_iter().flat_map(|ca| &ca.intermediates);
        Ok(issuers.map(key).collect::<Result<_, _>>()?)
    }

    fn next_rotation_number(self) -> u64 {
        self.state.ca.as_ref().map_or(0, |history| history.rotations) + 1
    }

    /// Prepares the rotation to `next`, which every older root cross-signs.
    fn rotation_to(self, next: CertAuthority) -> Result<StageCa1, StageError> {
        let name = self.params.name(None);
        let current = (&self.mesh.ca.root, &self.mesh.ca.root_key);
        let former = self.state.former_anchors().iter().map(|f| (&f.root, &f.root_key));
        let cross = |(root, sealed): (&CertDer, _)| {
            let key = CaKey::open_for(self.params.kek, &name, &next.root_key, &next.root)?;
            let signer_key = CaKey::open_for(self.params.kek, &name, sealed, root)?;
            let cert = self.params.cross_sign(&next.root, &key, root, signer_key)?;
            Ok(CrossCert { issuer: root.clone(), cert })
        };
        let crosses: Vec<_> =
            [current].into_iter().chain(former).map(cross).collect::<Result<_, CaError>>()?;
        self.check(&next, &crosses)?;
        let (number, scope, compromised) = (self.next_rotation_number(), Scope::Root, Vec::new());
        Ok(StageCa1 { number, scope, next, crosses, compromised })
    }

    /// Checks that leaf certificates of `next` verify on hosts that know its root, and on hosts
    /// that only know an earlier root.
    fn check(self, next: &CertAuthority, crosses: &[CrossCert]) -> Result<(), StageError> {
        let issuer = Issuer::open(self.params.trust_domain, next, self.params.kek)?;
        for role in CaRole::ALL {
            let chain = self.issue_test_chain(&issuer, role)?;
            let hosts = "hosts that know its root";
            self.verify(&chain, &[], &next.root, hosts)?;
            for CrossCert { issuer, cert } in crosses {
                self.verify(
                    &chain,
                    std::slice::from_ref(cert),
                    issuer,
                    "hosts that only know an earlier root",
                )?;
            }
        }
        Ok(())
    }

    /// Issues a test certificate for `role` with a throwaway key, and returns its chain.
    fn issue_test_chain(self, issuer: &Issuer, role: CaRole) -> Result<Vec<CertDer>, StageError> {
        let CaParams { trust_domain, datacenter, now, .. } = self.params;
        let subject = match role {
            CaRole::Server => format!("dc/{datacenter}/server/trial"),
            CaRole::Node => format!("dc/{datacenter}/node/trial"),
            CaRole::Service => format!("ns/default/dc/{datacenter}/svc/trial"),
            CaRole::Operator => "operator/trial".to_owned(),
        };
        let id: SpiffeId =
            format!("spiffe://{trust_domain}/{subject}").parse().map_err(|_| CaError::Crypto)?;
        let (_, csr) = mesh_net::csr::generate().map_err(|_| CaError::Crypto)?;
        let key = CsrKey::from_pem(&csr).map_err(|_| CaError::Crypto)?;
        Ok(issuer.issue(&id, &key, TEST_LEAF_LIFETIME, now)?.chain)
    }

    fn verify(
        self, chain: &[CertDer], crosses: &[CertDer], root: &CertDer, hosts: &'static str,
    ) -> Result<(), StageError> {
        let trust_domain = self.params.trust_domain.clone();
        let bundle = Bundle { trust_domain, roots: vec![root.clone()], revoked: Vec::new() };
        let chain = chain.iter().chain(crosses).map(|cert| CertificateDer::from(cert.0.as_slice()));
        let chain: Vec<_> = chain.collect();
        TrustStore::new(&bundle)
            .and_then(|trust| trust.verify(&chain, self.params.now))
            .map(drop)
            .map_err(|source| StageError::Trial { at: hosts, source: Box::new(source) })
    }
}
