//! Checks that a secret is a certificate that a gateway can serve, and summarizes it.

use std::net::IpAddr;

use mesh_core::secret::CertificateSummary;
use mesh_core::time::UnixMillis;
use mesh_net::tls::provider;
use rustls::sign::CertifiedKey;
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
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let chain = chain.map_err(|_| SiteCertificateError::Chain)?;
    if String::from_utf8_lossy(pem).contains("----------BEGIN") {
        return Err(SiteCertificateError::Joined);
    }
    let summary = chain.first().and_then(|leaf| parse(leaf)).ok_or(SiteCertificateError::Chain)?;
    let keys: Vec<_> = PrivateKeyDer::pem_slice_iter(pem).map_while(Result::ok).collect();
    let [key] =
        <[_; 1]>::try_from(keys).map_err(|keys| SiteCertificateError::KeyCount(keys.len()))?;
    let key = provider().key_provider.load_private_key(key);
    let key = key.map_err(|_| SiteCertificateError::UnsupportedKey)?;
    match CertifiedKey::new(chain, key).keys_match() {
        Err(rustls::Error::InconsistentKeys(_)) => Err(SiteCertificateError::KeyMismatch),
        Err(_) => Err(SiteCertificateError::Chain),
        Ok(()) if summary.names.is_empty() => Err(SiteCertificateError::NoNames),
        Ok(()) => Ok(summary),
    }
}

/// Returns when the first certificate expires on the longest-lived path from the leaf in `pem` through its
/// issuers there. Other certificates in `pem` do not count, because verifiers ignore them.
pub(super) fn path_expiry(pem: &[u8]) -> Option<UnixMillis> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(pem).map_while(Result::ok).collect();
    let mut unused: Vec<_> = chain
        .iter()
        .filter_map(|der| Some(x509_parser::parse_x509_certificate(der).ok()?.1))
        .collect();
    let mut last = (!unused.is_empty()).then(|| unused.remove(0))?;
    let mut end = last.validity().not_after;
    while last.issuer() != last.subject() {
        let (issuers, others): (Vec<_>, _) =
            unused.into_iter().partition(|other| other.subject() == last.issuer());
        let Some(issuer) = issuers.into_iter().max_by_key(|issuer| issuer.validity().not_after)
        else {
            break;
        };
        end = end.min(issuer.validity().not_after);
        last = issuer;
        unused = others;
    }
    Some(millis(end))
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use rcgen::{CertificateParams, DnType, Issuer, KeyPair, date_time_ymd};

    use super::*;

    fn certificate(name: &str, issuer: &str, year: i32) -> String {
        let params = |name: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.not_after = date_time_ymd(year, 1, 1);
            params
        };
        let key = || KeyPair::generate().unwrap();
        params(name).signed_by(&key(), &Issuer::new(params(issuer), key())).unwrap().pem()
    }

    #[test]
    fn path_ends_with_its_first_certificate_to_expire() {
        let cases = [
            (vec![], 2040),
            (vec![("ca", "root", 2035)], 2035),
            (vec![("root", "root", 2031), ("ca", "root", 2045)], 2031),
            (vec![("ca", "root", 2031), ("ca", "root", 2036)], 2036),
            (vec![("unrelated", "root", 2031)], 2040),
        ];
        for (others, year) in cases {
            let all = [("leaf", "ca", 2040)].iter().chain(&others);
            let pem: String = all.map(|(name, by, year)| certificate(name, by, *year)).collect();
            let want = millis(date_time_ymd(year, 1, 1).into());
            assert_eq!(path_expiry(pem.as_bytes()), Some(want), "{others:?}");
        }
    }
}
