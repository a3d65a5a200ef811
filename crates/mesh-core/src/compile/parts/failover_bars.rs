//! The callers that may not fail over to a standby, because it admits more than its service, and the
//! ports of its standbys, which its name must keep when no instance is left here.

use std::collections::BTreeSet;

use super::{AgentPart, PartInput};
use crate::compile::{AgentConfig, own_revision};
use crate::feature::Feature;
use crate::name::ServiceName;
use crate::policy::PolicyObject;
use crate::resource::ResourceKey;
use crate::revision::Revision;
use crate::state::{ClusterState, MeshState, PolicyView};

#[derive(Debug)]
pub(super) struct FailoverBarsPart;

impl AgentPart for FailoverBarsPart {
    fn feature(&self, state: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        let ResourceKey::Routes(service) = key else { return None };
        let is_compared =
            state.supports(Feature::StandbyRules) && state.failover(service).is_some();
        is_compared.then_some(Feature::StandbyRules)
    }

    /// The bars depend on the rules of each standby. `state::peers` marks the policy of an import
    /// whose rules change, or for an implicit one that of its service. The feature level marks that of
    /// each service with standbys.
    fn revision(&self, view: PolicyView<'_>, key: &ResourceKey) -> Option<Revision> {
        let of_rules = |name: &ServiceName| own_revision(&view, &ResourceKey::Access(name.clone()));
        standbys(view, key).iter().map(of_rules).max()
    }

    fn touched(&self, before: &MeshState, after: &MeshState, into: &mut BTreeSet<ServiceName>) {
        if before.policy.services.ptr_eq(&after.policy.services) {
            return;
        }
        for table in after.policy_objects().filter_map(PolicyObject::service_options) {
            if table.options.standbys().iter().any(|standby| into.contains(standby)) {
                into.insert(table.service.clone());
            }
        }
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        if self.feature(input.state, input.key).is_some() {
            let (state, options) = (input.state, config.options_mut(input.service));
            options.failover_bars = state.failover_bars(input.service);
            let imports = options.standbys().iter().filter_map(|standby| state.imported(standby));
            let mut ports = BTreeSet::from_iter(imports.flat_map(|known| known.ports()));
            ports.retain(|port| !options.ports.contains(port));
            options.ports.extend(ports);
        }
    }

    /// An older agent cannot tell its callers apart, so none of them uses such a standby.
    fn lower(&self, input: &PartInput<'_>, level: u32, config: &mut AgentConfig) {
        let options = config.options_mut(input.service);
        let bars = std::mem::take(&mut options.failover_bars);
        if let Some(failover) = &mut options.failover {
            failover.to.retain(|standby| bars.iter().all(|bar| bar.standby != *standby));
        }
        options.failover.take_if(|failover| failover.to.is_empty());
        if !Feature::ServicePorts.is_supported_at(level) {
            options.ports.clear();
        }
    }
}

fn standbys<'a>(view: PolicyView<'a>, key: &ResourceKey) -> &'a [ServiceName] {
    match key {
        ResourceKey::Routes(service) if view.supports(Feature::StandbyRules) => {
            view.options_or_default(service).standbys()
        }
        _ => &[],
    }
}
