//! Validates the path from a service's certificate to the upstream CA (RFC 5280 §6).
//!
//! webpki does that, except that it rejects all constraints on URIs and directory names. Those are
//! checked here.

use std::time::Duration;

use mesh_core::time::UnixMillis;
use mesh_core::trust::CertDer;
use rustls_pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, GeneralSubtree};
use x509_parser::x509::X509Name;

use super::{
    CLOCK_AHEAD_MAX_MS, Validation, check_path_length, find_issuer, is_self_issued, millis,
};
use crate::ca::import::{ImportError, parse};

/// The certificates of a path that the mesh has issued itself: a leaf and its intermediate.
const OWN_CERTIFICATES: usize = 2;

/// Validates `path`, which begins with a leaf, at the time `at`. It must lead to one of `roots`, or
/// else to the highest of the certificates that the CA has `printed`.
pub(super) fn validate(
    path: &[CertDer], (printed, roots): (&[CertDer], &[CertDer]), trust_domain: &str,
    at: UnixMillis,
) -> Result<Validation, ImportError> {
    let mut certs = path.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
    let top = certs.last().ok_or_else(|| ImportError::Pem("0 certificates".to_owned()))?;
    let root = find_issuer(if roots.is_empty() { printed } else { roots }, top);
    let anchor = match root.or(path.last().filter(|der| printed.contains(der) && roots.is_empty()))
    {
        Some(anchor) => Some(anchor),
        None if printed.is_empty() && roots.is_empty() => None,
        // The admin may name an issuing CA instead of its root.
        None => Some(roots.iter().find(|der| path.contains(der)).ok_or_else(|| {
            let (subject, issuer) = (top.subject().to_string(), top.issuer().to_string());
            ImportError::Profile {
                found: format!("{subject:?} lacks its issuer {issuer:?}"),
                expected: "the current certificates of all issuers up to your root",
            }
        })?),
    };
    let root = root.map(parse).transpose()?;
    let root_end = root.as_ref().map(|root| millis(root.validity().not_after));
    root.iter().try_for_each(|root| check_root(root, at))?;
    certs.extend(root);
    for (index, cert) in certs.iter().enumerate().skip(OWN_CERTIFICATES) {
        check_path_length(cert, index - 1)?;
        check_restrictions(cert, trust_domain)?;
        check_directory_names(cert, certs.iter().take(index))?;
    }
    certs.iter().filter(|cert| !is_self_issued(cert)).try_for_each(check_digest)?;
    let unverified = match anchor {
        Some(anchor) => verify_path(path, anchor, at)?,
        None => Some("the command prints no issuer".to_owned()),
    };
    let unverified = unverified.or_else(|| certs.iter().find_map(dns_constraint));
    Ok(Validation { root_end, unverified })
}

/// Returns whether `cert` has a digest that current verifiers reject, and webpki only calls unsupported.
pub(crate) fn has_weak_digest(cert: &X509Certificate<'_>) -> bool {
    const ECDSA_WITH_SHA1: &str = "1.2.840.10045.4.1";
    const RSA_WITH_MD5_OR_SHA1: [&str; 2] = ["1.2.840.113549.1.1.4", "1.2.840.113549.1.1.5"];
    let algorithm = cert.signature_algorithm.algorithm.to_id_string();
    algorithm == ECDSA_WITH_SHA1 || RSA_WITH_MD5_OR_SHA1.contains(&algorithm.as_str())
}

fn check_digest(cert: &X509Certificate<'_>) -> Result<(), ImportError> {
    if !has_weak_digest(cert) {
        return Ok(());
    }
    let found = format!("{:?} is signed with SHA-1 or MD5", cert.subject().to_string());
    Err(ImportError::Profile { found, expected: "SHA-256 or a stronger digest" })
}

/// Returns why GnuTLS rejects services' certificates below `cert`, if it permits only some DNS names.
fn dns_constraint(cert: &X509Certificate<'_>) -> Option<String> {
    let mut permitted = cert.name_constraints().ok()??.value.permitted_subtrees.iter().flatten();
    permitted.any(|tree| matches!(tree.base, GeneralName::DNSName(_))).then(|| {
        let issuer = cert.subject().to_string();
        format!(
            "{issuer:?} permits only some DNS names, and GnuTLS applies that to a service's common name"
        )
    })
}

/// Checks what webpki ignores in a trust anchor, and OpenSSL does not.
fn check_root(root: &X509Certificate<'_>, at: UnixMillis) -> Result<(), ImportError> {
    let fault = if millis(root.validity().not_after) <= at {
        "has expired"
    } else if millis(root.validity().not_before) > at.plus(CLOCK_AHEAD_MAX_MS) {
        "is not valid yet"
    } else if root
        .extensions()
        .iter()
        .any(|one| one.critical && one.parsed_extension().unsupported())
    {
        "has an unknown critical extension"
    } else {
        return Ok(());
    };
    Err(ImportError::Profile { found: format!("of your root {fault}"), expected: "a valid one" })
}

