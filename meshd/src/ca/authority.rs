//! Making a CA: a root, and below it one intermediate per role.

use std::collections::BTreeMap;

use aws_lc_rs::rand;
use mesh_core::catalog::KeyHash;
use mesh_core::identity::{CaRole, SpiffeId, TrustDomain};
use mesh_core::name::Datacenter;
use mesh_core::rotation::Lives;
use mesh_core::time::UnixMillis;
use mesh_core::trust::{CertAuthority, CertDer, Intermediate, SERIAL_TAG_LEN, serial_tag};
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

/// Life of a root: ten years, in milliseconds.
const ROOT_LIFE_MS: u64 = 10 * 365 * DAY_MS;
/// Life of an intermediate: a year, in milliseconds. It is replaced at half of that.
const INTERMEDIATE_LIFE_MS: u64 = 365 * DAY_MS;
/// Life of a cross-certificate: longer than a rotation and the grace after it take.
const CROSS_LIFE_MS: u64 = 2 * 365 * DAY_MS;
const DAY_MS: u64 = 86_400_000;
/// How far certificates begin before they are made, for clocks that run behind.
pub(super) const BACKDATE_MS: u64 = 300_000;
/// CA certificates that may stand between the root and a leaf: the intermediate, and while the root
/// is rotated the cross-certificate of the new one.
pub(super) const ROOT_PATH_LEN: u8 = 2;
/// The same below a cross-certificate.
const CROSS_PATH_LEN: u8 = 1;
/// Bytes of a serial: 159 random bits after a zero one, so that it is positive (RFC 5280
/// §4.1.2.2).
const SERIAL_LEN: usize = 20;
/// The attribute type serialNumber of names (X.520 §6.2.9).
const NAME_SERIAL: &[u64] = &[2, 5, 4, 5];

/// Why a CA was not made or opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CaError {
    /// A key could not be sealed or opened.
    #[error(transparent)]
    Seal(#[from] SealError),
    /// A key opens, but is no ECDSA key on P-256 or P-384.
    #[error("the {0} is not PKCS#8 of an ECDSA key on P-256 or P-384")]
    KeyForm(KeyName),
    /// A key is not the one its certificate is for.
    #[error("the {0} does not belong to its certificate, expected the private key of it")]
    KeyMismatch(KeyName),
    /// The state has no issuer for a role.
    #[error("the CA has no intermediate for the role {0:?}, expected one for each role")]
    NoIntermediate(CaRole),
    /// A certificate of the CA cannot be read.
    #[error("the certificate of the {name} is malformed: {why}")]
    Certificate {
        /// Whose key it is for.
        name: KeyName,
        /// What the parser said.
        why: String,
    },
    /// A certificate could not be encoded or signed.
    #[error("cannot sign a certificate")]
    Sign(#[from] rcgen::Error),
    /// A time outside what certificates can hold.
    #[error("time {0} does not fit a certificate, expected a year before 9999")]
    Time(UnixMillis),
    /// The system gives no randomness, or the library refuses.
    #[error("cannot make a key or random numbers")]
    Crypto,
}

/// Makes a CA for `trust_domain`, its keys sealed under `kek`, as of `now`.
///
/// `datacenter` stands in the names of its certificates, for people. The root (ECDSA P-384, ten
/// years) signs one intermediate per role (ECDSA P-256, a year), whose URI name says the
/// role. No name constraints: TLS stacks refuse those on URIs.
///
/// # Errors
/// [`CaError`].
pub fn create(
    trust_domain: &TrustDomain, datacenter: &Datacenter, kek: &Kek, now: UnixMillis,
) -> Result<CertAuthority, CaError> {
    let of = Of { trust_domain, datacenter, kek, now };
    let key = CaKey::generate(Curve::P384)?;
    let sealed = key.seal(kek, &of.name(None))?;
    let mut params = of.root_params()?;
    set_validity(&mut params, now, now.plus(ROOT_LIFE_MS))?;
    let root = CertDer(params.self_signed(&key)?.der().to_vec());
    let intermediates = of.intermediates(&root, key)?;
    Ok(CertAuthority { root, root_key: sealed, intermediates })
}

/// What every certificate of one mesh's CA goes by.
#[derive(Clone, Copy)]
pub(super) struct Of<'a> {
    pub(super) trust_domain: &'a TrustDomain,
    pub(super) datacenter: &'a Datacenter,
    pub(super) kek: &'a Kek,
    pub(super) now: UnixMillis,
}

