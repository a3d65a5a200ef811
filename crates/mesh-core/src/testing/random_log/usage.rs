//! Random commands for the usage ledger.

use super::{DAY_MS, HOSTS, Proposal};
use crate::command::{CommandKind, UsageChange1};
use crate::policy::{CalendarUnit, LimitKey, Price, QuotaUnit};
use crate::state::ClusterState;
use crate::testing::{START, TestRng, admin, agent, key, name, server};
use crate::time::UnixMillis;
use crate::usage::{
    Account, AccountKind, JournalFault, Period, UsageBatch, UsageCounts, UsageRecord, UsageTable,
    VerifiedRecord,
};

pub(super) fn any_usage(rng: &mut TestRng, state: &ClusterState) -> Proposal {
    let host = rng.pick(&HOSTS);
    let (change, by) = match rng.below(6) {
        0 => {
            let account = account(START, AccountKind::Quota(QuotaUnit::Requests));
            let (amount, replace) = (rng.below(3) * 100, rng.below(2) == 0);
            (UsageChange1::Grant { account, row: "web\t".to_owned(), amount, replace }, admin())
        }
        1 => {
            let since = (rng.below(2) == 0).then_some(START);
            (UsageChange1::SetOldAgent { node: name(host), since }, server())
        }
        _ => (UsageChange1::Add(any_batch(rng, state, host)), agent(host)),
    };
    (CommandKind::ChangeUsage1(Box::new(change)), by)
}

fn account(at: UnixMillis, kind: AccountKind) -> Account {
    let period = Period::containing(CalendarUnit::Day, at);
    Account {
        period,
        service: name("shop"),
        name: name("api"),
        key: vec![LimitKey::Identity],
        kind,
    }
}

fn any_batch(rng: &mut TestRng, state: &ClusterState, host: &str) -> UsageBatch {
    let days_ago = |days: u64| UnixMillis(START.0 - days * DAY_MS);
    let from = days_ago(rng.below(3) * 30);
    let (node, chain) = (name(host), from.0);
    let number = state.ledger().position(&node, chain).saturating_add(1).min(200);
    let mut usage = UsageTable::default();
    let price = Price { currency: "EUR".to_owned(), million_requests: 4, gib: 2 };
    let counts = UsageCounts { requests: 1 + rng.below(9), ..UsageCounts::default() };
    // Totals expire once there are enough newer days.
    for day in 0..if rng.below(12) == 0 { 70 } else { 1 } {
        let kind = AccountKind::Meter(Some(price.clone()));
        usage.add(&account(days_ago(day), kind), "web\t2xx", counts);
    }
    let mut quota = account(START, AccountKind::Quota(QuotaUnit::Bytes));
    usage.add(&quota, "web\t", counts);
    if rng.below(6) == 0 {
        // Only some nodes may report this row.
        quota.service = name("mail");
        usage.add(&quota, "malformed", counts);
    }
    let hash = |number: u64| key(u8::try_from(number).unwrap());
    let record = UsageRecord {
        node: node.clone(),
        chain,
        number,
        previous: (number > 1).then(|| hash(number - 1)),
        follows: (rng.below(4) == 0).then_some(chain - 1),
        from,
        to: from.plus(10),
        is_last: rng.below(4) == 0,
        recovered_at: (rng.below(4) == 0).then(|| from.plus(20)),
        usage,
    };
    let verified = VerifiedRecord { record, hash: hash(number), key: key(3) };
    UsageBatch {
        epoch: state.revision.epoch,
        node,
        started_at: START,
        fault: (rng.below(4) == 0).then(|| JournalFault { since: from, message: "full".into() }),
        lost: Vec::from_iter((rng.below(6) == 0).then(|| days_ago(60).0)),
        chain,
        records: vec![(rng.below(8) > 0).then_some(verified)],
    }
}
