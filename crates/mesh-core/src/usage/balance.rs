//! Computes how much of a quota is used, from the ledger and from what agents have not sealed yet.
//!
//! Unsealed usage is reported under the number of the record that will hold it, and is dropped once
//! the ledger has that record. A balance is therefore never too high.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Account, AccountKind, ChainId, Ledger, UsageTable, overflow_row};
use crate::name::NodeName;

/// The number of records per node that are remembered until the ledger has them.
const RECORDS_PER_NODE_MAX: usize = 4;

/// An agent's report to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuotaReport {
    /// The chain and the number of the agent's next record.
    pub record: (ChainId, u64),
    /// The quota usage that this record will hold so far.
    pub unsealed: UsageTable,
    /// The rows whose balances the agent needs.
    pub wanted: Vec<(Account, Vec<String>)>,
}

impl QuotaReport {
    /// The maximum number of wanted rows.
    pub const WANTED_MAX: usize = 2_000;
    /// The size to which agents limit `unsealed`, in bytes.
    pub const UNSEALED_BYTES: usize = 256 << 10;
}

/// The balances of quotas, by account and row.
pub type QuotaReply = Vec<(Account, Vec<(String, QuotaBalance)>)>;

/// The state of one allowance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuotaBalance {
    /// The amount used on all hosts.
    pub used: u64,
    /// The amount granted in addition to the quota's limit.
    pub granted: u64,
}

impl std::iter::Sum for QuotaBalance {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, Self { used, granted }| Self {
            used: sum.used.saturating_add(used),
            granted: sum.granted.saturating_add(granted),
        })
    }
}

/// The quota usage that the ledger does not have yet. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub struct UnsealedUsage {
    reports: BTreeMap<NodeName, BTreeMap<(ChainId, u64), UsageTable>>,
    sums: Sums,
    /// `Ledger::records` when `reports` was last compared with the ledger.
    records: u64,
}

#[derive(Debug, Default)]
struct Sums(BTreeMap<Account, BTreeMap<String, i128>>);

impl UnsealedUsage {
    /// Stores the report of `node` and replies to it, for the rows that the node `may_report`.
    pub fn receive(
        &mut self, ledger: &Ledger, node: &NodeName, report: &QuotaReport,
        may_report: impl Fn(&Account, &str) -> bool,
    ) -> QuotaReply {
        self.drop_sealed(ledger);
        let is_valid =
            |account: &Account, row: &str| account.is_well_formed(row) && may_report(account, row);
        let (chain, number) = report.record;
        if number > ledger.position(node, chain)
            && report.unsealed.bytes() <= 2 * QuotaReport::UNSEALED_BYTES
        {
            let mut usage = UsageTable::default();
            let rows = report.unsealed.rows().filter(|(account, row, _)| is_valid(account, row));
            rows.for_each(|(account, row, counts)| usage.add(account, row, counts));
            self.sums.add(&usage, 1);
            let reports = self.reports.entry(node.clone()).or_default();
            let mut replaced = reports.insert(report.record, usage);
            if reports.len() > RECORDS_PER_NODE_MAX {
                replaced = reports.pop_first().map(|(_, usage)| usage);
            }
            self.sums.add(&replaced.unwrap_or_default(), -1);
        }
        let mut budget = QuotaReport::WANTED_MAX;
        let reply = report.wanted.iter().take(budget).map(|(account, rows)| {
            let rows = rows.iter().take(budget).filter(|row| is_valid(account, row));
            let rows =
                Vec::from_iter(rows.map(|row| (row.clone(), self.balance(ledger, account, row))));
            budget -= rows.len();
            (account.clone(), rows)
        });
        reply.collect()
    }

    fn drop_sealed(&mut self, ledger: &Ledger) {
        if std::mem::replace(&mut self.records, ledger.records) == ledger.records {
            return;
        }
        self.reports.retain(|node, reports| {
            reports.retain(|(chain, number), usage| {
                let is_pending = *number > ledger.position(node, *chain);
                if !is_pending {
                    self.sums.add(usage, -1);
                }
                is_pending
            });
            !reports.is_empty()
        });
    }

    /// Returns the rows of `account` that have usage or a grant in this mesh, with their balances.
    pub fn balances(
        &mut self, ledger: &Ledger, account: &Account,
    ) -> BTreeMap<String, QuotaBalance> {
        self.drop_sealed(ledger);
        let sealed = ledger.totals.accounts().get(account).into_iter().flat_map(|rows| rows.keys());
        let unsealed = self.sums.0.get(account).into_iter().flat_map(BTreeMap::keys);
        let grants = ledger.grants.range((account.clone(), String::new())..).map(|(key, _)| key);
        let granted = grants.take_while(|(of, _)| of == account).map(|(_, row)| row);
        let rows = sealed.chain(unsealed).chain(granted);
        rows.map(|row| (row.clone(), self.balance(ledger, account, row))).collect()
    }

    /// Returns the balance of one row in this mesh.
    pub fn balance(&self, ledger: &Ledger, account: &Account, row: &str) -> QuotaBalance {
        let AccountKind::Quota(unit) = account.kind else { return QuotaBalance::default() };
        let sealed = ledger.totals.accounts().get(account).and_then(|rows| {
            let is_full = rows.len() >= ledger.rows_in_share(account).unwrap_or(0);
            let shared =
                || rows.get(&is_full.then(|| overflow_row(&account.key, row, rows.len()))?);
            rows.get(row).or_else(shared)
        });
        let unsealed = self.sums.0.get(account).and_then(|rows| rows.get(row)).unwrap_or(&0);
        let used = unsealed + i128::from(sealed.map_or(0, |counts| counts.amount(unit)));
        QuotaBalance {
            used: used.try_into().unwrap_or(u64::MAX),
            granted: ledger.granted(account, row),
        }
    }
}

impl Sums {
    fn add(&mut self, usage: &UsageTable, sign: i128) {
        for (account, rows) in usage.accounts() {
            let AccountKind::Quota(unit) = account.kind else { continue };
            let sums = self.0.entry(account.clone()).or_default();
            for (row, counts) in rows {
                let sum = sums.entry(row.clone()).or_default();
                *sum += sign * i128::from(counts.amount(unit));
                if *sum == 0 {
                    sums.remove(row);
                }
            }
            if sums.is_empty() {
                self.0.remove(account);
            }
        }
    }
}
