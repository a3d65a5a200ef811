//! Builds the chain from a root of the mesh to an upstream CA.
//!
//! The upstream CA certifies a new key each time. That key cross-signs the mesh's root and is then
//! dropped, so the root, and every token that pins it, stay as they are.

mod verify;

pub(crate) use verify::has_weak_digest;

use std::time::Duration;

use mesh_core::api::UpstreamChainInfo;
use mesh_core::identity::SpiffeId;
use mesh_core::name::ServiceName;
use mesh_core::state::Mesh;
use mesh_core::time::UnixMillis;
use mesh_core::trust::{CertAuthority, CertDer};
use mesh_core::upstream_ca::UpstreamChain;
use rcgen::PublicKeyData;
use x509_parser::certificate::X509Certificate;
use x509_parser::time::ASN1Time;

use super::authority::CaParams;
use super::import::{self, ImportError, parse};
use super::key::{CaKey, Curve};
use super::{CsrKey, Issuer, Kek, StageError, pem};

/// The shortest remaining lifetime of a new certificate.
const LIFETIME_MIN_MS: u64 = 20_000;
/// How far the upstream CA's clock may be ahead.
pub(crate) const CLOCK_AHEAD_MAX_MS: u64 = 30_000;

/// A key that waits for its certificate.
pub(crate) struct UpstreamRequest {
    key: CaKey,
    pub(crate) csr_pem: String,
}

/// A new chain, and what its validation has found.
pub(crate) struct CertifiedChain {
    pub(crate) chain: UpstreamChain,
    /// When it becomes valid.
    pub(crate) starts_at: UnixMillis,
    pub(crate) validation: Validation,
}

/// What the validation of a chain has found that the stored chain does not show.
#[derive(Clone, Debug, Default)]
pub(crate) struct Validation {
    /// When the upstream root expires, if it is known.
    pub(crate) root_end: Option<UnixMillis>,
    /// Why the chain could not be validated.
    pub(crate) unverified: Option<String>,
}

/// Builds chains for one CA of a mesh, which may not be signing yet.
pub(crate) struct ChainBuilder<'a> {
    params: CaParams<'a>,
    ca: &'a CertAuthority,
}

impl<'a> ChainBuilder<'a> {
    pub(crate) fn new(
        mesh: &'a Mesh, ca: &'a CertAuthority, kek: &'a Kek, now: UnixMillis,
    ) -> Self {
        let (trust_domain, datacenter) = (&mesh.trust_domain, &mesh.datacenter);
        Self { params: CaParams { trust_domain, datacenter, kek, now, valid_from: now }, ca }
    }

    pub(crate) fn request(&self) -> Result<UpstreamRequest, StageError> {
        let key = CaKey::generate(Curve::P384)?;
        Ok(UpstreamRequest { csr_pem: self.params.upstream_request(&key)?, key })
    }

    /// Builds the chain from `pem`, the upstream CA's response to `request`. It must lead to one of
    /// `roots`, if there are any.
    pub(crate) fn certified(
        &self, request: UpstreamRequest, pem: &str, roots: &[CertDer],
    ) -> Result<CertifiedChain, StageError> {
        let (signer, others) = import::select(pem, &request.key.subject_public_key_info())?;
        import::check_profile(&parse(&signer)?, signer.0.len())?;
        let cross =
            self.params.cross_sign(&self.ca.root, &self.root_key()?, &signer, request.key)?;
        let (mut chain, starts_at) = self.chain(with_issuers(vec![cross, signer], &others)?)?;
        let (now, ends_at) = (self.params.now, chain.expires_at);
        let expected = if starts_at > now.plus(CLOCK_AHEAD_MAX_MS) {
            "it to be valid now: check the clocks of this host and of the CA"
        } else if ends_at < now.plus(LIFETIME_MIN_MS) {
            "it and its issuers to last for 20 seconds at least"
        } else {
            chain.is_renewed = true;
            let validation = self.validate(&chain, (&others, roots), starts_at.max(now))?;
            chain.expires_at = ends_at.min(validation.root_end.unwrap_or(ends_at));
            return Ok(CertifiedChain { chain, starts_at, validation });
        };
        Err(ImportError::Life { not_before: starts_at, not_after: ends_at, expected }.into())
    }

    /// Builds the chain of an imported root, with those of its issuers that are in `pem`.
    pub(crate) fn imported(&self, pem: &str) -> Result<UpstreamChain, StageError> {
        let (root, key) = (&self.ca.root, self.root_key()?);
        let (_, others) = import::select(pem, &key.subject_public_key_info())?;
        let (chain, starts_at) = self.chain(with_issuers(vec![root.clone()], &others)?)?;
        self.validate(&chain, (&others, &[]), starts_at.max(self.params.now))?;
        Ok(chain)
    }

    /// Verifies a sample certificate of a service with `chain`, as a program outside the mesh would.
    fn validate(
        &self, chain: &UpstreamChain, (printed, roots): (&[CertDer], &[CertDer]), at: UnixMillis,
    ) -> Result<Validation, StageError> {
        let CaParams { trust_domain, datacenter, kek, now, .. } = self.params;
        let failed = |error: String| ImportError::Pem(format!("no sample certificate: {error}"));
        let csr = self.params.upstream_request(&CaKey::generate(Curve::P256)?)?;
        let key = CsrKey::from_pem(&csr).map_err(|error| failed(error.to_string()))?;
        let name = "sample".parse::<ServiceName>().map_err(|error| failed(error.to_string()))?;
        let id = SpiffeId::service(trust_domain, datacenter, &name);
        let issuer = Issuer::open(trust_domain, self.ca, kek)?;
        let sample = issuer.issue(&id, &key, Duration::from_secs(600), now);
        let mut path = sample.map_err(|error| failed(error.to_string()))?.chain;
        path.extend(chain.certificates.iter().cloned());
        Ok(verify::validate(&path, (printed, roots), trust_domain.as_str(), at)?)
    }

