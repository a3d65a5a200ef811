//! Lets a meter count a retried or hedged request under the status that its caller got.

use std::sync::Arc;

use mesh_core::resource::Endpoint;
use mesh_http::message::Response;
use mesh_link::RequestHead;

use super::attempt_log::AttemptLog;
use super::release;
use super::retry::OutboundRequest;
use crate::body::ProxyBody;
use crate::error::{ERROR_HEADER, RequestError};
use crate::http::headers;

/// A request that may have several attempts, to a service that has a meter.
pub(super) struct MeteredAttempts {
    id: u128,
    /// The endpoint of the attempt that counts as the request.
    first: Option<Endpoint>,
}

impl MeteredAttempts {
    pub(super) fn note_attempt(&mut self, head: &RequestHead, endpoint: &Endpoint) {
        if !head.fields.contains(headers::RETRY) {
            self.first = Some(endpoint.clone());
        }
    }
}

impl OutboundRequest<'_> {
    /// Gives the request an ID if a meter may need its outcome.
    pub(super) fn tag_if_metered(&self, head: &mut RequestHead) -> Option<Box<MeteredAttempts>> {
        let policy = self.decision.resilience();
        let has_meter = || {
            self.worker.shared.config.read(|config| {
                config
                    .service(&self.decision.service)
                    .metering
                    .as_ref()
                    .is_some_and(|it| !it.meters.is_empty())
            })
        };
        ((policy.retry.is_some() || policy.hedge.is_some()) && has_meter()).then(|| {
            let id = self.worker.ids.unique();
            head.fields.set(headers::REQUEST_ID, format!("{id:x}").as_bytes());
            Box::new(MeteredAttempts { id, first: None })
        })
    }

    /// Reports `result`, unless the only attempt succeeded or never reached the application.
    pub(super) fn report_outcome(
        &self, metered: Option<Box<MeteredAttempts>>,
        (head, attempts): (&RequestHead, &AttemptLog),
        result: Result<&Response<ProxyBody>, &RequestError>,
    ) {
        let Some(MeteredAttempts { id, first: Some(first) }) = metered.map(|it| *it) else {
            return;
        };
        let is_repeated = head.fields.contains(headers::RETRY)
            || attempts
                .upstream
                .as_ref()
                .is_some_and(|last| (&last.0, &last.1) != (&first.node, &first.instance));
        let (status, is_waiting) = match result {
            Ok(Response { status, fields, .. }) => (
                *status,
                status.is_server_error()
                    || status.is_client_error() && !fields.contains(ERROR_HEADER),
            ),
            Err(error) => (error.status(), !error.is_not_sent()),
        };
        if is_repeated || is_waiting {
            let (worker, to) = (Arc::clone(self.worker), (self.decision.service.clone(), first));
            self.worker.spawn(release::report_outcome(
                worker,
                self.source.clone(),
                to,
                (id, status),
            ));
        }
    }
}
