//! Verifies the certificates of a site's clients, and describes them to the application.

use std::fmt::Write;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mesh_core::policy::ClientCertificates;
use mesh_net::tls::provider;
use mesh_sys::sync::Unpoisoned;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use x509_parser::extensions::GeneralName;

/// How long a connection's certificate counts before its dates are checked again.
const VERIFIED_FOR: Duration = Duration::from_secs(60);

pub(super) type Verifier = Arc<dyn ClientCertVerifier>;

/// The certificates that the client of a connection has presented.
pub(super) struct ClientChain {
    leaf: CertificateDer<'static>,
    intermediates: Vec<CertificateDer<'static>>,
    /// The value of `x-forwarded-client-cert`.
    pub(super) header: String,
    /// The verifier that accepted them last, and when.
    accepted: Mutex<(Verifier, Instant)>,
}

/// Returns the verifier for `settings`, or why there is none.
pub(super) fn verifier(
    settings: &ClientCertificates,
) -> Result<Verifier, Box<dyn std::error::Error>> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(settings.ca.as_bytes()) {
        roots.add(certificate?)?;
    }
    let lists = CertificateRevocationListDer::pem_slice_iter(
        settings.crl.as_deref().unwrap_or_default().as_bytes(),
    );
    let builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider())
        .with_crls(lists.collect::<Result<Vec<_>, _>>()?)
        .allow_unknown_revocation_status();
    Ok(if settings.optional { builder.allow_unauthenticated() } else { builder }.build()?)
}

impl ClientChain {
    /// Keeps a `chain` that `verifier` has just accepted.
    pub(super) fn new(chain: &[CertificateDer<'static>], verifier: Verifier) -> Option<Self> {
        let (leaf, intermediates) = chain.split_first()?;
        Some(Self {
            leaf: leaf.clone(),
            intermediates: intermediates.to_vec(),
            header: describe(leaf)?,
            accepted: Mutex::new((verifier, Instant::now())),
        })
    }

    pub(super) fn is_accepted_by(&self, verifier: &Verifier) -> bool {
        let mut accepted = self.accepted.lock().unpoisoned();
        if Arc::ptr_eq(&accepted.0, verifier) && accepted.1.elapsed() < VERIFIED_FOR {
            return true;
        }
        let now = UnixTime::since_unix_epoch(Duration::from_millis(mesh_net::clock::now().0));
        let is_accepted = verifier.verify_client_cert(&self.leaf, &self.intermediates, now).is_ok();
        if is_accepted {
            *accepted = (Arc::clone(verifier), Instant::now());
        }
        is_accepted
    }
}

/// Formats `leaf` as Envoy does: `Hash=…;Subject="…";URI=…;DNS=…`.
fn describe(leaf: &[u8]) -> Option<String> {
    let (_, parsed) = x509_parser::parse_x509_certificate(leaf).ok()?;
    let mut header = String::from("Hash=");
    mesh_net::hash::sha256(leaf).iter().try_for_each(|byte| write!(header, "{byte:02x}")).ok()?;
    write!(header, ";Subject={}", quote(&parsed.subject().to_string())).ok()?;
    let extension = parsed.subject_alternative_name().ok()?;
    for name in extension.iter().flat_map(|extension| &extension.value.general_names) {
        let (key, value) = match *name {
            GeneralName::URI(uri) => ("URI", uri),
            GeneralName::DNSName(name) => ("DNS", name),
            _ => continue,
        };
        let is_plain =
            value.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"\\,;=".contains(&byte));
        write!(header, ";{key}={}", if is_plain { value.to_owned() } else { quote(value) }).ok()?;
    }
    Some(header)
}

fn quote(text: &str) -> String {
    format!(
        "\"{}\"",
        text.replace('\\', "\\\\").replace('"', "\\\"").replace(char::is_control, "?")
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    #[test]
    fn names_stay_inside_their_values() {
        let mut params =
            rcgen::CertificateParams::new(["a.test".to_owned(), "b;URI=c".to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, "x\";DNS=admin\n");
        let leaf = params
            .self_signed(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap();
        let header = describe(leaf.der()).unwrap();
        let expected = r#"Subject="CN=x\";DNS=admin?";DNS=a.test;DNS="b;URI=c""#;
        assert_eq!(header.split_once(';').unwrap().1, expected);
    }
}
