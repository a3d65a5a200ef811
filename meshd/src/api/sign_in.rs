//! The public handlers that exchange a provider's code or a job's JWT for a short-lived API token.

use std::time::Duration;

use mesh_auth::{OperatorSignIn, SignInError};
use mesh_core::api::{BeginSignInRequest, SignInRequest, SignInResponse, WriteResponse};
use mesh_core::command::TableChange;
use mesh_core::feature::Feature;
use mesh_core::name::AuthMethodName;
use mesh_core::secret::SecretValue;
use mesh_core::sso::{AuthMethod, AuthSettings, Person, SsoChange, SsoSession};
use mesh_core::trust::{Principal, TokenGrant};
use mesh_net::clock;
use mesh_net::peer::network;
use tokio::sync::SemaphorePermit;

use super::HandlerResponse;
use super::auth_methods::open_secret;
use super::enrol::{catch_up, check_clock};
use super::error::{Failure, FailureKind};
use super::node_lifecycle::NODES_FRESH_MAX;
use super::nodes::write_table;
use super::read::mesh;
use super::request::ApiRequest;
use crate::auth::providers::settings_of;
use crate::auth::tokens::{self, NewToken};

/// The lengths of a code verifier (RFC 7636 §4.1).
const VERIFIER_BYTES: std::ops::RangeInclusive<usize> = 43..=128;

pub(super) fn methods(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = request.server.node.cluster_state();
    let for_people = state
        .sso()
        .methods()
        .filter_map(|(name, method)| settings_of(name, &method.text).ok()?.client.map(|_| name));
    HandlerResponse::json(&for_people.collect::<Vec<_>>(), state.revision)
}

pub(super) async fn begin(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let BeginSignInRequest { redirect_uri, state, verifier, .. } = request.json()?;
    let _call = admit_call(request)?;
    let attempt = Attempt::start(request).await?;
    let prompt = match redirect_uri {
        Some(_) if state.is_empty() || !VERIFIER_BYTES.contains(&verifier.len()) => {
            return Err(Failure::field(
                "verifier",
                "expected a state, and a verifier of 43 to 128 bytes",
            ));
        }
        None if !verifier.is_empty() && !VERIFIER_BYTES.contains(&verifier.len()) => {
            return Err(Failure::field("verifier", "expected a verifier of 43 to 128 bytes"));
        }
        Some(uri) => attempt.steps().begin_code(&uri, &state, &verifier).await,
        None => attempt.steps().begin_device_with_pkce(&verifier).await,
    };
    let prompt = prompt.map_err(|error| attempt.failure(&error))?;
    HandlerResponse::json(&prompt, request.server.node.state().revision)
}

pub(super) async fn finish(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let SignInRequest { jwt, code, redirect_uri, verifier, device_code, .. } = request.json()?;
    check_clock(request)?;
    let call = jwt.is_none().then(|| admit_call(request)).transpose()?;
    let attempt = Attempt::start(request).await?;
    let steps = attempt.steps();
    let person = match (jwt, code, device_code) {
        (Some(jwt), None, None) => steps.with_jwt(&jwt).await,
        (None, Some(code), None) => steps.with_code(&code, &redirect_uri, &verifier).await,
        (None, None, Some(code)) => steps.with_device_code_and_pkce(&code, &verifier).await,
        _ => return Err(Failure::field("", "expected exactly one of jwt, code and device_code")),
    };
    if call.is_some() && matches!(person, Ok(_) | Err(SignInError::NoGrant(_))) {
        request.server.providers.record(&attempt.name, &attempt.method, None);
    }
    let response = match person {
        Ok(person) => attempt.start_session(person).await?,
        Err(SignInError::Pending(slow_down)) => {
            let mut response = SignInResponse::default();
            response.slow_down = slow_down;
            response
        }
        Err(error) => return Err(attempt.failure(&error)),
    };
    HandlerResponse::json(&response, request.server.node.state().revision)
}

