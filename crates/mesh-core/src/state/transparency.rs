//! Which services are transparent, and the table of the callers that their rules allow.
//!
//! A host redirects the addresses of the transparent services that it may call. Rules are stored by
//! callee, so this table finds the callers whose configuration a changed rule affects. It is
//! derived from policy and instances, and has no commands.
//!
//! A caller stays in the table after its rule is removed. Its host would otherwise stop
//! redirecting, and the call that is now denied would succeed in plaintext.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::diff::diff_map;
use super::table::{Applied, Context, Finished, Table};
use super::{ChangeVisitor, ClusterState, MeshState, StateExtensions};
use crate::command::{CommandKind, Rejected};
use crate::feature::Feature;
use crate::name::{NodeName, ServiceName};
use crate::policy::{AccessMode, Mode, Rule, RuleKind, Source};

/// A service with more present and former callers than this forgets the former ones.
const CALLERS_MAX: usize = 4_096;

impl ClusterState {
    /// Returns the key `transparent` of `service`: from its policy, from any of its instances, or
    /// from `[defaults]`. External services and imports have none.
    pub(crate) fn transparency(&self, service: &ServiceName) -> Option<bool> {
        let view = self.view();
        let is_external =
            self.policy.services.get(service).is_some_and(|policy| policy.external.is_some());
        if !self.supports(Feature::Transparency) || is_external || self.import_of(service).is_some()
        {
            return None;
        }
        let of_instance = || {
            let mut all = self.instances(service).filter_map(|instance| self.attributes(instance));
            let may_have = !self.extensions.instance_attributes.is_empty();
            (may_have && all.any(|attributes| attributes.transparent)).then_some(true)
        };
        // Callers must keep refusing the addresses of a removed host whose instance had set the
        // key.
        let of_removed = || {
            let mut hosts = self.removed_hosts_of(service)?.values();
            hosts.any(|host| host.was_transparent).then_some(true)
        };
        let own = view.options_or_default(service).transparent;
        own.or_else(of_instance).or_else(of_removed).or_else(|| view.default_options()?.transparent)
    }

    /// Returns whether `service` is transparent.
    pub fn is_transparent(&self, service: &ServiceName) -> bool {
        self.extensions.transparent_callers.contains_key(service)
    }

    /// Returns whether each address of a host means the instances of `service` on that host.
    pub(crate) fn pins_addresses(&self, service: &ServiceName) -> bool {
        self.is_transparent(service) || self.view().options_or_default(service).clustered
    }

    /// Returns whether any service is transparent.
    pub(crate) fn has_transparent_services(&self) -> bool {
        !self.extensions.transparent_callers.is_empty()
    }

    /// Returns the transparent services that have or had a rule which allows `caller`.
    pub(crate) fn callees_of(&self, caller: &ServiceName) -> BTreeSet<ServiceName> {
        self.callees(|source| names_service(source, caller))
    }

    /// Returns the transparent services that have or had a rule for `node:NAME`.
    pub fn callees_of_node(&self, node: &NodeName) -> BTreeSet<ServiceName> {
        self.callees(|source| matches!(source, Source::Node(name) if name == node))
    }

    /// Returns whether `node` redirects the addresses of the transparent `service`.
    pub(crate) fn is_redirected_on(&self, node: &NodeName, service: &ServiceName) -> bool {
        self.callees_of_node(node).contains(service)
            || self.instances_on(node).any(|instance| {
                instance.spec.upstreams.contains(service)
                    || self.callees_of(&instance.spec.service).contains(service)
            })
    }

    /// Returns a warning for each running service that further hosts would redirect with the
    /// policy of `next`. Nothing has recorded the direct calls of those hosts' other processes.
    pub fn redirect_warnings(&self, next: MeshState) -> Vec<String> {
        let after = Self::new(Arc::new(next), self.extensions.clone());
        let warning = |service: &ServiceName| {
            after.transparency(service).filter(|is_transparent| *is_transparent)?;
            after.instances(service).find(|instance| !instance.spec.is_client_only())?;
            let (allowed, known) =
                (after.allowed_callers(service), self.extensions.transparent_callers.get(service));
            let is_new = |source: &&Source| known.is_none_or(|known| !known.contains(source));
            let callers = allowed.iter().filter(is_new).flat_map(|source| {
                after.services.keys().filter(move |caller| names_service(source, caller))
            });
            let hosts = callers.flat_map(|caller| after.instances(caller)).map(|it| &it.node);
            let mut hosts = BTreeSet::from_iter(hosts);
            hosts.retain(|node| {
                !allowed.contains(&Source::Node((*node).clone()))
                    && (known.is_none() || !self.is_redirected_on(node, service))
            });
            hosts.first()?;
            after.access(service).filter(|access| access.mode == AccessMode::Enforce)?;
            Some(format!(
                "all connections to {service} from {} will be redirected, so the processes there \
                 that no rule allows are refused; to find them first, set access = \"audit\" in \
                 [service.{service}]",
                crate::adoption::some_of(hosts.iter())
            ))
        };
        after.services.keys().filter_map(warning).collect()
    }

    /// Returns whether an allow rule of `service` names `caller`.
    pub(crate) fn has_allow_rule(&self, caller: &ServiceName, service: &ServiceName) -> bool {
        self.allowed_callers(service).iter().any(|source| names_service(source, caller))
    }

    fn callees(&self, is_caller: impl Fn(&Source) -> bool) -> BTreeSet<ServiceName> {
        let all = self.extensions.transparent_callers.iter();
        let allowing = all.filter(|(_, sources)| sources.iter().any(&is_caller));
        allowing.map(|(service, _)| service.clone()).collect()
    }

