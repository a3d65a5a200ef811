//! Checks that a secret is a certificate that a gateway can serve, and summarizes it.

mod path;

use std::net::IpAddr;

use mesh_core::secret::CertificateSummary;
use mesh_core::time::UnixMillis;
use mesh_net::tls::{PublicRoots, certified_key, client_certified_key};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

/// Why a value is not a usable certificate. The parsers' errors are dropped, because they can quote
/// the value.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SiteCertificateError {
    #[error(
        "the value has no valid PEM certificate, expected an X.509 v3 chain and its key: use --file CHAIN --file KEY"
    )]
    Chain,
    #[error(
        "the value has {0} unencrypted PEM private keys, expected one: use --file CHAIN --file KEY"
    )]
    KeyCount(usize),
    #[error(
        "the private key is not supported, expected RSA with at least 2048 bits, ECDSA or Ed25519"
    )]
    UnsupportedKey,
    #[error(
        "the private key does not match the first certificate: check the key file, and that the chain begins with the leaf"
    )]
    KeyMismatch,
    #[error("the certificate has no host name in subjectAltName, which clients require")]
    NoNames,
    #[error(
        "a certificate in the value cannot be read: each BEGIN and END needs a line of its own"
    )]
    Joined,
    #[error(
        "verifiers would reject this chain, because {subject:?} {fault}: check the files, or ask your CA for others"
    )]
    Path { subject: String, fault: &'static str },
    #[error(
        "the certificate {fault}, and would replace one that works for {host}: check the files; to stop serving a name, remove it from the site's hosts first"
    )]
    Worse { fault: &'static str, host: String },
}

/// Fails if one of `hosts` works with the certificate `old`, and would not with `new`.
pub(super) fn check_successor<'a>(
    old: &CertificateSummary, new: &CertificateSummary, hosts: impl Iterator<Item = &'a String>,
    now: UnixMillis,
) -> Result<(), SiteCertificateError> {
    // A certificate that has just been issued may come from a clock that is a little ahead.
    const CLOCK_SKEW_MS: u64 = 60_000;
    for host in hosts.filter(|host| old.covers(host) && old.is_valid_at(now)) {
        let fault = match () {
            () if new.not_after < now => "has expired",
            () if new.not_before > now.plus(CLOCK_SKEW_MS) => "is not valid yet",
            () if !new.covers(host) => "lacks a name",
            () => continue,
        };
        return Err(SiteCertificateError::Worse { fault, host: host.clone() });
    }
    Ok(())
}

/// Returns the public facts of the leaf in `pem`, which must also hold the leaf's key.
pub(super) fn summarize(pem: &[u8]) -> Result<CertificateSummary, SiteCertificateError> {
    let summary = read(pem, false)?;
    if summary.names.is_empty() { Err(SiteCertificateError::NoNames) } else { Ok(summary) }
}

/// Like `summarize`, for a value from an operator, whose path is checked too. Only one that `is_for_client`
/// may be unfit for a server.
pub(super) fn summarize_path(
    pem: &[u8], is_for_client: bool, now: UnixMillis,
) -> Result<CertificateSummary, SiteCertificateError> {
    let mut summary = if is_for_client { read(pem, true) } else { summarize(pem) }?;
    let validity = path::check(pem, is_for_client, &PublicRoots::load())?;
    summary.not_after = millis(validity.not_after);
    // The warning comes in the last part of the life of the certificate that ends first.
    if summary.not_before <= now {
        summary.not_before = millis(validity.not_before);
    }
    Ok(summary)
}

fn read(pem: &[u8], is_for_client: bool) -> Result<CertificateSummary, SiteCertificateError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let chain = chain.map_err(|_| SiteCertificateError::Chain)?;
    if String::from_utf8_lossy(pem).contains("----------BEGIN") {
        return Err(SiteCertificateError::Joined);
    }
    let summary = chain.first().and_then(|leaf| parse(leaf)).ok_or(SiteCertificateError::Chain)?;
    let keys: Vec<_> = PrivateKeyDer::pem_slice_iter(pem).map_while(Result::ok).collect();
    let [key] =
        <[_; 1]>::try_from(keys).map_err(|keys| SiteCertificateError::KeyCount(keys.len()))?;
    let pair = if is_for_client { client_certified_key } else { certified_key };
    match pair(chain, key) {
        Ok(_) => Ok(summary),
        Err(rustls::Error::InconsistentKeys(_)) => Err(SiteCertificateError::KeyMismatch),
        Err(rustls::Error::InvalidCertificate(_)) => Err(SiteCertificateError::Chain),
        Err(_) => Err(SiteCertificateError::UnsupportedKey),
    }
}

fn millis(time: ASN1Time) -> UnixMillis {
    UnixMillis(u64::try_from(time.timestamp()).unwrap_or(0).saturating_mul(1000))
}

fn parse(der: &[u8]) -> Option<CertificateSummary> {
    let (_, leaf) = x509_parser::parse_x509_certificate(der).ok()?;
    let extension = leaf.subject_alternative_name().ok()?;
    let names = extension.iter().flat_map(|extension| &extension.value.general_names);
    Some(CertificateSummary {
        names: names.filter_map(host_name).collect(),
        issuer: leaf.issuer().to_string(),
        serial: hex::encode(leaf.serial.to_bytes_be()),
        not_before: millis(leaf.validity().not_before),
        not_after: millis(leaf.validity().not_after),
    })
}

fn host_name(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            Some(v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    }
}
