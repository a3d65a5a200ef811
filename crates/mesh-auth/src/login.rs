//! OpenID Connect login at the gateway.
//!
//! Gateways share only the site's [`LoginKeys`], so any of them serves any session, even while the
//! provider is down. The application never sees the gateway's cookies or a client's `mesh-user`.

mod cookie;
mod exchange;
mod flow;
mod keys;
mod session;
mod site;

use std::sync::Arc;

use bytes::Bytes;
use flow::CodeFlow;
use http::Method;
pub use keys::LoginKeys;
use mesh_core::policy::Site;
use mesh_core::resource::ServiceEdge;
use mesh_core::time::UnixMillis;
use mesh_http::message::{Fields, Response};
pub use session::Session;
use site::LoginSite;
use tokio::sync::Semaphore;

use crate::cache::CredentialCache;
use crate::credential::{ASSERTION_HEADER, remove_assertion};
use crate::error::LoginError;
use crate::provider::Providers;

/// The path of the redirect URI. Its query is confidential.
pub const CALLBACK_PATH: &str = "/.mesh/callback";

/// The path that ends a session.
pub const LOGOUT_PATH: &str = "/.mesh/logout";

/// The most code exchanges that a host has in progress.
const EXCHANGES_MAX: usize = 256;

/// A request to a site with login.
pub struct LoginRequest<'a> {
    /// The method.
    pub method: &'a Method,
    /// The host and port as the client sent them. The host must be one of the site's.
    pub authority: &'a str,
    /// The target as the client sent it.
    pub path_and_query: &'a str,
    /// The headers, which are edited in place.
    pub fields: &'a mut Fields,
}

/// What the gateway does with a request.
pub enum LoginStep {
    /// Forward it with the edited headers. Only a request for a public path can lack a session.
    Continue(Option<Arc<Session>>),
    /// Send this response.
    Respond(Response<Bytes>),
    /// Send an error.
    Reject(LoginError),
}

/// The gateway as an OpenID Connect client.
pub(crate) struct RelyingParty {
    providers: Arc<Providers>,
    sessions: CredentialCache<Session>,
    exchanges: Semaphore,
}

impl RelyingParty {
    pub(crate) fn new(providers: Arc<Providers>) -> Self {
        Self {
            providers,
            sessions: CredentialCache::new(),
            exchanges: Semaphore::new(EXCHANGES_MAX),
        }
    }

    pub(crate) async fn step(
        &self, edge: &Arc<ServiceEdge>, site: &Site, request: LoginRequest<'_>, now: UnixMillis,
    ) -> Result<LoginStep, LoginError> {
        remove_assertion(request.fields);
        let Some(site) = LoginSite::new(edge, site) else { return Ok(LoginStep::Continue(None)) };
        let session = self.find_session(edge, site, request.fields, now)?;
        let target = request.path_and_query;
        let path = target.split_once('?').map_or(target, |(path, _)| path);
        let is_reserved = matches!(path, CALLBACK_PATH | LOGOUT_PATH);
        if !is_reserved && (session.is_some() || site.is_public(path)) {
            site.cookies().remove(request.fields);
            if let Some(session) = &session {
                request.fields.set(ASSERTION_HEADER, session.assertion.as_bytes());
            }
            return Ok(LoginStep::Continue(session));
        }
        if !is_reserved && !is_navigation(&request) {
            return Err(LoginError::Required);
        }
        let provider = self.providers.subscribe(edge, site.issuer()?);
        let flow = CodeFlow { party: self, site, provider, request: &request, now };
        let response = match path {
            CALLBACK_PATH => Box::pin(flow.callback(session.is_some())).await,
            LOGOUT_PATH => Box::pin(flow.logout()).await,
            _ => Box::pin(flow.begin(target, false)).await,
        };
        response.map(LoginStep::Respond)
    }

    fn find_session(
        &self, edge: &Arc<ServiceEdge>, site: LoginSite<'_>, fields: &Fields, now: UnixMillis,
    ) -> Result<Option<Arc<Session>>, LoginError> {
        let Some(cookie) = cookie::find(fields, site.cookies().session) else { return Ok(None) };
        let scope = site.site.name.as_str();
        if let Some(cached) = self.sessions.get(scope, cookie)
            && cached.is_reusable(site, now)
        {
            return Ok(Some(cached));
        }
        let session = Session::open(edge, site, cookie, now)?.map(Arc::new);
        if let Some(session) = &session {
            let bytes = cookie.len() + session.assertion.len();
            self.sessions.insert(scope, cookie, session.clone(), bytes);
        }
        Ok(session)
    }
}

/// Returns whether a browser is loading a page, and so can show the provider's login form.
fn is_navigation(request: &LoginRequest<'_>) -> bool {
    let is_page = match request.fields.get("sec-fetch-mode") {
        Some(mode) => mode == b"navigate",
        // Browsers send fetch metadata only to secure origins.
        None => request.fields.get("accept").is_some_and(|types| types.starts_with(b"text/html")),
    };
    is_page && request.method == Method::GET
}
