//! The agent stream: a bidirectional exchange of length-prefixed messages.
//!
//! A frame is `length u32 | kind u16 | version u16 | body`, in big-endian order, where `length`
//! counts the bytes after it. Bodies are MessagePack maps, encoded by `mesh-net`. A released
//! message version never gains a field. An unknown kind or version closes the stream with an error
//! that names it.

mod pools;

use std::collections::BTreeMap;
use std::net::SocketAddr;

pub use pools::{PoolAssignment1, PoolReport1};
use serde::{Deserialize, Serialize};

use crate::catalog::HealthChange;
use crate::flow::{EndpointReport1, FlowReport1, FlowsTaken1};
use crate::limits::STREAM_MESSAGE_BYTES_MAX;
use crate::name::{InstanceId, NodeName, ServerName};
use crate::policy::LimitId;
use crate::query::{CancelQueryV1, QueryResponseV1, QueryV1};
use crate::quota::Demand;
use crate::resource::{EndpointsDelta, Resource, ResourceKey};
use crate::revision::Revision;
use crate::time::UnixMillis;

/// The request header in which an agent states its feature level when it opens the stream. An agent
/// that sends none is at level 3 or lower.
pub const LEVEL_HEADER: &str = "mesh-feature-level";

/// The size of a frame header, in bytes.
pub const HEADER_BYTES: usize = 8;

/// A frame's message type and version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Kind {
    /// The kind's number.
    pub kind: u16,
    /// The kind's version.
    pub version: u16,
}

macro_rules! messages {
    ($(#[$doc:meta])* $enum:ident { $($(#[$vdoc:meta])* $name:ident($body:ty) = ($kind:literal, $version:literal);)* }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum $enum { $($(#[$vdoc])* $name($body),)* }

        impl $enum {
            /// Returns the kind and version of this message.
            pub fn kind(&self) -> Kind {
                match self { $(Self::$name(_) => Kind { kind: $kind, version: $version },)* }
            }

            /// All kinds and versions that this release can decode.
            pub const KINDS: &'static [Kind] = &[$(Kind { kind: $kind, version: $version },)*];

            /// Decodes `body` as the message that `kind` identifies.
            ///
            /// # Errors
            /// Returns `FrameError::Unknown` for an unsupported kind or version, and
            /// `FrameError::Body` if decoding fails.
            pub fn decode<D: Decode>(kind: Kind, body: &[u8], decoder: &D) -> Result<Self, FrameError> {
                match (kind.kind, kind.version) {
                    $(($kind, $version) => decoder.decode(body).map(Self::$name).map_err(|why| {
                        FrameError::Body { kind: kind.kind, version: kind.version, why }
                    }),)*
                    (kind, version) => Err(FrameError::Unknown { kind, version }),
                }
            }

            /// Encodes the body with `encoder`.
            ///
            /// # Errors
            /// Returns the encoder's error.
            pub fn encode<E: Encode>(&self, encoder: &E) -> Result<Vec<u8>, String> {
                match self { $(Self::$name(body) => encoder.encode(body),)* }
            }
        }
    };
}

/// Reads message bodies; `mesh-net` implements it with MessagePack.
pub trait Decode {
    /// Decodes `body` strictly: unknown fields and trailing bytes are errors.
    ///
    /// # Errors
    /// Returns a description for the log.
    fn decode<T: for<'de> Deserialize<'de>>(&self, body: &[u8]) -> Result<T, String>;
}

/// Writes message bodies; `mesh-net` implements it with MessagePack.
pub trait Encode {
    /// Encodes `body`.
    ///
    /// # Errors
    /// Returns a description for the log.
    fn encode<T: Serialize>(&self, body: &T) -> Result<Vec<u8>, String>;
}

/// Why a frame cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The length is out of range.
    #[error("message has {found} bytes, expected 4 to {max}", max = STREAM_MESSAGE_BYTES_MAX)]
    Length {
        /// The length in the header.
        found: usize,
    },
    /// This release does not support the kind or version.
    #[error("message kind {kind} version {version} is unknown")]
    Unknown {
        /// The kind.
        kind: u16,
        /// The version.
        version: u16,
    },
    /// The body does not decode as the given kind.
    #[error("message kind {kind} version {version}: {why}")]
    Body {
        /// The kind.
        kind: u16,
        /// The version.
        version: u16,
        /// What is wrong.
        why: String,
    },
}

