//! The metadata of an identity provider (OpenID Connect Discovery 1.0).

use mesh_core::policy::IssuerOptions;
use reqwest::Url;
use serde_json::Value;

use crate::fetch::{FetchError, parse_secure_url};

/// A provider's endpoints. An issuer of machine tokens has only `jwks`.
#[derive(Clone, Default)]
pub(crate) struct Endpoints {
    pub(crate) jwks: Option<Url>,
    pub(crate) authorization: Option<Url>,
    pub(crate) token: Option<Url>,
    pub(crate) device: Option<Url>,
    pub(crate) userinfo: Option<Url>,
    pub(crate) end_session: Option<Url>,
    pub(crate) revocation: Option<Url>,
    /// Whether the client secret goes in the request body instead of Basic authentication.
    pub(crate) secret_in_body: bool,
}

impl Endpoints {
    pub(crate) fn discovery_url(issuer: &str) -> Result<Url, FetchError> {
        let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        parse_secure_url(&url).ok_or(FetchError::Endpoint("url"))
    }

    pub(crate) fn parse(document: &Value, issuer: &str) -> Result<Self, FetchError> {
        let named = document["issuer"].as_str().unwrap_or_default();
        if named != issuer {
            return Err(FetchError::IssuerMismatch(named.to_owned()));
        }
        Self::parse_as_any_issuer(document, issuer)
    }

    /// Like `parse`, for a provider whose document at the URL `issuer` names another issuer.
    pub(crate) fn parse_as_any_issuer(document: &Value, issuer: &str) -> Result<Self, FetchError> {
        // A remote provider must not direct the agent to the plaintext ports of its own host.
        let is_allowed = |url: &Url| url.scheme() == "https" || issuer.starts_with("http:");
        let endpoint = |name: &'static str| {
            let parse = |text| parse_secure_url(text).filter(is_allowed);
            // Issuers without login may have a URN as a placeholder.
            let text = document[name].as_str().filter(|text| !text.starts_with("urn:"));
            text.map(|text| parse(text).ok_or(FetchError::Endpoint(name))).transpose()
        };
        let methods = document["token_endpoint_auth_methods_supported"].as_array();
        let supports = |method: &str| methods.is_some_and(|all| all.iter().any(|m| m == method));
        Ok(Self {
            jwks: endpoint("jwks_uri")?,
            authorization: endpoint("authorization_endpoint")?,
            token: endpoint("token_endpoint")?,
            // Few need it, so an unusable one must not stop the others.
            device: endpoint("device_authorization_endpoint").unwrap_or_default(),
            userinfo: endpoint("userinfo_endpoint")?,
            end_session: endpoint("end_session_endpoint")?,
            revocation: endpoint("revocation_endpoint").unwrap_or_default(),
            secret_in_body: supports("client_secret_post") && !supports("client_secret_basic"),
        })
    }

    /// Applies the endpoints that policy sets.
    pub(crate) fn with_options(self, options: &IssuerOptions) -> Self {
        let set = |url: &Option<String>| url.as_deref().and_then(parse_secure_url);
        Self {
            authorization: set(&options.authorization_url).or(self.authorization),
            token: set(&options.token_url).or(self.token),
            userinfo: (set(&options.userinfo_url).or(self.userinfo))
                .filter(|_| options.userinfo != Some(false)),
            end_session: set(&options.logout_url).or(self.end_session),
            revocation: set(&options.revocation_url).or(self.revocation),
            secret_in_body: options.secret_in_body.unwrap_or(self.secret_in_body),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn accepts_only_secure_endpoints() {
        for (issuer, jwks, is_accepted) in [
            ("https://a.test", "https://b.test/keys", true),
            ("https://a.test", "http://a.test/keys", false),
            ("https://a.test", "http://127.0.0.1/keys", false),
            ("https://a.test", "file:///keys", false),
            ("http://localhost", "http://[::1]/keys", true),
            ("http://localhost", "http://localhost@a.test/keys", false),
        ] {
            let document = json!({"issuer": issuer, "jwks_uri": jwks});
            assert_eq!(Endpoints::parse(&document, issuer).is_ok(), is_accepted, "{document}");
            assert!(Endpoints::parse(&document, "https://other.test").is_err());
        }
    }
}
