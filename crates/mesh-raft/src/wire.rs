//! The protocol between servers on the Raft port: routes, limits and messages.
//!
//! Every request is a POST with a MessagePack body. Its headers name the cluster (`mesh-cluster`,
//! the trust domain), the recipient's Raft id (`mesh-to`) and the sender's (`mesh-from`). If both
//! ends support it, entries use a replication stream instead of HTTP.

use std::time::Duration;

use mesh_core::command::{Command, CommandKind, LogEntry, Outcome, ServerRecord, TableReply};
use mesh_core::limits::RESTORE_BYTES_MAX;
use mesh_core::name::{RequestId, ServerName};
use mesh_core::trust::Principal;
use openraft::raft::{AppendError, AppendResult, VoteRequest};
use openraft::vote::RaftLeaderId;
use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::types::{LogId, RaftConfig, SnapshotMeta, Vote};

pub(crate) const SERVER_HANDSHAKE_MAX: Duration = Duration::from_secs(5);
/// The maximum size of a command in the log. The log accepts no record over 16 MiB.
pub(crate) const COMMAND_BYTES_MAX: usize = 15 << 20;
/// The maximum size of one append: one command of the largest size, or many that total 1 MiB.
pub(crate) const APPEND_BYTES_MAX: usize = 18 << 20;
/// The maximum size of a snapshot including its metadata.
pub(crate) const SNAPSHOT_BYTES_MAX: usize = RESTORE_BYTES_MAX + META_BYTES_MAX;
/// The maximum size of a vote, a transfer, and any response except that of a generic RPC.
pub(crate) const META_BYTES_MAX: usize = 1 << 20;
/// The maximum size of a generic RPC and of its response.
pub(crate) const CALL_BYTES_MAX: usize = 4 << 20;
/// The longest time that a server spends on a forwarded request.
pub(crate) const FORWARD_MAX: Duration = Duration::from_secs(120);

pub(crate) const CLUSTER: &str = "mesh-cluster";
pub(crate) const TO: &str = "mesh-to";
pub(crate) const FROM: &str = "mesh-from";

/// The prefix of all Raft protocol routes.
pub(crate) const RAFT: &str = "/raft/";
pub(crate) const APPEND: &str = "/raft/append";
pub(crate) const VOTE: &str = "/raft/vote";
pub(crate) const PRE_VOTE: &str = "/raft/pre_vote";
pub(crate) const SNAPSHOT: &str = "/raft/snapshot";
pub(crate) const TRANSFER: &str = "/raft/transfer_leader";
pub(crate) const PROPOSE: &str = "/app/propose";
/// Like `PROPOSE`, for the entries of feature level 5 and above.
pub(crate) const PROPOSE_ENTRY: &str = "/app/propose-entry";
pub(crate) const READ_INDEX: &str = "/app/read_index";
pub(crate) const MEMBERS: &str = "/app/members";
/// The prefix of application RPCs, followed by the RPC's name.
pub(crate) const CALL: &str = "/app/call/";

/// The claimed sender and intended recipient, from the three headers or the first frame of a
/// replication stream.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Caller {
    pub(crate) cluster: String,
    pub(crate) to: u64,
    pub(crate) from: u64,
}

/// An AppendEntries request or heartbeat from the leader.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Append<R> {
    /// The time since a quorum last acknowledged the leader, or `None` if none has yet.
    pub(crate) quorum_ms: Option<u64>,
    /// The time since the reported commit index was committed, in microseconds.
    pub(crate) commit_us: Option<u64>,
    /// openraft's request.
    pub(crate) rpc: R,
}

