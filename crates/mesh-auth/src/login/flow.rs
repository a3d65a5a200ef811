//! The browser's side of the authorization code flow: redirect, callback and logout.
//!
//! A login in progress is stored only in its encrypted `state` parameter, so any gateway can
//! complete it and parallel logins add no cookies. A code is exchanged only for the browser that
//! began the login.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use bytes::Bytes;
use http::{Method, StatusCode};
use mesh_core::path::host_and_port;
use mesh_core::resource::ServiceEdge;
use mesh_core::secret::Logout;
use mesh_core::time::UnixMillis;
use mesh_http::message::{Response, Target, is_authority, is_target};
use mesh_net::hash::{equal, sha256};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use reqwest::Url;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::exchange::{Grant, TokenExchange};
use super::failures::{FailureKind, FailureReporter};
use super::keys::{LoginKeys, random};
use super::session::StoredSession;
use super::site::LoginSite;
use super::{CALLBACK_PATH, LoginRequest, RelyingParty};
use crate::error::LoginError;
use crate::fetch::sanitize_error_code;
use crate::oauth::OAuthClient;
use crate::provider::Provider;

/// How long a user may stay on the provider's pages before the login has to start again.
const LOGIN_MS_MAX: u64 = 15 * 60_000;

/// After a login from a longer URL the user returns to `/`, because providers limit `state`.
const RETURN_PATH_BYTES_MAX: usize = 2048;

/// Besides all that is not ASCII.
const NOT_IN_URLS: &AsciiSet = &CONTROLS.add(b' ');

/// How long a logout waits for the provider to revoke the refresh token.
const REVOKE_WAIT: Duration = Duration::from_secs(3);

const BROWSER_ID_BYTES: usize = 16;

/// One request that the gateway answers itself.
pub(super) struct CodeFlow<'a> {
    pub(super) party: &'a RelyingParty,
    pub(super) edge: &'a Arc<ServiceEdge>,
    pub(super) site: LoginSite<'a>,
    pub(super) node: &'a str,
    pub(super) provider: Provider,
    pub(super) request: &'a LoginRequest<'a>,
    pub(super) now: UnixMillis,
}

/// The content of the `state` parameter.
#[derive(Serialize, Deserialize)]
struct PendingLogin {
    browser: String,
    /// The host and port to return to, if they differ from those of the callback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    authority: Option<String>,
    path: String,
    until: UnixMillis,
    is_retry: bool,
}

