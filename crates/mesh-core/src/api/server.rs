//! API types for control servers: status, membership, autopilot and scheduled backups.

use serde::{Deserialize, Serialize};

use super::Companion;
use crate::feature::Feature;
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
    /// The reason, if the server is not ready.
    pub reason: Option<String>,
}

/// `GET /v1/status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ServerStatus"))]
pub struct ServerStatus {
    /// The responding server.
    pub server: ServerName,
    /// Its Raft id.
    pub id: u64,
    /// The leader, if this server knows one.
    pub leader: Option<ServerName>,
    /// Its Raft term.
    pub term: u64,
    /// Its Raft role: `leader`, `follower`, `candidate` or `learner`.
    pub role: String,
    /// The revision that this server serves.
    pub revision: Revision,
    /// The last log index applied.
    pub applied_index: u64,
    /// The SHA-256 of the state, in hex. It is equal on all servers at the same `applied_index`. From
    /// feature level 6 on, it leaves out what changes without a new revision, such as the KV store.
    pub state_hash: String,
    /// The trust domain.
    pub trust_domain: TrustDomain,
    /// The datacenter.
    pub datacenter: Datacenter,
    /// The default handling of requests that no rule allows.
    pub access: AccessMode,
    /// The active policy version.
    pub policy_version: u64,
    /// The feature level that all servers support.
    pub feature_level: u32,
    /// Software version.
    pub version: String,
    /// The number of nodes.
    pub nodes: u64,
    /// The number of services.
    pub services: u64,
    /// The number of instances.
    pub instances: u64,
    /// When this server's certificate expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_ends: Option<UnixMillis>,
    /// The autopilot settings that apply while this server is the leader.
    #[serde(default)]
    pub autopilot: Option<AutopilotInfo>,
    /// This server's scheduled backups, if they are configured.
    #[serde(default)]
    pub backups: Option<BackupInfo>,
    /// Human-readable warnings about tokens that expire soon.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// The fields that `GET /v1/status` adds for clients that state their feature level.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct ServerStatusExtras {
    /// The highest feature level that this server's software supports.
    pub supported_feature_level: Option<u32>,
}

impl Companion for ServerStatusExtras {
    const FEATURE: Feature = Feature::ExtendedResponses;
}

/// An item of `GET /v1/servers`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ServerInfo"))]
pub struct ServerInfo {
    /// Its name.
    pub name: ServerName,
    /// Its Raft id.
    pub id: u64,
    /// Its API address, as `host:port`.
    pub api_address: String,
    /// Its Raft address, as `host:port`.
    pub raft_address: String,
    /// Whether it is a voter.
    pub voter: bool,
    /// Whether it is the leader, as far as the responding server knows.
    pub leader: bool,
    /// The highest feature level that it supports.
    pub feature_level: u32,
    /// Its health as reported by the leader. Absent if the leader has not reported it.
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
    /// The requested server name.
    pub name: ServerName,
    /// The address at which its API will be reachable.
    pub api_address: String,
    /// The address at which its Raft port will be reachable.
    pub raft_address: String,
    /// A CSR (PKCS#10 in PEM) for the server's new key.
    pub csr_pem: String,
    /// An X25519 public key, as hex, to which the key-encryption key is wrapped.
    pub wrap_key: String,
    /// The highest feature level that it supports.
    pub feature_level: u32,
}

/// The response to a join: everything that a server needs to start as a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "JoinServerAnswer"))]
pub struct JoinServerResponse {
    /// Its Raft id.
    pub id: u64,
    /// Its certificate and the intermediate, as PEM.
    pub chain_pem: String,
    /// The trust bundle, in PEM.
    pub roots_pem: String,
    /// The trust domain.
    pub trust_domain: TrustDomain,
    /// The datacenter.
    pub datacenter: Datacenter,
    /// The key-encryption key, sealed to `wrap_key`, as hex: ephemeral key, nonce, ciphertext.
    pub wrapped_kek: String,
    /// The current members.
    pub servers: Vec<ServerInfo>,
    /// The revision after the write.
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

/// A server's health, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ServerHealth"))]
pub struct ServerHealth {
    /// Whether the server responds, keeps up with the log and supports the active feature level.
    pub well: bool,
    /// How long the server has been in this state, in milliseconds, as far as this leader knows.
    pub for_ms: u64,
    /// The time since the server last responded, in milliseconds.
    pub silent_ms: u64,
    /// The number of log entries by which the server lags.
    pub behind: u64,
    /// Whether the server's state matches the leader's at the same log entry. Absent if unknown.
    pub same_state: Option<bool>,
    /// The server's clock skew in milliseconds, positive if it is ahead. Absent if unknown.
    #[serde(default)]
    pub clock_off_ms: Option<i64>,
}

/// The autopilot settings that apply while this server is the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "AutopilotInfo"))]
pub struct AutopilotInfo {
    /// Seconds without a response after which a server is removed. If absent, servers are never
    /// removed.
    pub dead_after_seconds: Option<u64>,
    /// Seconds for which a new server must keep up before it becomes a voter.
    pub stable_after_seconds: u64,
    /// A dead server is not removed if that would leave fewer voters than this.
    pub voters_min: u64,
}

/// The scheduled backups of one server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "BackupInfo"))]
pub struct BackupInfo {
    /// The backup directory on that server.
    pub folder: String,
    /// The interval between backups, in seconds.
    pub every_seconds: u64,
    /// The number of backups to retain.
    pub keep: u64,
    /// The latest backup that this server made.
    pub last: Option<BackupDone>,
    /// The error from the last attempt, if it failed.
    pub error: Option<String>,
}

/// A completed backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "BackupDone"))]
pub struct BackupDone {
    /// When the backup was made.
    pub at: UnixMillis,
    /// The backup file.
    pub file: String,
    /// The size of the file, in bytes.
    pub bytes: u64,
    /// The revision in the backup. Known only if the current server process made it.
    pub revision: Option<Revision>,
}
