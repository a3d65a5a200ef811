//! [`Command`]: the alphabet of the Raft log, the *ground* state.
//!
//! Every kind carries its version in its name (`EnrolNode1`). A version in use never gains a
//! field: a new field is a new variant, proposed only when every voter reports the feature level
//! that knows it. Decoding is strict, and an undecodable command stops the node.

mod asked;
mod ca;
mod node;
mod policy;
mod server;
mod tap;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::catalog::{InstanceSpec, InvalidInstance, KeyHash, NodePolicy};
use crate::identity::TrustDomain;
use crate::name::{InstanceId, NodeName, ServerName, TokenId};
use crate::policy::AccessMode;
use crate::revision::Revision;
use crate::time::UnixMillis;
use crate::trust::{self, Login, Principal, Revocation, Token};

pub use asked::Asked1;
pub use ca::{AnchorRequest1, CaStep, StageCa1, StepCa1};
pub use node::{AcceptLoss1, DrainNode1, ForgetNodes1, SetLiveness1, SetNodeAddress1};
pub use policy::{ApplyPolicy1, EndTrial1};
pub use server::{InitMesh1, ReplaceServer1, SetServerLevel1};
pub use tap::{Tap1, TapDenied1};

#[doc(hidden)]
pub use crate::catalog::HealthChange;
pub use crate::replicated::ServerRecord;

/// The feature level this version of the mesh speaks.
pub const FEATURE_LEVEL: u32 = 4;

/// One entry of the log: who wants what, and when the proposer's clock says it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Command {
    /// Stamped by the leader; `apply` never lets the state's clock fall.
    pub at: UnixMillis,
    /// On whose behalf.
    pub by: Principal,
    /// What.
    pub kind: CommandKind,
}

/// What a command does, with its version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum CommandKind {
    /// The first command of a mesh; refused afterwards.
    InitMesh1(Box<InitMesh1>),
    /// Keeps a new token.
    CreateToken1(Token),
    /// Forgets a token.
    DeleteToken1(TokenId),
    /// Takes a node in, using up its join token.
    EnrolNode1(EnrolNode1),
    /// Takes a server in, using up its join token; membership itself is Raft's.
    EnrolServer1(EnrolServer1),
    /// Forgets a server.
    RemoveServer1(ServerName),
    /// Where a node's agent listens.
    SetNodeAddress1(SetNodeAddress1),
    /// What a node may host. Instances that it may host no more are removed.
    SetNodePolicy1 {
        /// The node.
        node: NodeName,
        /// Its new policy.
        policy: NodePolicy,
    },
    /// Forgets a node with its instances, and denies its key.
    RemoveNode1(NodeName),
    /// Takes a node out of service, or back into it.
    DrainNode1(DrainNode1),
    /// Takes nodes for gone that are suspect.
    AcceptLoss1(AcceptLoss1),
    /// Forgets what nodes host that were silent for long, or the nodes themselves.
    ForgetNodes1(ForgetNodes1),
    /// The difference between what a node hosts and what it had registered.
    SyncInstances1(SyncInstances1),
    /// Changes of health, nothing else.
    SetHealth1(SetHealth1),
    /// Leases that expired or came back, and coarse last-seen times.
    SetLiveness1(SetLiveness1),
    /// Puts policy files in force, as a new version.
    ApplyPolicy1(ApplyPolicy1),
    /// Adds to the deny list.
    Revoke1(Revocation),
    /// Replaces the whole state by a backup, in a higher epoch.
    Restore1(Restore1),
    /// What the servers can all speak.
    SetFeatureLevel1(u32),
    /// What one server can speak, after its software changed.
    SetServerLevel1(SetServerLevel1),
    /// Begins to rotate the CA.
    StageCa1(Box<StageCa1>),
    /// Takes the rotation one step further, or back.
    StepCa1(StepCa1),
    /// Keeps an anchor's key and request until somebody else's CA has signed it.
    RequestAnchor1(AnchorRequest1),
    /// Takes a server in by the name of one whose disk is lost, under a new id; the old one's key
    /// is denied.
    ReplaceServer1(ReplaceServer1),
    /// Keeps that an operator got a certificate for a token.
    LogIn1(Login),
    /// Confirms the version that is on trial, or takes it back.
    EndTrial1(EndTrial1),
    /// Another one, with the API request that asked for it, for the audit log.
    Asked1(Box<Asked1>),
    /// Somebody looks at the calls of a service: for the audit log, and changes nothing.
    Tap1(Box<Tap1>),
    /// Somebody wanted to look at calls and may not: for the audit log, and changes nothing.
    TapDenied1(TapDenied1),
    /// What happens to calls that no rule allows, unless a service says otherwise.
    SetAccess1 {
        /// From now on.
        mode: AccessMode,
    },
}