impl CodeFlow<'_> {
    /// Redirects to the provider. After the login the browser returns to `path`.
    pub(super) async fn begin(&self, path: &str) -> Result<Response<Bytes>, LoginError> {
        self.redirect_to_provider((self.request.authority, return_path(path)), false).await
    }

    /// Handles a link to the login.
    pub(super) async fn login(&self, has_session: bool) -> Result<Response<Bytes>, LoginError> {
        let parameters = self.parameters()?;
        let next = parameters.get("next").map_or("/", String::as_str);
        let next = next.strip_prefix(&self.url(self.request.authority, "")?).unwrap_or(next);
        let next = utf8_percent_encode(next, NOT_IN_URLS).to_string();
        let path = return_path(&next);
        if has_session {
            return Ok(redirect(&self.url(self.request.authority, path)?));
        }
        self.begin(path).await
    }

    async fn redirect_to_provider(
        &self, (authority, path): (&str, &str), is_retry: bool,
    ) -> Result<Response<Bytes>, LoginError> {
        // Report a missing secret before the user has typed a password.
        self.site.client_secret()?;
        let browser = match self.browser_id() {
            Some(id) => id,
            None => BASE64.encode(random::<BROWSER_ID_BYTES>()?),
        };
        let redirect_uri = self.redirect_uri()?;
        let is_elsewhere = redirect_uri != self.url(authority, CALLBACK_PATH)?;
        let (authority, until) =
            (is_elsewhere.then(|| authority.to_owned()), self.now.plus(LOGIN_MS_MAX));
        let pending = PendingLogin { browser, authority, path: path.to_owned(), until, is_retry };
        let keys = self.site.keys()?;
        let state = keys.seal(&self.site.context(&redirect_uri)?, &pending)?;

        let challenge = BASE64.encode(sha256(derive(&keys, "pkce", &state).as_bytes()));
        let mut url = self.authorization_endpoint().await?;
        url.query_pairs_mut()
            .append_pair("response_type", "code")
            .append_pair("client_id", &self.site.login.client)
            .append_pair("redirect_uri", &redirect_uri)
            .append_pair("scope", &self.site.login.scopes.join(" "))
            .append_pair("state", &state)
            .append_pair("nonce", &derive(&keys, "nonce", &state))
            .append_pair("code_challenge", &challenge)
            .append_pair("code_challenge_method", "S256")
            .extend_pairs(&self.site.options.login_parameters);
        let mut response = redirect(url.as_str());
        self.site.cookies().set_browser(&mut response.fields, &pending.browser, LOGIN_MS_MAX);
        Ok(response)
    }

    /// Handles the browser's return from the provider.
    pub(super) async fn callback(&self, has_session: bool) -> Result<Response<Bytes>, LoginError> {
        let parameters = self.parameters()?;
        let state = parameters.get("state").map_or("", String::as_str);
        let context = self.site.context(&self.redirect_uri()?)?;
        self.site.keys()?;
        let Some((pending, keys)) = self.site.open::<PendingLogin>(&context, state.as_bytes())
        else {
            return Err(LoginError::BadRequest("the state is invalid; open the site again"));
        };
        let authority = pending.authority.as_deref().unwrap_or(self.request.authority);
        let mut response = redirect(&self.url(authority, &pending.path)?);
        // Another tab has logged in, or the user went back to a callback whose code is spent.
        if has_session {
            return Ok(response);
        }
        let code = self.code(&parameters)?;
        let browser = self.browser_id().unwrap_or_default();
        if !equal(browser.as_bytes(), pending.browser.as_bytes()) || self.now >= pending.until {
            if pending.is_retry {
                return Err(LoginError::BadRequest("allow cookies and open the site again"));
            }
            // Tabs that open at once overwrite each other's first cookie. The provider knows the
            // user by now, so a second attempt needs no interaction.
            return self.redirect_to_provider((authority, &pending.path), true).await;
        }
        let session = self.exchange(code, state, &keys).await?;
        let cookies = self.site.cookies();
        cookies.set_session(&mut response.fields, &session, self.site.lifetime_ms());
        cookies.delete_parts_beyond(&mut response.fields, self.request.fields, &session);
        Ok(response)
    }

    /// Deletes the session cookie, ends its grant, and lets the provider end its own session if it can.
    pub(super) async fn logout(&self) -> Result<Response<Bytes>, LoginError> {
        let is_cross_site =
            matches!(self.request.fields.get("sec-fetch-site"), Some(b"cross-site"));
        if is_cross_site || ![Method::GET, Method::POST].contains(self.request.method) {
            return Err(LoginError::ForeignLogout);
        }
        let (site, cookies) = (self.site, self.site.cookies());
        let cookie = cookies.read_session(self.request.fields);
        let session = cookie.and_then(|cookie| StoredSession::decrypt(site, &cookie));
        let hint = session.as_ref().and_then(|session| session.id_token.as_deref());
        let after = site.options.after_logout.as_deref();
        let mut response = match (self.end_session_url(hint).await, after) {
            (Some(url), _) => redirect(url.as_str()),
            (None, Some(after)) => redirect(after),
            (None, None) => respond(StatusCode::OK, "You are logged out.\n"),
        };
        cookies.delete_session(&mut response.fields, self.request.fields);
        if let Some(StoredSession { login, refresh: Some(refresh), .. }) = session {
            cookies.set_logged_out(&mut response.fields, login.session_start, site.lifetime_ms());
            let logout = Logout::new(site.site.name.clone(), login.sub, login.session_start);
            self.end_grant(&refresh.token, logout).await;
        }
        Ok(response)
    }

    /// Keeps copies of a session from being renewed. If the provider does not confirm that, the
    /// servers tell all hosts of the gateway.
    async fn end_grant(&self, refresh_token: &str, logout: Logout) {
        let revoke = async {
            let _permit = self.party.exchanges.try_acquire().ok()?;
            let (site, http) = (self.site, &self.party.providers.client);
            let endpoints = &site.endpoints(&self.provider).await.ok()?;
            let (id, secret) = (&site.login.client, site.client_secret().ok()?);
            OAuthClient { http, endpoints, id, secret }.revoke(refresh_token).await.ok()
        };
        let is_revoked = matches!(timeout(REVOKE_WAIT, revoke).await, Ok(Some(())));
        if !is_revoked && self.party.logouts.0.try_send(logout).is_err() {
            let cause = "too many logouts are waiting for the servers".to_owned();
            self.reporter().record(FailureKind::Logout, cause);
        }
    }

    /// Returns the request of OpenID Connect RP-Initiated Logout 1.0.
    async fn end_session_url(&self, hint: Option<&str>) -> Option<Url> {
        let site = self.site;
        let mut url = site.endpoints(&self.provider).await.ok()?.end_session?;
        let parameter = site.issuer_options.logout_parameter.as_deref();
        let parameter = parameter.unwrap_or("post_logout_redirect_uri");
        url.query_pairs_mut()
            .append_pair("client_id", &site.login.client)
            .extend_pairs(hint.map(|token| ("id_token_hint", token)))
            .extend_pairs(site.options.after_logout.as_ref().map(|after| (parameter, after)));
        Some(url)
    }

    async fn authorization_endpoint(&self) -> Result<Url, LoginError> {
        self.site.endpoints(&self.provider).await?.authorization.ok_or_else(|| {
            let problem =
                "the provider has no authorization_endpoint; set the issuer's authorization_url";
            self.reporter().record(FailureKind::Provider, problem.to_owned());
            LoginError::BadRequest(problem)
        })
    }

    /// Exchanges `code` for the value of the session's cookies.
    async fn exchange(
        &self, code: &str, state: &str, keys: &LoginKeys,
    ) -> Result<String, LoginError> {
        let _permit = self.party.exchanges.try_acquire().map_err(|_| LoginError::Busy)?;
        let (verifier, nonce) = (derive(keys, "pkce", state), derive(keys, "nonce", state));
        let exchange = TokenExchange {
            site: self.site,
            client: &self.party.providers.client,
            provider: &self.provider,
            reporter: self.reporter(),
            node: self.node,
            grant: Grant::Code { code, redirect_uri: self.redirect_uri()?, verifier, nonce },
        };
        exchange.run().await
    }

    fn reporter(&self) -> FailureReporter<'_> {
        let Self { party, edge, site, now, .. } = *self;
        FailureReporter { failures: &party.failures, edge, site: &site.site.name, now }
    }

    fn parameters(&self) -> Result<HashMap<String, String>, LoginError> {
        let url = Url::parse(&self.url(self.request.authority, self.request.path_and_query)?);
        let url = url.map_err(|_| LoginError::BadRequest("the callback URL is invalid"))?;
        Ok(url.query_pairs().into_owned().collect())
    }

    /// Returns the code of a successful authorization response (RFC 6749 §4.1.2, RFC 9207).
    fn code<'a>(&self, parameters: &'a HashMap<String, String>) -> Result<&'a str, LoginError> {
        let (issuer, others) = (&self.site.issuer()?.url, &self.site.issuer_options.accept_issuers);
        if parameters.get("iss").is_some_and(|found| found != issuer && !others.contains(found)) {
            return Err(LoginError::BadRequest("the response is from another identity provider"));
        }
        if let Some(error) = parameters.get("error") {
            return Err(LoginError::Refused(sanitize_error_code(error)));
        }
        Ok(parameters.get("code").ok_or(LoginError::BadRequest("the callback has no code"))?)
    }

    /// Hosts that share their cookies use the first exact one, because providers accept no wildcards.
    fn redirect_uri(&self) -> Result<String, LoginError> {
        let first = self.site.site.hosts.iter().find(|host| !host.starts_with('*'));
        let Some(host) = first.filter(|_| self.site.options.cookie_domain.is_some()) else {
            return self.url(self.request.authority, CALLBACK_PATH);
        };
        match host_and_port(self.request.authority) {
            Ok((_, Some(port))) => self.url(&format!("{host}:{port}"), CALLBACK_PATH),
            Ok((_, None)) | Err(_) => self.url(host, CALLBACK_PATH),
        }
    }

    /// Returns the URL of `path` on this site. It is absolute, so that a browser cannot read a path
    /// such as `//example.com` as another host.
    fn url(&self, authority: &str, path: &str) -> Result<String, LoginError> {
        if !is_authority(authority) {
            return Err(LoginError::BadRequest("the host is invalid"));
        }
        let (scheme, port) =
            if self.site.is_secure() { ("https", ":443") } else { ("http", ":80") };
        let authority = authority.to_ascii_lowercase();
        Ok(format!("{scheme}://{}{path}", authority.strip_suffix(port).unwrap_or(&authority)))
    }

    fn browser_id(&self) -> Option<String> {
        let value = self.site.cookies().read_browser(self.request.fields)?;
        let id = BASE64.decode(value).ok().filter(|id| id.len() == BROWSER_ID_BYTES)?;
        Some(BASE64.encode(id))
    }
}

/// Returns the PKCE verifier or the nonce of the login with `state`, which is unique and which `keys`
/// have sealed.
fn derive(keys: &LoginKeys, purpose: &str, state: &str) -> String {
    BASE64.encode(keys.derive(purpose, state.as_bytes()))
}

fn return_path(path: &str) -> &str {
    let is_usable =
        path.starts_with('/') && path.len() <= RETURN_PATH_BYTES_MAX && is_target(path.as_bytes());
    if is_usable { path } else { "/" }
}

fn redirect(location: &str) -> Response<Bytes> {
    let mut response = respond(StatusCode::FOUND, "");
    response.fields.set("location", &Target::encode_latin1(location));
    response
}

fn respond(status: StatusCode, text: &'static str) -> Response<Bytes> {
    let mut response = Response::new(status, Bytes::from_static(text.as_bytes()));
    response.fields.set("content-type", b"text/plain; charset=utf-8");
    response.fields.set("cache-control", b"no-store");
    response.fields.set("referrer-policy", b"no-referrer");
    response
}
