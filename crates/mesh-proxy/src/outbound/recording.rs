//! Records the kind of each request that is routed, for `mesh plan`.

use mesh_core::access::RequestContext;
use mesh_core::inspect::Inspector;
use mesh_core::recording::{DecisionStage, Matchers, ObservedRequest};
use mesh_core::resource::ServiceRoutes;
use mesh_telemetry::kind_table::KindSample;

use super::CallerIdentity;
use super::exchange::NormalizedRequest;
use crate::worker::Worker;

/// Records a TCP connection.
pub(super) fn record_connection(worker: &Worker, source: &CallerIdentity, routes: &ServiceRoutes) {
    record(worker, source, (routes, &DecisionStage::Route), None);
}

/// Records `request` before any route has changed it.
pub(super) fn record(
    worker: &Worker, source: &CallerIdentity, (routes, stage): (&ServiceRoutes, &DecisionStage),
    request: Option<&NormalizedRequest>,
) {
    let (service, config) = (&routes.service, &worker.shared.config);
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
    let matchers = || {
        config.read_options(|all| {
            let options = all.of(service);
            match stage {
                DecisionStage::Site(name) => {
                    Matchers::for_site(routes, &options.site(name).routes, options)
                }
                _ => Matchers::for_routes(routes, options),
            }
        })
    };
    if let Some((entry, request)) = worker.recorder.kinds().count(&sample, &matchers).zip(request) {
        let headers = request.headers(|| {
            matches!(stage, DecisionStage::Site(_))
                || config.read_options(|all| {
                    Inspector::new(None, Some(routes), all.of(service)).trusts_proxy(&source.id)
                })
        });
        let (http, target) = (request.request(source, &headers).http, request.target());
        entry.count(&ObservedRequest { http, target, context: RequestContext::default() });
    }
}
