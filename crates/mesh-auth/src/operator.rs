//! Signs operators and jobs in through an identity provider: by authorization code with PKCE, by
//! device code (RFC 8628), or by a JWT.
//!
//! Nothing is kept between two steps, so any server can take the next one.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mesh_core::api::SignInPrompt;
use mesh_core::policy::Claims;
use mesh_core::sso::{AuthSettings, Person};
use mesh_core::time::UnixMillis;
use mesh_net::hash::sha256;
use serde_json::Value;

use crate::claims::flatten;
use crate::discovery::Endpoints;
use crate::error::AuthError;
use crate::fetch::{FetchError, parse_secure_url};
use crate::jwt::Jwt;
use crate::machine::{MachineVerifier, describe};
use crate::oauth::{OAuthClient, add_userinfo, check_id_token};
use crate::provider::documents::Location;

const DEVICE_GRANT: &str = "urn:ietf:params:oauth:grant-type:device_code";

/// Why someone was not signed in.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SignInError {
    /// The code or the token is not valid, or the method does not take its kind.
    #[error("{0}")]
    Invalid(String),
    /// The provider has identified someone whom no grant admits.
    #[error("{0}")]
    NoGrant(String),
    /// The provider's keys and endpoints cannot be fetched.
    #[error("{0}")]
    Unreachable(String),
    /// The provider fails, or does not agree with the method's settings.
    #[error("{0}")]
    Provider(String),
    /// The person has not approved the device yet. If `true`, it asks too often.
    #[error("the sign-in has not been approved yet")]
    Pending(bool),
}

/// The steps of signing in through one auth method.
pub struct OperatorSignIn<'a> {
    providers: &'a MachineVerifier,
    settings: &'a AuthSettings,
    secret: Option<&'a [u8]>,
    now: UnixMillis,
}

impl<'a> OperatorSignIn<'a> {
    /// Prepares a step at `now`. `secret` is the client's.
    pub fn new(
        providers: &'a MachineVerifier, settings: &'a AuthSettings, secret: Option<&'a [u8]>,
        now: UnixMillis,
    ) -> Self {
        Self { providers, settings, secret, now }
    }

    /// Fetches the provider's keys and endpoints again.
    ///
    /// # Errors
    /// Returns a message with all causes.
    pub async fn check_provider(&self) -> Result<(), String> {
        let known = self.providers.refresh(&self.location(), self.now).await;
        let endpoints = known.endpoints.unwrap_or_default().with_options(&self.settings.options);
        match known.error {
            None if self.settings.client.is_some() && endpoints.token.is_none() => {
                Err("the provider has no token_endpoint, so it cannot serve a client".to_owned())
            }
            error => error.map_or(Ok(()), Err),
        }
    }

    /// Returns the provider's page, which sends the browser on to `redirect_uri` with a code.
    ///
    /// # Errors
    /// `SignInError` if the method has no client, or the page is not known.
    pub async fn begin_code(
        &self, redirect_uri: &str, state: &str, verifier: &str,
    ) -> Result<SignInPrompt, SignInError> {
        let (client, endpoints) = (self.client_id()?, self.endpoints().await?);
        let missing = || failure(&FetchError::Endpoint("authorization_endpoint"));
        let mut url = endpoints.authorization.ok_or_else(missing)?;
        url.query_pairs_mut()
            .append_pair("response_type", "code")
            .append_pair("client_id", client)
            .append_pair("redirect_uri", redirect_uri)
            .append_pair("scope", &self.settings.scopes.join(" "))
            .append_pair("state", state)
            .append_pair("nonce", &nonce_of(verifier))
            .append_pair("code_challenge", &challenge_of(verifier))
            .append_pair("code_challenge_method", "S256");
        let mut prompt = SignInPrompt::default();
        prompt.url = url.into();
        Ok(prompt)
    }

    /// Asks the provider for a device code.
    ///
    /// # Errors
    /// `SignInError` if it issues none.
    pub async fn begin_device(&self) -> Result<SignInPrompt, SignInError> {
        self.begin_device_with_pkce("").await
    }

