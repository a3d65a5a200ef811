//! The reasons why an attempt to obtain a certificate fails.

use std::time::Duration;

use mesh_core::name::{SecretName, ServiceName};
use mesh_net::client::ClientError;

#[derive(Debug, thiserror::Error)]
pub(super) enum AcmeError {
    #[error("another gateway host has taken over the order")]
    LeaseLost,
    #[error("cannot write to the control servers")]
    Store(#[from] ClientError),
    #[error("the control servers rejected the CA's certificate")]
    BadCertificate(#[source] ClientError),
    #[error("cannot encode the order")]
    Encode(#[from] serde_json::Error),
    #[error("cannot create the certificate request")]
    Request(#[from] rcgen::Error),
    #[error(transparent)]
    Client(#[from] mesh_auth::FetchError),
    #[error("request to the CA failed")]
    Ca(#[from] instant_acme::Error),
    #[error("the CA does not offer this challenge for {0}; set another `challenge`")]
    ChallengeNotOffered(String),
    #[error(
        "the challenge needs an `{0}` listener; add it to the gateway instance, or set another `challenge`"
    )]
    NoListener(&'static str),
    #[error("not every gateway host has received the challenge; `mesh status` shows which lag")]
    NotDelivered,
    #[error("the CA could not validate {host}; check {check}: {detail}")]
    Validation { host: String, check: &'static str, detail: String },
    #[error("dns-01 needs acme_dns_command in the agent.toml of every gateway host")]
    NoDnsCommand,
    #[error("acme_dns_command failed for {record}: {reason}")]
    DnsCommand { record: String, reason: String },
    #[error(
        "the key of `eab` is missing or is not base64url; set it with `mesh service secret set {0} --service {1}`"
    )]
    BindingKey(SecretName, ServiceName),
    #[error("the CA has invalidated the order: {0}")]
    InvalidOrder(String),
    #[error("the CA did not complete the order within {0:?}")]
    Timeout(Duration),
}

impl AcmeError {
    /// Returns whether the attempt may have counted against the CA's rate limits.
    pub(super) fn is_rejection(&self) -> bool {
        match self {
            Self::Ca(instant_acme::Error::Api(problem)) => {
                problem.status.is_none_or(|status| status < 500) && !self.has_type("badNonce")
            }
            Self::BadCertificate(_)
            | Self::ChallengeNotOffered(_)
            | Self::Validation { .. }
            | Self::InvalidOrder(_) => true,
            Self::LeaseLost
            | Self::Store(_)
            | Self::Encode(_)
            | Self::Request(_)
            | Self::Client(_)
            | Self::Ca(_)
            | Self::NoListener(_)
            | Self::NoDnsCommand
            | Self::DnsCommand { .. }
            | Self::BindingKey(..)
            | Self::NotDelivered
            | Self::Timeout(_) => false,
        }
    }

    /// Returns whether the CA has reported the error `name` of RFC 8555 §6.7.
    pub(super) fn has_type(&self, name: &str) -> bool {
        let Self::Ca(instant_acme::Error::Api(problem)) = self else { return false };
        problem.r#type.as_ref().is_some_and(|kind| kind.rsplit(':').next() == Some(name))
    }

    /// Returns the one of `hosts` that the CA has refused or could not validate.
    pub(super) fn failed_host<'a>(
        &self, mut hosts: impl Iterator<Item = &'a String>,
    ) -> Option<String> {
        match self {
            Self::Validation { host, .. } => Some(host.clone()),
            // Not every CA sends subproblems (RFC 8555 §6.7.1), but each quotes the name.
            Self::Ca(instant_acme::Error::Api(problem)) if self.has_type("rejectedIdentifier") => {
                let text = problem.to_string();
                hosts.find(|host| text.contains(&format!("{host:?}"))).cloned()
            }
            _ => None,
        }
    }

    /// Returns whether the CA denies knowing the requested resource.
    pub(super) fn is_gone(&self) -> bool {
        matches!(self, Self::Ca(instant_acme::Error::Api(problem)) if matches!(problem.status, Some(401 | 403 | 404 | 410)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use serde_json::json;

    use super::*;

    #[test]
    fn refused_name_is_found_in_the_detail_or_in_a_subproblem() {
        let hosts = ["shop.test", "old.shop.test"].map(str::to_owned);
        let subproblems = json!([{ "identifier": { "type": "dns", "value": "old.shop.test" } }]);
        for (kind, detail, subproblems, want) in [
            ("rejectedIdentifier", "refused: \"old.shop.test\"", json!([]), Some("old.shop.test")),
            ("rejectedIdentifier", "some names are refused", subproblems, Some("old.shop.test")),
            ("rateLimited", "too many for \"shop.test\"", json!([]), None),
        ] {
            let kind = format!("urn:ietf:params:acme:error:{kind}");
            let problem = json!({ "type": kind, "detail": detail, "subproblems": subproblems });
            let error = instant_acme::Error::Api(serde_json::from_value(problem).unwrap());
            assert_eq!(AcmeError::Ca(error).failed_host(hosts.iter()).as_deref(), want);
        }
    }
}
