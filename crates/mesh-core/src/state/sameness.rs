//! What `[sameness_group]` implies: imports, standbys, and the name by which its members know this mesh.
//!
//! The methods of `MeshState` for imports and standbys know only those that policy writes out.

use std::collections::BTreeSet;

use super::{ClusterState, MeshState};
use crate::name::{Datacenter, ServiceName, SubsetName};
use crate::policy::{Failover, PeerService, SamenessGroup, Source, name_at};
use crate::resource::{Endpoint, ServiceAccess};

impl MeshState {
    /// Returns the active `[sameness_group]`.
    pub fn sameness_group(&self) -> Option<&SamenessGroup> {
        self.view().sameness_group()
    }
}

impl ClusterState {
    /// Returns the active `[sameness_group]`.
    pub fn sameness_group(&self) -> Option<&SamenessGroup> {
        self.view().sameness_group()
    }

    /// Returns the service of a peer that `service` stands for, explicitly or implicitly.
    pub fn import_of(&self, service: &ServiceName) -> Option<PeerService> {
        self.import(service).cloned().or_else(|| self.view().implicit_import(service))
    }

    /// Returns the explicit imports, and an implicit one for each shared service that a member exports.
    pub fn all_imports(&self) -> Vec<(ServiceName, PeerService)> {
        let explicit = self.imports().map(|(name, import)| (name.clone(), import.clone()));
        let offered = self.peers().iter().flat_map(|(peer, record)| {
            let shared = record.mesh.exports.iter().filter(|name| self.is_shared_with(peer, name));
            shared.filter_map(|name| {
                Some((name_at(name, peer)?, PeerService::new(peer.clone(), name.clone())))
            })
        });
        explicit.chain(offered).collect()
    }

    /// Returns whether `service` is the same in this mesh and in `peer`.
    pub fn is_shared_with(&self, peer: &Datacenter, service: &ServiceName) -> bool {
        self.view().group_sharing(service).is_some_and(|group| group.members.contains(peer))
    }

    /// Returns the implicit imports of `service` from the members that export it, in their order.
    pub fn counterparts(&self, service: &ServiceName) -> Vec<ServiceName> {
        let members = self.view().group_sharing(service).into_iter().flat_map(|it| &it.members);
        let is_known = |peer: &&Datacenter| {
            self.peers().service(&PeerService::new((*peer).clone(), service.clone())).is_some()
        };
        members.filter(is_known).filter_map(|peer| name_at(service, peer)).collect()
    }

    /// Returns the `failover` of `service`, or else what the group gives it.
    pub fn failover(&self, service: &ServiceName) -> Option<Failover> {
        let of_group = || {
            let group = self.sameness_group().filter(|group| group.fails_over(service))?;
            let SamenessGroup { spill_percent, return_after_ms, .. } = *group;
            Some(Failover { to: self.counterparts(service), spill_percent, return_after_ms })
        };
        let own = self.view().options_or_default(service).failover.clone();
        own.or_else(of_group).filter(|failover| !failover.to.is_empty())
    }

    /// Returns the standbys of [`Self::failover`].
    pub fn standbys_of(&self, service: &ServiceName) -> Vec<ServiceName> {
        self.failover(service).map(|failover| failover.to).unwrap_or_default()
    }

    /// Returns the endpoints of the import `standby` that take the calls for `subset`. Only the same
    /// service in another member has the same subsets.
    pub(crate) fn standby_endpoints(
        &self, standby: &ServiceName, subset: Option<&SubsetName>,
    ) -> Vec<&Endpoint> {
        let subset = subset.filter(|_| self.counterpart_details(standby).is_some());
        let all = self.imported_endpoints(standby).iter();
        all.filter(|one| subset.is_none_or(|subset| one.subsets.contains(subset))).collect()
    }

    /// Returns the members of the group that are not peers. One of them should be this mesh.
    pub(crate) fn members_without_peering(&self) -> Vec<&Datacenter> {
        let members = self.sameness_group().into_iter().flat_map(|group| &group.members);
        members.filter(|member| self.peers().get(member).is_none()).collect()
    }

    /// Returns what the group calls this mesh, if that is known.
    pub(crate) fn own_member_name(&self) -> Option<&Datacenter> {
        let (candidates, datacenter) =
            (self.members_without_peering(), &self.mesh.as_ref()?.datacenter);
        let mut known = [Some(datacenter), self.peers().own_name.as_ref()].into_iter().flatten();
        let only = candidates.first().copied().filter(|_| candidates.len() == 1);
        known.find(|name| candidates.contains(name)).or(only)
    }

    /// Stores that name, so that it outlasts the removal of a peer.
    pub(super) fn remember_own_member_name(&mut self) {
        let name = self.own_member_name().cloned();
        if name != self.peers().own_name {
            self.extensions.peers.own_name = name;
            let core = self.core_mut();
            core.services_forgotten = Some(core.revision);
            core.access_modified = Some(core.revision);
        }
    }

    /// Makes the `sources` that name this mesh as a member, such as `web@east`, match its services.
    pub(crate) fn resolve_own_name(&self, sources: &mut [Source]) {
        let (Some(own), Some(mesh)) = (&self.peers().own_name, &self.mesh) else { return };
        for source in sources {
            match source {
                Source::Service { dc: Some(dc), .. } | Source::Pattern { dc: Some(dc), .. }
                    if dc == own =>
                {
                    dc.clone_from(&mesh.datacenter);
                }
                Source::Conditional(all) => self.resolve_own_name(&mut all.from),
                _ => {}
            }
        }
    }

    /// Does the same for the rules of `access`.
    pub(crate) fn resolve_own_name_in(&self, access: &mut ServiceAccess) {
        access.rules.iter_mut().for_each(|rule| self.resolve_own_name(&mut rule.from));
    }

    /// Returns the services that exist here or that a member of the group runs.
    pub fn reachable_services(&self) -> BTreeSet<ServiceName> {
        let imported = self.peers().services.keys();
        let shared = imported.filter(|import| self.is_shared_with(&import.peer, &import.service));
        shared.map(|import| import.service.clone()).chain(self.service_names()).collect()
    }
}

#[cfg(test)]
mod tests;
