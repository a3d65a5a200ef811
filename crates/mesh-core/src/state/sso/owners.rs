//! Follows the credentials that descend from a session.
//!
//! A credential gets the owner of whatever created it, in the same log entry, so no chain of steps
//! loses the person. It ends with that session unless an admin has made it lasting.

use std::sync::Arc;

use crate::audit::EntryBody;
use crate::command::{Command, CommandKind, GroupChange1, Rejected, TableChange};
use crate::feature::Feature;
use crate::group::{JoinProof, member_names};
use crate::name::TokenId;
use crate::peering::PeerChange;
use crate::sso::{Credential, CredentialOwner};
use crate::state::ClusterState;
use crate::state::apply::not_found;
use crate::state::audit::join_token;
use crate::state::audit_format::entry_body;
use crate::state::table::Finished;
use crate::time::UnixMillis;
use crate::trust::Principal;

impl ClusterState {
    /// Returns the session that `by` authenticated with, or that its credential descends from.
    pub fn owner_of(&self, by: &Principal) -> Option<CredentialOwner> {
        match by {
            Principal::Token { id, .. } | Principal::Operator { token: id, .. } => {
                self.owner_of_token(id)
            }
            Principal::Anonymous
            | Principal::Server(_)
            | Principal::Node(_)
            | Principal::ExpiredNode(_)
            | Principal::Service(_) => None,
        }
    }

    /// Returns when `credential` expires, or `None` if it does not exist or was used up.
    pub fn expiry_of(&self, credential: &Credential) -> Option<UnixMillis> {
        match credential {
            Credential::Token(id) => match self.tokens.get(id) {
                Some(token) => token.used.is_none().then_some(token.expires_at),
                None => {
                    let mut groups = self.groups().0.values();
                    groups.find_map(|group| Some(group.tokens.get(id)?.expires_at))
                }
            },
            Credential::PeerToken(peer) => {
                let invitation = self.peers().invitations.get(peer)?;
                invitation.used_at.is_none().then_some(invitation.expires_at)
            }
        }
    }

    /// Returns the owner of the author of `command`, or of the join token that it presents.
    pub(in crate::state) fn owner_behind(&self, command: &Command) -> Option<CredentialOwner> {
        match join_token(command.kind.asked().0) {
            Some(id) => self.owner_of_token(id),
            None => self.owner_of(&command.by),
        }
    }

    fn owner_of_token(&self, id: &TokenId) -> Option<CredentialOwner> {
        let of_credential = || self.sso().owners.get(&Credential::Token(id.clone()));
        let of_session = self.sso().session(id).map(CredentialOwner::of);
        of_session.or_else(|| of_credential().map(|owner| CredentialOwner::clone(owner)))
    }

    /// Records the owner of the credential that `command` has created, if any.
    pub(super) fn record_owner(&mut self, command: &Finished<'_>) {
        if self.sso().is_empty() || !self.supports(Feature::CredentialOwners) {
            return;
        }
        let Some((credential, parent)) = created_by(command) else { return };
        let owner = match parent {
            Some(parent) => self.owner_of_token(parent),
            None => self.owner_of(command.by),
        };
        match owner {
            Some(owner) => self.extensions.sso.owners.insert(credential, Arc::new(owner)),
            // A peer's token replaces the earlier one.
            None => self.extensions.sso.owners.remove(&credential),
        };
    }

    pub(super) fn make_lasting(&mut self, credential: &Credential) -> Result<EntryBody, Rejected> {
        let missing = || not_found("credential with an owner", credential);
        let expiry = self.expiry_of(credential).ok_or_else(missing)?;
        let owner = self.extensions.sso.owners.get_mut(credential).ok_or_else(missing)?;
        Arc::make_mut(owner).bound_until = None;
        let after = format!("outlasts the session of {owner}, until {expiry}");
        Ok(entry_body("make_lasting", credential, String::new(), after))
    }

    /// Deletes the credentials whose owner `ends` and that are not lasting, and returns their names.
    pub(super) fn end_credentials(
        &mut self, ends: impl Fn(&CredentialOwner) -> bool,
    ) -> Vec<String> {
        self.forget_owners();
        let all = self.sso().owners();
        let ended = all.filter(|(_, owner)| owner.bound_until.is_some() && ends(owner));
        let ended: Vec<_> = ended.map(|(credential, _)| credential.clone()).collect();
        for credential in &ended {
            self.extensions.sso.owners.remove(credential);
            self.delete_credential(credential);
        }
        ended.iter().map(Credential::to_string).collect()
    }

    /// Forgets the owners of credentials that are gone.
    pub(super) fn forget_owners(&mut self) {
        for credential in self.sso().owners.clone().keys() {
            if self.expiry_of(credential).is_none() {
                self.extensions.sso.owners.remove(credential);
            }
        }
    }

    fn delete_credential(&mut self, credential: &Credential) {
        match credential {
            Credential::Token(id) if self.tokens.contains_key(id) => {
                self.core_mut().tokens.remove(id);
                self.core_mut().end_logins_of(id);
            }
            Credential::Token(id) => {
                let groups = &mut self.extensions.groups.0;
                let found = groups.iter().find(|(_, group)| group.tokens.contains_key(id));
                let name = found.map(|(name, _)| name.clone());
                if let Some(group) = name.and_then(|name| groups.get_mut(&name)) {
                    Arc::make_mut(group).tokens.remove(id);
                }
            }
            Credential::PeerToken(peer) => drop(self.extensions.peers.invitations.remove(peer)),
        }
    }
}

/// Returns the credential that `command` has created, and the token that it was exchanged for if
/// that is not the author's.
fn created_by<'a>(command: &Finished<'a>) -> Option<(Credential, Option<&'a TokenId>)> {
    if let Some(TableChange::Peer(peer, PeerChange::Invite(_))) = command.accepted_change {
        return Some((Credential::PeerToken(peer.clone()), None));
    }
    let (id, parent) = match command.accepted? {
        CommandKind::CreateToken1(token) => (token.id.clone(), None),
        CommandKind::ChangeGroup1(group, change) => match &**change {
            GroupChange1::CreateScaler(token) => (token.id.clone(), None),
            GroupChange1::CreateToken(id, _) => (id.clone(), None),
            GroupChange1::Admit { proof: JoinProof::Token(parent), secret } => {
                (member_names(group, secret)?.1, Some(parent))
            }
            _ => return None,
        },
        _ => return None,
    };
    Some((Credential::Token(id), parent))
}

#[cfg(test)]
mod tests;
