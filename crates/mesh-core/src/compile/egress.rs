//! Builds the index of external hosts, and finds the egress gateways of external services.

use crate::access::{AccessRequest, RequestContext, decide_with_options};
use crate::catalog::InstanceAttributes;
use crate::identity::SpiffeId;
use crate::name::ServiceName;
use crate::policy::Protocol;
use crate::policy::egress::{HostIndex, HostPattern};
use crate::resource::Endpoint;
use crate::state::ClusterState;

impl ClusterState {
    /// Builds the index. This scans all services.
    pub fn host_index(&self) -> HostIndex {
        HostIndex::new(self.policy.services.iter().filter_map(|(service, entry)| {
            let (external, _) = entry.external.as_ref()?;
            let protocol = self.effective_policy(service).and_then(|policy| policy.protocol);
            Some((external, self.egress(service), protocol.is_some_and(Protocol::is_http)))
        }))
    }

    /// Returns the service that the agent of `caller` chooses for `host`, and whether its rules
    /// allow the caller.
    pub fn service_of_host(
        &self, index: &HostIndex, caller: &SpiffeId, host: &HostPattern, may_pass: bool,
    ) -> Option<(ServiceName, bool)> {
        let declares = |service: &ServiceName| {
            let mut instances =
                caller.as_service().into_iter().flat_map(|(_, it)| self.instances(it));
            instances.any(|instance| instance.spec.upstreams.contains(service))
        };
        let candidates = index.candidates(host, declares, may_pass);
        let request = AccessRequest { caller, http: None };
        let allowing = candidates.iter().find(|rule| {
            let options = self.view().access_options(&rule.service);
            self.access(&rule.service).is_some_and(|access| {
                decide_with_options(&access, &options, &request, RequestContext::default()).allowed
            })
        });
        Some((allowing.or(candidates.first())?.service.clone(), allowing.is_some()))
    }

    /// Returns the egress gateways that the external `service` names in `via`, in any state.
    pub(crate) fn egress_endpoints(&self, service: &ServiceName) -> Vec<Endpoint> {
        let Some(gateway) = self.egress_gateway(service) else { return Vec::new() };
        let mut endpoints = super::endpoints(self, gateway).endpoints;
        // Plans and explanations have a state without the attributes of instances.
        endpoints.retain(|one| one.port == InstanceAttributes::EGRESS_GATEWAY_PORT);
        endpoints
    }

    /// Returns how many of those can take traffic.
    pub(crate) fn usable_egress_gateways(&self, service: &ServiceName) -> usize {
        self.egress_endpoints(service).iter().filter(|one| one.state.usable()).count()
    }
}
