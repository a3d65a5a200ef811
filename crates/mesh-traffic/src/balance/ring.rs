//! Consistent hashing on a ring. A new member takes keys from the others, and no other key moves.
//! The exception is when all weights are below the default: a new heaviest member then changes the
//! number of points of all others.
//!
//! Source: Karger et al., "Consistent Hashing and Random Trees" (1997). More points make the shares
//! more even; Maglev's are more even still.

use super::split_mix;
use super::table::{Table, TableMember};
use crate::balance::MEMBERS_MAX;

/// Maximum number of points in a ring, at ten bytes each. Beyond it each endpoint gets fewer, but
/// at least one.
const POINTS_MAX: u64 = 65_536;

/// The number of points for a member with the default weight, or for the heaviest member if all
/// weigh less.
const POINTS: u64 = 160;

/// The default weight.
const DEFAULT_WEIGHT: u32 = 100;

/// Builds the ring for `members`.
pub fn place(members: &[TableMember]) -> Table {
    let members = members.get(..MEMBERS_MAX).unwrap_or(members);
    let heaviest = members.iter().map(|member| member.weight).max().unwrap_or(DEFAULT_WEIGHT);
    // Scale light members up, because shares would be very uneven with only a point or two each.
    let unit = u64::from(heaviest.clamp(1, DEFAULT_WEIGHT));
    let wanted = |member: &TableMember| u64::from(member.weight) * POINTS / unit;
    let total = members.iter().map(wanted).sum::<u64>().max(POINTS_MAX);
    let mut points: Vec<(u64, u16)> = Vec::new();
    for (member, number) in members.iter().zip(0..) {
        let count = (wanted(member) * POINTS_MAX / total).max(1);
        // A member's first points are the same however many it has.
        points.extend((0..count).map(|point| (split_mix(member.hash ^ split_mix(point)), number)));
    }
    points.sort_unstable();
    let (ends, slots): (Vec<u64>, Vec<u16>) = points.into_iter().unzip();
    Table { slots: slots.into(), ends: Some(ends.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balance::table::tests::members;

    #[test]
    fn ring_is_bounded_and_includes_every_member() {
        let ring = place(&members(0..2_000));
        assert!(ring.slots.len() <= POINTS_MAX as usize, "{}", ring.slots.len());
        assert!((0..2_000).all(|number| ring.slots.contains(&number)));
        let even = place(&members(0..10));
        assert_eq!(even.slots.len(), 1_600);
    }

    #[test]
    fn light_members_have_as_many_points_as_heavy_ones() {
        let cases: [(&str, [u32; 3], [usize; 3]); 4] = [
            ("usual", [100, 100, 100], [160, 160, 160]),
            ("light", [1, 1, 1], [160, 160, 160]),
            ("light and uneven", [1, 2, 4], [40, 80, 160]),
            ("heavy", [100, 50, 200], [160, 80, 320]),
        ];
        for (name, weights, want) in cases {
            let mut all = members(0..3);
            all.iter_mut().zip(weights).for_each(|(one, weight)| one.weight = weight);
            let ring = place(&all);
            let points = |of: u16| ring.slots.iter().filter(|slot| **slot == of).count();
            assert_eq!([0, 1, 2].map(points), want, "{name}");
        }
    }
}
