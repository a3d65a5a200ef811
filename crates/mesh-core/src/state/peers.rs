//! The table of peers, and how policy refers to them.

mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::apply::{at_most, not_found};
use super::audit_format::entry_body;
use super::diff::diff_map;
use super::table::{Applied, Context, Finished, Table};
use super::{ChangeVisitor, ClusterState, MeshState, StateExtensions};
use crate::audit::AuditScope;
use crate::catalog::InstanceAttributes;
use crate::command::{Rejected, TableChange};
use crate::feature::Feature;
use crate::identity::TrustDomain;
use crate::limits::INSTANCE_WEIGHT_MAX;
use crate::name::{Datacenter, ServiceName};
use crate::peering::{
    ExportDetails, ExportedService, Invitation, PeerChange, PeerHealth, PeerMesh, PeerStore,
    Peering,
};
use crate::policy::{
    ExtensionKind, Gate, PatternRule, PeerPolicy, PeerService, PolicyObject, RuleKind, Source,
    name_at,
};
use crate::pseudo_service::{PseudoService, reserved_name_warning, trust_service};
use crate::resource::Endpoint;
use crate::time::UnixMillis;

const PEERS_MAX: usize = 64;

/// The maximum number of endpoints and callers that are stored of one peer.
const ITEMS_MAX: usize = 100_000;

/// The maximum number of subsets that an imported endpoint is in.
const SUBSETS_MAX: usize = 64;

/// How long the record of a token outlives it, so that a late user learns that it has expired.
const EXPIRED_KEPT_MS: u64 = 30 * 86_400_000;

impl MeshState {
    /// Returns the service of a peer that `service` stands for, if it is an import.
    pub fn import(&self, service: &ServiceName) -> Option<&PeerService> {
        self.options(service)?.options.import.as_ref()
    }

    /// Returns every import, with what it stands for. This scans all services.
    pub fn imports(&self) -> impl Iterator<Item = (&ServiceName, &PeerService)> {
        self.policy.services.keys().filter_map(|name| Some((name, self.import(name)?)))
    }

    /// Returns the services that `failover` of `service` lists.
    pub fn standbys(&self, service: &ServiceName) -> &[ServiceName] {
        self.options(service).map_or(&[], |table| table.options.standbys())
    }

    /// Returns whether `service` runs in this mesh, if at all.
    pub(crate) fn is_exportable(&self, service: &ServiceName) -> bool {
        let is_external = self.policy.services.get(service).is_some_and(|of| of.external.is_some());
        !is_external && self.import(service).is_none()
    }

    /// Returns the stored grants that name `peer`, each with its location.
    pub fn grants_to(&self, peer: &Datacenter) -> Vec<String> {
        let Some(mesh) = &self.mesh else { return Vec::new() };
        let describe = |object: &PolicyObject| {
            let rule = match object {
                PolicyObject::Rule(rule) => Some(rule),
                other => PatternRule::of(other).map(|rule| &rule.template),
            };
            let allowed =
                rule.filter(|rule| rule.id.kind == RuleKind::Allow).map(|rule| rule.callers());
            let sources = allowed
                .or(object.service_options().map(|table| &table.options.trusted_proxies[..]))?;
            let named = sources.iter().filter(|source| source.peer(&mesh.datacenter) == Some(peer));
            let named: Vec<_> = named.map(Source::to_string).collect();
            let id = object.id().replace("/options", "/trusted_proxies");
            (!named.is_empty()).then(|| format!("{id} ({}): {}", object.origin(), named.join(", ")))
        };
        let of_group = self.view().sameness_group().filter(|group| group.members.contains(peer));
        let of_group = of_group.map(|group| {
            let services =
                Vec::from_iter(group.services.iter().map(ToString::to_string)).join(", ");
            format!(
                "sameness_group ({}): what the rules allow this mesh's {services}",
                group.origin
            )
        });
        let of_users = self.tables::<PeerPolicy>().filter(|it| it.name == *peer && it.trust_users);
        let of_users = of_users.map(|table| format!("peer.{peer} ({}): trust_users", table.origin));
        self.policy_objects().filter_map(describe).chain(of_group).chain(of_users).collect()
    }