/// Builds the header of a frame with a body of `body_len` bytes.
///
/// # Errors
/// Returns `FrameError::Length` if the body is too large.
pub fn header(kind: Kind, body_len: usize) -> Result<[u8; HEADER_BYTES], FrameError> {
    let found = body_len + 4;
    let length = u32::try_from(found).ok().filter(|_| found <= STREAM_MESSAGE_BYTES_MAX);
    let length = length.ok_or(FrameError::Length { found })?.to_be_bytes();
    let (k, v) = (kind.kind.to_be_bytes(), kind.version.to_be_bytes());
    Ok([length[0], length[1], length[2], length[3], k[0], k[1], v[0], v[1]])
}

/// Parses a header into its kind and body length.
///
/// # Errors
/// Returns `FrameError::Length` if the length is out of range.
pub fn parse_header(header: [u8; HEADER_BYTES]) -> Result<(Kind, usize), FrameError> {
    let [a, b, c, d, k0, k1, v0, v1] = header;
    let found = u32::from_be_bytes([a, b, c, d]) as usize;
    if !(4..=STREAM_MESSAGE_BYTES_MAX).contains(&found) {
        return Err(FrameError::Length { found });
    }
    let kind = Kind { kind: u16::from_be_bytes([k0, k1]), version: u16::from_be_bytes([v0, v1]) };
    Ok((kind, found - 4))
}

messages! {
    /// Messages from a server to an agent.
    ToAgent {
        /// First message.
        Hello(ServerHello1) = (1, 1);
        /// Starts a batch. The next `resources` messages are `Resource` or `Delta` messages of one
        /// revision.
        Batch(Batch1) = (2, 1);
        /// One resource of the batch.
        Resource(Resource) = (3, 1);
        /// A delta for one resource of the batch that the agent already holds.
        Delta(EndpointsDelta) = (16, 1);
        /// The response to `ToServer::Leave`: the node's instances receive no new requests, and
        /// their callers know.
        Left(Left1) = (17, 1);
        /// Closes the stream and tells the agent where or when to reconnect.
        Redirect(Redirect1) = (18, 1);
        /// Closes the stream with a reason. The agent tries another server.
        Goodbye(Goodbye1) = (4, 1);
        /// The list of servers has changed since it was last sent.
        Servers(Servers1) = (5, 1);
        /// The agent's shares of mesh-wide rate limits.
        Shares(Shares1) = (6, 1);
        /// A query from a waiting client.
        Ask(QueryV1) = (32, 1);
        /// Cancels a query.
        Unask(CancelQueryV1) = (33, 1);
        /// Acknowledges that a flow report is stored.
        FlowsTaken(FlowsTaken1) = (40, 1);
        /// The response to `ToServer::Drain`: whether callers know that the instances are out of
        /// service.
        Drained(Drained1) = (30, 1);
        /// The servers' record of the agent's node, sent at the start and whenever the node or its
        /// instances change. Only sent to agents of feature level 4 or higher.
        NodeRecord(NodeRecord1) = (34, 1);
        /// The leader's reply to `ToServer::Report`. An empty reply is not sent.
        Reply(Box<LeaderReply1>) = (50, 1);
    }
}