/// Returns the reason if webpki can neither accept nor reject `path`.
fn verify_path(
    path: &[CertDer], anchor: &CertDer, at: UnixMillis,
) -> Result<Option<String>, ImportError> {
    let ders: Vec<_> = path.iter().map(|der| CertificateDer::from(der.0.as_slice())).collect();
    let anchor = CertificateDer::from(anchor.0.as_slice());
    let verify = || {
        let (leaf, issuers) = ders.split_first().ok_or(webpki::Error::BadDer)?;
        let (leaf, anchors) =
            (EndEntityCert::try_from(leaf)?, [webpki::anchor_from_trusted_cert(&anchor)?]);
        let (algorithms, usage) = (webpki::ALL_VERIFICATION_ALGS, KeyUsage::client_auth());
        let time = UnixTime::since_unix_epoch(Duration::from_millis(at.0));
        leaf.verify_for_usage(algorithms, &anchors, issuers, time, usage, None, None).map(drop)
    };
    match verify() {
        // It checks names last, so everything else holds.
        Ok(()) | Err(webpki::Error::NameConstraintViolation) => Ok(None),
        Err(webpki::Error::UnsupportedCriticalExtension) => {
            Ok(Some("the servers cannot check a critical extension".to_owned()))
        }
        Err(
            webpki::Error::UnsupportedSignatureAlgorithmContext(_)
            | webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_),
        ) => Ok(Some("the servers cannot check a signature's algorithm".to_owned())),
        Err(error) => Err(ImportError::Profile {
            found: format!("of a service does not verify with this chain ({error})"),
            expected: "each certificate to be signed by the next one",
        }),
    }
}

/// Checks the directory names that `cert` allows against the subjects of those `below` it.
fn check_directory_names<'a>(
    cert: &X509Certificate<'_>, below: impl Iterator<Item = &'a X509Certificate<'a>>,
) -> Result<(), ImportError> {
    let Some(names) = cert.name_constraints().ok().flatten() else { return Ok(()) };
    for subject in below.filter(|one| !is_self_issued(one)).map(|one| one.subject()) {
        let covering = |trees: &Option<Vec<GeneralSubtree<'_>>>| -> Vec<bool> {
            let covers = |tree: &GeneralSubtree<'_>| match &tree.base {
                GeneralName::DirectoryName(base) => Some(parts(subject).starts_with(&parts(base))),
                _ => None,
            };
            trees.iter().flatten().filter_map(covers).collect()
        };
        let (permitted, excluded) =
            (covering(&names.value.permitted_subtrees), covering(&names.value.excluded_subtrees));
        if excluded.contains(&true) || !permitted.is_empty() && !permitted.contains(&true) {
            let (issuer, subject) = (cert.subject().to_string(), subject.to_string());
            return Err(ImportError::Profile {
                found: format!("{issuer:?} has name constraints that exclude {subject:?}"),
                expected: "no constraint on directory names",
            });
        }
    }
    Ok(())
}

fn parts(name: &X509Name<'_>) -> Vec<(String, Vec<u8>)> {
    let attributes = name.iter_attributes();
    attributes
        .map(|one| (one.attr_type().to_id_string(), one.as_slice().to_ascii_lowercase()))
        .collect()
}

/// Checks that `cert` allows services' certificates below it: for clients, and with a URI in
/// `trust_domain` (RFC 5280 §4.2.1.10).
fn check_restrictions(cert: &X509Certificate<'_>, trust_domain: &str) -> Result<(), ImportError> {
    let covering = |trees: &Option<Vec<GeneralSubtree<'_>>>| -> Vec<bool> {
        let hosts = trees.iter().flatten().filter_map(|tree| match tree.base {
            GeneralName::URI(host) => Some(host.to_ascii_lowercase()),
            _ => None,
        });
        hosts
            .map(|host| {
                host == trust_domain || host.starts_with('.') && trust_domain.ends_with(&host)
            })
            .collect()
    };
    let excludes_names = cert.name_constraints().ok().flatten().is_some_and(|names| {
        let permitted = covering(&names.value.permitted_subtrees);
        covering(&names.value.excluded_subtrees).contains(&true)
            || !permitted.is_empty() && !permitted.contains(&true)
    });
    let usage = cert.extended_key_usage().ok().flatten();
    let (problem, expected) = if excludes_names {
        (
            format!("name constraints that exclude spiffe://{trust_domain}"),
            "that URI to be permitted",
        )
    } else if usage.is_some_and(|usage| !usage.value.client_auth) {
        ("an extended key usage without clientAuth".to_owned(), "clientAuth or no such extension")
    } else {
        return Ok(());
    };
    let found = format!("{:?} has {problem}", cert.subject().to_string());
    Err(ImportError::Profile { found, expected })
}
