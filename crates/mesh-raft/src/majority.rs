//! Quorum arithmetic: whether a cluster can commit writes. This module is pure.

/// A voter and whether it responds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoterStatus {
    pub id: u64,
    pub is_responsive: bool,
}

/// Returns the quorum size for `voters` voters.
pub fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// The number of voters, how many of them respond, and how many a quorum needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuorumCount {
    pub voters: usize,
    pub responsive: usize,
    pub needed: usize,
}

impl QuorumCount {
    /// Counts `statuses`, excluding the voter `without`.
    pub fn of(statuses: &[VoterStatus], without: Option<u64>) -> Self {
        let remaining = || statuses.iter().filter(|voter| Some(voter.id) != without);
        let voters = remaining().count();
        let responsive = remaining().filter(|voter| voter.is_responsive).count();
        Self { voters, responsive, needed: majority(voters) }
    }

    /// Returns whether the responding voters form a quorum.
    pub fn has_quorum(self) -> bool {
        self.voters > 0 && self.responsive >= self.needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_is_more_than_half_of_remaining_voters() {
        // Each case lists which of voters 1, 2, ... respond, the excluded voter, and whether there
        // is a quorum.
        let cases: &[(&[bool], Option<u64>, bool)] = &[
            (&[], None, false),
            (&[true], None, true),
            (&[true], Some(1), false),
            (&[true, true], Some(2), true),
            (&[true, false], None, false),
            (&[true, false], Some(2), true),
            (&[true, true, false], None, true),
            (&[true, true, false], Some(2), false),
            (&[true, true, false], Some(3), true),
            (&[true, true, true, false, false], Some(1), false),
            (&[true, true, true, false, false], Some(5), true),
            (&[true, true, true, true, false], Some(1), true),
        ];
        for (is_responsive, without, enough) in cases {
            let statuses = (1..)
                .zip(*is_responsive)
                .map(|(id, is_responsive)| VoterStatus { id, is_responsive: *is_responsive });
            let count = QuorumCount::of(&statuses.collect::<Vec<_>>(), *without);
            assert_eq!(
                count.has_quorum(),
                *enough,
                "{is_responsive:?} without {without:?}: {count:?}"
            );
        }
    }
}
