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
    calls: u64,
    /// The sum of all shares, which never exceeds `WHOLE`.
    given: u64,
    /// The number of holders that have less than their fair share because others have not released
    /// quota yet.
    short: u64,
    /// A lower bound on the next lease expiry.
    next_end: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Holder {
    /// The number of its latest report.
    number: u64,
    /// The largest share that it may be using.
    share: u32,
    short: bool,
    /// Its smoothed recent demand, in sixteenths of a request.
    calls: u64,
    /// When its lease expires, in milliseconds on the leader's clock.
    until: u64,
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
        let before = self.holders.get(node).copied();
        if before.is_some_and(|before| !is_after(number, before.number)) {
            return None;
        }
        let calls = u64::from(demand.calls) * 16;
        // An exponential moving average with weight 1/4, so that noise barely moves the shares.
        let calls = before.map_or(calls, |before| (before.calls * 3 + calls) / 4);
        // An established leader knows all valid shares, so an unknown one expired in transit.
        let most = before.map_or(if grow { 0 } else { WHOLE }, |before| before.share);
        let (held, until) = (demand.share.min(most), now + SHARE_LEASE_MS);
        self.insert_holder(node, Holder { number, share: held, short: false, calls, until });
        let due = self.fair_share(calls);
        // Keep a slight excess if no other host is short, because shares that keep moving are never
        // fully used.
        let rests = self.short == 0 && due >= held - held / 8;
        let kept = if rests { held } else { held.min(due) };
        if !grow {
            return (held > 0).then_some(kept);
        }
        let free = u64::from(WHOLE).saturating_sub(self.given - u64::from(held));
        let share = kept.max(due.min(u32::try_from(free).unwrap_or(WHOLE)));
        let short = share < due - due / 8;
        self.insert_holder(node, Holder { number, share: share.max(held), short, calls, until });
        Some(share)
    }

    fn insert_holder(&mut self, node: &NodeName, holder: Holder) {
        self.next_end = self.next_end.min(holder.until);
        self.calls += holder.calls;
        self.given += u64::from(holder.share);
        self.short += u64::from(holder.short);
        let before = self.holders.insert(node.clone(), holder).unwrap_or_default();
        self.calls -= before.calls;
        self.given -= u64::from(before.share);
        self.short -= u64::from(before.short);
    }

    /// Removes holders whose leases have expired.
    fn remove_expired(&mut self, now: u64) {
        if now < self.next_end {
            return;
        }
        self.holders.retain(|_, holder| holder.until > now);
        let all = || self.holders.values();
        self.calls = all().map(|holder| holder.calls).sum();
        self.given = all().map(|holder| u64::from(holder.share)).sum();
        self.short = all().filter(|holder| holder.short).count() as u64;
        self.next_end = all().map(|holder| holder.until).min().unwrap_or(u64::MAX);
    }

    /// Returns the fair share of a host whose demand is `calls`.
    fn fair_share(&self, calls: u64) -> u32 {
        let hosts = self.holders.len().max(1) as u64;
        let (by_calls, equally) =
            if self.calls == 0 { (0, WHOLE) } else { (WHOLE - EQUAL_PART, EQUAL_PART) };
        let part = u64::from(equally) / hosts + u64::from(by_calls) * calls / self.calls.max(1);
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
