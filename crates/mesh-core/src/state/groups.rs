//! Applies changes to host groups, and keeps their members in step with the nodes.

mod admit;

use std::sync::Arc;

use super::apply::{at_most, not_found};
use super::audit_format::{self, entry_body, list};
use super::diff::diff_map;
use super::table::{Applied, Context, Finished, Table};
use super::{ChangeVisitor, ClusterState, MeshState, StateExtensions};
use crate::audit::{AuditScope, EntryBody};
use crate::catalog::{Liveness, Node};
use crate::command::{CommandKind, DrainNode1, GroupChange1, Rejected};
use crate::group::{GroupMember, GroupSettings, GroupStore, GroupToken, HostGroup, JoinProof};
use crate::limits::REVOCATIONS_MAX;
use crate::name::{GroupName, NodeName, TokenId};
use crate::time::UnixMillis;
use crate::trust::{Permission, Principal, Revoked, TokenGrant, permits, serials_of};

const GROUPS_MAX: usize = 1_000;
const TOKENS_PER_GROUP_MAX: usize = 100;
/// Beyond this, a group forgets the blocked host that it admitted first.
const BLOCKED_MAX: usize = 10_000;
/// Admitting and forgetting pause at this size of the deny list, so that admins can still revoke.
const ROUTINE_REVOCATIONS_MAX: usize = REVOCATIONS_MAX / 10 * 8;

impl ClusterState {
    /// Returns the host groups.
    pub fn groups(&self) -> &GroupStore {
        &self.extensions.groups
    }

    /// Returns whether `node` is a host of a group whose lease has expired, which is not a fault.
    pub fn has_vanished(&self, node: &Node) -> bool {
        node.liveness == Liveness::Gone && self.groups().group_of(&node.name).is_some()
    }
}

pub(super) struct Groups;

impl Table for Groups {
    type Change<'a> = (&'a GroupName, &'a GroupChange1);

    fn apply(
        state: &mut ClusterState, (name, change): Self::Change<'_>, context: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        let group = match (state.groups().0.get(name), change) {
            (Some(group), _) => HostGroup::clone(group),
            (None, GroupChange1::Set(settings)) => {
                at_most("number of host groups", state.groups().0.len() + 1, GROUPS_MAX)?;
                empty_group(settings)
            }
            (None, _) => return Err(not_found("host group", name)),
        };
        let doubt = context.before.clock_doubt(context.at);
        let mut edit = GroupEdit { core: state.core_mut(), name, group, doubt };
        let audit = Some(edit.apply(context, change)?);
        let group = Arc::new(edit.group);
        match change {
            GroupChange1::Delete => state.extensions.groups.0.remove(name),
            _ => state.extensions.groups.0.insert(name.clone(), group),
        };
        // Hosts come and go all day, and must not evict the entries of admins.
        let audit_scope = change.is_routine().then_some(AuditScope::Nodes);
        Ok(Applied { audit, audit_scope, ..Applied::default() })
    }

    /// A backup of the same mesh must not restore access, so it only adds the members whose nodes
    /// it has brought back. They are then forgotten like any vanished host.
    fn restore(state: &mut ClusterState, backup: &StateExtensions, is_same_mesh: bool) {
        let groups = &mut state.extensions.groups.0;
        for (name, saved) in &backup.groups.0 {
            match groups.get_mut(name).map(Arc::make_mut) {
                Some(group) => group.members.extend(saved.members.clone()),
                None if is_same_mesh => {}
                None => drop(groups.insert(name.clone(), Arc::clone(saved))),
            }
        }
    }

    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor) {
        diff_map("groups", &before.groups().0, &after.groups().0, visitor);
    }

    fn after_command(state: &mut ClusterState, command: &Finished<'_>) {
        if let Some(kind) = command.accepted.filter(|_| !state.groups().is_empty()) {
            state.update_members(kind);
        }
    }
}

impl ClusterState {
    /// Updates the groups after the command `kind`, which may have removed or revoked nodes.
    fn update_members(&mut self, kind: &CommandKind) {
        match kind {
            CommandKind::SetLiveness1(set) => self.deregister_vanished(set.nodes.keys()),
            CommandKind::AcceptLoss1(accept) => self.deregister_vanished(accept.nodes.iter()),
            CommandKind::LeaveNode1(node) => self.end_membership(node),
            CommandKind::RemoveNode1(node) => {
                self.block_member(node, false);
                self.end_membership(node);
            }
            CommandKind::Revoke1(revocation) => {
                let revoked = self.nodes.values().filter(|node| match &revocation.what {
                    Revoked::Key(key) => node.key == *key,
                    Revoked::Identity(id) => self.node_id(&node.name).as_ref() == Some(id),
                    Revoked::Serial(serial) => *serial == serials_of(&node.key),
                });
                for node in revoked.map(|node| node.name.clone()).collect::<Vec<_>>() {
                    self.block_member(&node, true);
                }
            }
            _ => {}
        }
    }

