//! Random commands for single sign-on and for chains to an upstream CA.

use crate::catalog::KeyHash;
use crate::command::{Command, CommandKind, LogEntry, TableChange};
use crate::feature::Feature;
use crate::peering::{Invitation, PeerChange};
use crate::secret::Logout;
use crate::sso::{Person, SsoChange, SsoSession};
use crate::state::ClusterState;
use crate::testing::{START, TestRng, admin, agent, name, server, token};
use crate::trust::{CertDer, Principal, Role, SealedKey, TokenGrant};
use crate::upstream_ca::UpstreamChain;

pub(super) fn any_entry(rng: &mut TestRng, state: &ClusterState) -> LogEntry {
    let (method, id) = (name("corp"), name(rng.pick(&["s-1", "s-2"])));
    let has_owners = state.supports(Feature::CredentialOwners);
    if let Some(entry) = has_owners.then(|| of_owner(rng, state)).flatten() {
        return entry;
    }
    let (change, by) = match (rng.below(12), state.sso().method(&method)) {
        (0, _) => (TableChange::SetUpstreamChain(Box::new(any_chain(rng))), server()),
        (1, _) | (_, None) => {
            let secret = (rng.below(3) > 0).then(|| SealedKey(vec![7; 40]));
            (TableChange::Sso(SsoChange::SetMethod(method, "text".to_owned(), secret)), admin())
        }
        (2, _) => (TableChange::Sso(SsoChange::DeleteMethod(method)), admin()),
        (3 | 4, _) => (TableChange::Sso(SsoChange::Revoke("ann".to_owned())), admin()),
        (5 | 6, _) => {
            (TableChange::Sso(SsoChange::SignOut), Principal::Token { id, role: Role::Viewer })
        }
        (_, Some(current)) => {
            let email = has_owners.then(|| "ann@example.com".to_owned());
            let (name, subject) = ("ann".to_owned(), "u-1".to_owned());
            let person = Person { name, subject, email, role: Role::Viewer };
            let session =
                SsoSession::new((id, KeyHash([1; 32])), method, person, START.plus(1 << 32));
            (TableChange::Sso(SsoChange::StartSession(session.into(), current.modified)), server())
        }
    };
    let mut entry = change.proposed_by(by, None);
    entry.set_time(START);
    entry
}

/// Sometimes returns a command by which a session creates a credential, or a gateway reports a logout.
fn of_owner(rng: &mut TestRng, state: &ClusterState) -> Option<LogEntry> {
    let session = || Some(state.sso().sessions().next()?.id.clone());
    let owner = || Some(Principal::Token { id: session()?, role: Role::Admin });
    let mut entry = match rng.below(10) {
        0 | 1 => {
            let created = token(rng.pick(&["o-1", "o-2"]), TokenGrant::Api { role: Role::Viewer });
            LogEntry::Command(Command {
                at: START,
                by: owner()?,
                kind: CommandKind::CreateToken1(created),
            })
        }
        2 => {
            let invitation = Invitation::new(KeyHash([2; 32]), START.plus(9), Vec::new());
            TableChange::Peer(name("north"), PeerChange::Invite(invitation))
                .proposed_by(owner()?, None)
        }
        3 => {
            let credential = state.sso().owners().next()?.0.clone();
            TableChange::Sso(SsoChange::MakeLasting(credential)).proposed_by(admin(), None)
        }
        4 => TableChange::LogOut(Logout::new(name("store"), "carol".to_owned(), START))
            .proposed_by(agent(rng.pick(&super::HOSTS)), None),
        _ => return None,
    };
    entry.set_time(START);
    Some(entry)
}

fn any_chain(rng: &mut TestRng) -> UpstreamChain {
    let mut cert = || CertDer(vec![rng.byte(3); 8]);
    let chain = UpstreamChain::new(cert(), vec![cert()], START, START.plus(9));
    UpstreamChain { self_signed: Some(cert()), is_renewed: true, ..chain }
}