messages! {
    /// Messages from an agent to a server.
    ToServer {
        /// First message.
        Hello(AgentHello1) = (65, 1);
        /// Adds or removes subscriptions.
        Subscribe(Subscribe1) = (66, 1);
        /// Everything up to this revision has been applied.
        Ack(Ack1) = (67, 1);
        /// A batch could not be applied. The agent keeps its previous config.
        Nack(Nack1) = (68, 1);
        /// The agent is about to stop, and its instances should receive no new requests. It reports
        /// no health afterwards.
        Leave(Leave1) = (80, 1);
        /// Renews the agent's lease.
        Heartbeat(Heartbeat1) = (69, 1);
        /// The health of instances changed.
        Health(HealthReport1) = (70, 1);
        /// Reports demand for mesh-wide rate limits. The server responds with shares.
        Demands(Demands1) = (71, 1);
        /// A part of the response to a query.
        Told(QueryResponseV1) = (96, 1);
        /// Recent aggregated traffic. The server acknowledges it once it is stored.
        Flows(FlowReport1) = (90, 1);
        /// Asks to be notified when all callers know that these instances are out of service.
        Drain(Drain1) = (104, 1);
        /// Recent attempts by destination instance. Only sent after `ToAgent::NodeRecord`, which
        /// shows that the server supports feature level 4.
        Endpoints(EndpointReport1) = (105, 1);
        /// Input for the leader's controllers, every second unless it is empty. Only sent after
        /// `ToAgent::NodeRecord`.
        Report(Box<LeaderReport1>) = (120, 1);
    }
}

/// The payload of `ToAgent::Hello`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServerHello1 {
    /// The server's name.
    pub server: ServerName,
    /// The revision that the server serves.
    pub revision: Revision,
    /// The heartbeat interval, in milliseconds.
    pub heartbeat_ms: u64,
    /// The time without a heartbeat after which the lease expires, in milliseconds.
    pub lease_ms: u64,
    /// API addresses of all servers, as `host:port`, to reconnect to.
    pub servers: Vec<String>,
}

/// The payload of `ToAgent::Batch`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Batch1 {
    /// The revision of the batch.
    pub revision: Revision,
    /// Whether the batch replaces all of the agent's resources (after an epoch change) rather than
    /// adding to them.
    pub full: bool,
    /// How many resources follow.
    pub resources: u32,
}

/// The payload of `ToAgent::Goodbye`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Goodbye1 {
    /// The reason, for the log.
    pub reason: String,
}

/// The payload of `ToAgent::Left`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Left1 {
    /// Whether every connected, affected agent has acknowledged the change.
    pub known: bool,
}

/// The payload of `ToAgent::Redirect`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Redirect1 {
    /// The reason, for the log.
    pub reason: String,
    /// The API address of the server to connect to, as `host:port`. `None` means any server.
    pub server: Option<String>,
    /// How long to wait before reconnecting, in milliseconds. The agent adds its own jitter.
    pub pause_ms: u64,
}

/// The payload of `ToAgent::Servers`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Servers1 {
    /// API addresses of all servers, as `host:port`, to reconnect to.
    pub servers: Vec<String>,
}

/// The payload of `ToServer::Hello`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentHello1 {
    /// The agent's node, which must match its certificate.
    pub node: NodeName,
    /// Increases with each agent process, so that an old and a new process can overlap.
    pub generation: u64,
    /// The agent's software version.
    pub version: String,
    /// The revision that the agent has applied.
    pub applied: Revision,
    /// The resources that the agent wants, each with the revision that it holds, or
    /// `Revision::ZERO` if none.
    pub subscriptions: Vec<(ResourceKey, Revision)>,
}

/// The payload of `ToServer::Subscribe`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Subscribe1 {
    /// Resources to subscribe to.
    pub add: Vec<ResourceKey>,
    /// Resources to unsubscribe from.
    pub remove: Vec<ResourceKey>,
}

/// The payload of `ToServer::Ack`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ack1 {
    /// The applied revision.
    pub revision: Revision,
}

/// The payload of `ToServer::Nack`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Nack1 {
    /// The rejected revision.
    pub revision: Revision,
    /// The reason.
    pub error: String,
}

