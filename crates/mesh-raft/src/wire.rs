//! What servers say to each other on the Raft port: routes, bounds and messages.
//!
//! Every request is a POST with a MessagePack body, and names the cluster (`mesh-cluster`, the
//! trust domain), the Raft id it is meant for (`mesh-to`) and the sender's (`mesh-from`). Entries go
//! without HTTP where both ends can (`lane`).

use std::time::Duration;

use mesh_core::command::{CommandKind, Outcome, ServerRecord};
use mesh_core::limits::RESTORE_BYTES_MAX;
use mesh_core::name::{RequestId, ServerName};
use mesh_core::trust::Principal;
use serde::{Deserialize, Serialize};

use crate::types::{SnapshotMeta, Vote};

pub(crate) const SERVER_HANDSHAKE_MAX: Duration = Duration::from_secs(5);
/// Bytes of a command in the log. The log takes no record over 16 MiB.
pub(crate) const COMMAND_BYTES_MAX: usize = 15 << 20;
/// Bytes of one append: one command of the largest size, or many that stop at 1 MiB.
pub(crate) const APPEND_BYTES_MAX: usize = 18 << 20;
/// Bytes of a snapshot with its meta.
pub(crate) const SNAPSHOT_BYTES_MAX: usize = RESTORE_BYTES_MAX + META_BYTES_MAX;
/// Bytes of a vote, a transfer, and of every answer but a call's.
pub(crate) const META_BYTES_MAX: usize = 1 << 20;
/// Bytes of a generic call, and of its answer.
pub(crate) const CALL_BYTES_MAX: usize = 4 << 20;
/// The longest time a server works on somebody's forwarded request.
pub(crate) const FORWARD_MAX: Duration = Duration::from_secs(120);

pub(crate) const CLUSTER: &str = "mesh-cluster";
pub(crate) const TO: &str = "mesh-to";
pub(crate) const FROM: &str = "mesh-from";

/// What all routes of Raft itself begin with.
pub(crate) const RAFT: &str = "/raft/";
pub(crate) const APPEND: &str = "/raft/append";
pub(crate) const VOTE: &str = "/raft/vote";
pub(crate) const PRE_VOTE: &str = "/raft/pre_vote";
pub(crate) const SNAPSHOT: &str = "/raft/snapshot";
pub(crate) const TRANSFER: &str = "/raft/transfer_leader";
pub(crate) const PROPOSE: &str = "/app/propose";
pub(crate) const READ_INDEX: &str = "/app/read_index";
pub(crate) const MEMBERS: &str = "/app/members";
/// Followed by the name of what is called.
pub(crate) const CALL: &str = "/app/call/";

/// Who a caller says that it is, and whom it means: those three headers, or a lane's first frame.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Caller {
    pub(crate) cluster: String,
    pub(crate) to: u64,
    pub(crate) from: u64,
}

/// Entries of the leader, or its heartbeat.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Append<R> {
    /// How long ago a majority stood behind the leader; none if it has not yet.
    pub(crate) quorum_ms: Option<u64>,
    /// How long ago what it tells as committed was committed, in microseconds.
    pub(crate) commit_us: Option<u64>,
    /// openraft's request.
    pub(crate) rpc: R,
}

/// A write, forwarded to the leader.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Propose {
    pub(crate) by: Principal,
    pub(crate) kind: CommandKind,
    pub(crate) timeout_ms: u64,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum ProposeReply {
    /// It is in the log, and this is what it did.
    Done(Outcome),
    /// Not tried.
    NotLeader,
    /// Surely not applied.
    Unavailable(String),
    /// Perhaps applied.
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
    /// Whoever has applied this much may answer.
    Index(u64),
    NotLeader,
    Failed(String),
}

/// A change of membership, for the leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum Change {
    /// An enrolled server follows.
    Admit(ServerRecord),
    /// A follower votes, by Raft id.
    Promote(u64),
    /// A member goes, by Raft id; the state stays as it is.
    Expel(u64),
    /// A server goes from the membership, then from the state.
    Remove(Removal),
    /// Leadership goes to this server, or to the one that is furthest along.
    Transfer(Option<ServerName>),
    /// A change that was cut off half-way ends. Never sent: releases before this one do not know it.
    Settle,
}

/// Which server goes, and who asked for it: the audit log names them.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Removal {
    pub(crate) server: ServerName,
    pub(crate) by: Principal,
    /// The API request, where every server reads that in the log.
    pub(crate) request: Option<RequestId>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum ChangeReply {
    Done,
    NotLeader,
    Failed(String),
}

/// What stands before the state in a snapshot's body, after its length as u32 (big-endian).
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotHead {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
}

/// How much longer than a short message one of `bytes` may take: 2 s for each MiB, to send it, to
/// read it and, if it is a snapshot, to write it to disk.
pub(crate) fn bulk(bytes: usize) -> Duration {
    Duration::from_secs(2 * (bytes >> 20) as u64)
}

/// A time as messages carry it.
pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_large_has_more_time() {
        let cases = [(0, 0), (1 << 20, 2), (100 << 20, 200), (SNAPSHOT_BYTES_MAX, 514)];
        for (bytes, seconds) in cases {
            assert_eq!(bulk(bytes), Duration::from_secs(seconds), "{bytes} bytes");
        }
    }
}
