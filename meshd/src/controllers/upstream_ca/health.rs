//! Decides what `mesh status` says about the chain to the upstream CA. This module is pure.

use mesh_core::api::{CA_UPSTREAM, Condition};
use mesh_core::remedy::{self, Remedy};
use mesh_core::time::UnixMillis;
use mesh_core::upstream_ca::UpstreamChain;

use crate::ca::upstream::{Validation, issuers_end};

/// How long before the upstream CA's own certificate expires a warning begins, in milliseconds.
const ISSUER_WARNING_MS: u64 = 30 * 86_400_000;

/// What one server knows about the chain of the signing root.
pub(super) struct Observed<'a> {
    pub(super) chain: Option<&'a UpstreamChain>,
    /// Why its last renewal failed.
    pub(super) error: Option<String>,
    /// The validation of `chain`, if this server has obtained it.
    pub(super) validation: Option<Validation>,
    pub(super) has_command: bool,
    pub(super) is_leader: bool,
}

impl Observed<'_> {
    pub(super) fn conditions(&self, now: UnixMillis) -> Vec<Condition> {
        let report = |(subject, cause, fix): (&str, String, Remedy)| {
            let (new, effect): (fn(_, _, _, _) -> _, _) = match self.chain.map(|one| one.expires_at)
            {
                Some(end) if end <= now => (
                    Condition::outage,
                    format!("since {end}, exported certificates do not verify against its root"),
                ),
                Some(end) => (Condition::warning, format!("the current chain lasts until {end}")),
                None => (
                    Condition::warning,
                    "exported certificates do not verify against its root yet".to_owned(),
                ),
            };
            let message =
                format!("the upstream CA {cause}; {effect}, and mesh traffic is not affected");
            new(CA_UPSTREAM, None, message, fix.into()).about(subject)
        };
        [self.renewal(), self.issuer(now), self.unverified()]
            .into_iter()
            .flatten()
            .map(report)
            .collect()
    }

    fn renewal(&self) -> Option<(&'static str, String, Remedy)> {
        if let Some(error) = &self.error {
            let fix = remedy::repair_upstream();
            return Some(("renewal", format!("does not certify the mesh's root: {error}"), fix));
        }
        let fix = remedy::configure_upstream();
        let cause = "is not asked to renew its chain, because this server has no [ca.upstream]";
        (self.chain?.is_renewed && !self.has_command).then(|| ("renewal", cause.to_owned(), fix))
    }

    fn issuer(&self, now: UnixMillis) -> Option<(&'static str, String, Remedy)> {
        let of_issuers = issuers_end(self.chain?).filter(|_| self.is_leader);
        let of_root = self.validation.as_ref().and_then(|found| found.root_end);
        let end = of_issuers.into_iter().chain(of_root).min()?;
        let fix = match self.chain?.is_renewed {
            true => remedy::renew_upstream(),
            false => remedy::import_upstream(),
        };
        let cause = format!("has a certificate of its own that ends at {end}");
        (end.since(now) < ISSUER_WARNING_MS).then_some(("issuer", cause, fix))
    }

    fn unverified(&self) -> Option<(&'static str, String, Remedy)> {
        let reason = self.validation.as_ref()?.unverified.as_ref()?;
        let fix = remedy::verify_upstream();
        Some(("validation", format!("has issued a chain that is unverified: {reason}"), fix))
    }
}
