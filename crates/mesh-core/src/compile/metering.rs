//! Compiles meters and quotas for agents.

use std::sync::Arc;

use crate::name::ServiceName;
use crate::policy::text::print_route_match;
use crate::policy::{Metering, ProxyOptions, ServiceOptions};
use crate::state::PolicyView;
use crate::usage::push_value;

/// Returns the meters and quotas of `service`, if it has any.
pub(super) fn metering(view: PolicyView<'_>, service: &ServiceName) -> Option<Arc<Metering>> {
    let mut metering = Metering {
        meters: view.tables(Some(service)).cloned().collect(),
        quotas: view.tables(Some(service)).cloned().collect(),
        routes: Vec::new(),
    };
    if metering.meters.is_empty() && metering.quotas.is_empty() {
        return None;
    }
    for route in view.service_policy(service).iter().flat_map(|policy| &policy.routes) {
        let (text, mut value) = (print_route_match(&route.matches), String::new());
        let short = text.trim_matches(['{', '}', ' ']).replace(" = ", "=").replace('"', "");
        push_value(&mut value, short.as_bytes());
        metering.routes.push(value);
    }
    Some(Arc::new(metering))
}

/// Adds `metering` to the `options` of `service`.
pub(super) fn add_metering(
    metering: Option<&Arc<Metering>>, service: &ServiceName, options: &mut Option<ServiceOptions>,
) {
    let Some(metering) = metering else { return };
    let of_meters = metering.meters.iter().map(|meter| &meter.origin);
    let mut origins = of_meters.chain(metering.quotas.iter().map(|quota| &quota.origin));
    let origin = origins.next().cloned().unwrap_or_default();
    let new = || ServiceOptions::new(service.clone(), ProxyOptions::DEFAULT, origin);
    options.get_or_insert_with(new).options.metering = Some(Arc::clone(metering));
}
