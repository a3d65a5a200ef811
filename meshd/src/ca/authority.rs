//! Creates a CA: a root, and one intermediate per role below it.

use std::collections::BTreeMap;

use aws_lc_rs::rand;
use mesh_core::catalog::KeyHash;
use mesh_core::identity::{CaRole, SpiffeId, TrustDomain};
use mesh_core::name::Datacenter;
use mesh_core::rotation_plan::CaValidity;
use mesh_core::time::UnixMillis;
use mesh_core::trust::{CertAuthority, CertDer, Intermediate, SERIAL_TAG_LEN, serial_tag};
use mesh_core::wording::words;
use mesh_net::hash;
use rcgen::string::{Ia5String, PrintableString};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, IsCa, KeyUsagePurpose,
    SanType, SerialNumber,
};
use rustls_pki_types::CertificateDer;
use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

use super::key::{CaKey, Curve};
use super::seal::{KeyName, SealError};
use super::{Kek, subject};

/// The lifetime of a root: ten years, in milliseconds.
const ROOT_LIFE_MS: u64 = 10 * 365 * DAY_MS;
/// The lifetime of an intermediate: one year, in milliseconds. It is replaced halfway through.
pub(super) const INTERMEDIATE_LIFE_MS: u64 = 365 * DAY_MS;
/// The lifetime of a cross-certificate, which exceeds a rotation plus the grace period after it.
const CROSS_LIFE_MS: u64 = 2 * 365 * DAY_MS;
const DAY_MS: u64 = 86_400_000;
/// How far certificates are backdated, to allow for clocks that run behind.
pub(super) const BACKDATE_MS: u64 = 300_000;
/// The number of CA certificates allowed between the root and a leaf: the intermediate and, during
/// a root rotation, the cross-certificate of the new root.
pub(super) const ROOT_PATH_LEN: u8 = 2;
/// The number of CA certificates allowed between a cross-certificate and a leaf.
const CROSS_PATH_LEN: u8 = 1;
/// The length of a serial in bytes: a zero bit that keeps it positive, then 159 random bits (RFC
/// 5280 §4.1.2.2).
const SERIAL_LEN: usize = 20;
/// The OID of the `serialNumber` name attribute (X.520 §6.2.9).
const NAME_SERIAL: &[u64] = &[2, 5, 4, 5];

/// The reason why a CA could not be created or opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CaError {
    /// A key could not be sealed or opened.
    #[error(transparent)]
    Seal(#[from] SealError),
    /// A key was unsealed, but is not an ECDSA key on P-256 or P-384.
    #[error("the {0} is not PKCS#8 of an ECDSA key on P-256 or P-384")]
    KeyForm(KeyName),
    /// A key does not match its certificate.
    #[error("the {0} does not belong to its certificate, expected the private key of it")]
    KeyMismatch(KeyName),
    /// The state has no issuer for a role.
    #[error("the CA has no intermediate for the role {}, expected one for each role", words(.0))]
    NoIntermediate(CaRole),
    /// A certificate of the CA cannot be read.
    #[error("the certificate of the {name} is malformed: {why}")]
    Certificate {
        /// The key that the certificate is for.
        name: KeyName,
        /// The parser's error message.
        why: String,
    },
    /// A certificate could not be encoded or signed.
    #[error("cannot sign a certificate")]
    Sign(#[from] rcgen::Error),
    /// A time is outside the range that certificates can represent.
    #[error("time {0} does not fit a certificate, expected a year before 9999")]
    Time(UnixMillis),
    /// The system provides no randomness, or the crypto library failed.
    #[error("cannot make a key or random numbers")]
    Crypto,
}

/// Creates a CA for `trust_domain` as of `now`, with its keys sealed under `kek`.
///
/// `datacenter` appears in the certificate subjects for information only. The root (ECDSA P-384,
/// ten years) signs one intermediate per role (ECDSA P-256, one year), whose URI SAN identifies the
/// role. There are no name constraints, because TLS stacks reject URI name constraints.
///
/// # Errors
/// `CaError` if a key cannot be generated or sealed, or a certificate cannot be signed.
pub fn create(
    trust_domain: &TrustDomain, datacenter: &Datacenter, kek: &Kek, now: UnixMillis,
) -> Result<CertAuthority, CaError> {
    create_with(CaParams { trust_domain, datacenter, kek, now, valid_from: now })
}

pub(super) fn create_with(ca: CaParams<'_>) -> Result<CertAuthority, CaError> {
    let key = CaKey::generate(Curve::P384)?;
    let sealed = key.seal(ca.kek, &ca.name(None))?;
    let mut params = ca.root_params()?;
    set_validity(&mut params, ca.valid_from, ca.now.plus(ROOT_LIFE_MS))?;
    let root = CertDer(params.self_signed(&key)?.der().to_vec());
    let intermediates = ca.intermediates(&root, key)?;
    Ok(CertAuthority { root, root_key: sealed, intermediates })
}

/// The parameters shared by all certificates of one mesh's CA.
#[derive(Clone, Copy)]
pub(super) struct CaParams<'a> {
    pub(super) trust_domain: &'a TrustDomain,
    pub(super) datacenter: &'a Datacenter,
    pub(super) kek: &'a Kek,
    pub(super) now: UnixMillis,
    /// When the certificates become valid. It is before `now` if the clock may be ahead.
    pub(super) valid_from: UnixMillis,
}

