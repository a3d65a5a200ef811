//! A CA for tests, which issues a root, one intermediate per role, and valid or invalid leaves.
//!
//! Only built with the `testing` feature, for other crates' dev-dependencies. It is never part of a
//! release binary.
#![expect(clippy::expect_used, reason = "tests fail by panicking")]

pub mod linearizability;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::identity::{CaRole, SpiffeId, TrustDomain};
use mesh_core::name::{Datacenter, NodeName, ServerName, ServiceName};
use mesh_core::time::UnixMillis;
use mesh_core::trust::{Bundle, CertDer, Revocation, Revoked};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};
use time::OffsetDateTime;

use crate::hash;
use crate::tls::{Svid, SvidSource, TrustStore};

type Issuer = CertifiedIssuer<'static, KeyPair>;

/// An in-memory mesh CA.
pub struct TestCa {
    /// Its trust domain.
    pub trust_domain: TrustDomain,
    /// The datacenter of its identities.
    pub datacenter: Datacenter,
    root: Issuer,
    intermediates: BTreeMap<CaRole, Issuer>,
}

/// A leaf certificate and its key, not yet validated.
#[derive(Clone)]
pub struct TestLeaf {
    /// Leaf, intermediate and root, in PEM.
    pub chain_pem: String,
    /// The private key in PKCS#8 DER.
    pub key_der: Vec<u8>,
}

impl TestLeaf {
    /// Returns the leaf as an SVID. Panics if it violates the X.509-SVID profile.
    pub fn svid(&self) -> Svid {
        Svid::from_pem(&self.chain_pem, &self.key_der).expect("a leaf that conforms to the profile")
    }
}

impl TestCa {
    /// Creates a CA for `trust_domain` and the datacenter `dc1`.
    pub fn new(trust_domain: &str) -> Self {
        let trust_domain: TrustDomain = trust_domain.parse().expect("a trust domain");
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let root = CertifiedIssuer::self_signed(authority("mesh root", None), key).expect("a root");
        let intermediates = CaRole::ALL.into_iter().map(|role| {
            let id = SpiffeId::ca(&trust_domain, role);
            let params = authority(role.as_str(), Some(&id));
            let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
            (role, CertifiedIssuer::signed_by(params, key, &root).expect("an intermediate"))
        });
        let intermediates = intermediates.collect();
        let datacenter = "dc1".parse().expect("a datacenter");
        Self { trust_domain, datacenter, root, intermediates }
    }

    /// Returns the trust bundle, with an empty deny list.
    pub fn bundle(&self) -> Bundle {
        let roots = vec![CertDer(self.root.der().to_vec())];
        Bundle { trust_domain: self.trust_domain.clone(), roots, revoked: Vec::new() }
    }

    /// Returns the trust bundle with `what` revoked.
    pub fn bundle_without(&self, what: Revoked) -> Bundle {
        let entry = Revocation { what, at: UnixMillis(0), reason: "test".to_owned() };
        Bundle { revoked: vec![entry], ..self.bundle() }
    }

    /// Returns a trust store for this CA.
    pub fn trust(&self) -> Arc<TrustStore> {
        TrustStore::new(&self.bundle()).expect("a bundle")
    }

    /// Returns the root in PEM.
    pub fn root_pem(&self) -> String {
        self.root.pem()
    }

    /// Returns the SHA-256 of the root's DER, which join tokens pin.
    pub fn pin(&self) -> [u8; 32] {
        hash::sha256(self.root.der())
    }

    /// Returns the identity of the service `name`.
    pub fn service_id(&self, name: &str) -> SpiffeId {
        let name: ServiceName = name.parse().expect("a service name");
        SpiffeId::service(&self.trust_domain, &self.datacenter, &name)
    }

    /// Returns the identity of the node `name`.
    pub fn node_id(&self, name: &str) -> SpiffeId {
        let name: NodeName = name.parse().expect("a node name");
        SpiffeId::node(&self.trust_domain, &self.datacenter, &name)
    }

    /// Returns the identity of the server `name`.
    pub fn server_id(&self, name: &str) -> SpiffeId {
        let name: ServerName = name.parse().expect("a server name");
        SpiffeId::server(&self.trust_domain, &self.datacenter, &name)
    }

    /// Issues a valid SVID for `id` that lasts for a day.
    pub fn svid(&self, id: &SpiffeId) -> Svid {
        self.leaf(id, |_| {}).svid()
    }

    /// Issues the successor of `svid` for the same node, which lasts for `seconds`.
    pub fn renew(&self, svid: &Svid, seconds: i64) -> Svid {
        let mut serial = serial().to_bytes();
        let old = hex::decode(&svid.serial).expect("a serial");
        let tag = ..mesh_core::trust::SERIAL_TAG_LEN;
        serial[tag].copy_from_slice(&old[tag]);
        let change = |params: &mut CertificateParams| {
            params.serial_number = Some(serial.into());
            set_validity(params, -300, seconds);
        };
        self.leaf(&svid.id, change).svid()
    }

