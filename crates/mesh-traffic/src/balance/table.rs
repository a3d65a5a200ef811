//! The lookup table for consistent hashing, built as a ring or by Maglev.

/// A member that keys can be assigned to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableMember {
    /// The hash of the member's name, which is the same on every host.
    pub hash: u64,
    /// The member's weight, at least 1.
    pub weight: u32,
}

/// Maps each key to members in order of preference. It depends only on the members.
#[derive(Debug, PartialEq, Eq)]
pub struct Table {
    /// The member that owns each slot.
    pub(super) slots: Box<[u16]>,
    /// For a ring, the end of each slot in ascending order. Otherwise all slots have the same size.
    pub(super) ends: Option<Box<[u64]>>,
}

impl Table {
    /// Returns the first member in the preference order of `key` that is `ready`.
    pub fn pick(&self, key: u64, ready: impl Fn(usize) -> bool) -> Option<usize> {
        let len = self.slots.len();
        let first = match &self.ends {
            Some(ends) => ends.partition_point(|end| *end < key),
            None => (key % len.max(1) as u64) as usize,
        };
        let (before, after) = self.slots.split_at(first.min(len));
        after.iter().chain(before).map(|member| usize::from(*member)).find(|at| ready(*at))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::balance::{hash, maglev, ring, split_mix};

    pub(crate) fn members(names: std::ops::Range<u32>) -> Vec<TableMember> {
        let named = |n: u32| TableMember { hash: hash([format!("n-{n}").as_bytes()]), weight: 100 };
        names.map(named).collect()
    }

    /// Returns the fraction of 100,000 keys that `after` assigns to another member than `before`,
    /// and the fraction that it assigns to member `last`.
    fn moved_by(before: &Table, after: &Table, last: usize) -> (f64, f64) {
        let (mut moved, mut to_last) = (0, 0);
        for key in (0..100_000).map(split_mix) {
            let to = after.pick(key, |_| true);
            moved += u32::from(before.pick(key, |_| true) != to);
            to_last += u32::from(to == Some(last));
        }
        (f64::from(moved) / 100_000.0, f64::from(to_last) / 100_000.0)
    }

    #[test]
    fn adding_a_member_only_moves_its_share_of_keys() {
        for count in [2, 5, 10, 50] {
            let (few, more) = (members(0..count), members(0..count + 1));
            let share = 1.0 / f64::from(count + 1);
            let last = few.len();
            let (moved, to_last) = moved_by(&maglev::fill(&few), &maglev::fill(&more), last);
            println!("maglev, {count} and one: {moved:.4} moved, {share:.4} are its share");
            assert!((to_last - share).abs() < 0.005, "{count}: {to_last} are its own");
            assert_eq!(moved, to_last, "{count}: nothing moves but what the new one gets");
            // A ring's shares are less even.
            let (moved, to_last) = moved_by(&ring::place(&few), &ring::place(&more), last);
            println!("ring, {count} and one: {moved:.4} moved, {share:.4} are its share");
            assert_eq!(moved, to_last, "{count}");
            assert!(moved < share * 1.5, "{count}: {moved} moved, {share} are its share");
        }
    }

    #[test]
    fn keys_of_unready_member_spread_over_the_others() {
        let members = members(0..10);
        for table in [maglev::fill(&members), ring::place(&members)] {
            let mut taken = [0; 10];
            for key in (0..100_000).map(split_mix) {
                let usual = table.pick(key, |_| true);
                let now = table.pick(key, |at| at != 3);
                if usual == Some(3) {
                    taken[now.unwrap()] += 1;
                } else {
                    assert_eq!(now, usual, "a key of a ready member moved");
                }
            }
            let others = taken.iter().enumerate().filter(|(at, _)| *at != 3);
            assert!(others.map(|(_, taken)| *taken).all(|taken| taken > 300), "{taken:?}");
        }
    }

    #[test]
    fn empty_table_picks_nothing() {
        for table in [maglev::fill(&[]), ring::place(&[])] {
            assert_eq!(table.pick(7, |_| true), None);
        }
        let one = maglev::fill(&members(0..1));
        assert_eq!((one.pick(7, |_| true), one.pick(7, |_| false)), (Some(0), None));
    }
}
