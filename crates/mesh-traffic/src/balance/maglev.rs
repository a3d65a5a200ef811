//! Maglev hashing: a table of slots, which each member walks in an order of its own. A slot is that
//! of who comes to it first, so one who comes or goes moves no slot between two others.
//!
//! Source: Eisenbud et al., "Maglev: A Fast and Reliable Software Network Load Balancer" (NSDI
//! 2016), section 3.4. There a member walks on until it has a slot in each turn, which makes shares
//! exact and moves other slots too: docs/decisions/0021-maglev.md.

use super::split_mix;
use super::table::{Placed, Table};
use crate::balance::MEMBERS_MAX;

/// Slots of a table, of two bytes each. A prime, so that every step comes to all of them.
pub const SLOTS: usize = 65_537;

/// The table of `members`.
pub fn fill(members: &[Placed]) -> Table {
    let members = members.get(..MEMBERS_MAX).unwrap_or(members);
    let total: f64 = members.iter().map(|member| f64::from(member.weight)).sum();
    if total == 0.0 {
        return Table { slots: Box::default(), ends: None };
    }
    let mut walkers: Vec<Walker> = members.iter().map(Walker::of).collect();
    let (mut slots, mut reached) = (vec![0; SLOTS], vec![f64::INFINITY; SLOTS]);
    // How long they walk changes the work, and never who is first.
    let mut until = FIRST_VISITS / total;
    while reached.contains(&f64::INFINITY) {
        for (walker, number) in walkers.iter_mut().zip(0..) {
            while let Some((at, time)) = walker.step(until) {
                if time < reached[at] {
                    (slots[at], reached[at]) = (number, time);
                }
            }
        }
        until += FURTHER_VISITS / total;
    }
    Table { slots: slots.into(), ends: None }
}

/// One member on its way through all slots.
struct Walker {
    at: usize,
    skip: usize,
    /// Slots that it has not come to.
    left: u32,
    /// When it came to the last one.
    time: f64,
    weight: f64,
}

impl Walker {
    fn of(member: &Placed) -> Self {
        Self {
            at: (member.hash % SLOTS as u64) as usize,
            skip: (split_mix(member.hash) % (SLOTS as u64 - 1)) as usize + 1,
            left: SLOTS as u32,
            time: 0.0,
            weight: f64::from(member.weight),
        }
    }

    /// Its next slot and when it comes there, unless that is after `until`.
    ///
    /// It slows down as fewer are left. So the time at which it comes to any one is exponential with
    /// its weight as the rate, and it is the first as often as its weight says. Sums and quotients
    /// are the same on every processor (IEEE 754), which a logarithm would not be.
    fn step(&mut self, until: f64) -> Option<(usize, f64)> {
        // infinite once none is left
        let time = self.time + 1.0 / (f64::from(self.left) * self.weight);
        if time > until {
            return None;
        }
        let (at, next) = (self.at, self.at + self.skip);
        self.at = if next < SLOTS { next } else { next - SLOTS };
        (self.left, self.time) = (self.left - 1, time);
        Some((at, time))
    }
}

/// After so many visits to each slot in the mean, two tables of three are full.
const FIRST_VISITS: f64 = 12.0;
const FURTHER_VISITS: f64 = 2.0;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::balance::table::tests::members;

    fn counts(members: &[Placed]) -> Vec<f64> {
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

    /// The figures of docs/policy.md.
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
        fn no_slot_moves_between_two_that_stay(
            all in prop::collection::vec((any::<u64>(), 1..=1_000_u32), 2..40),
            comes in any::<prop::sample::Index>(),
        ) {
            let placed = |(hash, weight)| Placed { hash, weight };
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
