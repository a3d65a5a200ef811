//! Maglev hashing. Each member walks a table of slots in its own order, and a slot belongs to the
//! member that reaches it first. Adding or removing a member therefore moves no slot between two
//! others.
//!
//! Source: Eisenbud et al., "Maglev: A Fast and Reliable Software Network Load Balancer" (NSDI
//! 2016), section 3.4. In the paper, a member keeps walking until it gets a slot in each round,
//! which makes shares exact but moves other slots too: docs/internals/decisions/0021-maglev.md.

use super::split_mix;
use super::table::{Table, TableMember};
use crate::balance::MEMBERS_MAX;

/// The number of slots in a table, each of two bytes. It is prime, so that every step size visits
/// all slots.
pub const SLOTS: usize = 65_537;

/// Builds the Maglev table for `members`.
pub fn fill(members: &[TableMember]) -> Table {
    let members = members.get(..MEMBERS_MAX).unwrap_or(members);
    let total: f64 = members.iter().map(|member| f64::from(member.weight)).sum();
    if total == 0.0 {
        return Table { slots: Box::default(), ends: None };
    }
    let mut walkers: Vec<Walker> = members.iter().map(Walker::new).collect();
    let (mut slots, mut reached) = (vec![0; SLOTS], vec![f64::INFINITY; SLOTS]);
    // How far they walk per round affects the amount of work, but never which member is first.
    let mut until = FIRST_VISITS / total;
    while reached.contains(&f64::INFINITY) {
        for (walker, number) in walkers.iter_mut().zip(0..) {
            while let Some((slot, time)) = walker.step(until) {
                if time < reached[slot] {
                    (slots[slot], reached[slot]) = (number, time);
                }
            }
        }
        until += FURTHER_VISITS / total;
    }
    Table { slots: slots.into(), ends: None }
}

/// One member's walk through all slots.
struct Walker {
    slot: usize,
    skip: usize,
    /// The number of slots that it has not visited yet.
    remaining: u32,
    /// When it reached its most recent slot.
    time: f64,
    weight: f64,
}

impl Walker {
    fn new(member: &TableMember) -> Self {
        Self {
            slot: (member.hash % SLOTS as u64) as usize,
            skip: (split_mix(member.hash) % (SLOTS as u64 - 1)) as usize + 1,
            remaining: SLOTS as u32,
            time: 0.0,
            weight: f64::from(member.weight),
        }
    }

    /// Returns the next slot and the time at which it is reached, unless that is after `until`.
    ///
    /// The walk slows down as fewer slots remain. The time to reach any given slot is therefore
    /// exponentially distributed with the weight as its rate, and a member is first in proportion
    /// to its weight. Sums and quotients are identical on every processor (IEEE 754), whereas a
    /// logarithm would not be.
    fn step(&mut self, until: f64) -> Option<(usize, f64)> {
        // This is infinite once no slot is left.
        let time = self.time + 1.0 / (f64::from(self.remaining) * self.weight);
        if time > until {
            return None;
        }
        let (slot, next) = (self.slot, self.slot + self.skip);
        self.slot = if next < SLOTS { next } else { next - SLOTS };
        (self.remaining, self.time) = (self.remaining - 1, time);
        Some((slot, time))
    }
}

/// After this many visits per slot on average, two out of three tables are full.
const FIRST_VISITS: f64 = 12.0;
const FURTHER_VISITS: f64 = 2.0;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::balance::table::tests::members;

    fn counts(members: &[TableMember]) -> Vec<f64> {
        let mut counts = vec![0.0; members.len()];
        fill(members).slots.iter().for_each(|slot| counts[usize::from(*slot)] += 1.0);
        counts
    }

    #[test]
    fn slots_are_shared_by_weight() {
        let mut members = members(0..7);
        for (member, weight) in members.iter_mut().zip([100, 100, 200, 50, 1000, 1, 333]) {
            member.weight = weight;
        }
        let total: u32 = members.iter().map(|member| member.weight).sum();
        for (member, slots) in members.iter().zip(counts(&members)) {
            let want = f64::from(member.weight) / f64::from(total);
            let got = slots / SLOTS as f64;
            assert!((got - want).abs() < 0.002, "{member:?}: {got}, expected {want}");
        }
    }

    /// Checks the figures in docs/reference/policy.md.
    #[test]
    fn shares_are_nearly_even() {
        for (count, off_max) in [(2, 0.001), (10, 0.01), (50, 0.025), (200, 0.05), (1_000, 0.1)] {
            let share = SLOTS as f64 / f64::from(count);
            let counts = counts(&members(0..count));
            let squares: f64 = counts.iter().map(|slots| (slots / share - 1.0).powi(2)).sum();
            let off = (squares / f64::from(count)).sqrt();
            println!("{count} members: shares are off by {off:.4}");
            assert!(off < off_max, "{count}: {off}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(12))]

        #[test]
        fn no_slot_moves_between_remaining_members(
            all in prop::collection::vec((any::<u64>(), 1..=1_000_u32), 2..40),
            comes in any::<prop::sample::Index>(),
        ) {
            let placed = |(hash, weight)| TableMember { hash, weight };
            let all: Vec<_> = all.into_iter().map(placed).collect();
            let (mut others, comes) = (all.clone(), comes.index(all.len()));
            others.remove(comes);
            for (before, after) in fill(&others).slots.iter().zip(&fill(&all).slots) {
                let (before, after) = (usize::from(*before), usize::from(*after));
                prop_assert!(after == comes || all[after] == others[before]);
            }
        }
    }
}
