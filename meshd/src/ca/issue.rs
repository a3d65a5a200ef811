//! Issues short-lived leaf certificates, each for one identity.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use mesh_core::catalog::KeyHash;
use mesh_core::identity::{CaRole, MESH_NAME, SERVER_NAMES, SpiffeId, Subject, TrustDomain};
use mesh_core::rotation_plan::CaValidity;
use mesh_core::state::{Mesh, MeshState};
use mesh_core::time::UnixMillis;
use mesh_core::trust::{CertAuthority, CertDer, Intermediate};
use rcgen::string::Ia5String;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose,
    SanType, SerialNumber, SubjectPublicKeyInfo,
};
use rustls_pki_types::CertificateDer;

use super::authority::{
    BACKDATE_MS, CaError, cert_validity, date_time, node_tagged_serial, random_serial,
};
use super::key::CaKey;
use super::seal::KeyName;
use super::{CsrKey, Kek, pem};

/// The default and maximum lifetime of a leaf certificate. The previous root stays trusted for this
/// long.
pub const LEAF_LIFETIME: Duration = Duration::from_secs(86_400);

/// An opened CA that signs leaf certificates. It holds the intermediate keys, in memory only, and
/// not the root key, which issuing does not need.
pub struct Issuer {
    trust_domain: TrustDomain,
    root: CertDer,
    roles: BTreeMap<CaRole, RoleIssuer>,
    chains: Chains,
}

/// The cross-certificates that chains carry in addition to the leaf and intermediate, during and
/// after a root rotation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chains {
    /// The cross-certificates in every leaf's chain.
    pub leaves: Vec<CertDer>,
    /// The cross-certificates that servers present.
    pub servers: Vec<CertDer>,
}

/// An intermediate CA with its decrypted key.
struct RoleIssuer {
    cert: CertDer,
    issuer: rcgen::Issuer<'static, CaKey>,
    not_before: UnixMillis,
    not_after: UnixMillis,
}

/// An issued certificate with the chain that verifiers need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaf {
    /// The identity in the certificate.
    pub id: SpiffeId,
    /// The leaf, its intermediate, and the cross-certificate during a root rotation.
    pub chain: Vec<CertDer>,
    /// SHA-256 of its public key.
    pub key: KeyHash,
    /// The serial in hex: big-endian, without leading zero bytes.
    pub serial: String,
    /// The start of its validity, in whole seconds.
    pub not_before: UnixMillis,
    /// The end of its validity, in whole seconds.
    pub not_after: UnixMillis,
}

/// The reason why a leaf certificate was not issued.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IssueError {
    /// The identity belongs to another mesh.
    #[error("{id} is of another trust domain, expected {expected}")]
    TrustDomain {
        /// The requested identity.
        id: SpiffeId,
        /// This mesh's trust domain.
        expected: TrustDomain,
    },
    /// The identity is that of an intermediate CA.
    #[error("{0} names a CA, expected a service, node or server")]
    NotALeaf(SpiffeId),
    /// The intermediate has expired or is not yet valid, because a clock is wrong or a rotation was
    /// missed.
    #[error(
        "the intermediate for {id} is valid from {not_before} to {not_after}, expected it to be at {now}: check this host's clock"
    )]
    IssuerValidity {
        /// The requested identity.
        id: SpiffeId,
        /// The start of the intermediate's validity.
        not_before: UnixMillis,
        /// The end of the intermediate's validity.
        not_after: UnixMillis,
        /// The current time.
        now: UnixMillis,
    },
    /// The requested lifetime is less than one second.
    #[error("lifetime is {0:?}, expected at least one second")]
    Lifetime(Duration),
    /// The CA failed.
    #[error(transparent)]
    Ca(#[from] CaError),
}

impl Issuer {
    /// Opens `ca` with `kek`.
    ///
    /// # Errors
    /// `CaError` if the key-encryption key is wrong or the CA is incomplete.
    pub fn open(
        trust_domain: &TrustDomain, ca: &CertAuthority, kek: &Kek,
    ) -> Result<Self, CaError> {
        let open = |role: CaRole| {
            let intermediate = ca.intermediates.get(&role).ok_or(CaError::NoIntermediate(role))?;
            let name = KeyName { trust_domain: trust_domain.clone(), role: Some(role) };
            Ok((role, RoleIssuer::open(intermediate, name, kek)?))
        };
        let roles = CaRole::ALL.into_iter().map(open).collect::<Result<_, CaError>>()?;
        let (trust_domain, root) = (trust_domain.clone(), ca.root.clone());
        Ok(Self { trust_domain, root, roles, chains: Chains::default() })
    }

