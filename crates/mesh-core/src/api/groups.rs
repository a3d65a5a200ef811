//! Bodies of the routes for host groups.

use serde::{Deserialize, Serialize};

use crate::catalog::KeyHash;
use crate::group::{GroupSettings, JoinProof};
use crate::name::{GroupName, NodeName, TokenId};
use crate::time::UnixMillis;

/// A host group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GroupInfo {
    /// Its name.
    pub name: GroupName,
    /// Its settings.
    pub settings: GroupSettings,
    /// SHA-256 of the root certificate, by which a joining host recognizes the servers.
    pub ca_pin: KeyHash,
    /// Its hosts.
    pub hosts: Vec<GroupHost>,
    /// Its join tokens. Only admins see them.
    pub tokens: Vec<GroupTokenInfo>,
}

/// A host of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GroupHost {
    /// Its node.
    pub node: NodeName,
    /// Its state.
    pub state: GroupHostState,
    /// The address of its agent, once it has enrolled.
    pub address: Option<std::net::IpAddr>,
    /// What it joined with.
    pub proof: JoinProof,
    /// When it joined.
    pub joined_at: UnixMillis,
}

/// The state of a group's host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum GroupHostState {
    /// It is admitted, but its agent has not enrolled yet.
    Joining,
    /// It is in service.
    Alive,
    /// An admin has drained it.
    Drained,
    /// `mesh scale hosts` has drained it in order to remove it.
    Leaving,
    /// It stopped sending heartbeats during a mass failure.
    Suspect,
    /// Its lease has expired, and it will be forgotten.
    Vanished,
    /// An admin has removed or revoked it, and it may not join again.
    Blocked,
}

/// A group's join token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GroupTokenInfo {
    /// Its public ID.
    pub id: TokenId,
    /// How many joins it allows, if that is limited.
    pub uses: Option<u64>,
    /// How many hosts have joined with it.
    pub used: u64,
    /// When it expires.
    pub expires_at: UnixMillis,
    /// The host whose revocation ended it.
    pub revoked_with: Option<NodeName>,
}

/// Creates a token for a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GroupTokenRequest {
    /// Its lifetime.
    pub ttl_seconds: u64,
    /// How many joins it allows. The default is any number.
    pub uses: Option<u64>,
    /// Creates an API token that may read and drain the group's hosts, instead of a join token.
    #[serde(default)]
    pub scaler: bool,
}

/// Asks to join a group.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct JoinGroupRequest {
    /// A token of the group, or a JWT.
    pub credential: String,
    /// SHA-256 of 32 random bytes, which become the secret of the host's single-use join token.
    pub secret_hash: KeyHash,
    /// The node that the host has joined as before, if it has not left since.
    pub previous: Option<NodeName>,
}

impl std::fmt::Debug for JoinGroupRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinGroupRequest").field("previous", &self.previous).finish_non_exhaustive()
    }
}

/// The admission of a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct JoinGroupResponse {
    /// The host's node name.
    pub node: NodeName,
    /// The ID of its single-use join token. Absent if its previous node is still a member.
    pub token: Option<TokenId>,
}

/// Drains a group's host before its removal, or returns it to service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GroupDrainRequest {
    /// The host.
    pub node: NodeName,
    /// Whether it is drained.
    pub drained: bool,
}

/// Lets a removed or revoked host join its group again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UnblockHostRequest {
    /// The node that the host was.
    pub node: NodeName,
}
