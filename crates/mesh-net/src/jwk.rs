//! The public keys of certificates as JSON Web Keys (RFC 7517).

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mesh_core::trust::CertDer;
use serde_json::{Value, json};
use x509_parser::public_key::PublicKey;

/// Returns each of `roots` with its key, unless a JWK cannot express that.
pub fn of_roots(roots: &[CertDer]) -> Vec<(&[u8], Value)> {
    roots.iter().filter_map(|root| Some((&root.0[..], of_certificate(root)?))).collect()
}

fn of_certificate(der: &CertDer) -> Option<Value> {
    let (_, certificate) = x509_parser::parse_x509_certificate(&der.0).ok()?;
    let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    match certificate.public_key().parsed().ok()? {
        PublicKey::RSA(key) => {
            let modulus = key.modulus.strip_prefix(&[0]).unwrap_or(key.modulus);
            Some(json!({ "kty": "RSA", "n": encode(modulus), "e": encode(key.exponent) }))
        }
        PublicKey::EC(point) => {
            let both = point.data().strip_prefix(&[4])?;
            let (x, y) = both.split_at(both.len() / 2);
            let curves = [(32, "P-256"), (48, "P-384"), (66, "P-521")];
            let (_, curve) = curves.into_iter().find(|(len, _)| *len == x.len())?;
            Some(json!({ "kty": "EC", "crv": curve, "x": encode(x), "y": encode(y) }))
        }
        _ => None,
    }
}