    fn chain(&self, certificates: Vec<CertDer>) -> Result<(UpstreamChain, UnixMillis), StageError> {
        let (mut starts_at, mut ends_at) = (UnixMillis(0), UnixMillis(u64::MAX));
        for der in &certificates {
            let cert = parse(der)?;
            starts_at = starts_at.max(millis(cert.validity().not_before));
            ends_at = ends_at.min(millis(cert.validity().not_after));
        }
        let root = &self.ca.root;
        let mut chain = UpstreamChain::new(root.clone(), certificates, self.params.now, ends_at);
        if is_imported(root) {
            chain.self_signed = Some(self.params.self_sign(root, &self.root_key()?)?);
        }
        Ok((chain, starts_at))
    }

    fn root_key(&self) -> Result<CaKey, StageError> {
        let (kek, name) = (self.params.kek, self.params.name(None));
        Ok(CaKey::open_for(kek, &name, &self.ca.root_key, &self.ca.root)?)
    }
}

/// Returns whether another CA has signed `root`.
pub(crate) fn is_imported(root: &CertDer) -> bool {
    parse(root).is_ok_and(|cert| !is_self_issued(&cert))
}

/// Returns when the first of the upstream CA's own certificates in `chain` expires. No renewal lasts
/// beyond that.
pub(crate) fn issuers_end(chain: &UpstreamChain) -> Option<UnixMillis> {
    let issuers = chain.certificates.iter().skip(1 + usize::from(chain.is_renewed));
    issuers.filter_map(|der| Some(millis(parse(der).ok()?.validity().not_after))).min()
}

pub(crate) fn describe(chain: &UpstreamChain, is_active: bool) -> UpstreamChainInfo {
    let mut info = UpstreamChainInfo::default();
    info.root_pem = pem::certificates([&chain.root]);
    info.self_signed_pem = chain.self_signed.as_ref().map(|cert| pem::certificates([cert]));
    info.chain_pem = pem::certificates(&chain.certificates);
    (info.active, info.renewed) = (is_active, chain.is_renewed);
    (info.obtained_at, info.expires_at) = (chain.obtained_at, chain.expires_at);
    if let Some(Ok(issued)) = chain.certificates.get(usize::from(chain.is_renewed)).map(parse) {
        (info.issuer, info.serial) = (issued.issuer().to_string(), issued.raw_serial_as_string());
    }
    info
}

/// Extends `chain`, which starts above the mesh's intermediates, with its issuers among `others`.
/// Verifiers have the upstream root already, so it is checked and left out.
fn with_issuers(mut chain: Vec<CertDer>, others: &[CertDer]) -> Result<Vec<CertDer>, ImportError> {
    while let Some(last) = chain.last().cloned() {
        let cert = parse(&last)?;
        check_path_length(&cert, chain.len())?;
        if is_self_issued(&cert) {
            chain.truncate((chain.len() - 1).max(1));
            break;
        }
        if chain.len() > UpstreamChain::CERTIFICATES_MAX {
            let (found, expected) = ("has too many issuers".to_owned(), "at most 3 below the root");
            return Err(ImportError::Profile { found, expected });
        }
        let Some(issuer) = find_issuer(others, &cert) else { break };
        chain.push(issuer.clone());
    }
    Ok(chain)
}

/// Returns the issuer of `cert`. If that has been renewed, returns the one that expires last.
fn find_issuer<'a>(candidates: &'a [CertDer], cert: &X509Certificate<'_>) -> Option<&'a CertDer> {
    let end = |der| Some(parse(der).ok().filter(|one| is_issuer(one, cert))?.validity().not_after);
    let issuers = candidates.iter().rev().filter_map(|der| Some((end(der)?, der)));
    issuers.max_by_key(|(end, _)| *end).map(|(_, der)| der)
}

fn is_issuer(issuer: &X509Certificate<'_>, cert: &X509Certificate<'_>) -> bool {
    use x509_parser::extensions::ParsedExtension::{AuthorityKeyIdentifier, SubjectKeyIdentifier};
    let wanted = cert.extensions().iter().find_map(|one| match one.parsed_extension() {
        AuthorityKeyIdentifier(authority) => Some(authority.key_identifier.as_ref()?.0),
        _ => None,
    });
    let own = issuer.extensions().iter().find_map(|one| match one.parsed_extension() {
        SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    });
    issuer.subject().as_raw() == cert.issuer().as_raw()
        && wanted.zip(own).is_none_or(|(wanted, own)| wanted == own)
}

/// Checks that `cert` allows `below` CAs between itself and a leaf.
fn check_path_length(cert: &X509Certificate<'_>, below: usize) -> Result<(), ImportError> {
    let constraints = cert.basic_constraints().ok().flatten();
    match constraints.and_then(|found| found.value.path_len_constraint) {
        Some(length) if (length as usize) < below => Err(ImportError::Profile {
            found: format!(
                "{:?} has path length {length}, below {below}",
                cert.subject().to_string()
            ),
            expected: "room for the mesh's CAs below it",
        }),
        Some(_) | None => Ok(()),
    }
}

fn is_self_issued(cert: &X509Certificate<'_>) -> bool {
    cert.subject().as_raw() == cert.issuer().as_raw()
}

fn millis(time: ASN1Time) -> UnixMillis {
    UnixMillis(u64::try_from(time.timestamp()).unwrap_or(0) * 1000)
}
