//! Compares random histories of sessions, credentials and revocations with a simple model.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::catalog::KeyHash;
use crate::command::LogEntry;
use crate::feature::FEATURE_LEVEL;
use crate::group::GroupToken;
use crate::name::Datacenter;
use crate::peering::Invitation;
use crate::sso::{Person, SsoChange, SsoSession};
use crate::testing::groups::group_settings;
use crate::testing::{START, TestRng, World, admin, join_node, key, login, name, server, token};
use crate::trust::{Role, TokenGrant};

const PEOPLE: [&str; 3] = ["ann", "bob", "eve"];

/// A credential as the model knows it.
#[derive(Clone)]
struct Known {
    /// The person and the session that it descends from.
    origin: Option<(&'static str, TokenId)>,
    is_lasting: bool,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Session,
    Api,
    Group,
    Join,
}

struct History {
    state: ClusterState,
    valid: BTreeMap<Credential, Known>,
    ended: Vec<Credential>,
    rng: TestRng,
    step: u8,
}

impl History {
    fn new(seed: u64) -> Self {
        let mut world = World::new();
        world.level(FEATURE_LEVEL);
        let root = Known { origin: None, is_lasting: false, kind: Kind::Api };
        let valid = [(Credential::Token(name("root")), root)].into();
        let (state, rng) = (world.state.into(), TestRng(seed));
        let mut history = Self { state, valid, ended: Vec::new(), rng, step: 0 };
        history.set_method();
        history.command(admin(), GroupChange1::Set(group_settings(1000)).of(name("web")));
        history
    }

    fn apply(&mut self, mut entry: LogEntry) -> bool {
        entry.set_time(START);
        self.state.apply_entry(self.state.revision.index + 1, &entry).revision().is_ok()
    }

    fn command(&mut self, by: Principal, kind: CommandKind) {
        assert!(self.apply(LogEntry::Command(Command { at: START, by, kind })));
    }

    fn sso(&mut self, by: Principal, change: SsoChange) -> bool {
        self.apply(TableChange::Sso(change).proposed_by(by, None))
    }

    fn set_method(&mut self) {
        assert!(self.sso(admin(), SsoChange::SetMethod(name("corp"), String::new(), None)));
        self.end(|_, _| true);
    }

    fn end(&mut self, ends: impl Fn(&str, &TokenId) -> bool) {
        let is_ended = |known: &Known| {
            !known.is_lasting && known.origin.as_ref().is_some_and(|(who, id)| ends(who, id))
        };
        self.ended.extend(self.valid.extract_if(.., |_, known| is_ended(known)).map(|(it, _)| it));
    }

    fn pick(&mut self, kinds: &[Kind]) -> Option<(TokenId, Known)> {
        let all = self.valid.iter().filter_map(|(credential, known)| match credential {
            Credential::Token(id) if kinds.contains(&known.kind) => {
                Some((id.clone(), known.clone()))
            }
            _ => None,
        });
        let all = Vec::from_iter(all);
        all.get(self.rng.below(all.len().max(1) as u64) as usize).cloned()
    }

    fn sign_in(&mut self, id: TokenId) {
        let who = self.rng.pick(&PEOPLE);
        let (subject, email) = (format!("u-{who}"), Some(format!("{who}@example.com")));
        let person = Person { name: subject.clone(), subject, email, role: Role::Admin };
        let session =
            SsoSession::new((id.clone(), key(1)), name("corp"), person, START.plus(1 << 30));
        let seen = self.state.sso().method(&name("corp")).unwrap().modified;
        assert!(self.sso(server(), SsoChange::StartSession(session.into(), seen)));
        let known =
            Known { origin: Some((who, id.clone())), is_lasting: false, kind: Kind::Session };
        self.valid.insert(Credential::Token(id), known);
    }