/// The payload of `ToServer::Leave`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Leave1 {
    /// Whether a new agent process is expected immediately, so that callers can wait for it. If so,
    /// instances with no alternative keep receiving requests.
    pub returns: bool,
}

/// The payload of `ToServer::Heartbeat`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Heartbeat"))]
pub struct Heartbeat1 {
    /// The revision that the agent has applied.
    pub applied: Revision,
    /// The expiry of each leaf certificate that the agent holds, by identity.
    pub leaves: BTreeMap<String, UnixMillis>,
    /// Ports of protected services that are reachable without going through the agent.
    pub exposed: Vec<ExposedPort>,
    /// Human-readable warnings from the agent's checks of its own host.
    pub warnings: Vec<String>,
}

/// A service's own port that accepts connections that bypass the agent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ExposedPort"))]
pub struct ExposedPort {
    /// The instance.
    pub instance: InstanceId,
    /// The reachable address.
    pub address: SocketAddr,
}

/// The payload of `ToServer::Health`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealthReport1 {
    /// The changes, by instance.
    pub changes: BTreeMap<InstanceId, HealthChange>,
}

/// The payload of `ToServer::Report`, with one section per controller.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LeaderReport1 {
    /// Unsealed quota usage, and the balances that the agent needs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quotas: Option<crate::usage::QuotaReport>,
    /// The state and load of the host's pools.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<PoolReport1>,
    /// The counts for the gates of rollouts and of an unconfirmed policy version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollouts: Option<crate::rollout::RolloutReport>,
}

/// The payload of `ToAgent::Reply`, with one section per controller.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LeaderReply1 {
    /// The balances of quotas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quotas: Option<crate::usage::QuotaReply>,
    /// What the host's pools should run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<PoolAssignment1>,
}

/// The payload of `ToServer::Demands`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Demands1 {
    /// The report number, which increases with each report, even across agent restarts.
    pub number: u64,
    /// The demand for each limit, up to `LIMITS_PER_REPORT_MAX` limits.
    pub limits: BTreeMap<LimitId, Demand>,
}

/// The payload of `ToAgent::Shares`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Shares1 {
    /// The number of the report that this responds to. The agent ignores responses to all but its
    /// latest report.
    pub number: u64,
    /// How long the shares are valid, in milliseconds from when that report was sent.
    pub lease_ms: u64,
    /// The share of each limit, as a fraction of `WHOLE`.
    pub shares: BTreeMap<LimitId, u32>,
}

/// The payload of `ToServer::Drain`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drain1 {
    /// Increases with each request. The response to the latest request covers all earlier ones.
    pub number: u64,
    /// All of the node's instances that are out of service, up to `INSTANCES_PER_NODE_MAX`.
    pub instances: Vec<InstanceId>,
}

/// The payload of `ToAgent::Drained`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drained1 {
    /// The number of the request that this responds to.
    pub number: u64,
    /// Whether every connected, affected agent has acknowledged the change.
    pub known: bool,
}

/// The payload of `ToAgent::NodeRecord`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeRecord1 {
    /// The revision of the last change to the node, its node policy or its instances.
    pub modified: Revision,
    /// The address at which other agents dial the node.
    pub address: SocketAddr,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_length_is_limited() {
        let kind = Kind { kind: 2, version: 1 };
        assert_eq!(header(kind, 5).and_then(parse_header), Ok((kind, 5)));
        let max = STREAM_MESSAGE_BYTES_MAX - 4;
        assert!(header(kind, max).is_ok());
        assert!(header(kind, max + 1).is_err());
        assert!(parse_header([0, 0, 0, 3, 0, 1, 0, 1]).is_err());
        assert!(parse_header([255; 8]).is_err());
    }

    #[test]
    fn kinds_are_unique() {
        let all: Vec<_> = ToAgent::KINDS.iter().chain(ToServer::KINDS).collect();
        let unique: std::collections::BTreeSet<_> = all.iter().collect();
        assert_eq!(all.len(), unique.len());
    }
}