    /// Keeps a vanished host's instances from counting as unhealthy. If the host returns, its agent
    /// registers them again.
    fn deregister_vanished<'a>(&mut self, nodes: impl Iterator<Item = &'a NodeName>) {
        for name in nodes {
            if self.nodes.get(name).is_some_and(|node| self.has_vanished(node)) {
                for instance in self.instances_on(name).cloned().collect::<Vec<_>>() {
                    self.core_mut().remove_instance(
                        name,
                        &instance.spec.service,
                        &instance.spec.id,
                    );
                }
            }
        }
    }

    fn group_of_mut(&mut self, node: &NodeName) -> Option<&mut HostGroup> {
        let name = self.groups().group_of(node)?.clone();
        self.extensions.groups.0.get_mut(&name).map(Arc::make_mut)
    }

    fn end_membership(&mut self, node: &NodeName) {
        if let Some(member) = self.group_of_mut(node).and_then(|group| group.members.remove(node)) {
            self.core_mut().tokens.remove(&member.token);
        }
    }

    fn block_member(&mut self, node: &NodeName, is_compromised: bool) {
        let Some(group) = self.group_of_mut(node) else { return };
        let Some(member) = group.members.get(node).cloned() else { return };
        if is_compromised
            && let JoinProof::Token(id) = &member.proof
            && let Some(token) = group.tokens.get_mut(id)
        {
            token.revoked_with = Some(node.clone());
        }
        if group.blocked.len() >= BLOCKED_MAX {
            let oldest = group.blocked.iter().min_by_key(|(_, member)| member.admitted_at);
            if let Some(oldest) = oldest.map(|(name, _)| name.clone()) {
                group.blocked.remove(&oldest);
            }
        }
        group.blocked.insert(node.clone(), member);
    }
}

/// One group that is being changed, and the core state.
struct GroupEdit<'a> {
    core: &'a mut MeshState,
    name: &'a GroupName,
    group: HostGroup,
    doubt: crate::time::ClockDoubt,
}