    /// Checks that a peer can be called `name`.
    ///
    /// # Errors
    /// Returns the reason, with the fix.
    pub fn check_peer_name(&self, name: &Datacenter) -> Result<(), Rejected> {
        let problem = if self.mesh.as_ref().is_some_and(|mesh| mesh.datacenter == *name) {
            "is this mesh's own datacenter"
        } else if trust_service(name).is_none() {
            "has more than 53 characters"
        } else {
            return Ok(());
        };
        Err(Rejected::JoinDenied(format!(
            "the name {name} {problem}: call the peer something else, such as west"
        )))
    }
}

impl ClusterState {
    /// Returns the peers.
    pub fn peers(&self) -> &PeerStore {
        &self.extensions.peers
    }

    /// Returns what the peer last said of the import `service`.
    pub fn imported(&self, service: &ServiceName) -> Option<&ExportedService> {
        self.peers().service(&self.import_of(service)?)
    }

    /// Returns the details of the import `service`, if it is implicit and its peer shares it too.
    pub(crate) fn counterpart_details(&self, service: &ServiceName) -> Option<&ExportDetails> {
        let known = self.peers().service(&self.view().implicit_import(service)?)?;
        known.details.as_deref().filter(|details| details.is_shared)
    }

    /// Returns the attributes of `endpoint` of the import `service`, if its peer shares them.
    pub fn imported_attributes(
        &self, service: &ServiceName, endpoint: &Endpoint,
    ) -> Option<&InstanceAttributes> {
        self.counterpart_details(service)?.instances.get(&endpoint.node)?.get(&endpoint.instance)
    }

    /// Returns the endpoints of the import `service`.
    pub fn imported_endpoints(&self, service: &ServiceName) -> &[Endpoint] {
        let all = self.counterpart_details(service).and_then(|it| it.all_endpoints.as_deref());
        all.or(self.imported(service).map(|known| &known.endpoints[..])).unwrap_or_default()
    }

    /// Checks that the mesh with this trust domain and datacenter can become the peer `name`.
    ///
    /// # Errors
    /// Returns the reason, with the fix.
    pub fn check_new_peer(
        &self, name: &Datacenter, found: (&TrustDomain, &Datacenter),
    ) -> Result<(), Rejected> {
        self.check_peer_name(name)?;
        let (domain, datacenter) = found;
        let is_same =
            |peer: &Peering| (&peer.mesh.trust.trust_domain, &peer.mesh.trust.datacenter) == found;
        let problem = if self
            .mesh
            .as_ref()
            .is_some_and(|mesh| (&mesh.trust_domain, &mesh.datacenter) == found)
        {
            format!(
                "both meshes have the trust domain {domain} and the datacenter {datacenter}, so they are one mesh or one is a clone of the other: create one of them again with `mesh server init`"
            )
        } else if let Some((other, _)) = self.peers().iter().find(|(_, peer)| is_same(peer)) {
            format!(
                "the trust domain {domain} with the datacenter {datacenter} already belongs to the peer {other}: run `mesh peer remove {other}` first, unless this is a clone of it"
            )
        } else {
            self.check_peer_absent(name)?;
            return at_most("number of peers", self.peers().peers.len() + 1, PEERS_MAX);
        };
        Err(Rejected::JoinDenied(problem))
    }

    /// Checks that a service can be called `name`: the mesh does not use that name, or the service
    /// has been there before. The API checks this, because released logs have such names.
    ///
    /// # Errors
    /// Returns the reason, with the fix.
    pub fn check_service_name(&self, name: &ServiceName) -> Result<(), String> {
        let is_in_use = match PseudoService::of(name) {
            Some(PseudoService::HostIndex) => true,
            Some(PseudoService::PeerTrust(peer)) => {
                self.peers().get(&peer).is_some() || self.peers().invitations.contains_key(&peer)
            }
            None => false,
        };
        let is_new = !self.has_service(name) && self.address_of(name).is_none();
        if let Some(import) = self.view().implicit_import(name).filter(|_| is_new) {
            return Err(format!(
                "the name {name} stands for {import} of [sameness_group]: rename the service"
            ));
        }
        reserved_name_warning(name).filter(|_| is_in_use && is_new).map_or(Ok(()), Err)
    }

    /// Checks that no service has the name under which agents would get the trust of `peer`.
    ///
    /// # Errors
    /// Returns the reason, with the fix.
    pub fn check_no_service_named_after(&self, peer: &Datacenter) -> Result<(), Rejected> {
        match trust_service(peer).filter(|service| self.has_service(service)) {
            Some(service) => Err(Rejected::JoinDenied(format!(
                "a peer called {peer} needs the name {service}, which a service has: rename that service (see `mesh service show {service}`), or call the peer something else"
            ))),
            None => Ok(()),
        }
    }