impl CommandKind {
    /// The feature level that every server must speak before this kind may enter the log.
    pub fn level(&self) -> u32 {
        match self {
            Self::InitMesh1(_)
            | Self::CreateToken1(_)
            | Self::DeleteToken1(_)
            | Self::EnrolNode1(_)
            | Self::EnrolServer1(_)
            | Self::RemoveServer1(_)
            | Self::SetNodeAddress1(_)
            | Self::SetNodePolicy1 { .. }
            | Self::RemoveNode1(_)
            | Self::SyncInstances1(_)
            | Self::SetHealth1(_)
            | Self::SetLiveness1(_)
            | Self::Revoke1(_)
            | Self::SetFeatureLevel1(_)
            | Self::SetServerLevel1(_) => 1,
            Self::ApplyPolicy1(apply) => apply.level(),
            Self::Restore1(restore) => restore.state.level(),
            Self::StageCa1(_)
            | Self::StepCa1(_)
            | Self::RequestAnchor1(_)
            | Self::ReplaceServer1(_)
            | Self::LogIn1(_)
            | Self::EndTrial1(_)
            | Self::Tap1(_)
            | Self::TapDenied1(_)
            | Self::DrainNode1(_)
            | Self::AcceptLoss1(_)
            | Self::ForgetNodes1(_) => 2,
            Self::SetAccess1 { .. } => 3,
            Self::Asked1(asked) => asked.kind.level().max(2),
        }
    }
}

/// See [`CommandKind::EnrolNode1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EnrolNode1 {
    /// The join token.
    pub token: TokenId,
    /// SHA-256 of the secret presented.
    pub secret: KeyHash,
    /// The name wanted.
    pub node: NodeName,
    /// SHA-256 of the node's public key.
    pub key: KeyHash,
    /// Where its agent listens.
    pub address: std::net::IpAddr,
    /// The agent's inbound port.
    pub port: u16,
}

/// See [`CommandKind::EnrolServer1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EnrolServer1 {
    /// The join token.
    pub token: TokenId,
    /// SHA-256 of the secret presented.
    pub secret: KeyHash,
    /// The name wanted.
    pub name: ServerName,
    /// See [`ServerRecord::api_address`].
    pub api_address: String,
    /// See [`ServerRecord::raft_address`].
    pub raft_address: String,
    /// SHA-256 of the server's public key.
    pub key: KeyHash,
    /// The highest feature level it speaks.
    pub feature_level: u32,
}

/// See [`CommandKind::SyncInstances1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SyncInstances1 {
    /// The node.
    pub node: NodeName,
    /// New or changed.
    pub upsert: Vec<InstanceSpec>,
    /// Gone; unknown ones are ignored.
    pub remove: Vec<InstanceId>,
}

/// See [`CommandKind::SetHealth1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetHealth1 {
    /// The node.
    pub node: NodeName,
    /// By instance; unknown ones are ignored.
    pub changes: BTreeMap<InstanceId, HealthChange>,
}

