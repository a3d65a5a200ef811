//! Exchanges an authorization code or a refresh token for a session (OpenID Connect Core §3.1.3,
//! §5.3 and §12). The provider's access token is discarded afterwards.

use mesh_core::access::{WITHHELD_PREFIX, is_withheld};
use mesh_core::policy::Claims;
use serde_json::Value;

use super::failures::{FailureKind, FailureReporter};
use super::session::{NAME_CLAIMS, RefreshToken, StoredSession};
use super::site::LoginSite;
use crate::assertion::LoginRecord;
use crate::discovery::Endpoints;
use crate::error::{AuthError, LoginError};
use crate::fetch::{FetchError, LazyClient};
use crate::jwt::Jwt;
use crate::oauth::{OAuthClient, add_userinfo, check_id_token};
use crate::provider::Provider;

/// The inputs of one call to the token endpoint.
pub(super) struct TokenExchange<'a> {
    pub(super) site: LoginSite<'a>,
    pub(super) client: &'a LazyClient,
    pub(super) provider: &'a Provider,
    pub(super) reporter: FailureReporter<'a>,
    /// The name of this host.
    pub(super) node: &'a str,
    pub(super) grant: Grant<'a>,
}

pub(super) enum Grant<'a> {
    Code { code: &'a str, redirect_uri: String, verifier: String, nonce: String },
    Refresh(&'a StoredSession),
}

impl TokenExchange<'_> {
    /// Returns the value of the session's cookies.
    pub(super) async fn run(&self) -> Result<String, LoginError> {
        let endpoints = self.site.endpoints(self.provider).await?;
        let tokens = self.request_tokens(&endpoints, self.site.client_secret()?).await;
        let tokens = tokens.map_err(|error| self.report_token_error(&error))?;
        let (sub, mut claims) = self.identify(&endpoints, &tokens).await?;
        self.reporter.clear(self.failure_kind());

        let (login, now, old) = (self.site.login, self.reporter.now, self.old_session());
        let names = NAME_CLAIMS.iter().filter_map(|name| claims.get(*name)?.first().cloned());
        let mut names =
            Vec::from_iter(names.chain(old.into_iter().flat_map(|old| old.names.clone())));
        names.sort();
        names.dedup();
        claims.retain(|claim, _| login.claims.iter().any(|name| keeps(name, claim)));
        let session_start = old.map_or(now, |old| old.login.session_start);
        let token = |name: &str| tokens[name].as_str().map(str::to_owned);
        let refresh = token("refresh_token").or_else(|| Some(old?.refresh.as_ref()?.token.clone()));
        let refresh = refresh.filter(|_| self.site.options.renew_ms.is_some());
        if refresh.is_none() && self.site.options.renew_ms.is_some() {
            let cause = "the provider sent no refresh token".to_owned();
            self.reporter.record(FailureKind::NoRefreshToken, cause);
        } else {
            self.reporter.clear(FailureKind::NoRefreshToken);
        }
        let id_token = token("id_token").or_else(|| old?.id_token.clone());
        let session = StoredSession {
            login: LoginRecord {
                sub,
                session_start,
                session_end: now.plus(login.session_ms),
                claims,
            },
            names,
            id_token: id_token.filter(|_| self.site.issuer_options.logout_hint),
            refresh: refresh.map(|token| RefreshToken {
                token,
                owner: self.node.to_owned(),
                received_at: now,
            }),
        };
        session.seal(self.site).inspect_err(|error| {
            self.reporter.record(FailureKind::Size, error.to_string());
        })
    }

    fn old_session(&self) -> Option<&StoredSession> {
        match self.grant {
            Grant::Code { .. } => None,
            Grant::Refresh(old) => Some(old),
        }
    }

    fn failure_kind(&self) -> FailureKind {
        self.old_session().map_or(FailureKind::Provider, |_| FailureKind::Renewal)
    }

    async fn request_tokens(
        &self, endpoints: &Endpoints, secret: Option<&[u8]>,
    ) -> Result<Value, FetchError> {
        let client =
            OAuthClient { http: self.client, endpoints, id: &self.site.login.client, secret };
        let form: &[(&str, &str)] = match &self.grant {
            Grant::Code { code, redirect_uri, verifier, .. } => &[
                ("grant_type", "authorization_code"),
                ("code", code),
                ("redirect_uri", redirect_uri),
                ("code_verifier", verifier),
            ],
            Grant::Refresh(old) => &[
                ("grant_type", "refresh_token"),
                ("refresh_token", old.refresh.as_ref().map_or("", |refresh| &refresh.token)),
            ],
        };
        client.request_tokens(form).await
    }

    /// Returns the user's subject and all of their claims.
    async fn identify(
        &self, endpoints: &Endpoints, tokens: &Value,
    ) -> Result<(String, Claims), LoginError> {
        let (id_token, old) =
            (tokens["id_token"].as_str(), self.old_session().map(|old| &old.login));
        let (sub, mut claims) = match (id_token, old) {
            // A provider need not send another ID token (§12.2). The user may have lost any claim.
            (None, Some(old)) if endpoints.userinfo.is_none() && !old.claims.is_empty() => {
                let cause = "the provider sent no ID token, and userinfo is not asked".to_owned();
                self.reporter.record(FailureKind::NoClaims, cause);
                return Err(LoginError::Refused("login_required".to_owned()));
            }
            (None, Some(old)) => (old.sub.clone(), Claims::new()),
            _ => self.verify(id_token.unwrap_or_default()).await.map_err(|error| {
                self.reporter
                    .record(self.failure_kind(), format!("its ID token is invalid: {error}"));
                LoginError::IdToken(error)
            })?,
        };
        let is_known = |name: &String| claims.keys().any(|claim| keeps(name, claim));
        let is_complete = self.site.login.claims.iter().all(is_known);
        let has_name = old.is_some() || NAME_CLAIMS.iter().any(|name| claims.contains_key(*name));
        if let Some(url) = endpoints.userinfo.as_ref().filter(|_| !is_complete || !has_name) {
            let access_token = tokens["access_token"].as_str().unwrap_or_default();
            match add_userinfo(self.client, (url, access_token), &sub, &mut claims).await {
                Ok(()) => {}
                Err(_) if is_complete => {}
                // A session without a claim would escape deny rules on it.
                Err(cause) => {
                    let fix = "if the ID token has all claims, set userinfo = false for the issuer";
                    let cause = format!("its userinfo endpoint failed: {cause}; {fix}");
                    self.reporter.record(self.failure_kind(), cause);
                    return Err(LoginError::Endpoint("userinfo"));
                }
            }
        }
        // Unless both sources were asked, a claim that is gone may only have been left out.
        if let Some(old) = old.filter(|_| id_token.is_none() || endpoints.userinfo.is_none()) {
            for name in old.claims.keys().map(|name| name.trim_start_matches(WITHHELD_PREFIX)) {
                if !claims.contains_key(name) && !is_withheld(&claims, name) {
                    claims.insert(format!("{WITHHELD_PREFIX}{name}"), Vec::new());
                }
            }
        }
        Ok((sub, claims))
    }

    /// Returns the subject and claims of a valid ID token.
    async fn verify(&self, id_token: &str) -> Result<(String, Claims), AuthError> {
        let (issuer, options) =
            (self.site.issuer().map_err(|_| AuthError::Issuer)?, self.site.issuer_options);
        let (token, client) = (Jwt::parse(id_token.as_bytes())?, &self.site.login.client);
        let (subject, claims) =
            check_id_token(&token, (issuer, options), client, self.reporter.now)?;
        let (claim, is_valid) = match &self.grant {
            Grant::Code { nonce, .. } => {
                ("nonce", token.payload.get("nonce").is_some_and(|found| found == nonce))
            }
            Grant::Refresh(old) => ("sub", old.login.sub == subject),
        };
        if !is_valid {
            return Err(AuthError::Claim(claim));
        }
        self.provider.verify(issuer, &token, self.reporter.now).await?;
        Ok((subject, claims))
    }

    fn report_token_error(&self, error: &FetchError) -> LoginError {
        let cause = format!("its token endpoint failed: {}", error.with_causes());
        match (error, self.old_session()) {
            // The user has been disabled, or has logged out. Some providers send no code for that.
            (FetchError::Status { status, code, .. }, Some(_))
                if code == "invalid_grant" || (status.as_u16(), &**code) == (400, "none") =>
            {
                return LoginError::Refused(code.clone());
            }
            // Anyone can send a wrong code.
            (FetchError::Status { code, .. }, None)
                if matches!(code.as_str(), "invalid_grant" | "invalid_request") =>
            {
                self.reporter.log(&cause);
            }
            _ => self.reporter.record(self.failure_kind(), cause),
        }
        LoginError::Endpoint("token")
    }
}

/// Returns whether listing `name` keeps `claim`. The name of an object keeps all of its members, and
/// every name keeps the claims that say that it is withheld.
fn keeps(name: &str, claim: &str) -> bool {
    let is_within = |outer: &str, inner: &str| {
        inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    match claim.strip_prefix(WITHHELD_PREFIX) {
        Some(withheld) => is_within(name, withheld) || is_within(withheld, name),
        None => is_within(name, claim) || (name, claim) == ("groups", "hasgroups"),
    }
}
