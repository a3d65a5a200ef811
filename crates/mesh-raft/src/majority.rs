//! Quorum arithmetic: whether a cluster can commit writes. This module is pure.

/// A voter and whether it responds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoterStatus {
    pub id: u64,
    pub answers: bool,
}

/// Returns the quorum size for `voters` voters.
pub fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// The number of voters, how many of them respond, and how many a quorum needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuorumCount {
    pub voters: usize,
    pub answer: usize,
    pub needed: usize,
}

impl QuorumCount {
    /// Counts `votes`, excluding the voter `without`.
    pub fn of(votes: &[VoterStatus], without: Option<u64>) -> Self {
        let left = || votes.iter().filter(|vote| Some(vote.id) != without);
        let voters = left().count();
        let answer = left().filter(|vote| vote.answers).count();
        Self { voters, answer, needed: majority(voters) }
    }

    /// Returns whether the responding voters form a quorum.
    pub fn has_quorum(self) -> bool {
        self.voters > 0 && self.answer >= self.needed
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
        for (answers, without, enough) in cases {
            let votes =
                (1..).zip(*answers).map(|(id, answers)| VoterStatus { id, answers: *answers });
            let count = QuorumCount::of(&votes.collect::<Vec<_>>(), *without);
            assert_eq!(count.has_quorum(), *enough, "{answers:?} without {without:?}: {count:?}");
        }
    }
}
