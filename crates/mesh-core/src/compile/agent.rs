//! Compiles everything that an agent receives for one resource key.

use super::parts::{PARTS, PartInput};
use super::{access_of, lower, resource_of, routes_of};
use crate::name::ServiceName;
use crate::policy::{Origin, PolicyObject, ProxyOptions, ServiceOptions};
use crate::resource::{Resource, ResourceKey, ServiceAccess, ServiceEdge, ServiceRoutes};
use crate::secret::{SecretId, SecretValue};
use crate::state::ClusterState;
use crate::trust::SealedKey;

/// Decrypts a secret of a service. A secret for which it returns `None` is left out.
pub type OpenSecret<'a> = &'a dyn Fn(&ServiceName, &SecretId, &SealedKey) -> Option<SecretValue>;

/// What an agent receives for one key. It gets all parts in one batch or none, because rules without
/// the other parts would be enforced without authentication.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AgentConfig {
    /// The resource.
    pub resource: Resource,
    /// With access rules, the service's sites, end users and secrets.
    pub edge: Option<Box<ServiceEdge>>,
    /// The service's options. With access rules, only those of its rules and sites.
    pub options: Option<Box<ServiceOptions>>,
}

impl AgentConfig {
    /// Returns the parts as the stream carries them: the resource, the edge and the options.
    pub fn into_resources(self) -> [Option<Resource>; 3] {
        [Some(self.resource), self.edge.map(Resource::Edge), self.options.map(Resource::Options)]
    }

    /// Returns the options of `service`, after creating them if there are none.
    pub(super) fn options_mut(&mut self, service: &ServiceName) -> &mut ProxyOptions {
        let table = self.options.get_or_insert_with(|| {
            let mut table =
                ServiceOptions::new(service.clone(), ProxyOptions::DEFAULT, Origin::default());
            table.follows_access = matches!(self.resource, Resource::Access(_));
            Box::new(table)
        });
        &mut table.options
    }

    /// Lets `edit` create or change the options.
    pub(super) fn edit_options(&mut self, edit: impl FnOnce(&mut Option<ServiceOptions>)) {
        let mut options = self.options.take().map(|table| *table);
        edit(&mut options);
        self.options = options.map(Box::new);
    }

    /// Returns the access rules: the resource itself, or those in the routes of an external service.
    pub(super) fn access_mut(&mut self) -> Option<&mut ServiceAccess> {
        match &mut self.resource {
            Resource::Access(access) => Some(access),
            Resource::Routes(routes) => Some(&mut routes.outside.as_mut()?.access),
            _ => None,
        }
    }

    /// Makes the access rules, if there are any, deny every caller.
    pub(super) fn deny_all(&mut self) {
        let Some(access) = self.access_mut() else { return };
        access.deny_all();
        if let Some(table) = &mut self.options {
            table.options.rules.clear();
        }
    }

    /// Makes callers expect the service's own identity, instead of a gateway's or a peer's.
    pub(super) fn expect_own_identity(&mut self, state: &ClusterState) {
        if let Resource::Routes(routes) = &mut self.resource
            && let Some(id) = state.service_id(&routes.service)
        {
            routes.id = id;
        }
    }
}

impl ClusterState {
    /// Compiles `key` for an agent at feature level `level`, or returns `None` before `mesh server init`.
    ///
    /// The result has nothing that the agent cannot decode, and allows no request that an agent of
    /// this release could reject.
    pub fn agent_config(
        &self, key: &ResourceKey, level: u32, open: OpenSecret<'_>,
    ) -> Option<AgentConfig> {
        self.compile_config(key, level, Some(open))
    }

    /// Without `open`, the edge lacks the service's own secrets and API keys.
    pub(super) fn compile_config(
        &self, key: &ResourceKey, level: u32, open: Option<OpenSecret<'_>>,
    ) -> Option<AgentConfig> {
        let resource = resource_of(self.view(), key)?;
        let mut config = AgentConfig { resource, edge: None, options: None };
        if let Some(input) = PartInput::new(self, key, open) {
            for part in PARTS {
                part.add(&input, &mut config);
            }
        }
        if self.needs_lowering(key, level) {
            config = lower::lower(self, key, config, level);
        }
        Some(config)
    }

    /// Like [`routes`](super::routes), with the policy index.
    pub fn routes(&self, service: &ServiceName) -> Option<ServiceRoutes> {
        routes_of(self.view(), service)
    }

    /// Like [`access`](super::access), with the policy index.
    pub fn access(&self, service: &ServiceName) -> Option<ServiceAccess> {
        let mut access = access_of(self.view(), service)?;
        self.resolve_own_name_in(&mut access);
        Some(access)
    }

    /// Returns `objects` of the active policy, each followed by the object that holds its further
    /// keys, if it has any. [`text::print`](crate::policy::text::print) needs both.
    pub fn with_options(
        &self, objects: impl IntoIterator<Item = PolicyObject>,
    ) -> Vec<PolicyObject> {
        let with_options = objects.into_iter().flat_map(|object| {
            let (service, id) = (object.service(), object.id());
            let mut all = self.options(service).into_iter().chain(self.view().companions(service));
            let options = all.find(|table| table.table_id() == id).cloned();
            [object].into_iter().chain(options.map(PolicyObject::Options))
        });
        with_options.collect()
    }
}