impl CaParams<'_> {
    pub(super) fn name(&self, role: Option<CaRole>) -> KeyName {
        KeyName { trust_domain: self.trust_domain.clone(), role }
    }

    /// Returns the names and key usages of a new root. The caller sets the validity.
    pub(super) fn root_params(&self) -> Result<CertificateParams, CaError> {
        let uri = format!("spiffe://{}", self.trust_domain);
        ca_params("mesh root CA", self.datacenter, &uri, ROOT_PATH_LEN)
    }

    /// Returns the CSR for `key`, with which an upstream CA vouches for the mesh's roots.
    pub(super) fn upstream_request(&self, key: &CaKey) -> Result<String, CaError> {
        let uri = format!("spiffe://{}", self.trust_domain);
        let mut params = ca_params("mesh upstream CA", self.datacenter, &uri, ROOT_PATH_LEN)?;
        params.serial_number = None;
        Ok(params.serialize_request(key)?.pem()?)
    }

    /// Creates one intermediate per role below `root`, signed with `key`.
    pub(super) fn intermediates(
        &self, root: &CertDer, key: CaKey,
    ) -> Result<BTreeMap<CaRole, Intermediate>, CaError> {
        let not_after = self
            .now
            .plus(INTERMEDIATE_LIFE_MS)
            .min(cert_validity(root, &self.name(None))?.not_after);
        let der = CertificateDer::from(root.0.as_slice());
        let issuer = rcgen::Issuer::from_ca_cert_der(&der, key)?;
        let create_intermediate = |role: CaRole| {
            let key = CaKey::generate(Curve::P256)?;
            let common_name = format!("mesh {} CA", role.as_str());
            let uri = SpiffeId::ca(self.trust_domain, role).to_string();
            let mut params = ca_params(&common_name, self.datacenter, &uri, 0)?;
            set_validity(&mut params, self.valid_from, not_after)?;
            params.use_authority_key_identifier_extension = true;
            let cert = CertDer(params.signed_by(&key, &issuer)?.der().to_vec());
            let key = key.seal(self.kek, &self.name(Some(role)))?;
            Ok((role, Intermediate { cert, key }))
        };
        CaRole::ALL.into_iter().map(create_intermediate).collect()
    }

    /// Creates a cross-certificate for `root`, whose key is `key`, signed by the root `signer`.
    pub(super) fn cross_sign(
        &self, root: &CertDer, key: &CaKey, signer: &CertDer, signer_key: CaKey,
    ) -> Result<CertDer, CaError> {
        let mut params = self.params_of(root, CROSS_PATH_LEN)?;
        params.use_authority_key_identifier_extension = true;
        let not_after = cert_validity(root, &self.name(None))?.not_after;
        set_validity(&mut params, self.valid_from, not_after.min(self.now.plus(CROSS_LIFE_MS)))?;
        let der = CertificateDer::from(signer.0.as_slice());
        let issuer = rcgen::Issuer::from_ca_cert_der(&der, signer_key)?;
        Ok(CertDer(params.signed_by(key, &issuer)?.der().to_vec()))
    }

    /// Returns the imported `root`, whose key is `key`, as a self-signed certificate.
    pub(super) fn self_sign(&self, root: &CertDer, key: &CaKey) -> Result<CertDer, CaError> {
        let mut params = self.params_of(root, ROOT_PATH_LEN)?;
        set_validity(
            &mut params,
            self.valid_from,
            cert_validity(root, &self.name(None))?.not_after,
        )?;
        Ok(CertDer(params.self_signed(key)?.der().to_vec()))
    }

    /// Returns the parameters of another certificate for `root`. The caller sets the validity.
    fn params_of(&self, root: &CertDer, path_len: u8) -> Result<CertificateParams, CaError> {
        let malformed = |reason| CaError::Certificate { name: self.name(None), why: reason };
        let (_, cert) =
            X509Certificate::from_der(&root.0).map_err(|reason| malformed(reason.to_string()))?;
        // Copy the subject and key identifier from the root, so that path building finds either
        // certificate.
        let subject = subject::subject(&cert);
        let mut params = CertificateParams::default();
        params.distinguished_name =
            subject.ok_or_else(|| malformed("its subject cannot be written again".to_owned()))?;
        if let Some(id) = subject::key_identifier(&cert) {
            params.key_identifier_method = id;
        }
        params.serial_number = Some(SerialNumber::from_slice(&random_serial()?));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(path_len));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let uri = Ia5String::try_from(format!("spiffe://{}", self.trust_domain))?;
        params.subject_alt_names = vec![SanType::URI(uri)];
        Ok(params)
    }
}

