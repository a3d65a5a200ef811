//! Exchanges an authorization code for the user's claims (OpenID Connect Core §3.1.3 and §5.3).
//! The provider's tokens are discarded afterwards.

use mesh_core::policy::Claims;
use mesh_core::time::UnixMillis;
use mesh_net::log_throttle::LogThrottle;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};
use reqwest::Url;
use serde_json::Value;

use super::site::LoginSite;
use crate::assertion::LoginRecord;
use crate::claims::flatten;
use crate::discovery::Endpoints;
use crate::error::{AuthError, LoginError};
use crate::fetch::{FetchError, LazyClient, send_for_json};
use crate::jwt::Jwt;
use crate::provider::Provider;

/// The inputs of one code exchange.
pub(super) struct CodeExchange<'a> {
    pub(super) site: LoginSite<'a>,
    pub(super) client: &'a LazyClient,
    pub(super) provider: &'a Provider,
    pub(super) code: &'a str,
    pub(super) redirect_uri: String,
    pub(super) verifier: String,
    pub(super) nonce: String,
}

impl CodeExchange<'_> {
    pub(super) async fn run(&self, now: UnixMillis) -> Result<LoginRecord, LoginError> {
        let endpoints = self.provider.endpoints().await;
        let endpoints = endpoints.ok_or_else(|| self.site.provider_unavailable())?;
        let tokens = self.request_tokens(&endpoints, self.site.client_secret()?).await;
        let tokens = tokens.map_err(|error| self.report("token", &error.with_causes()))?;
        let id_token = tokens["id_token"].as_str().unwrap_or_default();
        let (sub, mut claims) = self.verify(id_token, now).await.map_err(LoginError::IdToken)?;

        let listed = &self.site.login.claims;
        let is_complete = listed.iter().all(|name| claims.keys().any(|claim| selects(name, claim)));
        if !is_complete && let Some(url) = &endpoints.userinfo {
            let access_token = tokens["access_token"].as_str().unwrap_or_default();
            for (name, values) in self.request_userinfo(url, access_token, &sub).await? {
                claims.entry(name).or_insert(values);
            }
        }
        claims.retain(|claim, _| listed.iter().any(|name| selects(name, claim)));
        let session_end = now.plus(self.site.login.session_ms);
        Ok(LoginRecord { sub, session_start: now, session_end, claims })
    }

    async fn request_tokens(
        &self, endpoints: &Endpoints, secret: Option<&[u8]>,
    ) -> Result<Value, FetchError> {
        let url = endpoints.token.as_ref().ok_or(FetchError::Endpoint("token_endpoint"))?;
        let mut request = self.client.for_url(url)?.post(url.clone());
        let mut form = format!(
            "grant_type=authorization_code&code={}&redirect_uri={}&code_verifier={}",
            percent_encode(self.code),
            percent_encode(&self.redirect_uri),
            self.verifier,
        );
        // Both are encoded for Basic authentication too (RFC 6749 §2.3.1).
        let id = percent_encode(&self.site.login.client);
        match secret.map(percent_encode) {
            Some(secret) if endpoints.secret_in_body => {
                form += &format!("&client_id={id}&client_secret={secret}")
            }
            Some(secret) => request = request.basic_auth(id, Some(secret)),
            None => form += &format!("&client_id={id}"),
        }
        let request = request.header("content-type", "application/x-www-form-urlencoded");
        send_for_json(request.body(form)).await
    }

    /// Returns the subject and claims of a valid ID token.
    async fn verify(&self, id_token: &str, now: UnixMillis) -> Result<(String, Claims), AuthError> {
        let issuer = self.site.issuer().map_err(|_| AuthError::Issuer)?;
        let (token, client) = (Jwt::parse(id_token.as_bytes())?, &self.site.login.client);
        token.scope.check(issuer, client)?;
        token.check_time(now)?;
        if token.payload.get("azp").is_some_and(|party| party != client) {
            return Err(AuthError::Claim("azp"));
        }
        if token.payload.get("nonce").is_none_or(|nonce| *nonce != self.nonce) {
            return Err(AuthError::Claim("nonce"));
        }
        self.provider.verify(issuer, &token, now).await?;
        Ok((token.subject, flatten(&token.payload)?))
    }

    /// A failure fails the login, because a session without a claim would escape deny rules on it.
    async fn request_userinfo(
        &self, url: &Url, access_token: &str, subject: &str,
    ) -> Result<Claims, LoginError> {
        let failed = |error: FetchError| self.report("userinfo", &error.with_causes());
        let request = self.client.for_url(url).map_err(failed)?.get(url.clone());
        let info = send_for_json(request.bearer_auth(access_token)).await.map_err(failed)?;
        let Some(info) = info.as_object().filter(|_| info["sub"] == subject) else {
            return Err(self.report("userinfo", "its subject differs from the ID token's"));
        };
        flatten(info).map_err(|_| self.report("userinfo", "it returned too many claims"))
    }

    /// Logs the details that the client must not see.
    fn report(&self, endpoint: &'static str, error: &str) -> LoginError {
        static THROTTLE: LogThrottle = LogThrottle::per_minute(10);
        if let Some(suppressed) = THROTTLE.allow() {
            let site = self.site.site.name.as_str();
            tracing::warn!(site, endpoint, error, suppressed, "login failed");
        }
        LoginError::Endpoint(endpoint)
    }
}

/// Returns whether listing `name` keeps `claim`. The name of an object keeps all of its members.
fn selects(name: &str, claim: &str) -> bool {
    claim.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Encodes everything but the unreserved characters (RFC 3986 §2.3).
fn percent_encode(text: impl AsRef<[u8]>) -> String {
    const ENCODED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    percent_encoding::percent_encode(text.as_ref(), ENCODED).to_string()
}
