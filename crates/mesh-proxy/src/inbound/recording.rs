//! Records the kind of each request that the access rules decide, for `mesh plan`.

use mesh_core::access::AccessRequest;
use mesh_core::recording::{DecisionStage, ObservedRequest};
use mesh_telemetry::kind_table::KindSample;

use crate::connection::tracker::InboundRequest;
use crate::state::model::Rules;
use crate::worker::Worker;

/// Records `request`, or a connection if it is `None`. `decided` is what the rules saw of it.
pub(super) fn record(
    worker: &Worker, rules: Rules<'_>, decided: &AccessRequest<'_>,
    request: Option<&InboundRequest>, denied: bool,
) {
    let service = &rules.service;
    let sample = KindSample {
        service,
        stage: &DecisionStage::Access,
        revision: rules.revision,
        caller: decided.caller,
        method: decided.http.as_ref().map_or("", |http| http.method),
        path: decided.http.as_ref().map_or("", |http| http.path),
        ambiguous: request.is_some_and(|request| {
            !request.canonical.has_plain_path()
                && ObservedRequest::is_ambiguous(&request.target.path_and_query)
        }),
        denied,
    };
    let matchers = || rules.matchers();
    if let Some((entry, request)) = worker.recorder.kinds().count(&sample, &matchers).zip(request) {
        let (headers, target) = (request.headers(), &request.target.path_and_query);
        entry.count(&ObservedRequest {
            http: request.request(&headers),
            target,
            context: request.context(),
        });
    }
}
