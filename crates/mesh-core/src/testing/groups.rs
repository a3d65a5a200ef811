//! A mesh with the host group `web`.

use super::{START, World, admin, enrol, key, name, node_policy, server};
use crate::catalog::KeyHash;
use crate::command::{Command, CommandKind, EnrolNode1, GroupChange1, Rejected};
use crate::group::{GroupSettings, GroupToken, JoinProof, member_names};
use crate::hash::sha256;
use crate::name::NodeName;
use crate::state::ClusterState;
use crate::time::UnixMillis;
use crate::trust::Principal;

pub struct GroupWorld {
    pub state: ClusterState,
    pub now: UnixMillis,
}

pub fn group_settings(max_nodes: u32) -> GroupSettings {
    GroupSettings { policy: node_policy(&["web"]), max_nodes, forget_after_seconds: 60, jwt: None }
}

pub fn group_token(uses: u64) -> GroupChange1 {
    let (uses, expires_at) = (Some(uses), START.plus(60_000));
    let token = GroupToken { secret: key(9), uses, used: 0, expires_at, revoked_with: None };
    GroupChange1::CreateToken(name("group-t"), token)
}

impl GroupWorld {
    pub fn new(max_nodes: u32) -> Self {
        let mut core = World::new();
        core.level(4);
        let mut world = Self { state: core.state.into(), now: START };
        world.change(admin(), GroupChange1::Set(group_settings(max_nodes))).unwrap();
        world
    }

    /// # Errors
    /// Returns the rejection, after checking that it has changed nothing.
    pub fn apply(&mut self, by: Principal, kind: CommandKind) -> Result<(), Rejected> {
        let (before, command) = (self.state.clone(), Command { at: self.now, by, kind });
        let result = self.state.apply(before.revision.index + 1, &command).revision();
        assert!(result.is_ok() || self.state == before);
        result.map(drop)
    }

    /// # Errors
    /// As `apply`.
    pub fn change(&mut self, by: Principal, change: GroupChange1) -> Result<(), Rejected> {
        self.apply(by, change.of(name("web")))
    }

    /// Admits and enrolls a host whose secret and key depend on `seed`.
    ///
    /// # Errors
    /// As `apply`.
    pub fn join(&mut self, proof: JoinProof, seed: u32) -> Result<NodeName, Rejected> {
        let secret = KeyHash(sha256(&seed.to_be_bytes()));
        self.change(server(), GroupChange1::Admit { proof, secret })?;
        let (node, token) = member_names(&name("web"), &secret).unwrap();
        let enrol = EnrolNode1 { secret, key: secret, ..enrol(token.as_str(), node.as_str(), 1) };
        self.apply(Principal::Anonymous, CommandKind::EnrolNode1(enrol)).map(|()| node)
    }

    pub fn join_machine(&mut self, number: u32) -> NodeName {
        self.join(JoinProof::Machine(number.to_string()), number).unwrap()
    }
}
