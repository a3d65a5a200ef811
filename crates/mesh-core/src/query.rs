//! Remote queries to agents. A server sends a query over the agent's stream, and the agent returns
//! the response in parts.

mod slow;
mod tap;

use serde::{Deserialize, Serialize};
pub use slow::{SlowCall, SlowFilter, Stages, slowest};
pub use tap::{InvalidCodes, TapCandidate, TapCodes, TapFilter, TappedCall, TappedCalls};

use crate::limits::ANSWER_PIECE_BYTES_MAX;
use crate::name::InstanceId;

/// A query to an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum AgentQuery {
    /// The live state of the proxy. The response is a `ProxyView` in JSON.
    Proxy,
    /// The host's listening sockets and connections. The response is a `HostSockets` in JSON.
    Sockets,
    /// A diagnostic report. The response is a `Report` in JSON.
    Report,
    /// A stream of completed requests, until the query times out.
    Tap(TapFilter),
    /// The host's slowest recent outbound requests, up to `SLOW_CALLS_MAX`. The response is a list
    /// of `SlowCall` in JSON.
    Slow(SlowFilter),
    /// The file of a chain of usage records. The response is a `StoredChain` in JSON. Only sent to
    /// agents of feature level 4 or higher.
    UsageChain(crate::usage::ChainId),
    /// Starts or ends the maintenance of an instance. The response is a list of the affected
    /// instances in JSON. Only sent to agents of feature level 4 or higher.
    Maintenance {
        /// The instance.
        instance: InstanceId,
        /// A human-readable reason. `None` ends the maintenance.
        reason: Option<String>,
    },
    /// Starts these watches, and uploads the requests recorded so far. The response is empty. Only
    /// sent to agents of feature level 4 or higher.
    SyncRecording(Vec<crate::recording::PolicyWatch>),
}

/// The payload of `ToAgent::Ask`, which starts a query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QueryV1 {
    /// Identifies the query on this stream.
    pub id: u64,
    /// The query.
    pub question: AgentQuery,
    /// How long the client waits for the response, in milliseconds.
    pub time_ms: u64,
}

/// The payload of `ToAgent::Unask`, which cancels a query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CancelQueryV1 {
    /// The ID of the query.
    pub id: u64,
}

/// The payload of `ToServer::Told`, which carries one part of a query's response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QueryResponseV1 {
    /// The ID of the query.
    pub id: u64,
    /// The next part of the response.
    pub part: ResponsePart,
}

/// A part of a query response. `End` and `Failed` are final.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum ResponsePart {
    /// The next chunk, of at most `ANSWER_PIECE_BYTES_MAX` bytes.
    Piece(#[serde(with = "crate::trust::bytes")] Vec<u8>),
    /// Tapped requests that completed since the previous part.
    Calls(TappedCalls),
    /// The response is complete.
    End,
    /// The query failed for the given reason.
    Failed(String),
}

impl ResponsePart {
    /// Returns whether this is the final part.
    pub fn is_last(&self) -> bool {
        match self {
            Self::Piece(_) | Self::Calls(_) => false,
            Self::End | Self::Failed(_) => true,
        }
    }

    /// Returns whether the part is within the size limits that agents observe. A server that waits
    /// for many responses holds them all in memory.
    pub fn is_sound(&self) -> bool {
        match self {
            Self::Piece(bytes) => bytes.len() <= ANSWER_PIECE_BYTES_MAX,
            Self::Calls(calls) => calls.is_sound(),
            Self::Failed(reason) => reason.len() <= ANSWER_PIECE_BYTES_MAX,
            Self::End => true,
        }
    }
}
