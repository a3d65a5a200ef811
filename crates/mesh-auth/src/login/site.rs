//! The configuration of one site's login.

use mesh_core::path::canonical;
use mesh_core::policy::{Issuer, Site, SiteLogin, SiteMode};
use mesh_core::resource::ServiceEdge;
use mesh_core::secret::SecretId;

use super::cookie::Cookies;
use super::keys::LoginKeys;
use crate::error::LoginError;

/// A site with login, and the configuration that it is part of.
#[derive(Clone, Copy)]
pub(super) struct LoginSite<'a> {
    pub(super) edge: &'a ServiceEdge,
    pub(super) site: &'a Site,
    pub(super) login: &'a SiteLogin,
}

impl<'a> LoginSite<'a> {
    pub(super) fn new(edge: &'a ServiceEdge, site: &'a Site) -> Option<Self> {
        Some(Self { edge, site, login: site.login.as_ref()? })
    }

    pub(super) fn is_secure(self) -> bool {
        self.site.mode != SiteMode::Plaintext
    }

    pub(super) fn cookies(self) -> Cookies {
        if self.is_secure() { Cookies::SECURE } else { Cookies::PLAINTEXT }
    }

    pub(super) fn issuer(self) -> Result<&'a Issuer, LoginError> {
        self.edge.issuers.get(&self.login.issuer).ok_or_else(|| self.provider_unavailable())
    }

    pub(super) fn provider_unavailable(self) -> LoginError {
        LoginError::ProviderUnavailable(self.login.issuer.clone())
    }

    pub(super) fn keys(self) -> Result<LoginKeys, LoginError> {
        let secret = self.edge.secrets.get(&SecretId::LoginKeys(self.site.name.clone()));
        LoginKeys::new(&secret.ok_or(LoginError::MissingKeys)?.value)
    }

    /// Returns the client secret, without the newline that its file probably ended with.
    pub(super) fn client_secret(self) -> Result<Option<&'a [u8]>, LoginError> {
        let Some(name) = &self.login.secret else { return Ok(None) };
        match self.edge.secrets.get(&SecretId::Named(name.clone())) {
            Some(secret) => Ok(Some(secret.value.0.trim_ascii_end())),
            None => Err(LoginError::MissingSecret(name.clone(), self.edge.service.clone())),
        }
    }

    /// Returns the settings that a sealed value is bound to. They include the claims, because a
    /// session from before a claim was listed would escape deny rules on that claim.
    pub(super) fn context(self, purpose: &str) -> Result<String, LoginError> {
        let (issuer, SiteLogin { client, claims, .. }) = (&self.issuer()?.url, self.login);
        Ok(serde_json::json!([purpose, self.site.name, issuer, client, claims]).to_string())
    }

    /// Returns whether `path` needs no login, however the application normalizes it.
    pub(super) fn is_public(self, path: &str) -> bool {
        let Ok(normalized) = canonical(path) else { return false };
        // Applications disagree on empty and dot segments, whose removal takes away a slash.
        let has_same_segments = normalized.matches('/').count() == path.matches('/').count();
        let covers = |prefix: &String| is_under(path, prefix) && is_under(&normalized, prefix);
        has_same_segments && self.login.public_paths.iter().any(covers)
    }
}

fn is_under(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix.trim_end_matches('/'))
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