    /// Like [`Self::begin_device`], with the challenge of `verifier` unless that is empty.
    ///
    /// # Errors
    /// `SignInError` if the provider issues no code.
    pub async fn begin_device_with_pkce(
        &self, verifier: &str,
    ) -> Result<SignInPrompt, SignInError> {
        let (id, endpoints) = (self.client_id()?, self.endpoints().await?);
        let unsupported = |cause: &str| {
            invalid(&format!("the provider issues no device codes to this client ({cause})"))
        };
        let url = endpoints.device.as_ref();
        let url = url.ok_or_else(|| unsupported("it has no device_authorization_endpoint"))?;
        let (scope, challenge) = (self.settings.scopes.join(" "), challenge_of(verifier));
        let mut form = vec![("scope", scope.as_str())];
        if !verifier.is_empty() {
            form.extend([
                ("code_challenge", challenge.as_str()),
                ("code_challenge_method", "S256"),
            ]);
        }
        let response = match self.client(id, &endpoints).post(url, &form).await {
            Err(FetchError::Status { code, .. })
                if matches!(code.as_str(), "unauthorized_client" | "invalid_request") =>
            {
                return Err(unsupported(&code));
            }
            response => response.map_err(|error| failure(&error))?,
        };
        let text = |name: &str| response[name].as_str().map(str::to_owned);
        // Google has its own name for the page.
        let pages = ["verification_uri_complete", "verification_uri", "verification_url"];
        let page = pages.into_iter().find_map(|name| parse_secure_url(&text(name)?));
        let mut prompt = SignInPrompt::default();
        prompt.url = page.ok_or_else(|| failure(&FetchError::Endpoint("verification_uri")))?.into();
        (prompt.user_code, prompt.device_code) = (text("user_code"), text("device_code"));
        prompt.interval_seconds = response["interval"].as_u64().unwrap_or(5).clamp(1, 60);
        prompt.expires_seconds = response["expires_in"].as_u64().unwrap_or(600).min(3600);
        Ok(prompt)
    }