    fn check_peer_absent(&self, name: &Datacenter) -> Result<(), Rejected> {
        match self.peers().get(name) {
            Some(_) => Err(Rejected::JoinDenied(format!(
                "the peer {name} exists already: choose another name, or run `mesh peer remove {name}` first"
            ))),
            None => Ok(()),
        }
    }

    fn add_peer(
        &mut self, name: &Datacenter, (mesh, advertise): (&Arc<PeerMesh>, &[String]),
        at: UnixMillis,
    ) -> Result<String, Rejected> {
        self.check_new_peer(name, (&mesh.trust.trust_domain, &mesh.trust.datacenter))?;
        check_sizes(mesh)?;
        let (advertise, health) = (advertise.to_vec(), PeerHealth::default());
        let peer = Peering { mesh: Arc::clone(mesh), advertise, since: at, moved_at: at, health };
        self.extensions.peers.peers.insert(name.clone(), Arc::new(peer));
        self.mark_membership_modified(name);
        Ok(describe(mesh))
    }

    fn peer_mut(&mut self, name: &Datacenter) -> Result<&mut Peering, Rejected> {
        self.extensions
            .peers
            .peers
            .get_mut(name)
            .map(Arc::make_mut)
            .ok_or_else(|| not_found("peer", name))
    }

    fn mark_trust_modified(&mut self, peer: &Datacenter) {
        if let Some(service) = trust_service(peer) {
            self.core_mut().mark_policy_modified(&service);
        }
    }

    /// Also wakes the agents that copy the catalog, which lists the peers.
    fn mark_membership_modified(&mut self, peer: &Datacenter) {
        self.mark_trust_modified(peer);
        let core = self.core_mut();
        core.trust_modified = core.revision;
    }

    /// Stores the `changes` to services of `peer` that are imported.
    fn set_services(
        &mut self, peer: &Datacenter, changes: &BTreeMap<ServiceName, Option<ExportedService>>,
    ) -> Result<(), Rejected> {
        let before = self.clone();
        let explicit = before.imports().filter(|(_, import)| import.peer == *peer);
        let explicit = explicit.map(|(local, import)| (local.clone(), import.service.clone()));
        let shared = changes.keys().filter(|name| before.is_shared_with(peer, name));
        let implicit = shared.filter_map(|name| Some((name_at(name, peer)?, name.clone())));
        for (local, name) in explicit.chain(implicit) {
            let (stored, import) =
                (&mut self.extensions.peers.services, PeerService::new(peer.clone(), name));
            match changes.get(&import.service) {
                Some(Some(service)) => stored.insert(import.clone(), Arc::new(sanitized(service)?)),
                Some(None) => stored.remove(&import),
                None => continue,
            };
            let [old, new] = [before.peers(), self.peers()].map(|store| store.service(&import));
            let has_new_settings =
                old.map(settings) != new.map(settings) && self.supports(Feature::StandbyRules);
            let core = self.core_mut();
            if has_new_settings {
                core.mark_policy_modified(&local);
            }
            if has_new_settings && before.import(&local).is_none() {
                core.reserve_address(&import.service);
                core.reserve_address(&local);
                core.mark_policy_modified(&import.service);
            }
            Arc::make_mut(core.services.entry(local).or_default()).modified = core.revision;
        }
        let stored = self.peers().services.iter().filter(|(name, _)| name.peer == *peer);
        let items = stored.map(|(_, service)| service.items()).sum();
        at_most("number of endpoints and callers imported from one peer", items, ITEMS_MAX)
    }

    fn remove_peer(&mut self, name: &Datacenter) -> Result<String, Rejected> {
        let store = &mut self.extensions.peers;
        let (peer, invitation) = (store.peers.remove(name), store.invitations.remove(name));
        let names = store.services.keys().filter(|one| one.peer == *name);
        let changes = names.map(|one| (one.service.clone(), None)).collect();
        self.set_services(name, &changes)?;
        self.mark_membership_modified(name);
        let before =
            peer.map(|peer| describe(&peer.mesh)).or(invitation.map(|_| "a token".to_owned()));
        before.ok_or_else(|| not_found("peer", name))
    }
}

