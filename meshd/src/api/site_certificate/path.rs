//! Checks the path from a leaf through the issuers that come with it (RFC 5280 §6). It ends at a
//! public root, or else the highest issuer is trusted. Verifiers ignore other certificates.

use std::time::Duration;

use mesh_net::tls::PublicRoots;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::certificate::{Validity, X509Certificate};
use x509_parser::extensions::{GeneralName, ParsedExtension};

use super::{SiteCertificateError, millis};
use crate::ca::upstream::has_weak_digest;

/// Checks the longest-lived path in `pem`, and returns the validity of its first certificate to expire.
pub(super) fn check(
    pem: &[u8], is_for_client: bool, roots: &PublicRoots,
) -> Result<Validity, SiteCertificateError> {
    let chain = Vec::from_iter(CertificateDer::pem_slice_iter(pem).map_while(Result::ok));
    let mut all =
        chain.iter().filter_map(|der| Some(x509_parser::parse_x509_certificate(der).ok()?.1));
    let (mut path, mut unused) = (Vec::from_iter(all.next()), Vec::from_iter(all));
    while let Some(last) = path.last().filter(|last| last.issuer() != last.subject()) {
        // A cross-certificate of a root is only for the clients that lack that root.
        let trusted = roots.issuers_of(last).into_iter().filter(|root| may_have_signed(root, last));
        if let Some(root) = trusted.max_by_key(|root| root.validity().not_after) {
            path.push(root);
            break;
        }
        let issuers = unused.extract_if(.., |other| other.subject() == last.issuer());
        let Some(issuer) =
            issuers.max_by_key(|one| (may_have_signed(one, last), one.validity().not_after))
        else {
            break;
        };
        if !may_have_signed(&issuer, last) {
            return Err(rejected(&issuer, "has not signed the certificate below it"));
        }
        path.push(issuer);
    }
    for (depth, cert) in path.iter().enumerate() {
        if let Some(fault) = own_fault(cert, depth, is_for_client) {
            return Err(rejected(cert, fault));
        }
    }
    if let [leaf, ..] = &path[..]
        && violates_name_constraints(&path)
    {
        return Err(rejected(leaf, "has a name that an issuer does not permit"));
    }
    let first = path.iter().map(|cert| cert.validity()).min_by_key(|validity| validity.not_after);
    first.cloned().ok_or(SiteCertificateError::Chain)
}

fn rejected(cert: &X509Certificate<'_>, fault: &'static str) -> SiteCertificateError {
    SiteCertificateError::Path { subject: cert.subject().to_string(), fault }
}

fn may_have_signed(issuer: &X509Certificate<'_>, cert: &X509Certificate<'_>) -> bool {
    // The library verifies RSA-PSS only with the usual length of salt.
    cert.signature_algorithm.algorithm == x509_parser::oid_registry::OID_PKCS1_RSASSAPSS
        || cert.verify_signature(Some(issuer.public_key()))
            != Err(x509_parser::error::X509Error::SignatureVerificationError)
}

/// Returns what is wrong with `cert`, which has `depth` certificates below it. webpki checks none of this
/// in the highest one.
fn own_fault(
    cert: &X509Certificate<'_>, depth: usize, is_for_client: bool,
) -> Option<&'static str> {
    let is_root = cert.issuer() == cert.subject();
    if !is_root && has_weak_digest(cert) {
        return Some("is signed with SHA-1 or MD5");
    }
    if depth > 0 && !is_root && !cert.is_ca() {
        return Some("is not a CA");
    }
    cert.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::KeyUsage(usage) if depth > 0 && !usage.key_cert_sign() => {
            Some("may not sign certificates")
        }
        ParsedExtension::ExtendedKeyUsage(usage)
            if !(is_for_client || usage.server_auth || usage.any) =>
        {
            Some("is not for servers (a client certificate needs --send-to)")
        }
        ParsedExtension::BasicConstraints(basic)
            if basic.path_len_constraint.is_some_and(|max| depth > max as usize + 1) =>
        {
            Some("permits fewer CAs below it")
        }
        ParsedExtension::UnsupportedExtension { .. } if extension.critical && depth == 0 => {
            Some("has an unknown critical extension")
        }
        _ => None,
    })
}

