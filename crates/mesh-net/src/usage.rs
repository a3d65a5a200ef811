//! Signs and verifies usage records.
//!
//! A record is one line: the public key (SPKI) and the ECDSA P-256 signature in Base64, and the
//! signed JSON, separated by spaces. JSON starts with `{`, so the signature is never valid for a
//! TLS handshake or a certificate request, which the same key signs.

use std::io;

use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair,
    UnparsedPublicKey,
};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mesh_core::catalog::KeyHash;
use mesh_core::usage::{UsageRecord, VerifiedRecord};

use crate::hash::sha256;

/// Signs `record` with the key `pkcs8`. Returns its line, with the line break, and its hash.
///
/// # Errors
/// Fails if the key is not an ECDSA P-256 key.
pub fn sign(record: &UsageRecord, pkcs8: &[u8]) -> io::Result<(String, KeyHash)> {
    let json = serde_json::to_string(record)?;
    let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, pkcs8)
        .map_err(io::Error::other)?;
    let key = pair.public_key().as_der().map_err(io::Error::other)?;
    let signature = pair.sign(&SystemRandom::new(), json.as_bytes()).map_err(io::Error::other)?;
    let (key, signature) =
        (BASE64_STANDARD.encode(key.as_ref()), BASE64_STANDARD.encode(signature));
    Ok((format!("{key} {signature} {json}\n"), KeyHash(sha256(json.as_bytes()))))
}

/// Returns the record in `line` and its hash, without checking the signature.
pub fn parse(line: &str) -> Option<(UsageRecord, KeyHash)> {
    let json = line.splitn(3, ' ').nth(2)?;
    Some((serde_json::from_str(json).ok()?, KeyHash(sha256(json.as_bytes()))))
}

/// Returns the record in `line` if its signature is valid. The caller must check whose key it is.
pub fn verify(line: &str) -> Option<VerifiedRecord> {
    let mut parts = line.splitn(3, ' ');
    let key = BASE64_STANDARD.decode(parts.next()?).ok()?;
    let signature = BASE64_STANDARD.decode(parts.next()?).ok()?;
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &key)
        .verify(parts.next()?.as_bytes(), &signature)
        .ok()?;
    let (record, hash) = parse(line)?;
    Some(VerifiedRecord { record, hash, key: KeyHash(sha256(&key)) })
}
