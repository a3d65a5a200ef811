//! Shares of a limit that holds over the whole mesh: who may let through how much of it.
//!
//! State kind: *ephemeral*, at the leader. Every agent that hosts the service says now and then how
//! many calls came to it, and is answered with its share of the limit's rate and burst. Pure.
//!
//! What agents hold never adds up to more than the whole: a share grows only by what others have
//! given back, in their next report, or whose lease has ended. That holds because an agent puts no
//! answer in force but that to its last report, and counts the lease from when it sent that one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::limits::SHARE_LEASE_MS;
use crate::name::NodeName;

/// The whole of a limit; a share is a part of it.
pub const WHOLE: u32 = 1_000_000;
/// What is divided equally, so that a host where calls begin lets some through at once.
const EQUALLY: u32 = WHOLE / 50;

/// What an agent says of one limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Demand {
    /// The share it holds; 0 if its lease has ended.
    pub share: u32,
    /// Calls that came since its last report, with those refused.
    pub calls: u32,
}

/// How one limit is divided.
#[derive(Clone, Debug, Default)]
pub struct Division {
    holders: BTreeMap<NodeName, Holder>,
    /// The calls of all holders.
    calls: u64,
    /// The shares of all holders: never more than the whole.
    given: u64,
    /// How many have less than they are due, for others had not given back yet.
    short: u64,
    /// No lease ends before.
    next_end: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Holder {
    /// Of its last report.
    number: u64,
    /// The most that it may have in force.
    share: u32,
    short: bool,
    /// Of late; in sixteenths of a call.
    calls: u64,
    /// When its lease ends, in milliseconds of the leader's clock.
    until: u64,
}

impl Division {
    /// Answers report `number` of `node`, at `now` in milliseconds of any steady clock, with its
    /// share; `None` if a later one was answered.
    ///
    /// A leader that has just begun does not know all that its predecessor gave away. Until that
    /// has ended it says so by `grow`: then no share grows, and who has none is given none.
    pub fn answer(
        &mut self, now: u64, node: &NodeName, (number, demand): (u64, Demand), grow: bool,
    ) -> Option<u32> {
        self.forget(now);
        let before = self.holders.get(node).copied();
        if before.is_some_and(|before| !is_after(number, before.number)) {
            return None;
        }
        let calls = u64::from(demand.calls) * 16;
        // a quarter of what is new, so that chance moves shares little
        let calls = before.map_or(calls, |before| (before.calls * 3 + calls) / 4);
        // who knows of all shares knows of none here: its lease ended on the way
        let most = before.map_or(if grow { 0 } else { WHOLE }, |before| before.share);
        let (held, until) = (demand.share.min(most), now + SHARE_LEASE_MS);
        self.put(node, Holder { number, share: held, short: false, calls, until });
        let due = self.due(calls);
        // what is little too much stays, if nobody lacks it: shares that never rest are never used
        // whole
        let rests = self.short == 0 && due >= held - held / 8;
        let kept = if rests { held } else { held.min(due) };
        if !grow {
            return (held > 0).then_some(kept);
        }
        let free = u64::from(WHOLE).saturating_sub(self.given - u64::from(held));
        let share = kept.max(due.min(u32::try_from(free).unwrap_or(WHOLE)));
        let short = share < due - due / 8;
        self.put(node, Holder { number, share: share.max(held), short, calls, until });
        Some(share)
    }

    fn put(&mut self, node: &NodeName, holder: Holder) {
        self.next_end = self.next_end.min(holder.until);
        self.calls += holder.calls;
        self.given += u64::from(holder.share);
        self.short += u64::from(holder.short);
        let before = self.holders.insert(node.clone(), holder).unwrap_or_default();
        self.calls -= before.calls;
        self.given -= u64::from(before.share);
        self.short -= u64::from(before.short);
    }

    /// Forgets whose leases have ended.
    fn forget(&mut self, now: u64) {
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

    /// The share of a host with `calls` of all that come.
    fn due(&self, calls: u64) -> u32 {
        let hosts = self.holders.len().max(1) as u64;
        let (by_calls, equally) =
            if self.calls == 0 { (0, WHOLE) } else { (WHOLE - EQUALLY, EQUALLY) };
        let part = u64::from(equally) / hosts + u64::from(by_calls) * calls / self.calls.max(1);
        u32::try_from(part).unwrap_or(WHOLE).min(WHOLE)
    }
}

/// Whether report `number` was made after `last`. Agents number by the clock; those of before did so in
/// fewer bits than it has, and went on with the lowest after the highest.
fn is_after(number: u64, last: u64) -> bool {
    (1..=u64::MAX / 2).contains(&number.wrapping_sub(last))
}

#[cfg(test)]
mod tests;