    /// Opens the CA of `state` with `kek`.
    ///
    /// # Errors
    /// The errors of `Issuer::open`.
    pub fn of_mesh(mesh: &Mesh, state: &MeshState, kek: &Kek) -> Result<Self, CaError> {
        let chains = Chains { leaves: state.crosses(), servers: state.crosses_of_servers() };
        Ok(Self { chains, ..Self::open(&mesh.trust_domain, &mesh.ca, kek)? })
    }

    /// Issues a leaf certificate that binds `key` to `id`. It is valid from up to five minutes
    /// before `now` until `lifetime` after it, but never longer than its intermediate.
    ///
    /// The caller decides whether the requester may have `id`.
    ///
    /// # Errors
    /// `IssueError` if the identity or lifetime is invalid, or the CA cannot sign.
    pub fn issue(
        &self, id: &SpiffeId, key: &CsrKey, lifetime: Duration, now: UnixMillis,
    ) -> Result<Leaf, IssueError> {
        let key_hash = key.hash();
        let holder = (id.issuer_role() == Some(CaRole::Node)).then_some(&key_hash);
        self.issue_on(holder, id, key, (lifetime, now))
    }

    /// Like `issue`, for an identity on the node that enrolled with the key `holder`. The serial
    /// identifies that node, so that the node can be revoked together with all of its certificates.
    ///
    /// # Errors
    /// The errors of `Issuer::issue`.
    pub fn issue_on(
        &self, holder: Option<&KeyHash>, id: &SpiffeId, key: &CsrKey,
        (lifetime, now): (Duration, UnixMillis),
    ) -> Result<Leaf, IssueError> {
        self.issue_named(holder, id, &[], key, (lifetime, now))
    }

    /// Like `issue_on`, with further `dns_names`.
    pub(crate) fn issue_named(
        &self, holder: Option<&KeyHash>, id: &SpiffeId, dns_names: &[String], key: &CsrKey,
        (lifetime, now): (Duration, UnixMillis),
    ) -> Result<Leaf, IssueError> {
        let issuer = self.role_for(id)?;
        let (not_before, not_after) = issuer.validity(id, lifetime, now)?;
        let serial = holder.map_or_else(random_serial, node_tagged_serial)?;
        let mut params = leaf_params(id, &serial).map_err(CaError::Sign)?;
        for name in dns_names {
            let name = Ia5String::try_from(name.as_str()).map_err(CaError::Sign)?;
            params.subject_alt_names.push(SanType::DnsName(name));
        }
        params.not_before = date_time(not_before)?;
        params.not_after = date_time(not_after)?;
        let spki = SubjectPublicKeyInfo::from_der(key.spki()).map_err(CaError::Sign)?;
        let cert = params.signed_by(&spki, &issuer.issuer).map_err(CaError::Sign)?;
        let zeros = serial.iter().take_while(|byte| **byte == 0).count();
        Ok(Leaf {
            id: id.clone(),
            chain: [CertDer(cert.der().to_vec()), issuer.cert.clone()]
                .into_iter()
                .chain(self.chains.leaves.iter().cloned())
                .collect(),
            key: key.hash(),
            serial: hex::encode(&serial[zeros..]),
            not_before,
            not_after,
        })
    }

    /// Returns the root CA that this issuer's leaf certificates chain to.
    pub fn root(&self) -> &CertDer {
        &self.root
    }

    /// Returns the chain of `leaf` followed by the root, as PEM. Servers present this for joining
    /// hosts that only know the root's hash, and for hosts that know a previous root.
    pub fn pem_with_root(&self, leaf: &Leaf) -> String {
        let leaf_and_intermediate = leaf.chain.iter().take(2);
        pem::certificates(leaf_and_intermediate.chain(&self.chains.servers).chain([&self.root]))
    }

