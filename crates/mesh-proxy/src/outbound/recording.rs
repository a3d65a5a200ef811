//! Records the kind of each request that is routed, for `mesh plan`.

use mesh_core::access::RequestContext;
use mesh_core::recording::{DecisionStage, ObservedRequest};
use mesh_telemetry::kind_table::KindSample;

use super::CallerIdentity;
use super::normalized::NormalizedRequest;
use crate::state::model::RouteTable;
use crate::worker::Worker;

/// Records a TCP connection.
pub(super) fn record_connection(worker: &Worker, source: &CallerIdentity, routes: &RouteTable) {
    record(worker, source, (routes, &DecisionStage::Route), &[], None);
}

/// Records `request` before any route has changed it. `hosts` are those of its site.
pub(super) fn record(
    worker: &Worker, source: &CallerIdentity, (routes, stage): (&RouteTable, &DecisionStage),
    hosts: &[String], request: Option<&NormalizedRequest>,
) {
    let service = &routes.service;
    let sample = KindSample {
        service,
        stage,
        revision: routes.revision,
        caller: &source.id,
        method: request.map_or("", |request| request.head.method.as_str()),
        path: request.map_or("", NormalizedRequest::path),
        ambiguous: request.is_some_and(|request| {
            !request.canonical.has_plain_path() && ObservedRequest::is_ambiguous(request.target())
        }),
        denied: false,
    };
    let matchers = || routes.matchers().with_hosts(hosts);
    if let Some((entry, request)) = worker.recorder.kinds().count(&sample, &matchers).zip(request) {
        let headers =
            request.headers(|| routes.is_of_site() || routes.inspector().trusts_proxy(&source.id));
        let (http, target) = (request.request(source, &headers).http, request.target());
        entry.count(&ObservedRequest { http, target, context: RequestContext::default() });
    }
}
