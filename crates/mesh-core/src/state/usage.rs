//! Applies changes to the usage ledger.

use imbl::OrdMap;

use super::apply::{at_most, not_found};
use super::audit_format::entry_body;
use super::diff::{diff_map, sides};
use super::table::{Applied, Context, Table};
use super::{ChangeVisitor, ClusterState, MeshState, StateExtensions};
use crate::audit::EntryBody;
use crate::command::{Rejected, UsageChange1};
use crate::feature::Feature;
use crate::name::{NodeName, ServiceName};
use crate::policy::{LimitKey, UsageQuota};
use crate::time::UnixMillis;
use crate::usage::{Account, Ledger, ROWS_MAX, SEPARATOR, UsagePurge};

impl ClusterState {
    /// Returns the usage ledger.
    pub fn ledger(&self) -> &Ledger {
        &self.extensions.usage
    }

    /// Removes the ledger from a backup if a restore into `current`, the same mesh, would ignore it.
    pub fn strip_usage(&mut self, current: &Self) {
        if self.ledger().records <= current.ledger().records {
            self.extensions.usage = Ledger::default();
        }
    }
}

pub(super) struct Usage;

impl Table for Usage {
    type Change<'a> = &'a UsageChange1;

    fn apply(
        state: &mut ClusterState, change: &UsageChange1, context: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        let (core, ledger) = (&state.core, &mut state.extensions.usage);
        let audit_entry = match change {
            UsageChange1::Add(batch) => {
                core.nodes.get(&batch.node).ok_or_else(|| not_found("node", &batch.node))?;
                if batch.epoch != core.revision.epoch {
                    return Err(not_found("epoch", batch.epoch));
                }
                ledger.add_with(
                    batch,
                    context.at,
                    core.supports(Feature::LedgerShares),
                    |account, row| core.may_report(&batch.node, account, row),
                );
                None
            }
            UsageChange1::SetOldAgent { node, since } => {
                ledger.set_old_agent(node, *since, context.at);
                None
            }
            UsageChange1::Grant { account, row, amount, replace } => {
                let kept = if *replace { 0 } else { ledger.granted(account, row) };
                Some(set_grant(ledger, account, row, kept.saturating_add(*amount))?)
            }
        };
        Ok(audit_entry.into())
    }

    /// Usage cannot be undone, so an older backup of the same mesh leaves the ledger as it is.
    /// Otherwise agents resend their records from the backup's positions.
    fn restore(state: &mut ClusterState, backup: &StateExtensions, is_same_mesh: bool) {
        if !is_same_mesh || backup.usage.records > state.ledger().records {
            state.extensions.usage = backup.usage.clone();
        } else if let Some((epoch, _)) = &mut state.extensions.usage.current_at {
            *epoch = state.core.revision.epoch;
        }
    }

    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor) {
        diff_ledger(before.ledger(), after.ledger(), visitor);
    }

    /// Drops the grants of expired periods, and the positions of removed nodes.
    fn clean_up(state: &mut ClusterState, at: UnixMillis) {
        let doubted_ms = state.clock.since(state.certain_time(state.clock));
        let (core, ledger) = (&state.core, &mut state.extensions.usage);
        if ledger.current_at.is_some() {
            ledger.mark_current(core.revision.epoch, at.plus(doubted_ms));
        }
        ledger.forget_nodes(at, |node| core.nodes.contains_key(node));
        for key in ledger.grants.clone().keys() {
            let period = key.0.period;
            if ledger.kept_from.get(&period.unit()).is_some_and(|from| period.end() <= *from) {
                ledger.grants.remove(key);
            }
        }
    }
}

/// Deletes totals. `Usage` does everything else for the ledger.
pub(super) struct Purging;

impl Table for Purging {
    type Change<'a> = &'a UsagePurge;

