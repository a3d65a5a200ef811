//! The configuration of one site's login.

use mesh_core::inspect::is_under_any;
use mesh_core::peering::peer_login_prefix;
use mesh_core::policy::{
    Issuer, IssuerOptions, ProxyOptions, Site, SiteLogin, SiteMode, SiteOptions,
};
use mesh_core::resource::ServiceEdge;
use mesh_core::secret::SecretId;
use serde::de::DeserializeOwned;

use super::cookie::Cookies;
use super::keys::LoginKeys;
use crate::discovery::Endpoints;
use crate::error::LoginError;
use crate::provider::Provider;
use crate::provider::documents::Location;

/// A site with login, and the configuration that it is part of.
#[derive(Clone, Copy)]
pub(super) struct LoginSite<'a> {
    pub(super) edge: &'a ServiceEdge,
    pub(super) site: &'a Site,
    pub(super) login: &'a SiteLogin,
    pub(super) options: &'a SiteOptions,
    pub(super) issuer_options: &'a IssuerOptions,
}

impl<'a> LoginSite<'a> {
    pub(super) fn new(
        (edge, options): (&'a ServiceEdge, &'a ProxyOptions), site: &'a Site,
    ) -> Option<Self> {
        let login = site.login.as_ref()?;
        let issuer_options = options.issuer(&login.issuer);
        Some(Self { edge, site, login, options: options.site(&site.name), issuer_options })
    }

    pub(super) fn is_secure(self) -> bool {
        self.site.mode != SiteMode::Plaintext || self.options.require_https
    }

    pub(super) fn cookies(self) -> Cookies<'a> {
        let domain = self.options.cookie_domain.as_deref().map(|domain| (domain, &self.site.name));
        Cookies { is_secure: self.is_secure(), domain }
    }

    /// Returns how long after the login a session may last, with all renewals.
    pub(super) fn lifetime_ms(self) -> u64 {
        self.options.renew_ms.unwrap_or(self.login.session_ms)
    }

    pub(super) async fn endpoints(self, provider: &Provider) -> Result<Endpoints, LoginError> {
        let mut found = Endpoints::default();
        if Location::of(self.issuer()?, self.issuer_options, true).uses_discovery {
            let discovered = provider.endpoints().await;
            found = Endpoints::clone(&*discovered.ok_or_else(|| self.provider_unavailable())?);
        }
        Ok(found.with_options(self.issuer_options))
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

    /// Decrypts what a gateway of this mesh or of a trusted peer has sealed, and returns its keys too.
    pub(super) fn open<T: DeserializeOwned>(
        self, context: &str, sealed: &[u8],
    ) -> Option<(T, LoginKeys)> {
        let open = |keys: LoginKeys| Some((keys.open(context, sealed)?, keys));
        self.keys().ok().and_then(open).or_else(|| {
            let prefix = peer_login_prefix(&self.site.name);
            let first = SecretId::LoginKeys(format!("{prefix}0").parse().ok()?);
            let of_peers = self.edge.secrets.range(first..).take_while(|(id, _)| {
                matches!(id, SecretId::LoginKeys(name) if name.as_str().starts_with(&prefix))
            });
            of_peers.filter_map(|(_, secret)| LoginKeys::new(&secret.value).ok()).find_map(open)
        })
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
        is_under_any(&self.login.public_paths, path)
    }
}
