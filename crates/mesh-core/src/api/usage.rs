//! API types for usage and quotas.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::name::{NodeName, RuleName, ServiceName};
use crate::policy::{CalendarUnit, QuotaAmount, QuotaUnit};
use crate::time::UnixMillis;
use crate::usage::{ChainId, JournalFault, Period, UsageGap};

/// A file format for usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum UsageFormat {
    /// CSV with one column per key.
    Csv,
    /// CSV with the columns of FOCUS 1.2.
    Focus,
    /// A batch of CloudEvents 1.0 in JSON.
    CloudEvents,
}

/// Selects and groups usage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UsageQuery {
    /// Only this service.
    pub service: Option<ServiceName>,
    /// Only meters with this name.
    pub meter: Option<RuleName>,
    /// The first day or month. Defaults to the month of `through`, or to this month.
    pub from: Option<Period>,
    /// The last day or month, inclusive. Defaults to this month.
    pub through: Option<Period>,
    /// One row per day or month, instead of one for the whole time.
    pub per: Option<CalendarUnit>,
    /// The keys to group by, which may include `status`. Defaults to all keys of the meters.
    pub by: Option<Vec<String>>,
    /// Only usage whose keys have these values.
    pub filter: BTreeMap<String, String>,
}

/// Usage totals.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UsageReport {
    /// The start of the reported time.
    pub from: UnixMillis,
    /// Its end, exclusive.
    pub to: UnixMillis,
    /// The keys that the rows are grouped by.
    pub by: Vec<String>,
    /// All keys that the selected usage can be grouped by.
    pub keys: Vec<String>,
    /// The totals, by period, service, meter and key.
    pub rows: Vec<UsageRow>,
    /// The times for which usage may be missing.
    pub gaps: Vec<UsageGap>,
}

/// The usage of one meter by one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UsageRow {
    /// The day or month, if the query has `per`.
    pub period: Option<Period>,
    /// The service that was used.
    pub service: ServiceName,
    /// The meter's name.
    pub meter: RuleName,
    /// The value of each key in `by`. It is empty if the requests had none.
    pub key: BTreeMap<String, String>,
    /// Requests, without retries.
    pub requests: u64,
    /// Retries and hedged attempts.
    pub retries: u64,
    /// TCP connections.
    pub connections: u64,
    /// Body or stream bytes from callers.
    pub request_bytes: u64,
    /// Body or stream bytes to callers.
    pub response_bytes: u64,
    /// The sum of the durations, in milliseconds.
    pub duration_ms: u64,
    /// The cost as a decimal, if the meter has a price.
    pub cost: Option<String>,
    /// The currency of `cost`.
    pub currency: Option<String>,
}

/// A request for usage as a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UsageExportRequest {
    /// The usage to export.
    pub query: UsageQuery,
    /// The file's format.
    pub format: UsageFormat,
}

/// Usage as a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UsageExport {
    /// A name to save it under.
    pub file_name: String,
    /// Its media type.
    pub content_type: String,
    /// Its content.
    pub text: String,
    /// The times for which usage may be missing.
    pub gaps: Vec<UsageGap>,
}

/// Signed records from an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UsageUpload {
    /// The epoch in which the agent read its positions. After a restore, it must start over.
    pub epoch: u64,
    /// When the agent's process started.
    pub started_at: UnixMillis,
    /// Why the agent cannot write its journal.
    pub fault: Option<JournalFault>,
    /// Open chains whose files no longer exist.
    pub lost: Vec<ChainId>,
    /// The chain of `lines`.
    pub chain: ChainId,
    /// Lines of the chain's file.
    pub lines: Vec<String>,
}

/// What the ledger has of a node's records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UsagePositions {
    /// The number of the last record of each open chain, by chain ID.
    pub open: BTreeMap<ChainId, u64>,
    /// The chains that are complete.
    pub closed: Vec<ChainId>,
    /// No chain up to this one is accepted.
    pub forgotten: ChainId,
}

impl UsagePositions {
    /// Returns the number up to which the ledger ignores the records of `chain`.
    pub fn of(&self, chain: ChainId) -> u64 {
        let is_closed = chain <= self.forgotten || self.closed.binary_search(&chain).is_ok();
        self.open.get(&chain).copied().unwrap_or(if is_closed { u64::MAX } else { 0 })
    }
}

/// The chains of records that the ledger knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UsageChains {
    /// Whether the totals equal the sum of all records that were added.
    pub balanced: bool,
    /// The chains, by node and age.
    pub chains: Vec<UsageChain>,
    /// All times for which usage may be missing.
    pub gaps: Vec<UsageGap>,
}

/// The records that one agent process wrote during at most one day.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UsageChain {
    /// The agent's node.
    pub node: NodeName,
    /// The chain's ID, which is the name of its file.
    pub chain: ChainId,
}

/// The result of comparing a chain's file with the ledger.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ChainAudit {
    /// The number of its records that the ledger has added.
    pub records: u64,
    /// Whether the agent no longer keeps the file, so that nothing was compared.
    pub expired: bool,
    /// The first difference.
    pub problem: Option<String>,
}

/// A quota in its current period.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct QuotaStatus {
    /// The limited service.
    pub service: ServiceName,
    /// The quota's name.
    pub name: RuleName,
    /// What it counts.
    pub unit: QuotaUnit,
    /// The allowance of each key, without grants.
    pub limit: u64,
    /// The length of a period.
    pub per: CalendarUnit,
    /// False in audit mode.
    pub enforced: bool,
    /// The end of the period.
    pub resets_at: UnixMillis,
    /// The keys that have usage or a grant, with the most used first.
    pub keys: Vec<QuotaKeyStatus>,
}

/// One allowance of a quota.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct QuotaKeyStatus {
    /// The value of each of the quota's keys.
    pub key: BTreeMap<String, String>,
    /// The amount used.
    pub used: u64,
    /// The amount granted in addition to the limit.
    pub granted: u64,
}

/// A request to raise one allowance until its period ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GrantQuotaRequest {
    /// The limited service.
    pub service: ServiceName,
    /// The quota's name.
    pub name: RuleName,
    /// The value of each of the quota's keys.
    pub key: BTreeMap<String, String>,
    /// The additional amount.
    pub amount: QuotaAmount,
    /// Whether earlier grants are withdrawn.
    #[serde(default)]
    pub replace: bool,
}
