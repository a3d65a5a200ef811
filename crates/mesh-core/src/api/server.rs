//! API types for control servers: status, membership, autopilot and scheduled backups.

use serde::{Deserialize, Serialize};

use crate::identity::TrustDomain;
use crate::name::{Datacenter, ServerName, TokenId};
use crate::policy::AccessMode;
use crate::revision::Revision;
use crate::time::UnixMillis;

/// `GET /v1/ready`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Ready"))]
pub struct Ready {
    /// Whether this server has caught up and can serve.
    pub ready: bool,
    /// Why not, if not.
    pub reason: Option<String>,
}

/// `GET /v1/status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ServerStatus"))]
pub struct ServerStatus {
    /// Who answers.
    pub server: ServerName,
    /// Its Raft id.
    pub id: u64,
    /// The leader it knows.
    pub leader: Option<ServerName>,
    /// Its Raft term.
    pub term: u64,
    /// Its Raft role: `leader`, `follower`, `candidate` or `learner`.
    pub role: String,
    /// The state it serves from.
    pub revision: Revision,
    /// The last log index applied.
    pub applied_index: u64,
    /// SHA-256 of the state, as hex: equal on all servers at one revision.
    pub state_hash: String,
    /// The trust domain.
    pub trust_domain: TrustDomain,
    /// The datacenter.
    pub datacenter: Datacenter,
    /// What happens to calls that no rule allows.
    pub access: AccessMode,
    /// The policy version in force.
    pub policy_version: u64,
    /// What the servers can all speak.
    pub feature_level: u32,
    /// Software version.
    pub version: String,
    /// Counts of nodes, services and instances.
    pub nodes: u64,
    /// See `nodes`.
    pub services: u64,
    /// See `nodes`.
    pub instances: u64,
    /// When its own certificate ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_ends: Option<UnixMillis>,
    /// What autopilot goes by while this server leads.
    #[serde(default)]
    pub autopilot: Option<AutopilotInfo>,
    /// Its scheduled backups, if it makes any.
    #[serde(default)]
    pub backups: Option<BackupInfo>,
    /// Which tokens end soon, for people.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// One of `GET /v1/servers`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ServerInfo"))]
pub struct ServerInfo {
    /// Its name.
    pub name: ServerName,
    /// Its Raft id.
    pub id: u64,
    /// Its API, as `host:port`.
    pub api_address: String,
    /// Its Raft port, as `host:port`.
    pub raft_address: String,
    /// Whether it votes.
    pub voter: bool,
    /// Whether it leads, as far as the answering server knows.
    pub leader: bool,
    /// The highest feature level it speaks.
    pub feature_level: u32,
    /// How it fares, by the leader's word; none while the leader does not say.
    #[serde(default)]
    pub health: Option<ServerHealth>,
}

/// `POST /v1/servers/join`: sent over TLS pinned to the CA named in the token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "JoinServerRequest")
)]
pub struct JoinServerRequest {
    /// The join token's id.
    pub token: TokenId,
    /// The join token's secret, as hex.
    pub secret: String,
    /// The name wanted.
    pub name: ServerName,
    /// Where its API will be reached.
    pub api_address: String,
    /// Where its Raft port will be reached.
    pub raft_address: String,
    /// A certificate request (PKCS#10 in PEM) by its new key.
    pub csr_pem: String,
    /// An X25519 public key, as hex, to which the key-encryption key is wrapped.
    pub wrap_key: String,
    /// The highest feature level it speaks.
    pub feature_level: u32,
}

/// The answer: everything a server needs to start as a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "JoinServerAnswer"))]
pub struct JoinServerAnswer {
    /// Its Raft id.
    pub id: u64,
    /// Its certificate and the intermediate, as PEM.
    pub chain_pem: String,
    /// The bundle.
    pub roots_pem: String,
    /// The trust domain.
    pub trust_domain: TrustDomain,
    /// The datacenter.
    pub datacenter: Datacenter,
    /// The key-encryption key, sealed to `wrap_key`, as hex: ephemeral key, nonce, ciphertext.
    pub wrapped_kek: String,
    /// The members.
    pub servers: Vec<ServerInfo>,
    /// The state afterwards.
    pub revision: Revision,
}

/// `POST /v1/servers/transfer`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "TransferRequest"))]
pub struct TransferRequest {
    /// The new leader; `None` lets the leader choose.
    #[cfg_attr(feature = "schema", schemars(default))]
    pub to: Option<ServerName>,
}

/// How a server fares, by the leader's word.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ServerHealth"))]
pub struct ServerHealth {
    /// Whether it answers, keeps up, and speaks the feature level in force.
    pub well: bool,
    /// For how long that is so, in milliseconds, as far as this leader knows.
    pub for_ms: u64,
    /// How long ago it answered last, in milliseconds.
    pub silent_ms: u64,
    /// How many entries of the log it lacks.
    pub behind: u64,
    /// Whether its state is the leader's after the same entry; none while that is not known.
    pub same_state: Option<bool>,
    /// How far its clock is off, in milliseconds, positive if it is ahead; none while that is not
    /// known.
    #[serde(default)]
    pub clock_off_ms: Option<i64>,
}

/// What autopilot goes by while this server leads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "AutopilotInfo"))]
pub struct AutopilotInfo {
    /// After how many seconds of silence a server is removed; none never.
    pub dead_after_seconds: Option<u64>,
    /// For how many seconds a newcomer keeps up before it votes.
    pub stable_after_seconds: u64,
    /// No dead server is removed that would leave fewer voters.
    pub voters_min: u64,
}

/// The scheduled backups of one server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "BackupInfo"))]
pub struct BackupInfo {
    /// Where they lie, on that server.
    pub folder: String,
    /// How many seconds apart.
    pub every_seconds: u64,
    /// How many are kept.
    pub keep: u64,
    /// The newest that this server made.
    pub last: Option<BackupDone>,
    /// Why the last try failed, if it did.
    pub error: Option<String>,
}

/// A backup that was made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "BackupDone"))]
pub struct BackupDone {
    /// When.
    pub at: UnixMillis,
    /// Its file.
    pub file: String,
    /// Bytes of the file.
    pub bytes: u64,
    /// The state that it holds, if this process made it.
    pub revision: Option<Revision>,
}
