//! Asks the CA when to renew a certificate (ARI, RFC 9773).

use std::time::Duration;

use instant_acme::{CertificateIdentifier, SuggestedWindow};
use mesh_auth::AuthRuntime;
use mesh_core::time::UnixMillis;
use mesh_net::telemetry::Chain;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::error::AcmeError;
use super::plan::RenewalAdvice;
use super::site::AcmeSite;
use super::transport::Transport;
use crate::backoff::random_permille;

/// The bounds of the pause between two requests for one certificate.
const REFRESH_MIN: Duration = Duration::from_secs(60);
const REFRESH_MAX: Duration = Duration::from_secs(6 * 3600);
const REFRESH_AFTER_ERROR: Duration = Duration::from_secs(3600);

/// Returns the CA's advice. If it gives none, its `previous` advice for this certificate stands.
pub(super) async fn fetch(
    auth: &AuthRuntime, site: &AcmeSite, previous: Option<RenewalAdvice>, now: UnixMillis,
) -> RenewalAdvice {
    let certificate_version = site.certificate_version();
    let (renew_at, pause) = match request(auth, site).await {
        Ok((renew_at, pause)) => (Some(renew_at), pause.clamp(REFRESH_MIN, REFRESH_MAX)),
        Err(AcmeError::Ca(instant_acme::Error::Unsupported(_))) => (None, REFRESH_MAX),
        Err(error) => {
            let reason = mesh_net::escape::one_line(&Chain(&error).to_string());
            tracing::warn!(site = %site.name, "cannot get ACME renewal information: {reason}");
            let previous = previous.filter(|old| old.certificate_version == certificate_version);
            (previous.and_then(|old| old.renew_at), REFRESH_AFTER_ERROR)
        }
    };
    RenewalAdvice { certificate_version, renew_at, refresh_at: now.plus(pause.as_secs() * 1000) }
}

/// Returns the name by which the CA knows the site's certificate.
pub(super) fn certificate_id(site: &AcmeSite) -> Option<CertificateIdentifier<'static>> {
    let leaf = CertificateDer::from_pem_slice(&site.certificate.as_ref()?.value.0).ok()?;
    CertificateIdentifier::try_from(&leaf).ok()
}

async fn request(auth: &AuthRuntime, site: &AcmeSite) -> Result<(UnixMillis, Duration), AcmeError> {
    let id = certificate_id(site).ok_or(instant_acme::Error::Unsupported("key identifiers"))?;
    let (directory, key) = (&site.wanted.directory, site.account_key.0.as_slice());
    // The request is not signed, so it needs no account URL.
    let builder = Transport::new(auth, directory)?.account();
    let account = builder.from_parts(String::new(), key.into(), directory.clone()).await?;
    let (info, pause) = account.renewal_info(&id).await?;
    let renew_at = pick_time(&info.suggested_window, random_permille());
    Ok((renew_at.ok_or(instant_acme::Error::Str("a valid renewal window"))?, pause))
}

/// Returns the time at `permille` of the window, or `None` if the window is invalid (§4.2).
pub(super) fn pick_time(window: &SuggestedWindow, permille: u32) -> Option<UnixMillis> {
    let start = u64::try_from(window.start.unix_timestamp()).ok()?;
    let end = u64::try_from(window.end.unix_timestamp()).ok()?;
    (start < end).then(|| UnixMillis(start * 1000 + (end - start) * u64::from(permille)))
}