    fn apply(
        state: &mut ClusterState, purge: &UsagePurge, context: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        let UsagePurge { service, meter, before } = purge;
        // Deleting these would renew the allowances.
        let quotas = state.tables_of::<UsageQuota>(service);
        let current = Vec::from_iter(quotas.map(|quota| Account::of_quota(quota, context.at)));
        let ledger = &mut state.extensions.usage;
        let rows = ledger.remove(|account| purge.selects(account) && !current.contains(account));
        let target =
            meter.as_ref().map_or(service.to_string(), |name| format!("meter.{service}/{name}"));
        let time = before.map(|first| format!(" before {first}")).unwrap_or_default();
        if rows == 0 {
            return Err(not_found("usage of", format!("{target}{time}")));
        }
        ledger.days_kept_from.remove(service);
        Ok(Some(entry_body("purge_usage", target, format!("{rows} rows{time}"), String::new()))
            .into())
    }

    fn restore(_: &mut ClusterState, _: &StateExtensions, _: bool) {}

    fn changes(_: &ClusterState, _: &ClusterState, _: &mut impl ChangeVisitor) {}
}

impl MeshState {
    /// Returns whether `node` can count usage of `service`: it may host it, or it is external.
    pub fn may_meter(&self, node: &NodeName, service: &ServiceName) -> bool {
        self.nodes.get(node).is_some_and(|node| node.policy.allows(service))
            || self.policy.services.get(service).is_some_and(|entry| entry.external.is_some())
    }

    /// Returns whether `node` may report `row`. For an external service, it must be allowed to host
    /// the caller.
    pub fn may_report(&self, node: &NodeName, account: &Account, row: &str) -> bool {
        let Some(policy) = self.nodes.get(node).map(|node| &node.policy) else { return false };
        let caller = row
            .split(SEPARATOR)
            .next()
            .filter(|_| account.key.first() == Some(&LimitKey::Identity));
        policy.allows(&account.service)
            || self.may_relay(node, &account.service)
            || self.may_meter(node, &account.service)
                && caller.and_then(|name| name.parse().ok()).is_none_or(|name| policy.allows(&name))
    }
}

fn set_grant(
    ledger: &mut Ledger, account: &Account, row: &str, total: u64,
) -> Result<EntryBody, Rejected> {
    let key = (account.clone(), row.to_owned());
    let others =
        ledger.grants.keys().filter(|other| other.0.service == account.service && **other != key);
    at_most("number of the service's grants", others.count() + 1, ROWS_MAX)?;
    let before =
        if total == 0 { ledger.grants.remove(&key) } else { ledger.grants.insert(key, total) };
    // The key names a customer, and every operator can read the audit log.
    let target = format!("quota.{}/{}", account.service, account.name);
    let describe = |amount: u64| format!("{amount} more in {}", account.period);
    Ok(entry_body("grant_quota", target, before.map(describe).unwrap_or_default(), describe(total)))
}

/// Reports every part of the ledger that differs to `visitor`.
fn diff_ledger(old: &Ledger, new: &Ledger, visitor: &mut impl ChangeVisitor) {
    let Ledger {
        totals,
        grants,
        chains,
        forgotten,
        gaps,
        old_agents,
        current_at,
        faults,
        kept_from,
        days_kept_from,
        records: _,
        added: _,
        expired: _,
    } = new;
    let empty = OrdMap::new();
    for (account, before, after) in old.totals.accounts().diff(totals.accounts()).map(sides) {
        for (row, before, after) in
            before.unwrap_or(&empty).diff(after.unwrap_or(&empty)).map(sides)
        {
            visitor.object("usage_totals", (account, row), before, after);
        }
    }
    diff_map("usage_grants", &old.grants, grants, visitor);
    diff_map("usage_chains", &old.chains, chains, visitor);
    diff_map("usage_forgotten", &old.forgotten, forgotten, visitor);
    diff_map("usage_gaps", &old.gaps, gaps, visitor);
    diff_map("usage_old_agents", &old.old_agents, old_agents, visitor);
    if old.current_at != *current_at {
        visitor.object("usage_current_at", (), old.current_at.as_ref(), current_at.as_ref());
    }
    diff_map("usage_faults", &old.faults, faults, visitor);
    diff_map("usage_kept_from", &old.kept_from, kept_from, visitor);
    diff_map("usage_days_kept_from", &old.days_kept_from, days_kept_from, visitor);
    let [before, after] =
        [old, new].map(|of| (of.records > 0).then_some((of.records, of.added, of.expired)));
    if before != after {
        visitor.object("usage_sums", (), before.as_ref(), after.as_ref());
    }
}
