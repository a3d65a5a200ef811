//! Host groups: interchangeable hosts that join and leave without an operator.
//!
//! A host exchanges the group's token, or a JWT of its platform, for an ordinary single-use join
//! token. Its node is named `GROUP-SUFFIX`, and it cannot choose the name of another node.
//!
//! State kind: *replicated*.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::catalog::{KeyHash, NodePolicy};
use crate::limits::NODES_MAX;
use crate::name::{GroupName, NAME_LEN_MAX, NodeName, TokenId};
use crate::policy::Claims;
use crate::time::UnixMillis;

/// The prefix of the ID of a group's token.
pub const GROUP_TOKEN_PREFIX: &str = "group-";
/// The prefix of the ID of the single-use token of an admitted host.
const HOST_TOKEN_PREFIX: &str = "host-";
/// How long an admitted host has to start its agent, in milliseconds.
pub const ADMISSION_MS: u64 = 600_000;
/// The reason of a drain by `mesh scale hosts`.
pub const SCALE_IN_REASON: &str = "scaling in";

const SUFFIX_LEN: usize = 10;
const GROUP_NAME_LEN_MAX: usize = NAME_LEN_MAX - SUFFIX_LEN - 1;
const FORGET_SECONDS_MAX: u64 = 7 * 86_400;
const SERVICES_MAX: usize = 1024;
const JWT_RULE_BYTES_MAX: usize = 64 << 10;
const MACHINE_BYTES_MAX: usize = 1024;

/// What a token has to do with host groups. The prefix of its ID says so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupTokenKind {
    /// It admits hosts to a group.
    Group,
    /// It enrolls one admitted host.
    Host,
}

impl GroupTokenKind {
    /// Returns the kind of the token `id`, or `None` for an ordinary token.
    pub fn of(id: &TokenId) -> Option<Self> {
        [Self::Group, Self::Host].into_iter().find(|kind| id.as_str().starts_with(kind.prefix()))
    }

    /// Returns what the IDs of this kind start with.
    fn prefix(self) -> &'static str {
        match self {
            Self::Group => GROUP_TOKEN_PREFIX,
            Self::Host => HOST_TOKEN_PREFIX,
        }
    }
}

/// All host groups, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GroupStore(pub OrdMap<GroupName, Arc<HostGroup>>);

/// One group, with its credentials and hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostGroup {
    /// What an admin has configured.
    pub settings: GroupSettings,
    /// The join tokens.
    pub tokens: BTreeMap<TokenId, GroupToken>,
    /// The API tokens that may drain the group's hosts.
    pub scalers: BTreeSet<TokenId>,
    /// The admitted hosts, including those whose agents have not enrolled yet.
    pub members: OrdMap<NodeName, GroupMember>,
    /// The hosts that an admin has removed or revoked. They may not join again.
    pub blocked: OrdMap<NodeName, GroupMember>,
}

/// The settings of a host group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GroupSettings {
    /// The services that its hosts may run.
    pub policy: NodePolicy,
    /// The maximum number of hosts, not counting those that have vanished.
    pub max_nodes: u32,
    /// How long after its lease has expired a host is removed.
    pub forget_after_seconds: u64,
    /// The JWTs that admit a host. Without it, only tokens do.
    pub jwt: Option<JwtJoinRule>,
}

/// The JWTs that admit a host to a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct JwtJoinRule {
    /// The exact `iss` claim, and the base of OpenID Connect discovery.
    pub issuer: String,
    /// A value that the `aud` claim must have.
    pub audience: String,
    /// The required claims, at least one. Nested names are joined with dots.
    pub claims: BTreeMap<String, String>,
    /// The claim that identifies the machine. One machine has one node.
    pub id_claim: String,
    /// The URL of the issuer's keys, instead of discovery.
    pub jwks_url: Option<String>,
    /// The issuer's keys as a JWK set, so that servers fetch nothing.
    pub jwks: Option<String>,
}

/// A join token with many uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupToken {
    /// SHA-256 of its secret.
    pub secret: KeyHash,
    /// How many joins it allows. `None` means any number.
    pub uses: Option<u64>,
    /// How many hosts have joined with it.
    pub used: u64,
    /// When it expires.
    pub expires_at: UnixMillis,
    /// A revoked host that holds this token, which therefore admits no more hosts.
    pub revoked_with: Option<NodeName>,
}

/// An admitted host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupMember {
    /// What it presented.
    pub proof: JoinProof,
    /// Its single-use join token.
    pub token: TokenId,
    /// When it was admitted.
    pub admitted_at: UnixMillis,
}

/// The verified credential of a joining host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum JoinProof {
    /// A token of the group.
    Token(TokenId),
    /// A JWT with this value in the ID claim.
    Machine(String),
}