/// See [`CommandKind::Restore1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restore1 {
    /// Above any epoch that was seen.
    pub epoch: u64,
    /// The backup.
    pub state: Box<crate::replicated::MeshState>,
}

/// What a command did, the same on every replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Outcome {
    /// Done, or nothing to do; the state is at `revision` afterwards.
    Done(Revision),
    /// A server was taken in under this Raft id.
    Server {
        /// The state's revision afterwards.
        revision: Revision,
        /// The server's Raft id.
        id: u64,
    },
    /// Policy is at `version` now.
    Policy {
        /// The state's revision afterwards.
        revision: Revision,
        /// The version in force.
        version: u64,
    },
    /// Nothing changed, and why.
    Rejected(Rejected),
}

/// Why a command changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Rejected {
    /// The mesh has been initialised.
    #[error("the mesh is initialised already, trust domain {0}")]
    Initialised(TrustDomain),
    /// It has not.
    #[error("the mesh is not initialised, run `mesh init` on its first server")]
    NotInitialised,
    /// No such thing.
    #[error("{what} {name:?} does not exist")]
    NotFound {
        /// What kind of thing.
        what: String,
        /// Its name.
        name: String,
    },
    /// The name is in use.
    #[error("{what} {name:?} exists already")]
    Exists {
        /// What kind of thing.
        what: String,
        /// Its name.
        name: String,
    },
    /// The token's id or secret is not known. One message for both, on purpose.
    #[error("the token is not valid, ask an operator for a new one (`mesh token create`)")]
    TokenInvalid,
    /// Too late.
    #[error("the token expired at {0}, ask an operator for a new one (`mesh token create`)")]
    TokenExpired(UnixMillis),
    /// Used up.
    #[error(
        "the token was used at {0} already, ask an operator for a new one (`mesh token create`)"
    )]
    TokenUsed(UnixMillis),
    /// For something or somebody else.
    #[error("the token is for {expected}, found {found}")]
    TokenScope {
        /// What it is for.
        expected: String,
        /// What was asked.
        found: String,
    },
    /// The node's policy does not allow the service.
    #[error(
        "node {node} may not host service {service}: its node policy allows {allowed}; an operator can change it (`mesh node policy {node} --service {service}`)"
    )]
    NodePolicy {
        /// The node.
        node: NodeName,
        /// The service.
        service: String,
        /// What the policy allows.
        allowed: String,
    },
    /// The instance breaks a bound.
    #[error(transparent)]
    Instance(#[from] InvalidInstance),
    /// Somebody else wrote first.
    #[error(
        "policy is at version {now}, expected {expected}; look at the difference and apply again"
    )]
    Conflict {
        /// The version in force.
        now: u64,
        /// The version expected.
        expected: u64,
    },
    /// Another version is on trial.
    #[error(
        "policy v{version} is taken back at {until} unless it is confirmed, and nothing changes until then: `mesh confirm` keeps it, `mesh confirm --undo` takes it back now"
    )]
    OnTrial {
        /// The version in force.
        version: u64,
        /// Until when it may be confirmed.
        until: UnixMillis,
    },
    /// The whole set of policy files does not fit together.
    #[error("{}", .0.join("\n"))]
    Policy(Vec<String>),
    /// A bound of the state.
    #[error("{what} would be {found}, expected at most {max}")]
    TooMany {
        /// Of what.
        what: String,
        /// How many.
        found: u64,
        /// How many there may be.
        max: u64,
    },
    /// A restore into an epoch that is not higher, or of another mesh.
    #[error("the backup cannot be restored: {0}")]
    Restore(String),
    /// The CA is not where this would take it on from.
    #[error("the CA: {0}")]
    Rotation(String),
    /// The proposer may not.
    #[error("{by} may not do this")]
    Forbidden {
        /// Who asked.
        by: String,
    },
    /// Feature levels only rise, and a server must speak the one in force.
    #[error("feature level {found} does not do, the mesh speaks {now} already")]
    FeatureLevel {
        /// The level in force.
        now: u32,
        /// The level asked.
        found: u32,
    },
    /// A server could not read what would be written.
    #[error("server {server} speaks feature level {speaks}, expected {level}; upgrade it first")]
    ServerBehind {
        /// The server.
        server: ServerName,
        /// The level it speaks.
        speaks: u32,
        /// The level wanted.
        level: u32,
    },
}

