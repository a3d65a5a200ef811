//! The balances of quotas: for agents, for operators, and as events.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use mesh_core::api::{Event, QuotaKeyStatus, QuotaStatus};
use mesh_core::name::NodeName;
use mesh_core::policy::{LimitKey, Mode, PolicyTable, UsageQuota};
use mesh_core::state::ClusterState;
use mesh_core::stream::{LeaderReply1, LeaderReport1};
use mesh_core::time::UnixMillis;
use mesh_core::usage::{Account, Ledger, QuotaBalance, SEPARATOR, UnsealedUsage};
use mesh_core::why::WhyResponse;
use mesh_net::clock;
use mesh_raft::Node;
use mesh_sys::sync::Unpoisoned;

use crate::leader::ReportSink;

/// The events of a quota, by the percentage used.
const THRESHOLDS: [(u128, &str); 2] = [(80, "quota_warning"), (100, "quota_exhausted")];
/// The maximum number of events for one quota and one change of the ledger.
const EVENTS_AT_ONCE_MAX: usize = 100;

/// The most rows that an agent is told of unasked in one reply.
const UNASKED_ROWS_MAX: usize = 500;
const USED_UP_FRESH_FOR: Duration = Duration::from_secs(1);

/// Replies to agents' reports on the leader.
pub(crate) struct QuotaBalancer {
    node: Node,
    table: Mutex<QuotaTable>,
}

/// State kind: *ephemeral*.
#[derive(Default)]
struct QuotaTable {
    epoch: u64,
    unsealed: UnsealedUsage,
    /// The rows that are used up and that peers have used, and when they were listed.
    used_up: Option<(Instant, Vec<(Account, String)>)>,
    /// Counts how often they were listed, so that each time others come first.
    turn: usize,
}

impl QuotaBalancer {
    pub(crate) fn new(node: Node) -> Self {
        Self { node, table: Mutex::default() }
    }

    /// Returns what this mesh has used and granted of `account`, by the rows that peers know.
    pub(crate) fn own_balances(
        &self, state: &ClusterState, account: &Account,
    ) -> BTreeMap<String, QuotaBalance> {
        let (rows, mut sums) =
            (self.lock(state).unsealed.balances(state.ledger(), account), BTreeMap::new());
        for (row, balance) in rows {
            let sum: &mut QuotaBalance =
                sums.entry(state.same_rows(account, &row).swap_remove(0)).or_default();
            *sum = [*sum, balance].into_iter().sum();
        }
        sums
    }

    fn lock(&self, state: &ClusterState) -> MutexGuard<'_, QuotaTable> {
        let mut table = self.table.lock().unpoisoned();
        if table.epoch != state.revision.epoch {
            *table = QuotaTable { epoch: state.revision.epoch, ..QuotaTable::default() };
        }
        table
    }
}

impl QuotaTable {
    /// After a failover, no host here has seen the keys that were refused in the peer.
    fn used_up(&mut self, state: &ClusterState) -> &[(Account, String)] {
        self.used_up.take_if(|(at, _)| at.elapsed() >= USED_UP_FRESH_FOR);
        let list = || {
            let mut found = Vec::new();
            for quota in state.tables::<UsageQuota>() {
                let account = Account::of_quota(quota, clock::now());
                for row in state.rows_of_peers(&account) {
                    let total = state.total_balance(&self.unsealed, &account, row);
                    if total.used >= quota.limit.count.saturating_add(total.granted) {
                        let rows = state.same_rows(&account, row).into_iter();
                        found.extend(rows.map(|row| (account.clone(), row)));
                    }
                }
            }
            self.turn = self.turn.wrapping_add(UNASKED_ROWS_MAX);
            let first = self.turn % found.len().max(1);
            found.rotate_left(first);
            (Instant::now(), found)
        };
        &self.used_up.get_or_insert_with(list).1
    }
}

impl ReportSink for QuotaBalancer {
    fn receive(&self, from: &NodeName, report: &LeaderReport1, reply: &mut LeaderReply1) {
        let Some(report) = &report.quotas else { return };
        let state = self.node.cluster_state();
        let mut table = self.lock(&state);
        let may_report = |account: &Account, row: &str| state.may_report(from, account, row);
        let mut balances = table.unsealed.receive(state.ledger(), from, report, may_report);
        let hosted = BTreeSet::from_iter(state.instances_on(from).map(|one| &one.spec.service));
        let unasked = table.used_up(&state).iter().filter(|(of, _)| hosted.contains(&of.service));
        let unasked = Vec::from_iter(unasked.take(UNASKED_ROWS_MAX));
        balances.extend(unasked.chunk_by(|a, b| a.0 == b.0).map(|rows| {
            let account = rows[0].0.clone();
            (account, rows.iter().map(|(_, row)| (row.clone(), QuotaBalance::default())).collect())
        }));
        for (account, rows) in &mut balances {
            for (row, balance) in rows {
                *balance = state.total_balance(&table.unsealed, account, row);
            }
        }
        reply.quotas = Some(balances);
    }
}

/// Returns the state of `quota` in the period of `now`.
pub(crate) fn status(state: &ClusterState, quota: &UsageQuota, now: UnixMillis) -> QuotaStatus {
    let (account, unit) = (Account::of_quota(quota, now), quota.limit.unit);
    let balances = state.sealed_balances(&account).into_iter();
    let mut keys = Vec::from_iter(balances.map(|(row, QuotaBalance { used, granted })| {
        QuotaKeyStatus { key: account.labels(&row).collect(), used, granted }
    }));
    keys.sort_by_key(|key| Reverse(key.used));
    QuotaStatus {
        service: quota.service.clone(),
        name: quota.name.clone(),
        unit,
        limit: quota.limit.count,
        per: quota.per,
        enforced: quota.mode == Mode::Enforce,
        resets_at: account.period.end(),
        keys,
    }
}

