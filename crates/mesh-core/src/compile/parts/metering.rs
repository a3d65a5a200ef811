//! Meters and quotas.

use std::sync::Arc;

use super::{AgentPart, PartInput, routes_or_access};
use crate::compile::AgentConfig;
use crate::feature::Feature;
use crate::name::ServiceName;
use crate::policy::text::print_route_match;
use crate::policy::{Meter, Metering, ProxyOptions, ServiceOptions, UsageQuota};
use crate::resource::ResourceKey;
use crate::revision::Revision;
use crate::state::{ClusterState, PolicyView};
use crate::usage::push_value;

#[derive(Debug)]
pub(super) struct MeteringPart;

impl AgentPart for MeteringPart {
    fn feature(&self, state: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        let service = routes_or_access(key)?;
        let quota = state.tables_of::<UsageQuota>(service).next().map(|_| Feature::Quotas);
        quota.or_else(|| state.tables_of::<Meter>(service).next().map(|_| Feature::Metering))
    }

    /// `mark_edge_dependents` marks the service of each changed meter and quota.
    fn revision(&self, _: PolicyView<'_>, _: &ResourceKey) -> Option<Revision> {
        None
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        if input.is_routes() {
            let metering = metering(input.state.view(), input.service);
            config.edit_options(|options| add_metering(metering.as_ref(), input.service, options));
        }
    }

    fn lower(&self, input: &PartInput<'_>, _level: u32, config: &mut AgentConfig) {
        if metering(input.state.view(), input.service).is_some_and(|all| all.is_enforced()) {
            config.deny_all();
        }
    }
}

/// Returns the meters and quotas of `service`, if it has any.
pub(in crate::compile) fn metering(
    view: PolicyView<'_>, service: &ServiceName,
) -> Option<Arc<Metering>> {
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
pub(in crate::compile) fn add_metering(
    metering: Option<&Arc<Metering>>, service: &ServiceName, options: &mut Option<ServiceOptions>,
) {
    let Some(metering) = metering else { return };
    let of_meters = metering.meters.iter().map(|meter| &meter.origin);
    let mut origins = of_meters.chain(metering.quotas.iter().map(|quota| &quota.origin));
    let origin = origins.next().cloned().unwrap_or_default();
    let new = || ServiceOptions::new(service.clone(), ProxyOptions::DEFAULT, origin);
    options.get_or_insert_with(new).options.metering = Some(Arc::clone(metering));
}