/// Returns the validity period of the certificate for `name`.
pub(super) fn cert_validity(cert: &CertDer, name: &KeyName) -> Result<CaValidity, CaError> {
    let (_, cert) = X509Certificate::from_der(&cert.0)
        .map_err(|error| CaError::Certificate { name: name.clone(), why: error.to_string() })?;
    let millis = |seconds: i64| UnixMillis(u64::try_from(seconds).unwrap_or(0) * 1000);
    let validity = cert.validity();
    Ok(CaValidity {
        not_before: millis(validity.not_before.timestamp()),
        not_after: millis(validity.not_after.timestamp()),
    })
}

/// Returns the SHA-256 of the public key in the certificate for `name`, in the form that the deny
/// list uses.
pub(super) fn key_hash(cert: &CertDer, name: &KeyName) -> Result<KeyHash, CaError> {
    let (_, cert) = X509Certificate::from_der(&cert.0)
        .map_err(|error| CaError::Certificate { name: name.clone(), why: error.to_string() })?;
    Ok(hash::key_hash(cert.public_key().raw))
}

/// Returns whether `key` is that of an intermediate of `ca`.
pub(crate) fn is_issuer(ca: &CertAuthority, key: &KeyHash) -> bool {
    let certs = ca.intermediates.values().map(|it| X509Certificate::from_der(&it.cert.0));
    certs.flatten().any(|(_, cert)| hash::key_hash(cert.public_key().raw) == *key)
}

/// Returns the parameters common to the root and the intermediates. The caller sets the validity.
///
/// The subject contains the serial, so that no two CA certificates share a subject. Verifiers try
/// every root with a matching subject and give up after a few.
fn ca_params(
    common_name: &str, datacenter: &Datacenter, uri: &str, path_len: u8,
) -> Result<CertificateParams, CaError> {
    let serial = random_serial()?;
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, common_name);
    subject.push(DnType::OrganizationalUnitName, datacenter.as_str());
    let printable = PrintableString::try_from(hex::encode(serial))?;
    let serial_type = DnType::CustomDnType(NAME_SERIAL.to_vec());
    subject.push(serial_type, DnValue::PrintableString(printable));
    let mut params = CertificateParams::default();
    params.distinguished_name = subject;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(path_len));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.subject_alt_names = vec![SanType::URI(Ia5String::try_from(uri)?)];
    Ok(params)
}

/// Makes `params` valid from shortly before `now` until `not_after`, in whole seconds.
fn set_validity(
    params: &mut CertificateParams, now: UnixMillis, not_after: UnixMillis,
) -> Result<(), CaError> {
    params.not_before = date_time(UnixMillis(now.0.saturating_sub(BACKDATE_MS)))?;
    params.not_after = date_time(not_after)?;
    Ok(())
}

/// Converts `at` to a certificate time, dropping the milliseconds.
pub(super) fn date_time(at: UnixMillis) -> Result<OffsetDateTime, CaError> {
    let seconds = i64::try_from(at.0 / 1000).map_err(|_| CaError::Time(at))?;
    OffsetDateTime::from_unix_timestamp(seconds).map_err(|_| CaError::Time(at))
}

/// Returns a serial that starts with the tag of the node whose key is `holder`, followed by 95
/// random bits.
pub(super) fn node_tagged_serial(holder: &KeyHash) -> Result<[u8; SERIAL_LEN], CaError> {
    let mut serial = random_serial()?;
    serial[..SERIAL_TAG_LEN].copy_from_slice(&serial_tag(holder));
    Ok(serial)
}

/// Returns a zero bit followed by 159 random bits, big-endian.
pub(super) fn random_serial() -> Result<[u8; SERIAL_LEN], CaError> {
    let mut serial = [0; SERIAL_LEN];
    rand::fill(&mut serial).map_err(|_| CaError::Crypto)?;
    serial[0] &= 0x7f;
    Ok(serial)
}
