//! This host's estimate of how much of each quota is used.
//!
//! The estimate is the leader's last balance plus the host's own usage since. It is never above the
//! true amount, so a key always gets its whole allowance.

use std::mem;
use std::time::Duration;

use hashbrown::HashMap;
use mesh_core::name::ServiceName;
use mesh_core::policy::{QuotaUnit, UsageQuota};
use mesh_core::time::UnixMillis;
use mesh_core::usage::{
    Account, AccountKind, Period, QuotaBalance, QuotaReply, QuotaReport, ROWS_MAX, UsageCounts,
    UsageTable, overflow_row,
};
use tokio::time::Instant;

/// How long the leader may be silent before `on_loss` applies. It outlasts an election.
const LOSS_AFTER: Duration = Duration::from_secs(15);
/// About how many rows without recent requests are refreshed in each report.
const IDLE_ROWS_PER_REPORT: usize = 200;

type Rows = HashMap<String, Allowance>;

/// The allowances of all quotas on this host.
#[derive(Debug, Default)]
pub struct Allowances {
    services: HashMap<ServiceName, Vec<(Account, Rows)>>,
    /// When the leader last replied, or when a reply was first needed.
    heard_at: Option<Instant>,
    reports: usize,
}

/// One row of a quota in one period.
#[derive(Debug, Default)]
pub(crate) struct Allowance {
    balance: QuotaBalance,
    /// The part of the used amount that the agent has not collected.
    uncollected: u64,
    /// Whether a request has needed the row since the last report.
    is_active: bool,
}

impl Allowance {
    /// Returns the limit including grants, and what is left of it.
    pub(crate) fn limit_and_remaining(&self, quota: &UsageQuota) -> (u64, u64) {
        let limit = quota.limit.count.saturating_add(self.balance.granted);
        (limit, limit.saturating_sub(self.balance.used))
    }

    pub(crate) fn charge(&mut self, amount: u64) {
        self.balance.used = self.balance.used.saturating_add(amount);
    }

    pub(super) fn refund(&mut self, amount: u64) {
        self.balance.used = self.balance.used.saturating_sub(amount);
    }

    /// Makes a charge final, so that it goes into the ledger.
    pub(super) fn settle(&mut self, amount: u64) {
        self.uncollected = self.uncollected.saturating_add(amount);
    }
}

impl Allowances {
    /// Returns the rows to ask the leader about: the active ones, and the others in turn.
    pub fn wanted(&mut self) -> Vec<(Account, Vec<String>)> {
        self.reports = self.reports.wrapping_add(1);
        let count: usize = self.services.values().flatten().map(|(_, rows)| rows.len()).sum();
        let (turns, mut wanted) = (count / IDLE_ROWS_PER_REPORT + 1, Vec::new());
        let mut budget = QuotaReport::WANTED_MAX / 2;
        for (account, rows) in self.services.values_mut().flatten() {
            let due = rows.iter_mut().enumerate().filter_map(|(index, (row, allowance))| {
                let is_active = budget > 0 && mem::take(&mut allowance.is_active);
                budget -= usize::from(is_active);
                (is_active || index % turns == self.reports % turns).then(|| row.clone())
            });
            wanted.push((account.clone(), due.collect()));
        }
        wanted
    }

    /// Applies balances from the leader, or from the agent's previous process.
    pub fn update(&mut self, balances: &QuotaReply) {
        self.heard_at = Some(Instant::now());
        for (account, balances) in balances {
            let rows = self.rows(&account.service, |known| known == account, || account.clone());
            for (row, QuotaBalance { used, granted }) in balances {
                let Allowance { balance, uncollected, .. } =
                    rows.entry_ref(row.as_str()).or_default();
                balance.used = balance.used.max(used.saturating_add(*uncollected));
                balance.granted = *granted;
            }
        }
    }

    /// Returns every balance.
    pub fn balances(&self) -> QuotaReply {
        let balances =
            |rows: &Rows| rows.iter().map(|(row, one)| (row.clone(), one.balance)).collect();
        self.services
            .values()
            .flatten()
            .map(|(account, rows)| (account.clone(), balances(rows)))
            .collect()
    }

    /// Records that the host has no quota, so that the leader's silence is no loss.
    pub fn expect_no_reply(&mut self) {
        self.heard_at = None;
    }

    pub(crate) fn is_leader_lost(&mut self) -> bool {
        self.heard_at.get_or_insert_with(Instant::now).elapsed() > LOSS_AFTER
    }

