//! Divides a mesh-wide rate limit among hosts. This module does no I/O.
//!
//! State kind: *ephemeral*, on the leader. Every agent that hosts the service periodically reports
//! how many requests it received, and gets back its share of the limit's rate and burst.
//!
//! Invariant: the shares that agents hold never add up to more than the whole limit. A share grows
//! only by quota that other agents have released in a later report, or whose lease has expired.
//! This holds because an agent applies only the response to its latest report, and measures the
//! lease from when it sent that report.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::limits::SHARE_LEASE_MS;
use crate::name::NodeName;

/// The whole of a limit. Shares are fractions of this value.
pub const WHOLE: u32 = 1_000_000;
/// The part of a limit that is divided equally, so that a host with new traffic can admit some of
/// it immediately.
const EQUAL_PART: u32 = WHOLE / 50;

/// An agent's report on one limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Demand {
    /// The share that the agent holds, or 0 if its lease has expired.
    pub share: u32,
    /// The number of requests since its last report, including rejected ones.
    pub calls: u32,
}

/// The allocation of one limit among hosts.
#[derive(Clone, Debug, Default)]
pub struct QuotaAllocator {
    holders: BTreeMap<NodeName, Holder>,
    /// The total demand of all holders.
    total_demand: u64,
    /// The sum of all shares, which never exceeds `WHOLE`.
    allocated: u64,
    /// The number of holders that have less than their fair share because others have not released
    /// quota yet.
    underserved_holders: u64,
    /// A lower bound on the next lease expiry.
    next_expiry: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Holder {
    /// The number of its latest report.
    report_number: u64,
    /// The largest share that it may be using.
    share: u32,
    underserved: bool,
    /// Its smoothed recent demand, in sixteenths of a request.
    calls: u64,
    /// When its lease expires, in milliseconds on the leader's clock.
    expires_at: u64,
}

impl QuotaAllocator {
    /// Handles report `number` from `node` and returns the node's share, or `None` if a later
    /// report was already handled. `now` is in milliseconds on any monotonic clock.
    ///
    /// A new leader does not know which shares its predecessor granted. Until those leases expire
    /// it passes `grow = false`: no share grows, and a node without a share gets none.
    pub fn answer(
        &mut self, now: u64, node: &NodeName, (number, demand): (u64, Demand), grow: bool,
    ) -> Option<u32> {
        self.remove_expired(now);
        let previous = self.holders.get(node).copied();
        if previous.is_some_and(|previous| !is_after(number, previous.report_number)) {
            return None;
        }
        let calls = u64::from(demand.calls) * 16;
        // An exponential moving average with weight 1/4, so that noise barely moves the shares.
        let calls = previous.map_or(calls, |previous| (previous.calls * 3 + calls) / 4);
        // An established leader knows all valid shares, so an unknown one expired in transit.
        let max_held = previous.map_or(if grow { 0 } else { WHOLE }, |previous| previous.share);
        let (held, expires_at) = (demand.share.min(max_held), now + SHARE_LEASE_MS);
        self.insert_holder(
            node,
            Holder { report_number: number, share: held, underserved: false, calls, expires_at },
        );
        let fair_share = self.fair_share(calls);
        // Keep a slight excess if no other host is short, because shares that keep moving are never
        // fully used.
        let keep_excess = self.underserved_holders == 0 && fair_share >= held - held / 8;
        let retained = if keep_excess { held } else { held.min(fair_share) };
        if !grow {
            return (held > 0).then_some(retained);
        }
        let free = u64::from(WHOLE).saturating_sub(self.allocated - u64::from(held));
        let share = retained.max(fair_share.min(u32::try_from(free).unwrap_or(WHOLE)));
        let underserved = share < fair_share - fair_share / 8;
        self.insert_holder(
            node,
            Holder {
                report_number: number,
                share: share.max(held),
                underserved,
                calls,
                expires_at,
            },
        );
        Some(share)
    }

    fn insert_holder(&mut self, node: &NodeName, holder: Holder) {
        self.next_expiry = self.next_expiry.min(holder.expires_at);
        self.total_demand += holder.calls;
        self.allocated += u64::from(holder.share);
        self.underserved_holders += u64::from(holder.underserved);
        let previous = self.holders.insert(node.clone(), holder).unwrap_or_default();
        self.total_demand -= previous.calls;
        self.allocated -= u64::from(previous.share);
        self.underserved_holders -= u64::from(previous.underserved);
    }

    /// Removes holders whose leases have expired.
    fn remove_expired(&mut self, now: u64) {
        if now < self.next_expiry {
            return;
        }
        self.holders.retain(|_, holder| holder.expires_at > now);
        let all = || self.holders.values();
        self.total_demand = all().map(|holder| holder.calls).sum();
        self.allocated = all().map(|holder| u64::from(holder.share)).sum();
        self.underserved_holders = all().filter(|holder| holder.underserved).count() as u64;
        self.next_expiry = all().map(|holder| holder.expires_at).min().unwrap_or(u64::MAX);
    }

    /// Returns the fair share of a host whose demand is `calls`.
    fn fair_share(&self, calls: u64) -> u32 {
        let hosts = self.holders.len().max(1) as u64;
        let (proportional_part, equal_part) =
            if self.total_demand == 0 { (0, WHOLE) } else { (WHOLE - EQUAL_PART, EQUAL_PART) };
        let part = u64::from(equal_part) / hosts
            + u64::from(proportional_part) * calls / self.total_demand.max(1);
        u32::try_from(part).unwrap_or(WHOLE).min(WHOLE)
    }
}

/// Returns whether report `number` is later than `last`, allowing for wraparound. Agents derive the
/// numbers from the clock, and older agents used too few bits for it and wrapped.
fn is_after(number: u64, last: u64) -> bool {
    (1..=u64::MAX / 2).contains(&number.wrapping_sub(last))
}

#[cfg(test)]
mod tests;