/// Adds a note to `response` for each quota that can apply to its request.
pub(crate) fn annotate(state: &ClusterState, response: &mut WhyResponse, now: UnixMillis) {
    let services = BTreeSet::from_iter(response.backends.iter().map(|one| &one.service));
    let caller = response.caller.as_service().map(|(peer, name)| {
        match state.own_service(&response.caller) {
            Some(_) => name.to_string(),
            None => format!("{name}@{peer}"),
        }
    });
    for quota in services.into_iter().flat_map(|service| state.tables_of::<UsageQuota>(service)) {
        let account = Account::of_quota(quota, now);
        let row = match quota.key.as_slice() {
            [] => Some(String::new()),
            [LimitKey::Identity] => caller.as_ref().map(|name| format!("{name}{SEPARATOR}")),
            _ => None,
        };
        let is_used_up = |row: &String| {
            let total = state.total_balance(&UnsealedUsage::default(), &account, row);
            total.used >= quota.limit.count.saturating_add(total.granted)
        };
        let effect = match row.as_ref().map(is_used_up) {
            _ if quota.mode != Mode::Enforce => "only counts".to_owned(),
            Some(true) => format!(
                "is USED UP: the requests that it applies to get 429 until {}",
                account.period.end()
            ),
            Some(false) => "is not used up".to_owned(),
            None => {
                format!(
                    "has an allowance for each key: see `mesh service quota list {}`",
                    quota.service
                )
            }
        };
        response.notes.push(format!(
            "{} ({}), {}, {effect}",
            quota.id(),
            quota.origin,
            quota.summary()
        ));
    }
}

/// Returns the events for what the ledger has gained since `before`: faults, gaps, grants and
/// thresholds.
pub(crate) fn events(before: &Ledger, state: &ClusterState, now: UnixMillis) -> Vec<Event> {
    let (ledger, mut events) = (state.ledger(), Vec::new());
    let mut push = |what: &str, subject: String, text: String| {
        let (what, by) = (what.to_owned(), "mesh".to_owned());
        events.push(Event {
            at: state.clock,
            revision: Some(state.revision),
            what,
            subject,
            by,
            text,
        });
    };
    for (node, _, fault) in changed(&before.faults, &ledger.faults) {
        push("usage_journal_failed", node.to_string(), fault.message.clone());
    }
    for (node, old, new) in changed(&before.gaps, &ledger.gaps) {
        for gap in new
            .iter()
            .filter(|gap| old.is_none_or(|old| old.iter().all(|known| known.from != gap.from)))
        {
            push(
                "usage_gap",
                node.as_ref().map_or("mesh", NodeName::as_str).to_owned(),
                gap.to_string(),
            );
        }
    }
    for ((account, row), _, amount) in
        changed(&before.grants, &ledger.grants).take(EVENTS_AT_ONCE_MAX)
    {
        let text = format!("{amount} more in {}", describe_row(account, row));
        push("quota_granted", format!("quota.{}/{}", account.service, account.name), text);
    }
    if changed(before.totals.accounts(), ledger.totals.accounts())
        .any(|(account, ..)| !account.is_meter())
    {
        for quota in state.tables::<UsageQuota>() {
            for (what, text) in crossings(before, ledger, quota, now) {
                push(what, quota.id(), text);
            }
        }
    }
    events
}

fn crossings(
    before: &Ledger, ledger: &Ledger, quota: &UsageQuota, now: UnixMillis,
) -> Vec<(&'static str, String)> {
    let (account, unit, empty) = (Account::of_quota(quota, now), quota.limit.unit, OrdMap::new());
    let [old, new] =
        [before, ledger].map(|of| of.totals.accounts().get(&account).unwrap_or(&empty));
    let mut found = Vec::new();
    for (row, old, new) in changed(old, new) {
        let limit = quota.limit.count.saturating_add(ledger.granted(&account, row));
        for (percent, what) in THRESHOLDS {
            let reaches = |used: u64| u128::from(used) * 100 >= u128::from(limit) * percent;
            if reaches(new.amount(unit)) && !old.is_some_and(|old| reaches(old.amount(unit))) {
                found.push((
                    what,
                    format!(
                        "{percent}% of {limit} {} used in {}",
                        unit.as_str(),
                        describe_row(&account, row)
                    ),
                ));
            }
        }
    }
    if found.len() > EVENTS_AT_ONCE_MAX {
        let more = found.split_off(EVENTS_AT_ONCE_MAX).len();
        found.push((
            "quota_warning",
            format!("{more} more thresholds reached: see `mesh service quota list`"),
        ));
    }
    found
}

fn describe_row(account: &Account, row: &str) -> String {
    let labels: String =
        account.labels(row).map(|(name, value)| format!(", {name}={value}")).collect();
    format!("{}{labels}", account.period)
}

/// Returns the key, the old value and the new value of each entry that was added or updated.
fn changed<'a, K: Ord, V: PartialEq>(
    old: &'a OrdMap<K, V>, new: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (&'a K, Option<&'a V>, &'a V)> {
    old.diff(new).filter_map(|item| match item {
        DiffItem::Add(key, new) => Some((key, None, new)),
        DiffItem::Update { old: (key, old), new: (_, new) } => Some((key, Some(old), new)),
        DiffItem::Remove(..) => None,
    })
}