impl GroupEdit<'_> {
    fn apply(
        &mut self, context: &Context<'_>, change: &GroupChange1,
    ) -> Result<EntryBody, Rejected> {
        let (action, text) = match change {
            GroupChange1::Set(settings) => ("set_group", self.set(settings)?),
            GroupChange1::Delete => ("delete_group", self.delete()?),
            GroupChange1::CreateToken(id, token) => {
                ("create_group_token", self.create_token(id, token, context.at)?)
            }
            GroupChange1::DeleteToken(id) => {
                self.group.tokens.remove(id).ok_or_else(|| not_found("token", id))?;
                ("delete_group_token", id.to_string())
            }
            GroupChange1::CreateScaler(token) => {
                self.core.create_token(token, context.at, self.doubt)?;
                self.group.scalers.retain(|id| self.core.tokens.contains_key(id));
                self.group.scalers.insert(token.id.clone());
                ("create_scaler", format!("token {}: {}", token.id, audit_format::token(token)))
            }
            GroupChange1::Admit { proof, secret } => {
                let node = self.admit(proof, secret, context.at)?;
                ("admit_host", format!("node {node} by {proof}"))
            }
            GroupChange1::Forget(nodes) => ("forget_hosts", self.forget(nodes)?),
            GroupChange1::Unblock(node) => {
                self.group.blocked.remove(node).ok_or_else(|| not_found("blocked host", node))?;
                ("unblock_host", node.to_string())
            }
            GroupChange1::Drain(drain) => ("drain_host", self.drain(context.by, drain)?),
        };
        Ok(entry_body(action, self.name, String::new(), text))
    }

    fn set(&mut self, settings: &GroupSettings) -> Result<String, Rejected> {
        let GroupSettings { policy, max_nodes, forget_after_seconds, jwt } = settings;
        for (name, member) in &self.group.members {
            if self.core.nodes.get(name).is_some_and(|node| node.policy != *policy) {
                self.core.set_node_policy(name, policy)?;
            }
            if let Some(token) = self.core.tokens.get_mut(&member.token) {
                let (node, policy) = (Some(name.clone()), policy.clone());
                Arc::make_mut(token).grant = TokenGrant::JoinNode { node, policy };
            }
        }
        self.group.settings = settings.clone();
        let jwt = jwt.as_ref().map_or(String::new(), |rule| {
            let claims = list(rule.claims.iter().map(|(name, value)| format!("{name}={value}")));
            let inline = rule.jwks.as_ref().map(|keys| audit_format::digest(keys.as_bytes()));
            let keys = inline.map(|hash| format!("set {hash}")).or_else(|| rule.jwks_url.clone());
            format!(
                ", JWTs of {} for {} with {claims}, id {}, keys from {}",
                rule.issuer,
                rule.audience,
                rule.id_claim,
                keys.as_deref().unwrap_or("discovery")
            )
        });
        Ok(format!(
            "may host {}, at most {max_nodes} nodes, forgotten after {forget_after_seconds} s{jwt}",
            list(&policy.services)
        ))
    }

    fn delete(&mut self) -> Result<String, Rejected> {
        let members = self.group.members.clone();
        for (node, member) in &members {
            self.remove(node, member)?;
        }
        for id in &self.group.scalers {
            self.core.tokens.remove(id);
        }
        Ok(format!("removed {}", list(members.keys())))
    }

    fn create_token(
        &mut self, id: &TokenId, token: &GroupToken, at: UnixMillis,
    ) -> Result<String, Rejected> {
        let tokens = &mut self.group.tokens;
        tokens.retain(|_, token| token.expires_at.plus(self.doubt.ahead_ms) > at);
        at_most("number of the group's tokens", tokens.len() + 1, TOKENS_PER_GROUP_MAX)?;
        if tokens.insert(id.clone(), token.clone()).is_some() {
            return Err(Rejected::Exists { what: "token".to_owned(), name: id.to_string() });
        }
        let uses = token.uses.map_or("unlimited".to_owned(), |uses| uses.to_string());
        Ok(format!("token {id}, {uses} uses, ends {}", token.expires_at))
    }

    fn forget(&mut self, nodes: &[NodeName]) -> Result<String, Rejected> {
        self.check_deny_list()?;
        let mut removed = Vec::new();
        for name in nodes {
            let node = self.core.nodes.get(name);
            if node.is_none_or(|node| node.liveness == Liveness::Gone)
                && let Some(member) = self.group.members.get(name).cloned()
            {
                self.remove(name, &member)?;
                removed.push(name);
            }
        }
        Ok(list(removed))
    }

    fn drain(&mut self, by: &Principal, drain: &DrainNode1) -> Result<String, Rejected> {
        let is_scaler =
            matches!(by, Principal::Token { id, .. } if self.group.scalers.contains(id));
        if !is_scaler && !permits(by, Permission::Admin) {
            let by = format!("{by}, which is not a scaler of group {},", self.name);
            return Err(Rejected::Forbidden { by });
        }
        let node = &drain.node;
        if !self.group.members.contains_key(node) {
            return Err(not_found(&format!("in group {}, host", self.name), node));
        }
        // An admin's own drain stays as it is.
        let current = self.core.node(node)?;
        if current.drained.as_deref().is_none_or(|reason| reason == crate::group::SCALE_IN_REASON) {
            self.core.drain_node(drain)?;
        }
        Ok(format!("{node}: {}", audit_format::drain_status(self.core, node)))
    }

    fn remove(&mut self, node: &NodeName, member: &GroupMember) -> Result<(), Rejected> {
        self.group.members.remove(node);
        self.core.tokens.remove(&member.token);
        if self.core.nodes.contains_key(node) { self.core.remove_node(node) } else { Ok(()) }
    }

    /// Drops the entries of hosts whose certificates have expired, and checks that there is room.
    fn check_deny_list(&mut self) -> Result<(), Rejected> {
        let before = self.core.revoked.len();
        self.core.drop_stale_revocations(self.doubt);
        if self.core.revoked.len() != before {
            self.core.trust_modified = self.core.revision;
        }
        let what = "number of revocations (two for each host that left in the last 25 hours)";
        at_most(what, self.core.revoked.len() + 2, ROUTINE_REVOCATIONS_MAX)
    }
}

fn empty_group(settings: &GroupSettings) -> HostGroup {
    HostGroup {
        settings: settings.clone(),
        tokens: Default::default(),
        scalers: Default::default(),
        members: Default::default(),
        blocked: Default::default(),
    }
}
