//! Parses certificate requests (PKCS#10, RFC 2986) into a public key with proof of possession.
//!
//! Nothing else in a request is used. The requested names, constraints and extensions are ignored,
//! because the content of a certificate comes from the registry.

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P256_SHA384_ASN1, ECDSA_P384_SHA256_ASN1, ECDSA_P384_SHA384_ASN1,
    ED25519, UnparsedPublicKey, VerificationAlgorithm,
};
use mesh_core::catalog::KeyHash;
use mesh_net::hash;
use rustls_pki_types::CertificateSigningRequestDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::oid_registry::{
    OID_SIG_ECDSA_WITH_SHA256, OID_SIG_ECDSA_WITH_SHA384, OID_SIG_ED25519, Oid,
};
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

/// The maximum size of a PEM certificate request.
pub const CSR_BYTES_MAX: usize = 16 << 10;

/// A public key whose possession has been proven. Only `CsrKey::from_pem` creates one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CsrKey {
    spki: Vec<u8>,
}

/// The reason why a certificate request was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CsrError {
    /// The request is larger than any legitimate one.
    #[error("certificate request has {found} bytes, expected at most {CSR_BYTES_MAX}")]
    Length {
        /// The size of the request in bytes.
        found: usize,
    },
    /// The input is not exactly one PEM request.
    #[error(
        "certificate request is not one PEM block, expected -----BEGIN CERTIFICATE REQUEST-----"
    )]
    Pem,
    /// The input is not a valid PKCS#10 request.
    #[error("certificate request is malformed: {0}, expected PKCS#10 in DER")]
    Malformed(String),
    /// The mesh does not certify this type of key.
    #[error(
        "certificate request has a key of type {found}, expected ECDSA P-256 or P-384 with an uncompressed point, or Ed25519"
    )]
    Key {
        /// The OID of the key algorithm.
        found: String,
    },
    /// The signature algorithm does not match the key type.
    #[error(
        "certificate request is signed with {found}, expected ECDSA with SHA-256 or SHA-384, or Ed25519"
    )]
    Algorithm {
        /// The OID of the signature algorithm.
        found: String,
    },
    /// The signature does not prove possession of the key.
    #[error("certificate request is not signed by the key in it")]
    Proof,
}

impl CsrKey {
    /// Parses a PEM request, verifies that it is signed by the key it contains, and returns that
    /// key.
    ///
    /// # Errors
    /// `CsrError` if the request is malformed, unsupported or not signed by its key.
    pub fn from_pem(pem: &str) -> Result<Self, CsrError> {
        if pem.len() > CSR_BYTES_MAX {
            return Err(CsrError::Length { found: pem.len() });
        }
        let mut blocks = CertificateSigningRequestDer::pem_slice_iter(pem.as_bytes());
        match (blocks.next(), blocks.next()) {
            (Some(Ok(der)), None) => Self::from_der(&der),
            _ => Err(CsrError::Pem),
        }
    }

    /// Returns the public key (SPKI, DER) in the single encoding that the mesh accepts.
    pub fn spki(&self) -> &[u8] {
        &self.spki
    }

    /// Returns the key's identifier: the SHA-256 of `CsrKey::spki`.
    pub fn hash(&self) -> KeyHash {
        hash::key_hash(&self.spki)
    }

    fn from_der(der: &[u8]) -> Result<Self, CsrError> {
        let (rest, csr) = X509CertificationRequest::from_der(der)
            .map_err(|error| CsrError::Malformed(error.to_string()))?;
        if !rest.is_empty() {
            return Err(CsrError::Malformed(format!("{} trailing bytes", rest.len())));
        }
        let info = &csr.certification_request_info;
        let (kind, point) = key_kind(&info.subject_pki)?;
        let algorithm = verification(kind, &csr.signature_algorithm.algorithm)?;
        if csr.signature_value.unused_bits != 0 {
            return Err(CsrError::Malformed("the signature has unused bits".to_owned()));
        }
        UnparsedPublicKey::new(algorithm, point)
            .verify(info.raw, &csr.signature_value.data)
            .map_err(|_| CsrError::Proof)?;
        Ok(Self { spki: info.subject_pki.raw.to_vec() })
    }
}

/// The key types that the mesh certifies.
#[derive(Clone, Copy, Debug)]
enum KeyType {
    P256,
    P384,
    Ed25519,
}

/// The SPKI prefix of each key type, and the number of key bytes that follow it (RFC 5480 §2.1.1
/// and §2.2, including the 04 of an uncompressed point; RFC 8410 §4).
///
/// The whole prefix is compared, so that each key has exactly one encoding and one `KeyHash`.
const SPKI_PREFIXES: [(KeyType, &[u8], usize); 3] = [
    (
        KeyType::P256,
        b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00\x04",
        64,
    ),
    (
        KeyType::P384,
        b"\x30\x76\x30\x10\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x22\x03\x62\x00\x04",
        96,
    ),
    (KeyType::Ed25519, b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00", 32),
];

/// Returns the key type of `spki` and the raw key.
fn key_kind<'a>(spki: &'a SubjectPublicKeyInfo<'_>) -> Result<(KeyType, &'a [u8]), CsrError> {
    let known = SPKI_PREFIXES.into_iter().find(|(_, prefix, len)| {
        spki.raw.starts_with(prefix) && spki.raw.len() == prefix.len() + len
    });
    let unknown = || CsrError::Key { found: spki.algorithm.algorithm.to_id_string() };
    known.map(|(kind, _, _)| (kind, &*spki.subject_public_key.data)).ok_or_else(unknown)
}

/// Returns the algorithm that verifies a signature of type `oid` by a key of type `kind`.
fn verification(
    kind: KeyType, oid: &Oid<'_>,
) -> Result<&'static dyn VerificationAlgorithm, CsrError> {
    let known: &[(Oid<'_>, &'static dyn VerificationAlgorithm)] = match kind {
        KeyType::P256 => &[
            (OID_SIG_ECDSA_WITH_SHA256, &ECDSA_P256_SHA256_ASN1),
            (OID_SIG_ECDSA_WITH_SHA384, &ECDSA_P256_SHA384_ASN1),
        ],
        KeyType::P384 => &[
            (OID_SIG_ECDSA_WITH_SHA256, &ECDSA_P384_SHA256_ASN1),
            (OID_SIG_ECDSA_WITH_SHA384, &ECDSA_P384_SHA384_ASN1),
        ],
        KeyType::Ed25519 => &[(OID_SIG_ED25519, &ED25519)],
    };
    let found = known.iter().find(|(name, _)| name == oid);
    found
        .map(|(_, algorithm)| *algorithm)
        .ok_or_else(|| CsrError::Algorithm { found: oid.to_id_string() })
}