    /// Like `svid`, wrapped in an `SvidSource`.
    pub fn source(&self, id: &SpiffeId) -> Arc<SvidSource> {
        SvidSource::new(self.svid(id))
    }

    /// Issues a leaf for `id` from its role's intermediate, after `change` has modified the
    /// parameters.
    pub fn leaf(&self, id: &SpiffeId, change: impl FnOnce(&mut CertificateParams)) -> TestLeaf {
        self.leaf_by(id.issuer_role().expect("the id of a leaf"), id, change)
    }

    /// Issues a leaf for `id` from the intermediate of `role`, which may be the wrong one.
    pub fn leaf_by(
        &self, role: CaRole, id: &SpiffeId, change: impl FnOnce(&mut CertificateParams),
    ) -> TestLeaf {
        let issuer = &self.intermediates[&role];
        let mut params = leaf_params(id);
        change(&mut params);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let leaf = params.signed_by(&key, issuer).expect("a leaf");
        let chain_pem = format!("{}{}{}", leaf.pem(), issuer.pem(), self.root.pem());
        TestLeaf { chain_pem, key_der: key.serialize_der() }
    }

    /// Issues a valid leaf for `id` and the key in `csr_pem`. Returns the leaf, intermediate and
    /// root in PEM.
    pub fn sign_csr(&self, csr_pem: &str, id: &SpiffeId) -> String {
        let csr = rcgen::CertificateSigningRequestParams::from_pem(csr_pem).expect("a request");
        let issuer = &self.intermediates[&id.issuer_role().expect("the id of a leaf")];
        let leaf = leaf_params(id).signed_by(&csr.public_key, issuer).expect("a leaf");
        format!("{}{}{}", leaf.pem(), issuer.pem(), self.root.pem())
    }

    /// Issues a leaf for `id` that is signed by another leaf.
    pub fn leaf_by_leaf(&self, id: &SpiffeId) -> TestLeaf {
        let parent_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let parent_params = leaf_params(&self.service_id("parent"));
        let service = &self.intermediates[&CaRole::Service];
        let parent =
            CertifiedIssuer::signed_by(parent_params, parent_key, service).expect("a leaf");
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let leaf = leaf_params(id).signed_by(&key, &parent).expect("a leaf");
        let chain_pem = format!("{}{}{}", leaf.pem(), parent.pem(), service.pem());
        TestLeaf { chain_pem, key_der: key.serialize_der() }
    }

    /// Issues a leaf for `id` that is signed directly by the root.
    pub fn leaf_by_root(&self, id: &SpiffeId) -> TestLeaf {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let leaf = leaf_params(id).signed_by(&key, &self.root).expect("a leaf");
        let chain_pem = format!("{}{}", leaf.pem(), self.root.pem());
        TestLeaf { chain_pem, key_der: key.serialize_der() }
    }

    /// Returns the intermediate of `role` in PEM.
    pub fn intermediate_pem(&self, role: CaRole) -> String {
        self.intermediates[&role].pem()
    }
}

/// Sets the validity period of `params` in seconds from now. Negative values are in the past.
pub fn set_validity(params: &mut CertificateParams, from_seconds: i64, to_seconds: i64) {
    let now = OffsetDateTime::now_utc();
    params.not_before = now + time::Duration::seconds(from_seconds);
    params.not_after = now + time::Duration::seconds(to_seconds);
}

/// Returns a URI name for `params.subject_alt_names`.
pub fn uri_name(uri: &str) -> SanType {
    SanType::URI(uri.try_into().expect("ASCII"))
}

/// Returns a DNS name for `params.subject_alt_names`.
pub fn dns_name(name: &str) -> SanType {
    SanType::DnsName(name.try_into().expect("ASCII"))
}

fn authority(name: &str, id: Option<&SpiffeId>) -> CertificateParams {
    const LIFE: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    let now = OffsetDateTime::now_utc();
    (params.not_before, params.not_after) = (now - LIFE, now + LIFE);
    params.serial_number = Some(serial());
    let constraints = match id {
        Some(_) => BasicConstraints::Constrained(0),
        None => BasicConstraints::Unconstrained,
    };
    params.is_ca = IsCa::Ca(constraints);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.subject_alt_names = id.map(|id| uri_name(&id.to_string())).into_iter().collect();
    params
}

fn leaf_params(id: &SpiffeId) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    set_validity(&mut params, -300, 24 * 3600);
    params.serial_number = Some(serial());
    params.is_ca = IsCa::ExplicitNoCa;
    params.subject_alt_names = vec![uri_name(&id.to_string())];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    params
}

/// Returns a random positive 20-byte serial whose first byte is never zero.
fn serial() -> SerialNumber {
    let mut bytes = [0; 20];
    aws_lc_rs::rand::fill(&mut bytes).expect("randomness");
    bytes[0] = bytes[0] & 0x7f | 0x40;
    SerialNumber::from(bytes.to_vec())
}
