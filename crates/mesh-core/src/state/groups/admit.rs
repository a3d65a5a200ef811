//! Admits a host to a group. Uses and places are counted here, in log order, so that simultaneous
//! joins cannot exceed them.

use super::GroupEdit;
use crate::catalog::{KeyHash, Liveness};
use crate::command::Rejected;
use crate::group::{ADMISSION_MS, GroupMember, JoinProof, member_names};
use crate::limits::NODES_MAX;
use crate::name::{NodeName, TokenId};
use crate::state::apply::{at_most, not_found};
use crate::time::UnixMillis;
use crate::trust::{Token, TokenGrant};

impl GroupEdit<'_> {
    /// Reserves a node name, and creates the single-use token for it.
    pub(super) fn admit(
        &mut self, proof: &JoinProof, secret: &KeyHash, at: UnixMillis,
    ) -> Result<NodeName, Rejected> {
        let names = member_names(self.name, secret);
        let (node, id) = names.ok_or_else(|| not_found("host group", self.name))?;
        let member = self.group.members.get(&node);
        let is_repeated = member.is_some_and(|member| member.proof == *proof)
            && self.core.tokens.get(&id).is_some_and(|token| token.secret == *secret);
        if is_repeated {
            return Ok(node);
        }
        let is_known = member.is_some() || self.group.blocked.contains_key(&node);
        if is_known || self.core.nodes.contains_key(&node) {
            return Err(Rejected::Exists { what: "node".to_owned(), name: node.to_string() });
        }
        match proof {
            JoinProof::Token(token) => self.use_token(token, at)?,
            JoinProof::Machine(_) => self.check_machine(proof)?,
        }
        self.check_room()?;
        let policy = self.group.settings.policy.clone();
        let token = Token {
            id: id.clone(),
            secret: *secret,
            grant: TokenGrant::JoinNode { node: Some(node.clone()), policy },
            made_at: at,
            expires_at: at.plus(ADMISSION_MS),
            used: None,
            note: format!("host of group {}", self.name),
        };
        self.core.create_token(&token, at, self.doubt)?;
        let member = GroupMember { proof: proof.clone(), token: id, admitted_at: at };
        self.group.members.insert(node.clone(), member);
        Ok(node)
    }

    fn use_token(&mut self, id: &TokenId, at: UnixMillis) -> Result<(), Rejected> {
        let token = self.group.tokens.get_mut(id).ok_or(Rejected::TokenInvalid)?;
        let problem = if let Some(node) = &token.revoked_with {
            format!("was revoked together with host {node}")
        } else if token.expires_at <= at {
            format!("expired at {}", token.expires_at)
        } else if token.uses.is_some_and(|uses| token.used >= uses) {
            format!("has no uses left, of {}", token.used)
        } else {
            token.used = token.used.saturating_add(1);
            return Ok(());
        };
        Err(Rejected::JoinDenied(format!(
            "the token {problem}; an admin can create another with `mesh node group token {}`",
            self.name
        )))
    }

    fn check_machine(&self, proof: &JoinProof) -> Result<(), Rejected> {
        let is_same = |(_, member): &(&NodeName, &GroupMember)| member.proof == *proof;
        if let Some((node, _)) = self.group.blocked.iter().find(is_same) {
            return Err(Rejected::blocked_host(self.name, node));
        }
        self.group.members.iter().find(is_same).map_or(Ok(()), |(node, _)| {
            Err(Rejected::JoinDenied(format!(
                "this machine has already joined as node {node}; it can join again once that node has left or has been forgotten. If that is another machine, the group's --id-claim is not unique"
            )))
        })
    }

    /// A vanished host has no place, so that its replacement can join at once.
    fn check_room(&mut self) -> Result<(), Rejected> {
        let nodes = self.group.members.keys().map(|name| self.core.nodes.get(name));
        let present = nodes.filter(|node| node.is_none_or(|node| node.liveness != Liveness::Gone));
        let (name, max) = (self.name, self.group.settings.max_nodes);
        if present.count() >= max as usize {
            return Err(Rejected::JoinDenied(format!(
                "the group is at its limit of {max}; an admin can raise it with `mesh node group set {name} --max-nodes N`"
            )));
        }
        at_most("number of nodes", self.core.nodes.len() + 1, NODES_MAX)?;
        self.check_deny_list()
    }
}