fn violates_name_constraints(path: &[X509Certificate<'_>]) -> bool {
    // webpki rejects every constraint on other kinds of names.
    let is_supported = path
        .iter()
        .filter_map(|cert| cert.name_constraints().ok()?)
        .flat_map(|names| [&names.value.permitted_subtrees, &names.value.excluded_subtrees])
        .flat_map(|trees| trees.iter().flatten())
        .all(|tree| matches!(tree.base, GeneralName::DNSName(_) | GeneralName::IPAddress(_)));
    let ders = Vec::from_iter(path.iter().map(|cert| CertificateDer::from(cert.as_raw())));
    let [leaf, issuers @ .., top] = &ders[..] else { return false };
    let start = path.iter().map(|cert| millis(cert.validity().not_before).0).max();
    let time = UnixTime::since_unix_epoch(Duration::from_millis(start.unwrap_or_default()));
    let verify = || {
        let (leaf, anchors) =
            (EndEntityCert::try_from(leaf)?, [webpki::anchor_from_trusted_cert(top)?]);
        let (algorithms, usage) = (webpki::ALL_VERIFICATION_ALGS, KeyUsage::server_auth());
        leaf.verify_for_usage(algorithms, &anchors, issuers, time, usage, None, None).map(drop)
    };
    is_supported && verify() == Err(webpki::Error::NameConstraintViolation)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use rcgen::{
        BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa,
        Issuer, KeyPair, KeyUsagePurpose, NameConstraints, date_time_ymd,
    };

    use super::*;

    fn params(name: &str, year: i32) -> CertificateParams {
        let mut params = CertificateParams::new(["shop.test".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = date_time_ymd(year, 1, 1);
        if name != "leaf" {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        params
    }

    fn sign(own: &CertificateParams, issuer: &str, key: &KeyPair) -> String {
        own.signed_by(key, &Issuer::new(params(issuer, 2050), key)).unwrap().pem()
    }

    #[test]
    fn path_ends_with_its_first_certificate_to_expire() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let cases = [
            (vec![], 2040),
            (vec![("ca", "root", 2035)], 2035),
            (vec![("root", "root", 2031), ("ca", "root", 2045)], 2031),
            (vec![("ca", "root", 2031), ("ca", "root", 2036)], 2036),
            (vec![("unrelated", "root", 2031)], 2040),
        ];
        for (others, year) in cases {
            let all = [("leaf", "ca", 2040)].iter().chain(&others);
            let pem: String =
                all.map(|(name, by, year)| sign(&params(name, *year), by, &key)).collect();
            let want = date_time_ymd(year, 1, 1).into();
            assert_eq!(
                check(pem.as_bytes(), false, &PublicRoots::default()).unwrap().not_after,
                want,
                "{others:?}"
            );
        }
    }

    #[test]
    fn cross_certificate_of_a_public_root_does_not_count() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let leaf = sign(&params("leaf", 2040), "root", &key);
        let pem = leaf.clone() + &sign(&params("root", 2021), "older", &key);
        let root = params("root", 2045).self_signed(&key).unwrap().der().clone();
        let (none, public) = (PublicRoots::default(), PublicRoots::from_iter([root]));
        for (roots, year, missing) in [(none, 2021, Some("CN=root")), (public, 2040, None)] {
            let want = date_time_ymd(year, 1, 1).into();
            assert_eq!(check(pem.as_bytes(), false, &roots).unwrap().not_after, want);
            assert_eq!(roots.missing_issuer(leaf.as_bytes()).as_deref(), missing);
        }
    }

    #[test]
    fn critical_extension_is_refused_only_if_it_is_unknown() {
        let any_policy = vec![0x30, 8, 0x30, 6, 6, 4, 0x55, 0x1d, 0x20, 0];
        for (oid, is_accepted) in [([2, 5, 29, 32], true), ([2, 999, 1, 1], false)] {
            let (key, mut leaf) = (
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
                params("leaf", 2040),
            );
            let mut extension = rcgen::CustomExtension::from_oid_content(&oid, any_policy.clone());
            extension.set_criticality(true);
            leaf.custom_extensions.push(extension);
            let pem = sign(&leaf, "ca", &key) + &key.serialize_pem();
            let now = mesh_net::clock::now();
            let result = crate::api::site_certificate::summarize_path(pem.as_bytes(), false, now);
            assert_eq!(result.is_ok(), is_accepted, "{result:?}");
        }
    }

    #[test]
    fn issuer_that_verifiers_reject_is_refused() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let fault = |own_key: &KeyPair, change: &dyn Fn(&mut CertificateParams)| {
            let mut ca = params("ca", 2040);
            change(&mut ca);
            let pem = sign(&params("leaf", 2040), "ca", &key) + &sign(&ca, "root", own_key);
            check(pem.as_bytes(), false, &PublicRoots::default())
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default()
        };
        let only = |name: &str| {
            let permitted_subtrees = vec![GeneralSubtree::DnsName(name.to_owned())];
            Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() })
        };
        assert_eq!(fault(&key, &|ca| ca.name_constraints = only("test")), "");
        for (found, want) in [
            (fault(&key, &|ca| ca.name_constraints = only("example")), "does not permit"),
            (
                fault(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), &|_| ()),
                "has not signed",
            ),
            (fault(&key, &|ca| ca.is_ca = IsCa::ExplicitNoCa), "is not a CA"),
            (fault(&key, &|ca| ca.key_usages.push(KeyUsagePurpose::CrlSign)), "may not sign"),
            (
                fault(&key, &|ca| ca.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth)),
                "not for servers",
            ),
        ] {
            assert!(found.contains(want), "{want}: {found}");
        }
    }
}
