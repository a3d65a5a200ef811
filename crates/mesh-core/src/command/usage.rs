//! The command that changes the usage ledger.

use serde::{Deserialize, Serialize};

use crate::name::NodeName;
use crate::time::UnixMillis;
use crate::trust::{Principal, may_write};
use crate::usage::{Account, UsageBatch};

/// See [`CommandKind::ChangeUsage1`](super::CommandKind::ChangeUsage1).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum UsageChange1 {
    /// Adds an agent's records.
    Add(UsageBatch),
    /// Raises one allowance of a quota until its period ends.
    Grant {
        /// The quota and its period.
        account: Account,
        /// The values of the quota's keys.
        row: String,
        /// The additional amount.
        amount: u64,
        /// Whether earlier grants are withdrawn.
        replace: bool,
    },
    /// Opens or ends the gap of an agent that is too old to meter.
    SetOldAgent {
        /// The agent's node.
        node: NodeName,
        /// The start of the gap, or `None` to end it.
        since: Option<UnixMillis>,
    },
}

impl UsageChange1 {
    pub(super) fn is_permitted(&self, principal: &Principal) -> bool {
        match self {
            Self::Add(batch) => matches!(principal, Principal::Node(node) if *node == batch.node),
            Self::SetOldAgent { .. } => matches!(principal, Principal::Server(_)),
            Self::Grant { account, .. } => may_write(principal, &account.service),
        }
    }
}