    fn role_for(&self, id: &SpiffeId) -> Result<&RoleIssuer, IssueError> {
        if id.trust_domain != self.trust_domain {
            let expected = self.trust_domain.clone();
            return Err(IssueError::TrustDomain { id: id.clone(), expected });
        }
        let role = id.issuer_role().ok_or_else(|| IssueError::NotALeaf(id.clone()))?;
        Ok(self.roles.get(&role).ok_or(CaError::NoIntermediate(role))?)
    }
}

/// Identifies the CA without printing its keys.
impl fmt::Debug for Issuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { trust_domain, root, roles: _, chains: _ } = self;
        f.debug_struct("Issuer")
            .field("trust_domain", trust_domain)
            .field("root", root)
            .finish_non_exhaustive()
    }
}

impl RoleIssuer {
    fn open(intermediate: &Intermediate, name: KeyName, kek: &Kek) -> Result<Self, CaError> {
        let CaValidity { not_before, not_after } = cert_validity(&intermediate.cert, &name)?;
        let key = CaKey::open_for(kek, &name, &intermediate.key, &intermediate.cert)?;
        let der = CertificateDer::from(intermediate.cert.0.as_slice());
        let issuer = rcgen::Issuer::from_ca_cert_der(&der, key)
            .map_err(|error| CaError::Certificate { name, why: error.to_string() })?;
        Ok(Self { cert: intermediate.cert.clone(), issuer, not_before, not_after })
    }

    /// Returns the validity period of a leaf for `id` issued at `now`. It is clamped to this
    /// intermediate's validity, which the signing library does not check.
    fn validity(
        &self, id: &SpiffeId, lifetime: Duration, now: UnixMillis,
    ) -> Result<(UnixMillis, UnixMillis), IssueError> {
        if lifetime < Duration::from_secs(1) {
            return Err(IssueError::Lifetime(lifetime));
        }
        let Self { not_before, not_after, .. } = *self;
        if now < not_before || now >= not_after {
            return Err(IssueError::IssuerValidity { id: id.clone(), not_before, not_after, now });
        }
        let truncate_to_seconds = |at: UnixMillis| UnixMillis(at.0 / 1000 * 1000);
        let lifetime_ms = u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX);
        // These certificates are renewed at 40% of their total validity, so backdate them by at
        // most a quarter of the lifetime.
        let is_renewed = matches!(id.issuer_role(), Some(CaRole::Node | CaRole::Service));
        let backdate_ms = if is_renewed { BACKDATE_MS.min(lifetime_ms / 4) } else { BACKDATE_MS };
        let begin = now.0.saturating_sub(backdate_ms);
        let begin = truncate_to_seconds(UnixMillis(begin)).max(not_before);
        let end = truncate_to_seconds(now.plus(lifetime_ms)).min(not_after);
        Ok((begin, end))
    }
}

impl Leaf {
    /// Returns the chain as PEM: the leaf, then its intermediate.
    pub fn pem(&self) -> String {
        pem::certificates(&self.chain)
    }
}

/// Returns the leaf profile (X.509-SVID §2 to §5), which has exactly one URI SAN. Servers and nodes
/// also have DNS names, which the mesh itself ignores.
fn leaf_params(id: &SpiffeId, serial: &[u8]) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::default();
    // The URI SAN is the identity. Some servers also want a common name. Below a company's root,
    // the prefix keeps a service from passing for a user or a host of the same name.
    params.distinguished_name = DistinguishedName::new();
    if let Subject::Service { service, .. } = &id.subject {
        params.distinguished_name.push(DnType::CommonName, format!("service:{service}"));
    }
    params.serial_number = Some(SerialNumber::from_slice(serial));
    let names: &[&str] = match id.subject {
        Subject::Server { .. } => &SERVER_NAMES,
        Subject::Node { .. } => &[MESH_NAME],
        Subject::Service { .. } | Subject::Operator(_) | Subject::Ca(_) => &[],
    };
    params.subject_alt_names = vec![SanType::URI(Ia5String::try_from(id.to_string())?)];
    for name in names {
        params.subject_alt_names.push(SanType::DnsName(Ia5String::try_from(*name)?));
    }
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}