    /// Returns the allowance of `row` at the time `now`.
    pub(crate) fn of(&mut self, quota: &UsageQuota, row: &str, now: UnixMillis) -> &mut Allowance {
        let (period, kind) =
            (Period::containing(quota.per, now), AccountKind::Quota(quota.limit.unit));
        let is_match = |known: &Account| {
            known.name == quota.name
                && known.period == period
                && known.kind == kind
                && known.key == quota.key
        };
        let rows = self.rows(&quota.service, is_match, || Account::of_quota(quota, now));
        let allowance = if rows.len() < ROWS_MAX || rows.contains_key(row) {
            rows.entry_ref(row).or_default()
        } else {
            rows.entry(overflow_row(&quota.key, row, rows.len())).or_default()
        };
        allowance.is_active = true;
        allowance
    }

    /// Takes the settled amounts, and forgets the periods that ended before `at`.
    pub(super) fn take(&mut self, at: UnixMillis) -> UsageTable {
        let mut table = UsageTable::default();
        for (account, rows) in self.services.values_mut().flatten() {
            for (row, allowance) in rows.iter_mut().filter(|(_, one)| one.uncollected > 0) {
                let (amount, zero) =
                    (mem::take(&mut allowance.uncollected), UsageCounts::default());
                let counts = if account.kind == AccountKind::Quota(QuotaUnit::Bytes) {
                    UsageCounts { request_bytes: amount, ..zero }
                } else {
                    UsageCounts { requests: amount, ..zero }
                };
                table.add(account, row, counts);
            }
        }
        self.services.retain(|_, accounts| {
            accounts.retain(|(account, _)| at < account.period.end());
            !accounts.is_empty()
        });
        table
    }

    fn rows(
        &mut self, service: &ServiceName, is_match: impl Fn(&Account) -> bool,
        create: impl FnOnce() -> Account,
    ) -> &mut Rows {
        let accounts = self.services.entry(service.clone()).or_default();
        let index =
            accounts.iter().position(|(account, _)| is_match(account)).unwrap_or_else(|| {
                accounts.push((create(), Rows::new()));
                accounts.len() - 1
            });
        &mut accounts[index].1
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::policy::{CalendarUnit, LimitKey, Mode, Origin, QuotaAmount};

    use super::*;

    fn quota(per: CalendarUnit) -> UsageQuota {
        UsageQuota {
            service: "orders".parse().unwrap(),
            name: "free".parse().unwrap(),
            key: vec![LimitKey::User],
            claims: [].into(),
            limit: QuotaAmount { count: 10, unit: QuotaUnit::Requests },
            per,
            mode: Mode::Enforce,
            fails_closed: false,
            origin: Origin { file: "orders.toml".into(), line: 1 },
        }
    }

    /// Uses one request, and returns how many are left.
    fn spend(all: &mut Allowances, quota: &UsageQuota, row: &str, now: UnixMillis) -> u64 {
        let allowance = all.of(quota, row, now);
        allowance.charge(1);
        allowance.settle(1);
        allowance.limit_and_remaining(quota).1
    }

    #[test]
    fn usage_and_grants_end_with_their_period() {
        for period in
            ["2028-02-28", "2028-02", "2028-12"].map(|text| text.parse::<Period>().unwrap())
        {
            let (mut all, quota) = (Allowances::default(), quota(period.unit()));
            let (last, next) = (UnixMillis(period.end().0 - 1), period.end());
            let balance = QuotaBalance { used: 12, granted: 5 };
            let reply = vec![(Account::of_quota(&quota, last), vec![("a\t".to_owned(), balance)])];
            all.update(&reply);
            // The clock steps back once.
            let left =
                [period.start(), last, next, last].map(|now| spend(&mut all, &quota, "a\t", now));
            assert_eq!(left, [2, 1, 9, 0], "{period}");
            let taken = Vec::from_iter(all.take(next).rows().map(|(.., counts)| counts.requests));
            assert_eq!((taken, all.balances().len()), (vec![3, 1], 1));
            all.update(&reply);
            assert_eq!(
                spend(&mut all, &quota, "a\t", next),
                8,
                "a late reply is for the old period"
            );
        }
    }

    #[test]
    fn million_invented_tenants_keep_the_allowances_bounded() {
        let (mut all, quota, now) =
            (Allowances::default(), quota(CalendarUnit::Day), UnixMillis(0));
        for tenant in 0..1_000_000 {
            spend(&mut all, &quota, &format!("{tenant}\t"), now);
        }
        assert_eq!(all.balances()[0].1.len(), ROWS_MAX + 1);
        assert_eq!(
            all.take(now).rows().map(|(.., counts)| counts.requests).sum::<u64>(),
            1_000_000
        );
        assert_eq!(spend(&mut all, &quota, "0\t", now), 8, "a known tenant keeps its allowance");
    }
}
