//! What peers have used of the quotas that they share with this mesh.
//!
//! It is replicated, because it is needed most while that peer is lost. It never reaches a report: each
//! request is billed only by the mesh that has served it.

use std::collections::BTreeMap;

use super::apply::at_most;
use super::diff::diff_map;
use super::table::{Applied, Context, Table};
use super::{ChangeVisitor, ClusterState, StateExtensions};
use crate::command::Rejected;
use crate::name::{Datacenter, ServiceName};
use crate::policy::{LimitKey, UsageQuota};
use crate::time::UnixMillis;
use crate::usage::{Account, QuotaBalance, QuotaReply, ROWS_MAX, SEPARATOR, UnsealedUsage};

const ROWS_OF_PEERS_MAX: usize = 8 * ROWS_MAX;

impl ClusterState {
    /// Returns what this mesh and its peers have used of a row, and have granted for it.
    pub fn total_balance(
        &self, unsealed: &UnsealedUsage, account: &Account, row: &str,
    ) -> QuotaBalance {
        let rows = self.same_rows(account, row);
        let stored = rows
            .first()
            .and_then(|row| self.extensions.peer_usage.get(&(account.clone(), row.clone())));
        let own = rows.iter().map(|row| unsealed.balance(self.ledger(), account, row));
        own.chain(stored.into_iter().flat_map(BTreeMap::values).copied()).sum()
    }

    /// Returns the total of each row of `account`, without what this mesh's agents have not sealed yet.
    pub fn sealed_balances(&self, account: &Account) -> BTreeMap<String, QuotaBalance> {
        let mut none = UnsealedUsage::default();
        let own = none.balances(self.ledger(), account).into_keys();
        let rows = own.map(|row| self.same_rows(account, &row).swap_remove(0));
        let rows = rows.chain(self.rows_of_peers(account).cloned());
        rows.map(|row| (row.clone(), self.total_balance(&none, account, &row))).collect()
    }

    /// Returns the used part of each allowance of `quota` in the period of `now`.
    pub fn used_parts(
        &self, quota: &UsageQuota, now: UnixMillis,
    ) -> impl Iterator<Item = f64> + use<> {
        let (balances, limit) =
            (self.sealed_balances(&Account::of_quota(quota, now)), quota.limit.count);
        let used = balances.into_values().filter(|balance| balance.used > 0);
        used.map(move |it| it.used as f64 / limit.saturating_add(it.granted).max(1) as f64)
    }

    /// Returns the rows of `account` that peers have reported.
    pub fn rows_of_peers<'a>(&'a self, account: &'a Account) -> impl Iterator<Item = &'a String> {
        let rows = self.extensions.peer_usage.range((account.clone(), String::new())..);
        rows.take_while(move |((of, _), _)| of == account).map(|((_, row), _)| row)
    }

    /// Returns the rows that share one allowance with `row`, of which the first is the one that peers
    /// know. They differ only in the member of the group that the caller runs in.
    pub fn same_rows(&self, account: &Account, row: &str) -> Vec<String> {
        let of_members = || {
            let group = self.view().group_sharing(&account.service)?;
            let (caller, rest) = row.split_once(SEPARATOR)?;
            let (name, peer) = caller.split_once('@').map_or((caller, None), |(a, b)| (a, Some(b)));
            let is_member =
                peer.is_none_or(|peer| group.members.iter().any(|it| it.as_str() == peer));
            (is_member && group.shares(&name.parse().ok()?)).then_some(())?;
            let others = group.members.iter().map(|peer| format!("{name}@{peer}{SEPARATOR}{rest}"));
            Some([format!("{name}{SEPARATOR}{rest}")].into_iter().chain(others).collect())
        };
        let by_caller = account.key.first() == Some(&LimitKey::Identity);
        by_caller.then(of_members).flatten().unwrap_or_else(|| vec![row.to_owned()])
    }

    /// Returns the current accounts of the quotas that `peer` hears of, each with the account that it is
    /// told. Only in a group do two meshes agree on what a caller's name means.
    pub fn accounts_offered_to(
        &self, peer: &Datacenter, now: UnixMillis,
    ) -> Vec<(Account, Account)> {
        let of_quota = |quota: &UsageQuota| {
            let own = Account::of_quota(quota, now);
            let names = match self.is_shared_with(peer, &quota.service) {
                true => vec![quota.service.clone()],
                false if quota.key.contains(&LimitKey::Identity) => Vec::new(),
                false => self.names_offered_to(peer, &quota.service),
            };
            names.into_iter().map(move |service| (own.clone(), Account { service, ..own.clone() }))
        };
        self.tables::<UsageQuota>().flat_map(of_quota).collect()
    }

    /// Returns the part of what `peer` has `reported` that applies here and is new.
    pub fn new_peer_balances(
        &self, peer: &Datacenter, reported: &QuotaReply, now: UnixMillis,
    ) -> QuotaReply {
        let of_quota = |quota: &UsageQuota| {
            let (own, service) = (Account::of_quota(quota, now), &quota.service);
            let mut names: Vec<ServiceName> = self.standbys_in(peer, service);
            names.push(service.clone());
            let is_counted =
                self.is_shared_with(peer, service) || self.trusts_users_of(peer, service);
            let is_same = |theirs: &Account| {
                names.contains(&theirs.service)
                    && own == Account { service: service.clone(), ..theirs.clone() }
            };
            let is_new = |(row, balance): &&(String, QuotaBalance)| {
                let stored = self.extensions.peer_usage.get(&(own.clone(), row.clone()));
                own.is_well_formed(row) && stored.and_then(|of| of.get(peer)) != Some(balance)
            };
            let rows = reported.iter().filter(|(account, _)| is_counted && is_same(account));
            let rows = Vec::from_iter(rows.flat_map(|(_, rows)| rows).filter(is_new).cloned());
            (!rows.is_empty()).then_some((own, rows))
        };
        self.tables::<UsageQuota>().filter_map(of_quota).collect()
    }
}

pub(super) struct PeerUsage;

impl Table for PeerUsage {
    type Change<'a> = (&'a Datacenter, &'a QuotaReply);

    const IS_PRIVATE: bool = true;

    fn apply(
        state: &mut ClusterState, (peer, balances): Self::Change<'_>, _: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        let stored = &mut state.extensions.peer_usage;
        for (account, rows) in balances {
            for (row, QuotaBalance { used, granted }) in rows {
                let of_row = stored.entry((account.clone(), row.clone())).or_default();
                let balance = of_row.entry(peer.clone()).or_default();
                // A new leader of the peer has not heard from all of its agents yet.
                *balance = QuotaBalance { used: balance.used.max(*used), granted: *granted };
            }
        }
        at_most("number of quota rows of peers", stored.len(), ROWS_OF_PEERS_MAX)?;
        Ok(Applied::default())
    }

    /// Usage cannot be undone.
    fn restore(state: &mut ClusterState, backup: &StateExtensions, is_same_mesh: bool) {
        if !is_same_mesh {
            state.extensions.peer_usage = backup.peer_usage.clone();
        }
    }

    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor) {
        diff_map(
            "peer_usage",
            &before.extensions.peer_usage,
            &after.extensions.peer_usage,
            visitor,
        );
    }

    /// Drops the periods that have ended.
    fn clean_up(state: &mut ClusterState, now: UnixMillis) {
        let stored = &mut state.extensions.peer_usage;
        for key in stored.clone().keys().filter(|(account, _)| account.period.end() <= now) {
            stored.remove(key);
        }
    }
}