pub(super) async fn sign_out(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let state = request.server.node.cluster_state();
    match state.session_of(&request.principal) {
        Some(_) => write_table(request, TableChange::Sso(SsoChange::SignOut)).await,
        None => HandlerResponse::json(&WriteResponse { revision: state.revision }, state.revision),
    }
}

/// Bounds the calls to providers that anonymous clients cause.
fn admit_call(request: &ApiRequest) -> Result<SemaphorePermit<'_>, Failure> {
    request.server.attempt_limits.take_sign_in(network(request.address()).to_string())?;
    request.server.providers.calls.try_acquire().map_err(|_| {
        let text = "too many sign-ins are waiting for a provider: try again";
        Failure::new(FailureKind::TooManyRequests, "too_many_attempts", text)
    })
}

/// One request for an auth method.
struct Attempt<'a> {
    request: &'a ApiRequest,
    name: AuthMethodName,
    method: AuthMethod,
    settings: AuthSettings,
    secret: Option<SecretValue>,
}

impl<'a> Attempt<'a> {
    async fn start(request: &'a ApiRequest) -> Result<Self, Failure> {
        let (name, node): (AuthMethodName, _) = (request.name()?, &request.server.node);
        // A code works once, so none is spent on an outdated method or without a leader.
        node.linearizable(NODES_FRESH_MAX).await?;
        let method = node.cluster_state().sso().method(&name).cloned();
        let method = method.ok_or_else(|| Failure::not_found("auth method", &name))?;
        let settings = settings_of(&name, &method.text)
            .map_err(|error| Failure::new(FailureKind::Conflict, "issuer_unavailable", error))?;
        Ok(Self { secret: open_secret(request, &name, &method)?, request, name, method, settings })
    }

    fn steps(&self) -> OperatorSignIn<'_> {
        let secret = self.secret.as_ref().map(|secret| secret.0.as_slice());
        OperatorSignIn::new(
            &self.request.server.providers.verifier,
            &self.settings,
            secret,
            clock::now(),
        )
    }

    async fn start_session(&self, mut person: Person) -> Result<SignInResponse, Failure> {
        let Self { request, name, .. } = self;
        let (node, state) = (&request.server.node, request.server.node.state());
        request.server.attempt_limits.take_sign_in(format!("{name} {}", person.subject))?;
        person.email.take_if(|_| !state.supports(Feature::CredentialOwners));
        let validity = (clock::now(), Duration::from_millis(self.settings.ttl_ms));
        let grant = TokenGrant::Api { role: person.role.clone() };
        let created = tokens::create(grant, validity, String::new(), &mesh(&state)?.ca.root);
        let NewToken { record, bearer } = created.map_err(|error| Failure::internal(&error))?;
        let session =
            SsoSession::new((record.id, record.secret), name.clone(), person, record.expires_at);
        let (mut response, author) = (SignInResponse::default(), session.author());
        (response.token, response.session) =
            (Some(bearer.to_text().to_string()), Some((&session).into()));
        let change = SsoChange::StartSession(Box::new(session), self.method.modified);
        let entry = TableChange::Sso(change)
            .proposed_by(Principal::Server(node.name().clone()), request.id());
        catch_up(request, node.propose_entry(entry).await?.revision()?).await;
        tracing::info!(who = author, address = %request.address(), "signed in");
        Ok(response)
    }

    fn failure(&self, error: &SignInError) -> Failure {
        let (kind, code, cause) = match error {
            SignInError::NoGrant(_) => (FailureKind::Forbidden, "no_grant", ""),
            SignInError::Provider(_) | SignInError::Unreachable(_) => {
                (FailureKind::Unavailable, "issuer_unavailable", "its provider fails: ")
            }
            _ => (FailureKind::Unauthenticated, "token_invalid", ""),
        };
        if let SignInError::Provider(reason) = error {
            self.request.server.providers.record(&self.name, &self.method, Some(reason.clone()));
        }
        let text = format!("cannot sign in with the auth method {}: {cause}{error}", self.name);
        Failure::new(kind, code, text)
    }
}