impl Of<'_> {
    pub(super) fn name(&self, role: Option<CaRole>) -> KeyName {
        KeyName { trust_domain: self.trust_domain.clone(), role }
    }

    /// A new root's names and uses, without life and serial of its own.
    pub(super) fn root_params(&self) -> Result<CertificateParams, CaError> {
        let uri = format!("spiffe://{}", self.trust_domain);
        ca_params("mesh root CA", self.datacenter, &uri, ROOT_PATH_LEN)
    }

    /// One new intermediate per role below `root`, which `key` signs.
    pub(super) fn intermediates(
        &self, root: &CertDer, key: CaKey,
    ) -> Result<BTreeMap<CaRole, Intermediate>, CaError> {
        let end = self.now.plus(INTERMEDIATE_LIFE_MS).min(lives(root, &self.name(None))?.not_after);
        let der = CertificateDer::from(root.0.as_slice());
        let issuer = rcgen::Issuer::from_ca_cert_der(&der, key)?;
        let one = |role: CaRole| {
            let key = CaKey::generate(Curve::P256)?;
            let common = format!("mesh {} CA", role.as_str());
            let uri = SpiffeId::ca(self.trust_domain, role).to_string();
            let mut params = ca_params(&common, self.datacenter, &uri, 0)?;
            set_validity(&mut params, self.now, end)?;
            params.use_authority_key_identifier_extension = true;
            let cert = CertDer(params.signed_by(&key, &issuer)?.der().to_vec());
            let key = key.seal(self.kek, &self.name(Some(role)))?;
            Ok((role, Intermediate { cert, key }))
        };
        CaRole::ALL.into_iter().map(one).collect()
    }

    /// The key of `root` (for which `key` stands), certified by the root `by`.
    pub(super) fn cross(
        &self, root: &CertDer, key: &CaKey, by: &CertDer, by_key: CaKey,
    ) -> Result<CertDer, CaError> {
        let name = self.name(None);
        let malformed = |why| CaError::Certificate { name: name.clone(), why };
        let (_, cert) =
            X509Certificate::from_der(&root.0).map_err(|why| malformed(why.to_string()))?;
        // subject and key identifier as they stand in the root, so that either is found by them
        let subject = subject::subject(&cert);
        let mut params = CertificateParams::default();
        params.distinguished_name =
            subject.ok_or_else(|| malformed("its subject cannot be written again".to_owned()))?;
        if let Some(id) = subject::key_identifier(&cert) {
            params.key_identifier_method = id;
        }
        params.serial_number = Some(SerialNumber::from_slice(&random_serial()?));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(CROSS_PATH_LEN));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let uri = Ia5String::try_from(format!("spiffe://{}", self.trust_domain))?;
        params.subject_alt_names = vec![SanType::URI(uri)];
        params.use_authority_key_identifier_extension = true;
        let end = lives(root, &name)?.not_after;
        set_validity(&mut params, self.now, end.min(self.now.plus(CROSS_LIFE_MS)))?;
        let der = CertificateDer::from(by.0.as_slice());
        let issuer = rcgen::Issuer::from_ca_cert_der(&der, by_key)?;
        Ok(CertDer(params.signed_by(key, &issuer)?.der().to_vec()))
    }
}

/// From when to when the certificate of `name` is valid.
pub(super) fn lives(cert: &CertDer, name: &KeyName) -> Result<Lives, CaError> {
    let (_, cert) = X509Certificate::from_der(&cert.0)
        .map_err(|why| CaError::Certificate { name: name.clone(), why: why.to_string() })?;
    let millis = |seconds: i64| UnixMillis(u64::try_from(seconds).unwrap_or(0) * 1000);
    let validity = cert.validity();
    Ok(Lives {
        not_before: millis(validity.not_before.timestamp()),
        not_after: millis(validity.not_after.timestamp()),
    })
}

/// SHA-256 of the public key in the certificate of `name`, as the deny list has it.
pub(super) fn key_hash(cert: &CertDer, name: &KeyName) -> Result<KeyHash, CaError> {
    let (_, cert) = X509Certificate::from_der(&cert.0)
        .map_err(|why| CaError::Certificate { name: name.clone(), why: why.to_string() })?;
    Ok(hash::key_hash(cert.public_key().raw))
}

/// What root and intermediates have in common; validity is the caller's to set.
///
/// The subject holds the serial, so that no two CA certificates ever share a subject: verifiers
/// try every anchor of equal subject, and give up after some.
fn ca_params(
    common: &str, datacenter: &Datacenter, uri: &str, path_len: u8,
) -> Result<CertificateParams, CaError> {
    let serial = random_serial()?;
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, common);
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

/// Makes `params` valid from shortly before `now` to `not_after`, to the second.
fn set_validity(
    params: &mut CertificateParams, now: UnixMillis, not_after: UnixMillis,
) -> Result<(), CaError> {
    params.not_before = date_time(UnixMillis(now.0.saturating_sub(BACKDATE_MS)))?;
    params.not_after = date_time(not_after)?;
    Ok(())
}

/// `at` as certificates hold it, the milliseconds dropped.
pub(super) fn date_time(at: UnixMillis) -> Result<OffsetDateTime, CaError> {
    let seconds = i64::try_from(at.0 / 1000).map_err(|_| CaError::Time(at))?;
    OffsetDateTime::from_unix_timestamp(seconds).map_err(|_| CaError::Time(at))
}

/// A serial that begins as those of the node with `holder`; 95 random bits follow.
pub(super) fn serial_of(holder: &KeyHash) -> Result<[u8; SERIAL_LEN], CaError> {
    let mut serial = random_serial()?;
    serial[..SERIAL_TAG_LEN].copy_from_slice(&serial_tag(holder));
    Ok(serial)
}

/// 159 random bits, big-endian, the first bit zero.
pub(super) fn random_serial() -> Result<[u8; SERIAL_LEN], CaError> {
    let mut serial = [0; SERIAL_LEN];
    rand::fill(&mut serial).map_err(|_| CaError::Crypto)?;
    serial[0] &= 0x7f;
    Ok(serial)
}
