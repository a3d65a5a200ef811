//! What people ask the agent of a host from afar: a server sends the question over the agent's
//! stream, and the answer comes back in pieces.

mod slow;
mod tap;

use serde::{Deserialize, Serialize};
pub use slow::{SlowCall, SlowFilter, Stages, slowest};
pub use tap::{InvalidCodes, SeenCall, TapCodes, TapFilter, TappedCall, TappedCalls};

use crate::limits::ANSWER_PIECE_BYTES_MAX;

/// What is asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Question {
    /// What the proxy does right now. The answer is a [`ProxyView`](crate::api::ProxyView) in JSON.
    Proxy,
    /// Who listens there, and who is connected to whom. The answer is a
    /// [`HostSockets`](crate::api::HostSockets) in JSON.
    Sockets,
    /// All that helps to find a fault. The answer is a [`Report`](crate::api::Report) in JSON.
    Report,
    /// Calls, as they end, until the question's time is over.
    Tap(TapFilter),
    /// The slowest calls that the host made lately, at most
    /// [`SLOW_CALLS_MAX`](crate::limits::SLOW_CALLS_MAX). The answer is a list of [`SlowCall`] in JSON.
    Slow(SlowFilter),
}

/// See [`ToAgent::Ask`](crate::stream::ToAgent::Ask).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ask1 {
    /// Names the question on this stream.
    pub id: u64,
    /// What is asked.
    pub question: Question,
    /// How long somebody waits for the answer, in milliseconds.
    pub time_ms: u64,
}

/// See [`ToAgent::Unask`](crate::stream::ToAgent::Unask).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Unask1 {
    /// The question.
    pub id: u64,
}

/// See [`ToServer::Told`](crate::stream::ToServer::Told).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Told1 {
    /// The question.
    pub id: u64,
    /// A part of the answer.
    pub part: Part,
}

/// A part of an answer. After [`Part::End`] or [`Part::Failed`] there is no other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Part {
    /// The next bytes; at most [`ANSWER_PIECE_BYTES_MAX`].
    Piece(#[serde(with = "crate::trust::bytes")] Vec<u8>),
    /// Calls that ended since the last part.
    Calls(TappedCalls),
    /// That was all.
    End,
    /// There is no answer, for this reason.
    Failed(String),
}

impl Part {
    /// Whether there is no other after it.
    pub fn is_last(&self) -> bool {
        match self {
            Self::Piece(_) | Self::Calls(_) => false,
            Self::End | Self::Failed(_) => true,
        }
    }

    /// Whether it is as small as an agent sends it: who waits for many holds them in memory.
    pub fn is_sound(&self) -> bool {
        match self {
            Self::Piece(bytes) => bytes.len() <= ANSWER_PIECE_BYTES_MAX,
            Self::Calls(calls) => calls.is_sound(),
            Self::Failed(why) => why.len() <= ANSWER_PIECE_BYTES_MAX,
            Self::End => true,
        }
    }
}
