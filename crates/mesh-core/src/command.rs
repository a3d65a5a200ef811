//! [`Command`]: the alphabet of the Raft log, the *ground* state.
//!
//! Every kind carries its version in its name (`EnrolNode1`). A version in use never gains a
//! field: a new field is a new variant, proposed only when every voter reports the feature level
//! that knows it. Decoding is strict, and an undecodable command stops the node.

mod outcome;

use std::collections::BTreeMap;

pub use outcome::{Outcome, Rejected};
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use crate::catalog::HealthChange;
use crate::catalog::{InstanceSpec, KeyHash, Liveness, NodePolicy};
use crate::identity::TrustDomain;
use crate::name::{Datacenter, InstanceId, NodeName, RequestId, ServerName, TokenId, ZoneName};
use crate::policy::{AccessMode, PolicyFile, ProxyOptions};
use crate::query::TapFilter;
pub use crate::replicated::ServerRecord;
use crate::rotation::{Cross, Missing, Scope};
use crate::time::UnixMillis;
use crate::trust::{self, CertAuthority, Login, Principal, Revocation, SealedKey, Token};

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

/// See [`CommandKind::InitMesh1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InitMesh1 {
    /// The mesh's trust domain, for good.
    pub trust_domain: TrustDomain,
    /// The datacenter, for good.
    pub datacenter: Datacenter,
    /// What happens to calls that no rule allows.
    pub access: AccessMode,
    /// The CA, with sealed keys.
    pub ca: CertAuthority,
    /// The first admin token.
    pub token: Token,
    /// The first server.
    pub server: ServerRecord,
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

/// See [`CommandKind::ReplaceServer1`]. Of feature level 2.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplaceServer1 {
    /// The newcomer, by a token for just this name.
    pub enrol: EnrolServer1,
    /// The Raft id that the name has now, so that two newcomers do not replace each other.
    pub replaces: u64,
}

/// See [`CommandKind::SetServerLevel1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetServerLevel1 {
    /// The server.
    pub server: ServerName,
    /// The highest feature level it speaks.
    pub level: u32,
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

/// See [`CommandKind::SetNodeAddress1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetNodeAddress1 {
    /// The node.
    pub node: NodeName,
    /// Where its agent listens.
    pub address: std::net::IpAddr,
    /// The agent's inbound port.
    pub port: u16,
    /// Where the node stands, as its agent says.
    pub zone: Option<ZoneName>,
}

/// See [`CommandKind::SetLiveness1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetLiveness1 {
    /// By node; unknown ones are ignored.
    pub nodes: BTreeMap<NodeName, Liveness>,
    /// Coarse last-seen times, by node; unknown ones are ignored.
    pub seen: BTreeMap<NodeName, UnixMillis>,
}

/// See [`CommandKind::DrainNode1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainNode1 {
    /// The node.
    pub node: NodeName,
    /// Why it takes no new calls, for people; `None` takes it back into service.
    pub reason: Option<String>,
}

/// See [`CommandKind::AcceptLoss1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AcceptLoss1 {
    /// Those that are not suspect, or not known, are left as they are.
    pub nodes: Vec<NodeName>,
}

/// See [`CommandKind::ForgetNodes1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForgetNodes1 {
    /// Those that are not gone, were seen later, or are not known are left as they are.
    pub nodes: Vec<NodeName>,
    /// The last time at which they may have been seen.
    pub seen_until: UnixMillis,
    /// Whether their enrolment is forgotten too: they join anew then.
    pub enrolment: bool,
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

/// See [`CommandKind::ApplyPolicy1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApplyPolicy1 {
    /// Refuse unless this is the version in force.
    pub expected: Option<u64>,
    /// Each replaces the file of its name.
    pub files: Vec<PolicyFile>,
    /// Files to remove.
    pub remove: Vec<String>,
    /// For people.
    pub message: String,
    /// The version is taken back after so many milliseconds unless it is confirmed. Of feature
    /// level 2.
    pub confirm_ms: Option<u64>,
}

impl ApplyPolicy1 {
    /// The feature level that knows what is asked.
    fn level(&self) -> u32 {
        if self.files.iter().any(PolicyFile::has_options) {
            return ProxyOptions::LEVEL;
        }
        if self.confirm_ms.is_some() { 2 } else { 1 }
    }
}

/// See [`CommandKind::EndTrial1`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndTrial1 {
    /// The version that is on trial.
    pub version: u64,
    /// Whether it stays; if not, what it replaced comes back.
    pub keep: bool,
}

/// See [`CommandKind::StageCa1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StageCa1 {
    /// One more than the last rotation's.
    pub number: u64,
    /// What is replaced.
    pub scope: Scope,
    /// The CA to come.
    pub next: CertAuthority,
    /// See [`crate::rotation::Rotation::crosses`].
    pub crosses: Vec<Cross>,
    /// The keys of the issuers in force, if somebody else may have the CA's: they are denied, and
    /// the CA to come is in force at once. Empty for every other rotation.
    pub compromised: Vec<KeyHash>,
}

/// See [`CommandKind::StepCa1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StepCa1 {
    /// The rotation it is about.
    pub number: u64,
    /// What happens to it.
    pub step: CaStep,
}

/// A step of a rotation; see [`crate::rotation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum CaStep {
    /// From staged to acknowledged.
    Acknowledge {
        /// Who had not.
        missing: Missing,
    },
    /// From acknowledged to active.
    Activate,
    /// From active to retiring.
    Retire,
    /// Back to where it was before; only until the new CA signs.
    Abort,
    /// From retiring to done: the anchor that this rotation retired is shown no more.
    Forget,
}

impl std::fmt::Display for CaStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Acknowledge { .. } => "acknowledging",
            Self::Activate => "activating",
            Self::Retire => "retiring",
            Self::Abort => "aborting",
            Self::Forget => "forgetting",
        })
    }
}

/// See [`CommandKind::RequestAnchor1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AnchorRequest1 {
    /// The anchor's key, sealed.
    pub key: SealedKey,
    /// The request (PKCS#10 in PEM).
    pub csr_pem: String,
}

/// See [`CommandKind::Tap1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tap1 {
    /// Which calls.
    pub filter: TapFilter,
    /// On which hosts.
    pub nodes: Vec<NodeName>,
    /// For how long at most.
    pub seconds: u64,
}

/// See [`CommandKind::TapDenied1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TapDenied1 {
    /// Who lacks what, in a sentence.
    pub why: String,
}

/// See [`CommandKind::Asked1`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Asked1 {
    /// The API request, as its answer and the log of the server name it.
    pub request: RequestId,
    /// What was asked; never another of this kind.
    pub kind: CommandKind,
}

impl CommandKind {
    /// What is to be done, and the request that asked for it.
    pub fn asked(&self) -> (&Self, Option<&RequestId>) {
        match self {
            Self::Asked1(asked) => (&asked.kind, Some(&asked.request)),
            kind => (kind, None),
        }
    }
}