/// A follower's response to an `Append`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Appended {
    Success,
    /// The follower's log does not have the entry that precedes the new ones.
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<RaftConfig>> for Appended {
    fn from(result: AppendResult<RaftConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { log_id: _, hint: _ }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl Appended {
    /// Returns openraft's result for a request with the entries after `previous`, up to `last`.
    /// Returns `None` for a conflict at the start of the log, where none is possible.
    pub(crate) fn into_result(
        self, previous: Option<LogId>, last: Option<LogId>,
    ) -> Option<AppendResult<RaftConfig>> {
        Some(match self {
            Self::Success => Ok(last),
            Self::Conflict => Err(AppendError::Conflict { log_id: previous?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// A RequestVote or pre-vote request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RequestVote {
    pub(crate) vote: Vote,
    last_log_id: Option<LogId>,
    /// Whether the leader of the previous term asked for this election, which overrides its lease.
    #[serde(default)]
    leadership_transfer: bool,
}

impl From<VoteRequest<RaftConfig>> for RequestVote {
    fn from(request: VoteRequest<RaftConfig>) -> Self {
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        Self { vote, last_log_id, leadership_transfer: leadership_transfer_from.is_some() }
    }
}

impl RequestVote {
    /// Returns openraft's request for a voter whose vote is `own`. A term has one leader, so a
    /// voter whose vote is of the previous term follows the leader that asked for the election.
    pub(crate) fn into_request(self, own: Vote) -> VoteRequest<RaftConfig> {
        let Self { vote, last_log_id, leadership_transfer } = self;
        let is_next_term = own.leader_id().term().checked_add(1) == Some(vote.leader_id().term());
        let leadership_transfer_from = (leadership_transfer && is_next_term).then_some(own);
        VoteRequest { vote, last_log_id, leadership_transfer_from }
    }
}

/// A write, forwarded to the leader.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Propose {
    pub(crate) by: Principal,
    pub(crate) kind: CommandKind,
    pub(crate) timeout_ms: u64,
}

/// Returns the route and the body with which `entry` is forwarded to the leader.
pub(crate) fn encode_proposal(
    entry: &LogEntry, timeout_ms: u64,
) -> (&'static str, Result<Vec<u8>, CodecError>) {
    match entry {
        LogEntry::Command(Command { by, kind, .. }) => {
            (PROPOSE, codec::encode(&Propose { by: by.clone(), kind: kind.clone(), timeout_ms }))
        }
        _ => (PROPOSE_ENTRY, codec::encode(&(entry, timeout_ms))),
    }
}

/// The inverse of `encode_proposal`.
pub(crate) fn decode_proposal(route: &str, body: &[u8]) -> Result<(LogEntry, u64), CodecError> {
    if route == PROPOSE_ENTRY {
        return codec::decode(body);
    }
    let Propose { by, kind, timeout_ms } = codec::decode(body)?;
    Ok((LogEntry::Command(Command { at: Default::default(), by, kind }), timeout_ms))
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum ProposeReply {
    /// The command was committed with this outcome.
    Done(Outcome),
    /// The same, for a command whose table has a reply.
    Replied(Outcome, TableReply),
    /// This server is not the leader, so the command was not proposed.
    NotLeader,
    /// The command was definitely not applied.
    Unavailable(String),
    /// The command may have been applied.
    Unknown(String),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReadIndex {
    pub(crate) timeout_ms: u64,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum ReadReply {
    /// A server that has applied this index may serve the read.
    Index(u64),
    NotLeader,
    Failed(String),
}

/// A membership change, sent to the leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum MembershipChange {
    /// Adds an enrolled server as a non-voter.
    Admit(ServerRecord),
    /// Promotes the non-voter with this Raft id to a voter.
    Promote(u64),
    /// Removes the member with this Raft id, without changing the replicated state.
    Expel(u64),
    /// Removes a server from the membership and then from the replicated state.
    Remove(Removal),
    /// Transfers leadership to this server, or to the most up-to-date one if `None`.
    Transfer(Option<ServerName>),
    /// Completes an interrupted membership change. Never sent, because older releases cannot decode
    /// it.
    Settle,
}

/// The server to remove and the principal that requested it, both for the audit log.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Removal {
    pub(crate) server: ServerName,
    pub(crate) by: Principal,
    /// The id of the API request, if every server can decode it from the log.
    pub(crate) request: Option<RequestId>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum ChangeReply {
    Done,
    NotLeader,
    Failed(String),
}

/// The header of a snapshot body. It follows its own length (a big-endian u32) and precedes the
/// state.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotHead {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
}

/// Returns the extra timeout for a message of `bytes`: 2 s per MiB to send it, decode it and, for a
/// snapshot, write it to disk.
pub(crate) fn transfer_allowance(bytes: usize) -> Duration {
    Duration::from_secs(2 * (bytes >> 20) as u64)
}

/// Converts a duration to the milliseconds used in messages.
pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn transfer_overrides_only_the_lease_of_its_leader() {
        let (leader, candidate) = (Vote::new_committed(4, 1), Vote::new(5, 2));
        for from in [None, Some(leader)] {
            let sent =
                VoteRequest { leadership_transfer_from: from, ..VoteRequest::new(candidate, None) };
            let bytes = codec::encode(&RequestVote::from(sent.clone())).unwrap();
            let released = [&b"\xb3leadership_transfer"[..], &[0xc2 + u8::from(from.is_some())]];
            assert!(bytes.ends_with(&released.concat()), "{bytes:?}");
            let received = |own| codec::decode::<RequestVote>(&bytes).unwrap().into_request(own);
            assert_eq!(received(leader), sent);
            for term in [3, 5] {
                assert_eq!(received(Vote::new_committed(term, 3)).leadership_transfer_from, None);
            }
        }
    }

    #[test]
    fn larger_messages_get_longer_timeouts() {
        let cases = [(0, 0), (1 << 20, 2), (100 << 20, 200), (SNAPSHOT_BYTES_MAX, 514)];
        for (bytes, seconds) in cases {
            assert_eq!(transfer_allowance(bytes), Duration::from_secs(seconds), "{bytes} bytes");
        }
    }
}