impl std::fmt::Display for JoinProof {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Token(id) => write!(f, "token {id}"),
            Self::Machine(id) => write!(f, "machine {id:?}"),
        }
    }
}

impl GroupStore {
    /// Returns whether there are no groups.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the group that `node` belongs to.
    pub fn group_of(&self, node: &NodeName) -> Option<&GroupName> {
        if self.is_empty() {
            return None;
        }
        let name: GroupName = node.as_str().rsplit_once('-')?.0.parse().ok()?;
        let (name, group) = self.0.get_key_value(&name)?;
        group.members.contains_key(node).then_some(name)
    }
}

/// Returns the node name and the token ID of the host whose single-use token has the hash `secret`.
/// They depend on nothing else, so a host can repeat a request whose response was lost.
pub fn member_names(group: &GroupName, secret: &KeyHash) -> Option<(NodeName, TokenId)> {
    let digits = secret.to_string();
    let suffix = digits.get(..SUFFIX_LEN)?;
    let node = format!("{group}-{suffix}").parse().ok()?;
    Some((node, format!("{HOST_TOKEN_PREFIX}{suffix}").parse().ok()?))
}

/// Returns whether `node` has the form of a name that `group` gives its hosts.
pub fn is_member_name(group: &GroupName, node: &NodeName) -> bool {
    node.as_str().rsplit_once('-').is_some_and(|(prefix, suffix)| {
        let is_hex = suffix.bytes().all(|byte| byte.is_ascii_hexdigit());
        prefix == group.as_str() && suffix.len() == SUFFIX_LEN && is_hex
    })
}

impl GroupSettings {
    /// Checks the settings of the group `name`.
    ///
    /// # Errors
    /// Returns a message about the first invalid setting.
    pub fn check(&self, name: &GroupName) -> Result<(), String> {
        let ranges = [
            ("the length of the name", name.as_str().len() as u64, GROUP_NAME_LEN_MAX as u64),
            ("the number of services", self.policy.services.len() as u64, SERVICES_MAX as u64),
            ("max_nodes", u64::from(self.max_nodes), NODES_MAX as u64),
            ("forget_after in seconds", self.forget_after_seconds, FORGET_SECONDS_MAX),
        ];
        match ranges.iter().find(|(_, found, max)| !(1..=*max).contains(found)) {
            Some((what, found, max)) => Err(format!("{what} is {found}, expected 1 to {max}")),
            None => self.jwt.as_ref().map_or(Ok(()), JwtJoinRule::check),
        }
    }
}

impl JwtJoinRule {
    /// Returns the ID of the machine that has the verified `claims`.
    ///
    /// # Errors
    /// Returns a message that names the claim at fault, but not the value that it should have.
    pub fn identify(&self, claims: &Claims) -> Result<String, String> {
        for (name, wanted) in &self.claims {
            match claims.get(name) {
                Some(found) if found.contains(wanted) => {}
                Some(_) => return Err(format!("its claim {name:?} has the wrong value")),
                None => return Err(format!("it has no claim {name:?}")),
            }
        }
        match claims.get(&self.id_claim).map(Vec::as_slice) {
            Some([id]) if (1..=MACHINE_BYTES_MAX).contains(&id.len()) => Ok(id.clone()),
            _ => Err(format!(
                "its claim {:?} must have one value of 1 to {MACHINE_BYTES_MAX} bytes",
                self.id_claim
            )),
        }
    }

    fn check(&self) -> Result<(), String> {
        let texts = [&self.issuer, &self.audience, &self.id_claim].into_iter();
        let texts = texts.chain(self.claims.keys()).chain(self.claims.values());
        let mut texts = texts.chain(&self.jwks_url).chain(&self.jwks);
        let bytes: usize = texts.clone().map(String::len).sum();
        if bytes > JWT_RULE_BYTES_MAX {
            Err(format!(
                "the JWT settings have {bytes} bytes, expected at most {JWT_RULE_BYTES_MAX}"
            ))
        } else if texts.any(String::is_empty) {
            Err("the issuer, the audience, claims and keys must not be empty".to_owned())
        } else if self.claims.keys().all(|name| name == "iss" || name == "aud") {
            Err("every customer of the issuer could join; require a claim that only your hosts have, such as your account or project".to_owned())
        } else if self.jwks.is_some() && self.jwks_url.is_some() {
            Err("both jwks and jwks_url are set, expected at most one".to_owned())
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_kind_follows_from_the_id() {
        let kind = |id: &str| id.parse().map(|id| GroupTokenKind::of(&id)).ok();
        assert_eq!(kind("group-0a1b"), Some(Some(GroupTokenKind::Group)));
        assert_eq!(kind("host-0a1b"), Some(Some(GroupTokenKind::Host)));
        assert_eq!(kind("hosts-0a1b"), Some(None));
    }
}