impl Outcome {
    /// The revision after a command that did something, or why it did nothing.
    ///
    /// # Errors
    /// [`Rejected`] as it is.
    pub fn revision(self) -> Result<Revision, Rejected> {
        match self {
            Self::Done(revision)
            | Self::Server { revision, .. }
            | Self::Policy { revision, .. } => Ok(revision),
            Self::Rejected(why) => Err(why),
        }
    }
}

/// Whether the principal that a server authenticated may propose this kind at all; `apply` checks
/// it again on every replica, so that a bug at one edge is not a hole.
pub fn may_propose(by: &Principal, kind: &CommandKind) -> bool {
    use trust::Permission::{Admin, Public, Tokens, WritePolicy};
    let own = |node: &NodeName| matches!(by, Principal::Node(n) if n == node);
    let server = matches!(by, Principal::Server(_));
    match kind {
        CommandKind::InitMesh1(_)
        | CommandKind::SetLiveness1(_)
        | CommandKind::SetFeatureLevel1(_) => server,
        CommandKind::SetServerLevel1(set) => {
            matches!(by, Principal::Server(name) if *name == set.server)
        }
        CommandKind::EnrolNode1(_)
        | CommandKind::EnrolServer1(_)
        | CommandKind::ReplaceServer1(_) => trust::permits(by, Public),
        CommandKind::CreateToken1(_) => trust::permits(by, Tokens),
        CommandKind::DeleteToken1(_)
        | CommandKind::SetNodePolicy1 { .. }
        | CommandKind::RemoveNode1(_)
        | CommandKind::Revoke1(_)
        | CommandKind::Restore1(_) => trust::permits(by, Admin),
        CommandKind::DrainNode1(_)
        | CommandKind::AcceptLoss1(_)
        | CommandKind::SetAccess1 { .. } => trust::permits(by, Admin),
        CommandKind::RemoveServer1(_) | CommandKind::StageCa1(_) | CommandKind::ForgetNodes1(_) => {
            server || trust::permits(by, Admin)
        }
        CommandKind::StepCa1(step) => match step.step {
            // an operator may not want to wait
            CaStep::Acknowledge { .. } | CaStep::Retire => server || trust::permits(by, Admin),
            CaStep::Activate | CaStep::Forget => server,
            CaStep::Abort => trust::permits(by, Admin),
        },
        CommandKind::RequestAnchor1(_) => trust::permits(by, Admin),
        CommandKind::LogIn1(login) => {
            trust::permits(by, trust::Permission::Login)
                && matches!(by, Principal::Token { id, role }
                    if *id == login.token && *role == login.role)
        }
        CommandKind::EndTrial1(_) => server || trust::permits(by, WritePolicy),
        CommandKind::Tap1(tap) => {
            trust::permits(by, trust::Permission::Tap) && trust::may_write(by, &tap.filter.service)
        }
        CommandKind::TapDenied1(_) => by.role().is_some(),
        CommandKind::Asked1(asked) => match &asked.kind {
            CommandKind::Asked1(_) => false,
            kind => may_propose(by, kind),
        },
        CommandKind::SetNodeAddress1(set) => own(&set.node),
        CommandKind::SyncInstances1(sync) => own(&sync.node),
        CommandKind::SetHealth1(set) => own(&set.node) || server,
        CommandKind::ApplyPolicy1(apply) => {
            let services = || apply.files.iter().flat_map(|f| &f.objects);
            trust::permits(by, WritePolicy) && services().all(|o| trust::may_write(by, o.service()))
        }
    }
}