    fn create(&mut self, id: TokenId) -> Option<()> {
        let (parent, known) = self.pick(&[Kind::Session, Kind::Api])?;
        let mut by = Principal::Token { id: parent.clone(), role: Role::Admin };
        if known.kind == Kind::Api && known.origin.is_some() && self.rng.below(3) == 0 {
            let login = login(parent.as_str(), parent.as_str(), self.step);
            self.command(by, CommandKind::LogIn1(login));
            by = Principal::Operator {
                name: name(parent.as_str()),
                token: parent.clone(),
                role: Role::Admin,
            };
        }
        let (api, expires_at) = (TokenGrant::Api { role: Role::Admin }, START.plus(60_000));
        let (kind, command) = match self.rng.below(7) {
            0 => {
                let (peer, invitation) =
                    (name(id.as_str()), Invitation::new(key(1), expires_at, Vec::new()));
                let change =
                    TableChange::Peer(Datacenter::clone(&peer), PeerChange::Invite(invitation));
                assert!(self.apply(change.proposed_by(by, None)));
                self.valid.insert(Credential::PeerToken(peer), Known { kind: Kind::Join, ..known });
                return Some(());
            }
            1 => {
                (Kind::Join, CommandKind::CreateToken1(token(id.as_str(), join_node(None, &["*"]))))
            }
            2 => (Kind::Join, GroupChange1::CreateScaler(token(id.as_str(), api)).of(name("web"))),
            3 => {
                let token = GroupToken {
                    secret: key(9),
                    uses: None,
                    used: 0,
                    expires_at,
                    revoked_with: None,
                };
                (Kind::Group, GroupChange1::CreateToken(id.clone(), token).of(name("web")))
            }
            _ => (Kind::Api, CommandKind::CreateToken1(token(id.as_str(), api))),
        };
        self.command(by, command);
        if let Some((who, _)) = &known.origin {
            let author = &self.state.audit.as_ref()?.entries.get_max()?.1.by;
            assert!(author.starts_with(&format!("corp:u-{who} <{who}@example.com> (")), "{author}");
        }
        // A renewal deletes the token that it has replaced.
        if known.kind == Kind::Api && known.origin.is_some() && self.rng.below(3) == 0 {
            self.command(admin(), CommandKind::DeleteToken1(parent.clone()));
            self.valid.remove(&Credential::Token(parent));
        }
        self.valid.insert(Credential::Token(id), Known { kind, ..known });
        Some(())
    }

    fn advance(&mut self) -> Option<()> {
        self.step += 1;
        let id: TokenId = name(&format!("t-{}", self.step));
        match self.rng.below(20) {
            0..=3 => self.sign_in(id),
            4 => {
                let who = self.rng.pick(&PEOPLE);
                let spelling =
                    [format!("u-{who}"), format!("corp:{}@Example.com", who.to_uppercase())];
                self.sso(admin(), SsoChange::Revoke(spelling[usize::from(self.step % 2)].clone()));
                self.end(|owner, _| owner == who);
            }
            5 => {
                let (id, _) = self.pick(&[Kind::Session])?;
                assert!(self.sso(
                    Principal::Token { id: id.clone(), role: Role::Admin },
                    SsoChange::SignOut
                ));
                self.end(|_, session| *session == id);
            }
            6 if self.rng.below(4) == 0 => self.set_method(),
            7 => {
                let (id, known) = self.pick(&[Kind::Api, Kind::Group, Kind::Join])?;
                let credential = Credential::Token(id);
                let is_done = self.sso(admin(), SsoChange::MakeLasting(credential.clone()));
                assert_eq!(is_done, known.origin.is_some());
                self.valid.insert(credential, Known { is_lasting: true, ..known });
            }
            8 | 9 => {
                let ((parent, known), secret) =
                    (self.pick(&[Kind::Group])?, KeyHash([self.step; 32]));
                let admit = GroupChange1::Admit { proof: JoinProof::Token(parent), secret };
                self.command(server(), admit.of(name("web")));
                let credential = Credential::Token(member_names(&name("web"), &secret)?.1);
                self.valid.insert(credential, Known { kind: Kind::Join, ..known });
            }
            _ => self.create(id)?,
        }
        Some(())
    }

    fn works(&self, credential: &Credential) -> bool {
        let Credential::Token(id) = credential else {
            return self.state.expiry_of(credential).is_some();
        };
        self.state.sso().session(id).is_some()
            || self.state.tokens.contains_key(id)
            || self.state.logins.values().any(|login| login.token == *id)
            || self.state.groups().0.values().any(|group| group.tokens.contains_key(id))
    }

    fn check(&self) {
        for credential in &self.ended {
            assert!(!self.works(credential), "{credential} has not ended");
        }
        for (credential, known) in self.valid.iter().filter(|(_, known)| known.origin.is_some()) {
            assert!(self.works(credential), "{credential} has ended");
            let owner = self.state.sso().owners.get(credential).map(|owner| &owner.session);
            let session = known.origin.as_ref().map(|(_, id)| id);
            assert_eq!(owner, session.filter(|_| known.kind != Kind::Session), "{credential}");
        }
    }
}

proptest! {
    #[test]
    fn whatever_descends_from_a_session_ends_with_it(seed: u64, steps in 1..80) {
        let mut history = History::new(seed);
        for _ in 0..steps {
            history.advance();
            history.check();
        }
        history.state.recover_tables(START);
        history.end(|_, _| true);
        // No token for a peer survives a recovery, not even a lasting one.
        history.valid.retain(|credential, _| matches!(credential, Credential::Token(_)));
        history.check();
    }
}
