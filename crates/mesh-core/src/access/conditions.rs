//! Evaluates the `user`, `claims` and `client` conditions of a rule.

use std::net::IpAddr;

use crate::policy::{ConditionalSource, EndUser};

/// What the destination's agent has established about a request, besides the calling service.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestContext<'a> {
    /// The verified end user.
    pub user: Option<&'a EndUser>,
    /// The client address that a trusted proxy reported.
    pub client: Option<IpAddr>,
}

impl RequestContext<'_> {
    /// Returns whether `user` and `claims` hold, or `None` if that depends on a missing user.
    pub(crate) fn user_matches(&self, conditions: &ConditionalSource) -> Option<bool> {
        let ConditionalSource { user: sources, claims, .. } = conditions;
        if !conditions.needs_user() {
            return Some(true);
        }
        let user = self.user?;
        let has_claim = |(name, accepted): (&String, &Vec<String>)| {
            user.claims.get(name).into_iter().flatten().any(|value| accepted.contains(value))
        };
        let has_source = sources.is_empty() || user.sources.iter().any(|one| sources.contains(one));
        Some(has_source && claims.iter().all(has_claim))
    }

    /// Returns whether `client` holds, or `None` if that depends on an unknown address.
    pub(crate) fn client_matches(&self, conditions: &ConditionalSource) -> Option<bool> {
        if conditions.client.is_empty() {
            return Some(true);
        }
        // A dual-stack listener reports IPv4 clients as IPv4-mapped IPv6 addresses.
        let client = self.client?.to_canonical();
        Some(conditions.client.iter().any(|net| net.contains(client)))
    }
}