    /// Returns the callers in this mesh that an allow rule of `service` names, without datacenters.
    fn allowed_callers(&self, service: &ServiceName) -> BTreeSet<Source> {
        let is_here = |dc: &Option<_>| {
            dc.is_none() || dc.as_ref() == self.mesh.as_ref().map(|mesh| &mesh.datacenter)
        };
        let local = |source: &Source| match source {
            Source::Any | Source::Node(_) => Some(source.clone()),
            Source::Service { service, dc } => {
                is_here(dc).then(|| Source::Service { service: service.clone(), dc: None })
            }
            Source::Pattern { services, dc } => {
                is_here(dc).then(|| Source::Pattern { services: services.clone(), dc: None })
            }
            Source::Spiffe(id) => match self.own_service(id) {
                Some(service) => Some(Source::Service { service: service.clone(), dc: None }),
                None => id.as_node().cloned().map(Source::Node),
            },
            Source::Conditional(_) => None,
        };
        let rules = self.effective_rules(service);
        let grants = rules.iter().map(|(rule, _)| rule);
        let grants =
            grants.filter(|rule| rule.id.kind == RuleKind::Allow && rule.mode == Mode::Enforce);
        grants.flat_map(Rule::callers).filter_map(local).collect()
    }

    /// Returns the services whose policy or instances may have changed at the current revision.
    fn changed_services(&self) -> BTreeSet<ServiceName> {
        let is_shared = self.services_forgotten == Some(self.revision);
        let registered = self.services.iter().map(|(name, entry)| (name, entry.modified));
        let declared = self.policy.services.iter().map(|(name, entry)| (name, entry.modified));
        let changed =
            registered.chain(declared).filter(|(_, at)| is_shared || *at == self.revision);
        let stored = self.extensions.transparent_callers.keys().filter(|_| is_shared);
        changed.map(|(name, _)| name).chain(stored).cloned().collect()
    }

    /// Brings the entry of `service` up to date, and returns the callers that it gains or loses.
    fn update_callers(&mut self, service: &ServiceName) -> BTreeSet<Source> {
        let is_transparent = self.has_service(service) && self.transparency(service) == Some(true);
        let old = self.extensions.transparent_callers.get(service).cloned();
        let new = is_transparent.then(|| {
            let allowed = self.allowed_callers(service);
            let all = old.as_deref().map(|former| former | &allowed);
            Arc::new(all.filter(|all| all.len() <= CALLERS_MAX).unwrap_or(allowed))
        });
        let has_new_instances =
            self.services.get(service).is_some_and(|entry| entry.modified == self.revision);
        // Agents get the key and the addresses of the instances with the routes.
        if old.is_some() != new.is_some() || has_new_instances && self.pins_addresses(service) {
            self.touch_policy(service);
        }
        if old == new {
            return BTreeSet::new();
        }
        match new.clone() {
            Some(new) => self.extensions.transparent_callers.insert(service.clone(), new),
            None => self.extensions.transparent_callers.remove(service),
        };
        old.unwrap_or_default().symmetric_difference(&new.unwrap_or_default()).cloned().collect()
    }

    /// Raises the revisions of the services and nodes that `source` names.
    fn touch_callers(&mut self, source: &Source) {
        match source {
            Source::Service { service, .. } => self.touch_policy(service),
            Source::Node(node) => self.core_mut().touch_node(node),
            Source::Any | Source::Pattern { .. } => {
                // This is the revision of every service that has no entry.
                self.core_mut().services_forgotten = Some(self.revision);
                let entries = self.policy.services.clone();
                let named = entries.keys().filter(|service| names_service(source, service));
                named.for_each(|service| self.touch_policy(service));
            }
            Source::Spiffe(_) | Source::Conditional(_) => {}
        }
    }

    /// Raises the revision of the routes and the access rules of `service`.
    pub(super) fn touch_policy(&mut self, service: &ServiceName) {
        let core = self.core_mut();
        Arc::make_mut(core.policy.services.entry(service.clone()).or_default()).modified =
            core.revision;
    }
}

fn names_service(source: &Source, caller: &ServiceName) -> bool {
    match source {
        Source::Any => true,
        Source::Service { service, .. } => service == caller,
        Source::Pattern { services, .. } => services.matches(caller),
        Source::Node(_) | Source::Spiffe(_) | Source::Conditional(_) => false,
    }
}

pub(super) struct TransparentCallers;

impl Table for TransparentCallers {
    type Change<'a> = std::convert::Infallible;

    fn apply(
        _: &mut ClusterState, change: Self::Change<'_>, _: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        match change {}
    }

    fn restore(state: &mut ClusterState, backup: &StateExtensions, _is_same_mesh: bool) {
        state.extensions.transparent_callers = backup.transparent_callers.clone();
    }

    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor) {
        let [old, new] = [before, after].map(|state| &state.extensions.transparent_callers);
        diff_map("transparent_callers", old, new, visitor);
    }

    fn after_command(state: &mut ClusterState, command: &Finished<'_>) {
        use CommandKind::{Restore1, Restore2, SetHealth1, SetLiveness1};
        let is_frequent = matches!(command.accepted, Some(SetHealth1(_) | SetLiveness1(_)));
        if is_frequent || !command.has_advanced || !state.supports(Feature::Transparency) {
            return;
        }
        let mut services = state.changed_services();
        if matches!(command.accepted, Some(Restore1(_) | Restore2(_))) {
            services.extend(state.service_names());
            services.extend(state.extensions.transparent_callers.keys().cloned());
        }
        let callers: BTreeSet<Source> =
            services.iter().flat_map(|service| state.update_callers(service)).collect();
        callers.iter().for_each(|source| state.touch_callers(source));
    }
}

#[cfg(test)]
mod tests;
