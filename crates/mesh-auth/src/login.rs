//! OpenID Connect login at the gateway.
//!
//! Gateways share only the site's [`LoginKeys`], so any of them serves any session, even while the
//! provider is down. The application never sees the gateway's cookies or a client's `mesh-user`.

mod cookie;
mod exchange;
mod failures;
mod flow;
mod keys;
mod renewal;
mod session;
mod site;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use bytes::Bytes;
pub use cookie::remove_domain_cookies;
use failures::LoginFailures;
use flow::CodeFlow;
use http::Method;
pub use keys::LoginKeys;
use mesh_core::policy::Site;
use mesh_core::resource::ServiceEdge;
use mesh_core::secret::Logout;
use mesh_core::time::UnixMillis;
use mesh_http::message::{Fields, Response, Target};
use renewal::Renewals;
pub use session::Session;
use site::LoginSite;
use tokio::sync::{Mutex, Semaphore, mpsc};

use crate::cache::CredentialCache;
use crate::credential::{ASSERTION_HEADER, has_credential, remove_assertion};
use crate::error::LoginError;
use crate::provider::Providers;
use crate::verify::Settings;

/// The path of the redirect URI. Its query is confidential.
pub const CALLBACK_PATH: &str = "/.mesh/callback";

/// The path that ends a session.
pub const LOGOUT_PATH: &str = "/.mesh/logout";

/// The path that begins a login, after which the browser goes to the path in the parameter `next`.
const LOGIN_PATH: &str = "/.mesh/login";

/// The most code exchanges that a host has in progress.
const EXCHANGES_MAX: usize = 256;

/// The most logouts that wait to be reported to the servers.
const LOGOUTS_MAX: usize = 4096;

/// Returns the target of a link that logs the user in and then leads to `path_and_query`. It needs
/// no escaping in HTML.
pub fn login_link(path_and_query: &str) -> String {
    format!(
        "{LOGIN_PATH}?next={}",
        crate::oauth::percent_encode(Target::encode_latin1(path_and_query))
    )
}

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
    renewals: Renewals,
    /// The logouts that the provider has not confirmed.
    logouts: (mpsc::Sender<Logout>, AssertUnwindSafe<Mutex<mpsc::Receiver<Logout>>>),
    pub(crate) failures: Arc<LoginFailures>,
}

impl RelyingParty {
    pub(crate) fn new(providers: Arc<Providers>) -> Self {
        let failures = Arc::<LoginFailures>::default();
        let (sender, receiver) = mpsc::channel(LOGOUTS_MAX);
        Self {
            logouts: (sender, AssertUnwindSafe(Mutex::new(receiver))),
            renewals: Renewals::new(Arc::clone(&providers), Arc::clone(&failures)),
            providers,
            sessions: CredentialCache::new(),
            exchanges: Semaphore::new(EXCHANGES_MAX),
            failures,
        }
    }

    pub(crate) async fn next_logout(&self) -> Option<Logout> {
        self.logouts.1.lock().await.recv().await
    }

    pub(crate) async fn step(
        &self, (edge, options): Settings<'_>, (site, node): (&Site, &str),
        request: LoginRequest<'_>, now: UnixMillis,
    ) -> Result<LoginStep, LoginError> {
        remove_assertion(request.fields);
        let Some(site) = LoginSite::new((edge, options), site) else {
            return Ok(LoginStep::Continue(None));
        };
        let target = request.path_and_query;
        let path = target.split_once('?').map_or(target, |(path, _)| path);
        let is_reserved = matches!(path, CALLBACK_PATH | LOGIN_PATH | LOGOUT_PATH);
        let cookie = site.cookies().read_session(request.fields);
        let mut session = None;
        if let Some(cookie) = &cookie {
            session = self.find_session(edge, site, cookie, now)?;
            // The response to a public path may be cached for others, so it must not set a cookie.
            let may_be_due = session.as_ref().is_none_or(|session| now >= session.renew_at);
            if site.options.renew_ms.is_some()
                && may_be_due
                && !is_reserved
                && !site.is_public(path)
            {
                let request = (&cookie[..], is_navigation(&request));
                let renewed = Box::pin(self.renewals.renew((edge, site, node), request, now)).await;
                session = renewed.map(Arc::new).or(session);
            }
            let logged_out = site.cookies().read_logged_out(request.fields);
            session = session.filter(|session| Some(session.started_at) != logged_out);
        }
        let begins = || is_navigation(&request) && !has_credential(request.fields);
        let is_admitted = session.is_some() || site.is_public(path);
        if !is_reserved && (is_admitted || !begins()) {
            site.cookies().remove(request.fields);
            if let Some(session) = &session {
                request.fields.set(ASSERTION_HEADER, session.assertion.as_bytes());
            }
            return is_admitted.then_some(LoginStep::Continue(session)).ok_or(LoginError::Required);
        }
        let provider = self.providers.subscribe(edge, site.issuer()?, site.issuer_options);
        let flow = CodeFlow { party: self, edge, site, node, provider, request: &request, now };
        let response = match path {
            CALLBACK_PATH => Box::pin(flow.callback(session.is_some())).await,
            LOGIN_PATH => Box::pin(flow.login(session.is_some())).await,
            LOGOUT_PATH => Box::pin(flow.logout()).await,
            _ => Box::pin(flow.begin(target)).await,
        };
        response.map(LoginStep::Respond)
    }

    fn find_session(
        &self, edge: &Arc<ServiceEdge>, site: LoginSite<'_>, cookie: &[u8], now: UnixMillis,
    ) -> Result<Option<Arc<Session>>, LoginError> {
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
