//! Compiles meters and quotas for agents.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{access, routes};
use crate::name::ServiceName;
use crate::policy::text::print_route_match;
use crate::policy::{Meter, Metering, ProxyOptions, ServiceOptions, UsageQuota};
use crate::resource::{Resource, ResourceKey};
use crate::state::MeshState;
use crate::usage::push_value;

/// The meters and quotas of one policy version, by service. State kind: *derived*.
#[derive(Clone, Debug, Default)]
pub struct MeteringIndex(BTreeMap<ServiceName, Arc<Metering>>);

impl MeteringIndex {
    /// Indexes the active policy of `state`.
    pub fn new(state: &MeshState) -> Self {
        let mut all = BTreeMap::<ServiceName, Metering>::new();
        for meter in state.tables::<Meter>() {
            all.entry(meter.service.clone()).or_default().meters.push(meter.clone());
        }
        for quota in state.tables::<UsageQuota>() {
            all.entry(quota.service.clone()).or_default().quotas.push(quota.clone());
        }
        for (service, metering) in &mut all {
            for route in state.service_policy(service).iter().flat_map(|policy| &policy.routes) {
                let (text, mut value) = (print_route_match(&route.matches), String::new());
                let short = text.trim_matches(['{', '}', ' ']).replace(" = ", "=").replace('"', "");
                push_value(&mut value, short.as_bytes());
                metering.routes.push(value);
            }
        }
        Self(all.into_iter().map(|(service, metering)| (service, Arc::new(metering))).collect())
    }

    /// Returns the meters and quotas that the resource `key` depends on.
    pub fn of(&self, key: &ResourceKey) -> Option<&Arc<Metering>> {
        match key {
            ResourceKey::Routes(service) | ResourceKey::Access(service) => self.0.get(service),
            ResourceKey::Bundle | ResourceKey::Endpoints(_) => None,
        }
    }

    /// Adds meters and quotas to the `options` that accompany `key` to an agent at `level`.
    pub fn extend(
        &self, key: &ResourceKey, level: u32, options: Option<ServiceOptions>,
    ) -> Option<ServiceOptions> {
        let metering = self.of(key).filter(|_| level >= ProxyOptions::LEVEL);
        let (ResourceKey::Routes(service), Some(metering)) = (key, metering) else {
            return options;
        };
        let mut origins = metering
            .meters
            .iter()
            .map(|meter| &meter.origin)
            .chain(metering.quotas.iter().map(|quota| &quota.origin));
        let mut options = match options {
            Some(options) => options,
            None => {
                ServiceOptions::new(service.clone(), ProxyOptions::DEFAULT, origins.next()?.clone())
            }
        };
        options.options.metering = Some(Arc::clone(metering));
        Some(options)
    }

    /// Returns a resource that denies all callers, if an agent at `level` would ignore a quota.
    pub fn substitute(&self, state: &MeshState, key: &ResourceKey, level: u32) -> Option<Resource> {
        self.of(key).filter(|metering| level < ProxyOptions::LEVEL && metering.is_enforced())?;
        match key {
            ResourceKey::Access(service) => {
                let access = access(state, service)?;
                let mut access = access.for_older_agent(&ProxyOptions::DEFAULT).unwrap_or(access);
                access.deny_all();
                Some(Resource::Access(access))
            }
            ResourceKey::Routes(service) => {
                let routes = routes(state, service)?;
                let mut routes = routes.for_older_agent().unwrap_or(routes);
                routes.outside.as_mut()?.access.deny_all();
                Some(Resource::Routes(Box::new(routes)))
            }
            ResourceKey::Bundle | ResourceKey::Endpoints(_) => None,
        }
    }
}
