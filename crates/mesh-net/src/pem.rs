//! PEM encoding (RFC 7468). Decoding is left to the TLS library.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mesh_core::trust::CertDer;

/// The line length (RFC 7468 §2).
const LINE: usize = 64;

/// Encodes `certs` as concatenated PEM blocks, the format used for chains and bundles.
pub fn certificates<'a>(certs: impl IntoIterator<Item = &'a CertDer>) -> String {
    certs.into_iter().map(|cert| encode("CERTIFICATE", &cert.0)).collect()
}

/// Encodes `der` as one PEM block with a trailing newline.
pub fn encode(label: &str, der: &[u8]) -> String {
    let body = STANDARD.encode(der);
    let mut pem = format!("-----BEGIN {label}-----\n");
    let mut rest = body.as_str();
    while !rest.is_empty() {
        let (line, after) = rest.split_at(rest.len().min(LINE));
        pem.push_str(line);
        pem.push('\n');
        rest = after;
    }
    pem.push_str(&format!("-----END {label}-----\n"));
    pem
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;

    use super::*;

    #[test]
    fn encoded_certificates_round_trip() {
        let certs: Vec<CertDer> =
            [0, 1, 47, 48, 49, 96, 1000].map(|len| CertDer(vec![7; len])).into();
        let pem = certificates(&certs);
        assert!(pem.lines().all(|line| line.len() <= LINE));
        let back = CertificateDer::pem_slice_iter(pem.as_bytes());
        let back: Vec<CertDer> = back.map(|cert| CertDer(cert.unwrap().to_vec())).collect();
        assert_eq!(back, certs);
    }
}