pub(super) struct Peers;

impl Table for Peers {
    type Change<'a> = (&'a Datacenter, &'a PeerChange);

    fn apply(
        state: &mut ClusterState, (name, change): Self::Change<'_>, context: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        let added = |action, after| Some(entry_body(action, name, String::new(), after));
        let audit = match change {
            PeerChange::Invite(invitation) => {
                state.check_peer_name(name)?;
                state.check_peer_absent(name)?;
                let all = &mut state.extensions.peers.invitations;
                all.insert(name.clone(), Arc::new(invitation.clone()));
                at_most("number of tokens for peers", all.len(), 4 * PEERS_MAX)?;
                added("create_peer_token", format!("until {}", invitation.expires_at))
            }
            PeerChange::Accept(secret, mesh) => {
                let found = state
                    .extensions
                    .peers
                    .invitations
                    .get_mut(name)
                    .filter(|one| one.secret == *secret);
                let invitation = Arc::make_mut(found.ok_or(Rejected::TokenInvalid)?);
                let advertise = use_invitation(invitation, context.at)?;
                added("add_peer", state.add_peer(name, (mesh, &advertise), context.at)?)
            }
            PeerChange::Join(mesh, advertise) => {
                added("add_peer", state.add_peer(name, (mesh, advertise), context.at)?)
            }
            PeerChange::Remove => {
                let before = state.remove_peer(name)?;
                if !state.peers().users.is_empty() {
                    state.clean_up_peer_users(context.at);
                    state.clean_up_secrets(context.at);
                }
                Some(entry_body("remove_peer", name, before, String::new()))
            }
            PeerChange::SetMesh(mesh) => {
                check_sizes(mesh)?;
                let old = std::mem::replace(&mut state.peer_mut(name)?.mesh, Arc::clone(mesh));
                if describe(&old) != describe(mesh) {
                    return Err(not_found("peer with that trust domain and datacenter", name));
                }
                if old.trust != mesh.trust {
                    state.mark_trust_modified(name);
                }
                None
            }
            PeerChange::SetServices(since, changes) => {
                if state.peer_mut(name)?.since != *since {
                    return Err(not_found("earlier peer", name));
                }
                state.set_services(name, changes)?;
                None
            }
            PeerChange::SetUsers(since, updates) => {
                if state.peer_mut(name)?.since != *since || !state.trusts_any_users_of(name) {
                    return Err(not_found("peer that may vouch for users", name));
                }
                state.set_users(name, updates, context.at)?;
                None
            }
            PeerChange::SetHealth(health) => {
                let old = std::mem::replace(&mut state.peer_mut(name)?.health, health.clone());
                if old.fault.is_some() != health.fault.is_some()
                    && state.supports(Feature::ExportDetails)
                {
                    // `serving_standby` may now choose another.
                    for (local, _) in
                        state.all_imports().into_iter().filter(|(_, it)| it.peer == *name)
                    {
                        let core = state.core_mut();
                        Arc::make_mut(core.services.entry(local).or_default()).modified =
                            core.revision;
                    }
                }
                None
            }
            PeerChange::Move(addresses) | PeerChange::MoveByAdmin(addresses) => {
                let peer = state.peer_mut(name)?;
                let (mesh, after) = (Arc::make_mut(&mut peer.mesh), addresses.join(", "));
                let before = std::mem::replace(&mut mesh.addresses, addresses.clone()).join(", ");
                mesh.digest = 0;
                check_sizes(mesh)?;
                peer.moved_at = context.at;
                Some(entry_body("move_peer", name, before, after))
            }
        };
        // A peer must not evict the entries of admins.
        let audit_scope = matches!(change, PeerChange::Move(_)).then_some(AuditScope::Nodes);
        Ok(Applied { audit_scope, ..audit.into() })
    }

    /// A backup brings back peers only for a mesh that was created again, and never a token.
    fn restore(state: &mut ClusterState, backup: &StateExtensions, is_same_mesh: bool) {
        if !is_same_mesh {
            state.extensions.peers =
                PeerStore { invitations: Default::default(), ..backup.peers.clone() };
        }
    }

    /// The lost entries may have used any token.
    fn after_recovery(state: &mut ClusterState, _now: UnixMillis) {
        state.extensions.peers.invitations.clear();
    }

