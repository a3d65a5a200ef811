//! Prepares the application's response to an inbound request for the next hop.

use std::sync::Arc;

use mesh_http::http1::Raw;
use mesh_http::message::{Body, Response};
use mesh_http::{RecvBody, Uploading};
use mesh_telemetry::flow_table::FlowCounters;
use tokio::time::Instant;

use super::metering::AdmittedUsage;
use super::recorder::ResponseTelemetry;
use super::{InboundContext, InboundResponse};
use crate::body::ProxyBody;
use crate::connection::peer::PeerTransport;
use crate::connection::tracker::{InboundRequest, Registration};
use crate::error::RateLimitStatus;
use crate::http::{grpc, headers};
use crate::telemetry::flow::ByteCounter;
use crate::upstream::external::AppConnection;
use crate::worker::Worker;

impl Worker {
    /// Prepares a regular response. Its body lasts for as long as the request stays authorized.
    pub(super) fn relay_response(
        &self, response: Response<RecvBody>, context: &InboundContext<'_>,
        registration: Registration,
        (telemetry, policy_view): (ResponseTelemetry, Arc<InboundRequest>),
        (rate_limit, usage): (Option<&RateLimitStatus>, Option<AdmittedUsage>),
    ) -> InboundResponse {
        let ResponseTelemetry { flow_counters, tracker, grpc_status, app_time } = telemetry;
        if let Some(upload) = response.body.uploading() {
            self.finish_upload(upload, registration.duplicate());
        }
        let mut response =
            wrap_app_response(response, registration, flow_counters.zip(Some(policy_view)));
        if context.peer.transport != PeerTransport::Native {
            headers::set_app_time(&mut response.fields, app_time);
        }
        response = response.map(|body| body.with_tracker(tracker).with_grpc_status(grpc_status));
        if let Some(rate_limit) = rate_limit {
            rate_limit.add_rate_limit_headers(&mut response.fields);
        }
        if let Some(usage) = usage {
            usage.count_response(&mut response);
        }
        InboundResponse::Http(response)
    }

    /// Prepares a 101 response, and turns the application's connection into a stream. `accounting`
    /// holds the rule that allowed the request, and the counters of its flow.
    pub(super) fn relay_upgrade(
        &self, response: Response<Raw<AppConnection>>, context: &InboundContext<'_>,
        registration: Registration, accounting: (String, Option<Arc<FlowCounters>>),
        usage: Option<AdmittedUsage>,
    ) -> InboundResponse {
        let ends = (context.peer, context.service);
        let mut response = response
            .map(|app| self.new_app_stream((app, Instant::now()), registration, ends, accounting));
        response.body.usage = usage.map(|usage| usage.into_stream("1xx"));
        headers::switching_from_app(&mut response.fields);
        InboundResponse::Upgraded(response)
    }

    /// Sends the `upload` of a request body after the response has started, for as long as the
    /// request stays authorized.
    fn finish_upload(&self, upload: Uploading, registration: Registration) {
        self.spawn(async move {
            tokio::select! {
                () = upload => {}
                () = registration.close.closed() => {}
            }
            drop(registration);
        });
    }
}

/// Wraps the body of the application's response and cleans its headers. `flow_counters` counts the
/// remaining bytes of the exchange.
fn wrap_app_response(
    response: Response<RecvBody>, registration: Registration,
    flow_counters: Option<(Arc<FlowCounters>, Arc<InboundRequest>)>,
) -> Response<ProxyBody> {
    let mut response = response.map(|body| ProxyBody::from_app(body).while_allowed(registration));
    if let Some((flow_counters, policy_view)) = flow_counters {
        if response.body.is_end() && grpc::has_failed(&response.fields) {
            flow_counters.fail();
        }
        response = response
            .map(|body| body.with_byte_counter(ByteCounter::Response(flow_counters, policy_view)));
    }
    headers::from_app(&mut response.fields);
    response
}
