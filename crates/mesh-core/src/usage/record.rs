//! The records that agents sign, and the audit of a chain of them.

use serde::{Deserialize, Serialize};

use super::{ChainHead, UsageCounts, UsageTable};
use crate::catalog::KeyHash;
use crate::name::NodeName;
use crate::policy::CalendarUnit;
use crate::time::UnixMillis;

/// Identifies a chain on its node: its start in Unix milliseconds, raised above all earlier IDs.
pub type ChainId = u64;

/// The usage that one agent process counted during some seconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UsageRecord {
    /// The node that counted.
    pub node: NodeName,
    /// The record's chain.
    pub chain: ChainId,
    /// The position in the chain, from 1.
    pub number: u64,
    /// The SHA-256 of the previous record.
    pub previous: Option<KeyHash>,
    /// In a first record, the node's previous chain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<ChainId>,
    /// When the counting began.
    pub from: UnixMillis,
    /// When it ended.
    pub to: UnixMillis,
    /// Whether the record ends its chain.
    pub is_last: bool,
    /// If the process did not stop cleanly, when that was noticed. Usage after `to` is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered_at: Option<UnixMillis>,
    /// The counts.
    pub usage: UsageTable,
}

/// A record whose signature a server has checked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VerifiedRecord {
    /// The record.
    pub record: UsageRecord,
    /// The SHA-256 of the signed text.
    pub hash: KeyHash,
    /// The key that signed it.
    pub key: KeyHash,
}

/// A time during which a node's usage may be missing from the totals.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UsageGap {
    /// The node, unless it is unknown.
    pub node: Option<NodeName>,
    /// The start.
    pub from: UnixMillis,
    /// The end.
    pub to: UnixMillis,
    /// The cause.
    pub cause: GapCause,
}

/// Why usage may be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum GapCause {
    /// The agent was killed, or the host lost power.
    UncleanStop,
    /// Records were deleted or damaged before the servers received them.
    RecordsLost,
    /// The node may not report this usage, or the ledger is full.
    Rejected,
    /// The agent cannot write its journal. The gap closes if it can again before it stops.
    DiskFailure,
    /// The node is unreachable, or has not reported yet. The gap closes when it reports.
    NotReporting,
    /// The node's agent is too old to meter.
    OldAgent,
    /// The servers were recovered from an earlier state, which lacks the hosts that joined later.
    Recovery,
}

impl std::fmt::Display for UsageGap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let cause = match self.cause {
            GapCause::UncleanStop => "the agent did not stop cleanly",
            GapCause::RecordsLost => "records were deleted or damaged",
            GapCause::Rejected => "the node may not report it, or the ledger is full",
            GapCause::DiskFailure => "the agent cannot write its journal",
            GapCause::NotReporting => "the agent has not reported it yet",
            GapCause::OldAgent => "the agent is too old to meter",
            GapCause::Recovery => "the servers were recovered from an earlier state",
        };
        let node = self.node.as_ref().map_or("hosts that joined", NodeName::as_str);
        write!(f, "usage on {node} from {} to {} may be missing: {cause}", self.from, self.to)
    }
}

/// A chain's file, as an agent returns it for an audit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoredChain {
    /// The file's text.
    Text(String),
    /// The agent deleted it because of its age or the size limit.
    Expired,
    /// It does not exist.
    Missing,
}

/// Compares the `lines` of a chain's file with what the ledger has added, and returns the first
/// difference. A line without a valid signature is `None`.
pub fn audit_chain(
    head: &ChainHead, mut lines: impl Iterator<Item = Option<VerifiedRecord>>,
) -> Option<String> {
    let (mut previous, mut sum) = (None, UsageCounts::default());
    for number in 1..=head.number {
        let Some(line) = lines.next() else {
            return Some(format!("record {number} is missing: the ledger has {}", head.number));
        };
        let Some(VerifiedRecord { record, hash, .. }) = line else {
            return Some(format!("record {number} was changed: its signature is not valid"));
        };
        if record.number != number {
            let is_moved = lines.flatten().any(|later| later.record.number == number);
            return Some(format!(
                "record {number} is {}",
                if is_moved { "out of order" } else { "missing" }
            ));
        }
        if record.previous != previous {
            return Some(format!("record {number} does not have the hash of the record before it"));
        }
        previous = Some(hash);
        sum.add(record.usage.metered(CalendarUnit::Day));
    }
    if previous != Some(head.hash) {
        return Some("the records were replaced after the ledger added them".to_owned());
    }
    (sum != head.sum)
        .then(|| "the sum of the records differs from what the ledger added".to_owned())
}
