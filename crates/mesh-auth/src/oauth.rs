//! The calls and checks that every OpenID Connect client needs, at a gateway or on a server.

use mesh_core::access::WITHHELD_PREFIX;
use mesh_core::policy::{Claims, Issuer, IssuerOptions};
use mesh_core::time::UnixMillis;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};
use reqwest::{RequestBuilder, Url};
use serde_json::Value;

use crate::claims::flatten;
use crate::discovery::Endpoints;
use crate::error::AuthError;
use crate::fetch::{FetchError, LazyClient, send_for_claims, send_for_json, send_for_success};
use crate::jwt::Jwt;

/// A client that is registered with a provider.
pub(crate) struct OAuthClient<'a> {
    pub(crate) http: &'a LazyClient,
    pub(crate) endpoints: &'a Endpoints,
    pub(crate) id: &'a str,
    pub(crate) secret: Option<&'a [u8]>,
}

impl OAuthClient<'_> {
    /// Sends `form` to the token endpoint.
    pub(crate) async fn request_tokens(&self, form: &[(&str, &str)]) -> Result<Value, FetchError> {
        let url = self.endpoints.token.as_ref().ok_or(FetchError::Endpoint("token_endpoint"))?;
        self.post(url, form).await
    }

    /// Revokes a refresh token, and with it the user's grant (RFC 7009).
    pub(crate) async fn revoke(&self, token: &str) -> Result<(), FetchError> {
        let url = self.endpoints.revocation.as_ref();
        let url = url.ok_or(FetchError::Endpoint("revocation_endpoint"))?;
        let form = [("token", token), ("token_type_hint", "refresh_token")];
        send_for_success(self.request(url, &form)?).await
    }

    /// Sends `form` with the client's credentials.
    pub(crate) async fn post(&self, url: &Url, form: &[(&str, &str)]) -> Result<Value, FetchError> {
        send_for_json(self.request(url, form)?).await
    }

    fn request(&self, url: &Url, form: &[(&str, &str)]) -> Result<RequestBuilder, FetchError> {
        let mut request = self.http.for_url(url)?.post(url.clone());
        let pair = |(name, value): &(&str, &str)| format!("{name}={}", percent_encode(value));
        let mut pairs: Vec<String> = form.iter().map(pair).collect();
        // Both are encoded for Basic authentication too (RFC 6749 §2.3.1).
        let id = percent_encode(self.id);
        match self.secret.map(percent_encode) {
            Some(secret) if self.endpoints.secret_in_body => {
                pairs.push(format!("client_id={id}&client_secret={secret}"));
            }
            Some(secret) => request = request.basic_auth(id, Some(secret)),
            None => pairs.push(format!("client_id={id}")),
        }
        let request = request.header("content-type", "application/x-www-form-urlencoded");
        Ok(request.body(pairs.join("&")))
    }
}

/// Returns the subject and claims of an ID token for `client` (OpenID Connect Core §3.1.3.7). The
/// caller verifies its signature and its nonce.
pub(crate) fn check_id_token(
    token: &Jwt<'_>, (issuer, options): (&Issuer, &IssuerOptions), client: &str, now: UnixMillis,
) -> Result<(String, Claims), AuthError> {
    let (subject, claims) = (token.subject(options)?, flatten(&token.payload)?);
    token.scope.check((issuer, options), client, &claims)?;
    token.check_time(options, now)?;
    let (audiences, party) = (token.scope.audiences(), token.payload.get("azp"));
    let checks = [
        // The settings for access tokens do not apply.
        ("aud", audiences.iter().any(|audience| audience == client)),
        ("azp", party.map_or(audiences.len() <= 1, |party| party == client)),
        ("iat", token.payload.get("iat").is_some_and(Value::is_number)),
    ];
    match checks.into_iter().find(|(_, is_valid)| !is_valid) {
        Some((claim, _)) => Err(AuthError::Claim(claim)),
        None => Ok((subject, claims)),
    }
}

/// Adds what the userinfo endpoint `url` knows about `subject` to `claims`, which take precedence.
pub(crate) async fn add_userinfo(
    http: &LazyClient, (url, access_token): (&Url, &str), subject: &str, claims: &mut Claims,
) -> Result<(), String> {
    let request = http.for_url(url).map_err(|error| error.with_causes())?.get(url.clone());
    let info = send_for_claims(request.bearer_auth(access_token)).await;
    let info = info.map_err(|error| error.with_causes())?;
    let info = info.as_object().filter(|_| info["sub"] == subject);
    let info = info.ok_or("its subject differs from the ID token's")?;
    let mut info = flatten(info).map_err(|_| "it returned too many claims".to_owned())?;
    if claims
        .get("email")
        .is_some_and(|email| info.get("email").is_some_and(|other| other != email))
    {
        info.remove("email_verified");
    }
    claims.retain(|claim, _| {
        claim.strip_prefix(WITHHELD_PREFIX).is_none_or(|name| !info.contains_key(name))
    });
    info.append(claims);
    *claims = info;
    Ok(())
}

/// Encodes everything but the unreserved characters (RFC 3986 §2.3).
pub(crate) fn percent_encode(text: impl AsRef<[u8]>) -> String {
    const ENCODED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    percent_encoding::percent_encode(text.as_ref(), ENCODED).to_string()
}
