//! Authenticates the end user of an inbound request, and ends requests whose credential is no
//! longer valid.
//!
//! A request is authenticated before it is registered, so that every re-check sees its user.
//! `confirm_user` catches a change between the two steps.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mesh_auth::{ASSERTION_HEADER, Verified};
use mesh_core::name::ServiceName;
use mesh_core::resource::ServiceEdge;
use mesh_core::time::UnixMillis;
use mesh_http::http1::Sent;
use mesh_http::message::Fields;
use mesh_net::clock;
use tokio::time::{MissedTickBehavior, interval};

use super::claim_headers;
use crate::connection::expiry;
use crate::connection::tracker::InboundRequest;
use crate::error::{AuthFailure, RequestError};
use crate::http::headers;
use crate::state::config_store::Edges;
use crate::state::model::ServiceConfig;
use crate::upstream::external::AppConnection;
use crate::worker::Worker;

/// How often open requests are checked for expired credentials.
const EXPIRY_CHECK_EVERY: Duration = Duration::from_secs(1);

/// A longer `mesh-user` is not forwarded, because nginx, Apache and Gunicorn reject such a header.
const ASSERTION_BYTES_MAX: usize = 8000;

/// The result of authenticating a request.
pub(super) struct Authentication {
    /// The settings that were used.
    edge: Option<Arc<ServiceEdge>>,
    pub(super) user: Option<Arc<Verified>>,
    /// Why the request's credential was not accepted.
    failure: Option<Box<AuthFailure>>,
}

impl Worker {
    /// Verifies the credential in `fields`, and removes the headers that only claims or the
    /// authorization service may set. Waits only if the issuer's keys have to be fetched.
    pub(super) async fn authenticate(
        &self, service: &ServiceName, fields: &mut Fields,
    ) -> Authentication {
        let with_edge =
            |settings: &Arc<ServiceConfig>| Some((settings.edge.clone()?, Arc::clone(settings)));
        let Some((edge, settings)) = self.shared.config.read_service(service, with_edge) else {
            return Authentication { edge: None, user: None, failure: None };
        };
        let verified = settings.authenticate(&self.shared.auth, fields, clock::now()).await;
        let failure = verified.as_ref().err().map(|error| {
            self.recorder.metrics.credential_rejected(service.as_str(), error.reason());
            Box::new(if error.is_unavailable() {
                AuthFailure::KeysUnavailable(error.to_string())
            } else {
                AuthFailure::BadCredential(error.to_string())
            })
        });
        if let Some(hook) = &edge.authorize {
            super::ext_authz::remove_forged_headers((hook, &settings), fields);
        }
        let user = verified.ok().flatten();
        // Rules on these headers must see the true values too.
        claim_headers::set(&settings.claim_headers, user.as_ref().map(|it| &it.user), fields);
        Authentication { edge: Some(edge), user, failure }
    }

    /// Checks that `authentication` holds under `settings`, then removes any API key from `fields`
    /// and names the user for the application.
    pub(super) fn confirm_user(
        &self, authentication: Authentication, settings: &ServiceConfig, service: &ServiceName,
        fields: &mut Fields,
    ) -> Result<(), AuthFailure> {
        let Authentication { edge: used, user, failure } = authentication;
        if let Some(failure) = failure {
            return Err(*failure);
        }
        let current = settings.edge.as_ref();
        claim_headers::set(&settings.claim_headers, user.as_ref().map(|it| &it.user), fields);
        if let Some(edge) = current {
            mesh_auth::remove_credentials(edge, fields);
        }
        let Some(verified) = user else { return Ok(()) };
        let is_valid = current.zip(used).is_some_and(|(current, used)| {
            Arc::ptr_eq(current, &used)
                || settings.accepts_user(&self.shared.auth, &verified, clock::now())
        });
        if !is_valid {
            let reason = format!("{service} no longer accepts the credential");
            return Err(AuthFailure::BadCredential(reason));
        }
        headers::set_user(fields, &verified.user);
        if fields.get(ASSERTION_HEADER).is_some_and(|value| value.len() > ASSERTION_BYTES_MAX) {
            fields.remove(ASSERTION_HEADER);
        }
        Ok(())
    }
}

/// Records that `request` has its response, and since when a user's response is a stream.
pub(super) fn note_response(
    request: &InboundRequest, outcome: &Result<Sent<AppConnection>, RequestError>,
) {
    request.has_response.store(true, Ordering::Relaxed);
    let is_stream = || match outcome {
        Ok(Sent::Answered(response)) => expiry::is_stream(response.status, &response.fields),
        Ok(Sent::Switched(_)) => true,
        Err(_) => false,
    };
    if request.user.is_some() && is_stream() {
        request.stream_since.get_or_init(clock::now);
    }
}

/// Fetches issuers' keys ahead of need, and closes the requests whose credential has expired or
/// been revoked. Runs until the proxy stops, and has no timer while no service has end users.
pub(crate) async fn watch_credentials(workers: Arc<[Arc<Worker>]>) {
    let shared = &workers[0].shared;
    let mut changed = shared.config.changed();
    let mut timer = interval(EXPIRY_CHECK_EVERY);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut edges = Arc::<Edges>::default();
    loop {
        let config = shared.config.current();
        if !Arc::ptr_eq(&config.edges, &edges) {
            config.services().for_each(|(_, service)| service.prefetch_keys(&shared.auth));
            edges = Arc::clone(&config.edges);
            close_invalid(&workers);
        }
        drop(config);
        let has_users = edges.all().any(|edge| !edge.users.is_empty());
        tokio::select! {
            result = changed.changed() => if result.is_err() { return },
            _ = timer.tick(), if has_users => close_invalid(&workers),
        }
    }
}

fn close_invalid(workers: &[Arc<Worker>]) {
    let shared = &workers[0].shared;
    let now = clock::now();
    // The edge is loaded for each request, because an older one could lack that request's API key.
    let is_valid = |service: &ServiceName, user: &Verified, stream_since: Option<UnixMillis>| {
        let at = user.expires_at.map_or(now, |end| expiry::check_time(end, stream_since, now));
        shared
            .config
            .read_service(service, |settings| settings.accepts_user(&shared.auth, user, at))
    };
    let closed: usize =
        workers.iter().map(|worker| worker.connections.recheck_users(is_valid)).sum();
    if closed > 0 {
        tracing::info!(closed, "closed requests whose credential expired or was revoked");
    }
}