    fn after_command(state: &mut ClusterState, command: &Finished<'_>) {
        let of_peers = command.accepted_change.is_some_and(|change| {
            use PeerChange::{Accept, Join, Remove};
            matches!(change, TableChange::Peer(_, Accept(..) | Join(..) | Remove))
        });
        if command.has_changed_policy || of_peers {
            state.remember_own_member_name();
        }
    }

    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor) {
        let PeerStore { peers, services, invitations, own_name, users, revoked_keys } =
            after.peers();
        let old = before.peers();
        if old.own_name != *own_name {
            visitor.object("peer_own_name", (), old.own_name.as_ref(), own_name.as_ref());
        }
        diff_map("peer_users", &old.users, users, visitor);
        diff_map("peer_revoked_keys", &old.revoked_keys, revoked_keys, visitor);
        diff_map("peers", &old.peers, peers, visitor);
        diff_map("peer_services", &old.services, services, visitor);
        diff_map("peer_invitations", &old.invitations, invitations, visitor);
    }

    fn clean_up(state: &mut ClusterState, now: UnixMillis) {
        let PeerStore { services, invitations, .. } = state.peers().clone();
        for (name, _) in
            invitations.iter().filter(|(_, one)| now.since(one.expires_at) > EXPIRED_KEPT_MS)
        {
            state.extensions.peers.invitations.remove(name);
        }
        if !services.is_empty() {
            let imported: BTreeSet<_> = state.core.imports().map(|(_, import)| import).collect();
            let is_used = |name: &PeerService| {
                imported.contains(name) || state.is_shared_with(&name.peer, &name.service)
            };
            for name in Vec::from_iter(services.keys().filter(|name| !is_used(name))) {
                state.extensions.peers.services.remove(name);
            }
        }
        state.clean_up_peer_users(now);
    }
}

fn use_invitation(invitation: &mut Invitation, at: UnixMillis) -> Result<Vec<String>, Rejected> {
    match invitation.used_at.replace(at) {
        Some(used_at) => Err(Rejected::TokenUsed(used_at)),
        None if invitation.expires_at <= at => Err(Rejected::TokenExpired(invitation.expires_at)),
        None => Ok(invitation.advertise.clone()),
    }
}

fn describe(mesh: &PeerMesh) -> String {
    format!("{} ({})", mesh.trust.trust_domain, mesh.trust.datacenter)
}

fn check_sizes(mesh: &PeerMesh) -> Result<(), Rejected> {
    mesh.sizes().into_iter().try_for_each(|(what, found, max)| at_most(what, found, max))
}

/// Returns what agents get of `service` with its routes, as opposed to its endpoints.
fn settings(service: &ExportedService) -> impl PartialEq {
    let details = service.details.as_deref().map(|details| {
        let ExportDetails { all_endpoints: _, rollout, instances, .. } = details;
        let flags = (details.is_shared, details.is_clustered, details.splits_default_endpoints);
        (flags, rollout, details.rollout_keys, instances)
    });
    (&service.access, &service.allowed, &service.denied, details, service.ports())
}

/// Returns `service` with the invariants of this mesh's own endpoints.
fn sanitized(service: &ExportedService) -> Result<ExportedService, Rejected> {
    let mut service = service.clone();
    let has_subsets = service.details.is_some();
    let details = service.details.as_mut().map(Arc::make_mut);
    let gates = details.as_ref().and_then(|it| it.rollout.as_ref()?.gates.as_ref());
    at_most("number of an import's gates", gates.map_or(0, |it| it.gates.len()), Gate::COUNT_MAX)?;
    let further = details.and_then(|details| details.all_endpoints.as_mut());
    for endpoints in [&mut service.endpoints].into_iter().chain(further) {
        at_most(
            "number of endpoints of an import",
            endpoints.len(),
            ExportedService::ENDPOINTS_MAX,
        )?;
        endpoints.sort_by(|a, b| (&a.node, &a.instance).cmp(&(&b.node, &b.instance)));
        endpoints.dedup_by(|a, b| (&a.node, &a.instance) == (&b.node, &b.instance));
        for one in endpoints {
            one.zone = None;
            one.subsets.truncate(if has_subsets { SUBSETS_MAX } else { 0 });
            one.weight = one.weight.clamp(1, 100 * INSTANCE_WEIGHT_MAX);
        }
    }
    Ok(service)
}

#[cfg(test)]
mod tests;
