//! The stages that decide whether an inbound request may reach the application: access rules, rate
//! limits and quotas.
//!
//! They are synchronous, so they add nothing to the state of a request in flight.

use std::sync::Arc;

use mesh_core::access::Decision;
use mesh_core::resource::Protocol;
use mesh_http::message::{Fields, Request};
use tokio::time::Instant;

use super::end_user::Authentication;
use super::metering::{AdmittedUsage, UsageSubject};
use super::recorder::{InboundRecorder, InboundTrace};
use super::target::LocalTarget;
use super::{AppSendParams, InboundContext, InboundResponse, Traffic, align_with_policy_view};
use crate::body::ProxyBody;
use crate::connection::tracker::InboundRequest;
use crate::error::{RateLimitStatus, RequestError};
use crate::http::grpc;
use crate::http::headers::Annotations;
use crate::http::normalize::protocol_mismatch;
use crate::state::model::{ProxyConfig, ServiceConfig};
use crate::upstream::binding::authenticates_connection;
use crate::worker::Worker;

/// The destination of a request and the state of its rate limit, or why it was rejected.
type Admission<'a> = Result<(LocalTarget<'a>, Option<RateLimitStatus>), RequestError>;

/// One inbound request, and the configuration that all of its checks use.
pub(super) struct AdmissionChecks<'a> {
    worker: &'a Arc<Worker>,
    context: &'a InboundContext<'a>,
    config: &'a ProxyConfig,
    policy_view: &'a InboundRequest,
    pub(super) settings: &'a Arc<ServiceConfig>,
}

impl<'a> AdmissionChecks<'a> {
    pub(super) fn new(
        worker: &'a Arc<Worker>, context: &'a InboundContext<'a>, config: &'a ProxyConfig,
        policy_view: &'a InboundRequest,
    ) -> Self {
        let settings = config.service(context.service);
        Self { worker, context, config, policy_view, settings }
    }

    /// Evaluates the access rules, and makes `request` agree with what they saw.
    pub(super) fn authorize(
        &self, authentication: Authentication, request: &mut Request<ProxyBody>,
    ) -> Result<Arc<Decision>, RequestError> {
        let Self { worker, context, policy_view, settings, .. } = *self;
        let InboundContext { peer, service, .. } = *context;
        align_with_policy_view(context, settings, policy_view, request)?;
        let credential =
            worker.confirm_user(authentication, settings, service, &mut request.fields);
        worker.authorize(settings, peer, service, Traffic::Http(policy_view), credential)
    }

    /// Finds the destination of an authorized request, and charges its rate limits.
    pub(super) fn charge_rate_limits(
        &self, authz_result: &Result<Arc<Decision>, RequestError>, annotations: &Annotations,
    ) -> Admission<'a> {
        authz_result.as_ref().map_err(Clone::clone)?;
        let InboundContext { peer, service, target, .. } = *self.context;
        let snapshot = &*self.config.snapshot;
        let destination = self.worker.resolve_open_target(
            (self.config, self.settings),
            service,
            target,
            annotations.is_for_member,
        )?;
        if self.worker.is_member_port(service, target) {
            return Err(protocol_mismatch(service, Protocol::Tcp, "http"));
        }
        let rules = self.settings.rules();
        let limits = (snapshot, rules.as_deref());
        Ok((destination, self.worker.charge_rate_limits(limits, peer, Some(self.policy_view))?))
    }

    /// Charges the quotas of an admitted request and starts metering its `body`. If a quota is used
    /// up, `admission` becomes the error.
    pub(super) fn charge_quotas(
        &self, admission: &mut Admission<'_>, annotations: &Annotations, body: &mut ProxyBody,
    ) -> Option<AdmittedUsage> {
        let metering = self.settings.metering.as_ref();
        let subject = UsageSubject {
            metering: metering.filter(|_| admission.is_ok())?,
            snapshot: &self.config.snapshot,
            service: self.context.service,
            peer: self.context.peer,
            http: Some(self.policy_view),
            is_retry: annotations.is_retry,
            request_id: annotations.request.filter(|_| !annotations.is_retry),
            secret_headers: &annotations.secret_headers,
        };
        // The original has been counted, but a copy must not pass where that was rejected.
        let is_counted = !annotations.is_mirror || annotations.is_foreign_mirror;
        let admitted = match is_counted {
            true => subject.admit(self.worker).map(Some),
            false => subject.check(self.worker).map(|()| None),
        };
        match admitted {
            Ok(usage) => {
                let usage = usage?;
                usage.count_request(body);
                Some(usage)
            }
            Err(error) => {
                *admission = Err(error);
                None
            }
        }
    }

    /// Returns the recorder of the request, whose body has the declared `size`.
    pub(super) fn recorder(
        &self,
        (authz_result, admission): (&'a Result<Arc<Decision>, RequestError>, &Admission<'_>),
        annotations: &Annotations, size: Option<u64>, (started_at, trace): (Instant, InboundTrace),
    ) -> InboundRecorder<'a> {
        InboundRecorder {
            worker: self.worker,
            peer: self.context.peer,
            service: self.context.service,
            instance: &self.context.target.instance,
            policy_view: self.policy_view,
            snapshot: &self.config.snapshot,
            authz_result,
            size,
            is_mirror: annotations.is_mirror,
            is_external: matches!(admission, Ok((LocalTarget::External(..), _))),
            started_at,
            sent_at: Instant::now(),
            trace,
            is_recorded: false,
        }
    }

    /// Returns which application connections the request with these `fields` may use.
    pub(super) fn send_params(
        &self, annotations: &Annotations, fields: &Fields, usage: Option<&'a AdmittedUsage>,
    ) -> AppSendParams<'a> {
        // There is no client connection id if the caller's agent is older, or if a route sets
        // `Authorization`.
        let single_use = annotations.connection.is_none() && authenticates_connection(fields);
        let connection_id =
            annotations.connection.or_else(|| single_use.then(|| self.worker.ids.unique()));
        let (context, settings) = (self.context, self.settings);
        let usage = usage.map(|usage| &*usage.request);
        let neighbor = annotations.neighbor.as_deref().copied();
        AppSendParams { context, settings, connection_id, neighbor, single_use, usage }
    }

    /// Turns `error` into a response. If another endpoint may take the request, refunds what it was
    /// charged and returns the error instead.
    pub(super) fn reject(
        &self, error: RequestError, rate_limit: Option<&RateLimitStatus>,
        usage: Option<&AdmittedUsage>,
    ) -> Result<InboundResponse, RequestError> {
        if !error.is_not_sent() {
            let is_grpc = grpc::is_grpc_content_type(&self.policy_view.fields);
            return Ok(InboundResponse::Http(error.response_to(is_grpc)));
        }
        if let Some(usage) = usage {
            usage.request.set_sent(false);
        }
        if rate_limit.is_some() {
            let rules = self.settings.rules();
            let limits = (&*self.config.snapshot, rules.as_deref());
            self.worker.refund_rate_limits(limits, self.context.peer, Some(self.policy_view));
        }
        Err(error)
    }
}