    /// Returns the person that the provider issued `code` for.
    ///
    /// # Errors
    /// Returns `SignInError`.
    pub async fn with_code(
        &self, code: &str, redirect_uri: &str, verifier: &str,
    ) -> Result<Person, SignInError> {
        let form = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", redirect_uri),
            ("code_verifier", verifier),
        ];
        self.redeem(&form, Some(&nonce_of(verifier))).await
    }

    /// Returns the person that has approved the device code `code`.
    ///
    /// # Errors
    /// Returns `SignInError`.
    pub async fn with_device_code(&self, code: &str) -> Result<Person, SignInError> {
        self.with_device_code_and_pkce(code, "").await
    }

    /// Like [`Self::with_device_code`], for a code that was requested with `verifier`.
    ///
    /// # Errors
    /// Returns `SignInError`.
    pub async fn with_device_code_and_pkce(
        &self, code: &str, verifier: &str,
    ) -> Result<Person, SignInError> {
        let mut form = vec![("grant_type", DEVICE_GRANT), ("device_code", code)];
        form.extend((!verifier.is_empty()).then_some(("code_verifier", verifier)));
        self.redeem(&form, None).await
    }

    /// Returns the job that `jwt` was issued to.
    ///
    /// # Errors
    /// Returns `SignInError`.
    pub async fn with_jwt(&self, jwt: &str) -> Result<Person, SignInError> {
        let AuthSettings { issuer, options, audience, .. } = self.settings;
        let audience = audience.as_ref().ok_or_else(|| invalid("it has no audience for JWTs"))?;
        let rejected = |error: AuthError| invalid(&format!("the JWT was rejected: {error}"));
        let token = Jwt::parse(jwt.trim().as_bytes()).map_err(rejected)?;
        let claims = flatten(&token.payload).map_err(rejected)?;
        token.scope.check((issuer, options), audience, &claims).map_err(rejected)?;
        token.check_time(options, self.now).map_err(rejected)?;
        if !self.is_signed(&token).await? {
            return Err(rejected(AuthError::Signature));
        }
        let subject = token.subject(options).map_err(rejected)?;
        self.settings.identify(&subject, &claims).map_err(SignInError::NoGrant)
    }

    async fn redeem(
        &self, form: &[(&str, &str)], nonce: Option<&str>,
    ) -> Result<Person, SignInError> {
        let (id, endpoints) = (self.client_id()?, self.endpoints().await?);
        let tokens = self.client(id, &endpoints).request_tokens(form).await;
        let tokens = tokens.map_err(|error| refusal(&error))?;
        let (subject, mut claims) = self.verify_id_token(&tokens, nonce).await?;
        if let Some(url) = endpoints.userinfo.filter(|_| self.settings.lacks_claims(&claims)) {
            let access = (&url, tokens["access_token"].as_str().unwrap_or_default());
            let added = add_userinfo(&self.providers.client, access, &subject, &mut claims).await;
            added.map_err(|cause| {
                let fix = "if the ID token has all claims, set userinfo = false";
                SignInError::Provider(format!("its userinfo endpoint failed: {cause}; {fix}"))
            })?;
        }
        self.settings.identify(&subject, &claims).map_err(SignInError::NoGrant)
    }

    async fn verify_id_token(
        &self, tokens: &Value, nonce: Option<&str>,
    ) -> Result<(String, Claims), SignInError> {
        let wrong = |error| SignInError::Provider(format!("its ID token is invalid: {error}"));
        let token = tokens["id_token"].as_str().unwrap_or_default();
        let token = Jwt::parse(token.as_bytes()).map_err(wrong)?;
        let provider = (&self.settings.issuer, &self.settings.options);
        let identity =
            check_id_token(&token, provider, self.client_id()?, self.now).map_err(wrong)?;
        if nonce.is_some_and(|nonce| token.payload.get("nonce").is_none_or(|found| found != nonce))
        {
            return Err(invalid("the code belongs to another sign-in"));
        }
        if self.is_signed(&token).await? { Ok(identity) } else { Err(wrong(AuthError::Signature)) }
    }

    async fn is_signed(&self, token: &Jwt<'_>) -> Result<bool, SignInError> {
        let known = self.providers.current(&self.location(), Some(token), self.now).await;
        match (known.keys.find_signer(token, self.now), known.error) {
            (None, Some(error)) => Err(SignInError::Unreachable(error)),
            (key, _) => Ok(key.is_some()),
        }
    }

    async fn endpoints(&self) -> Result<Endpoints, SignInError> {
        let known = self.providers.current(&self.location(), None, self.now).await;
        match known.error {
            Some(error) if !known.keys.is_usable(self.now) => Err(SignInError::Unreachable(error)),
            _ => Ok(known.endpoints.unwrap_or_default().with_options(&self.settings.options)),
        }
    }

    fn client<'b>(&'b self, id: &'b str, endpoints: &'b Endpoints) -> OAuthClient<'b> {
        OAuthClient { http: &self.providers.client, endpoints, id, secret: self.secret }
    }

    fn client_id(&self) -> Result<&str, SignInError> {
        self.settings
            .client
            .as_deref()
            .ok_or_else(|| invalid("it has no client, and takes only JWTs"))
    }

    fn location(&self) -> Location {
        Location::of(&self.settings.issuer, &self.settings.options, self.settings.client.is_some())
    }
}

fn challenge_of(verifier: &str) -> String {
    URL_SAFE_NO_PAD.encode(sha256(verifier.as_bytes()))
}

/// Binds the ID token to the holder of the verifier, also at a provider that ignores PKCE.
fn nonce_of(verifier: &str) -> String {
    URL_SAFE_NO_PAD.encode(sha256(format!("nonce {verifier}").as_bytes()))
}

/// Anyone can send a wrong code, so that is not a failure of the provider.
fn refusal(error: &FetchError) -> SignInError {
    let FetchError::Status { code, .. } = error else { return failure(error) };
    match code.as_str() {
        "authorization_pending" => SignInError::Pending(false),
        "slow_down" => SignInError::Pending(true),
        "invalid_grant"
        | "invalid_request"
        | "access_denied"
        | "expired_token"
        | "unauthorized_client"
        | "unsupported_grant_type" => {
            invalid(&format!("the provider refused the sign-in ({code})"))
        }
        _ => failure(error),
    }
}

fn failure(error: &FetchError) -> SignInError {
    SignInError::Provider(describe(error))
}

fn invalid(reason: &str) -> SignInError {
    SignInError::Invalid(reason.to_owned())
}
