//! Decides from comparisons of state hashes whether a server has the leader's state. Pure.

/// The number of comparisons in a row that must differ. A diverged server has to be replaced, so one
/// is not enough.
const MISMATCHES_MIN: u32 = 3;

/// The comparisons of one server's state with the leader's, each at one log index.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StateComparison {
    has_matched: bool,
    /// The number of mismatches since the last match.
    mismatches: u32,
}

impl StateComparison {
    /// Records whether the hashes were equal. With `None` they could not be compared, because under
    /// load a server may report an index in the middle of one of the leader's batches.
    pub(super) fn record(&mut self, is_equal: Option<bool>) {
        match is_equal {
            Some(true) => *self = Self { has_matched: true, mismatches: 0 },
            Some(false) => self.mismatches = self.mismatches.saturating_add(1),
            None => {}
        }
    }

    /// Returns whether the server has the leader's state, if that is known.
    pub(super) fn is_same(self) -> Option<bool> {
        match self.mismatches {
            0 => self.has_matched.then_some(true),
            MISMATCHES_MIN.. => Some(false),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_mismatches_are_a_divergence() {
        // `=` is a match, `x` a mismatch, and `?` a comparison that was not possible.
        let cases = [
            ("?", None),
            ("=?", Some(true)),
            ("=xx", None),
            ("=x?x??x?", Some(false)),
            ("xx=xx", None),
            ("xxx=", Some(true)),
        ];
        for (results, expected) in cases {
            let mut comparison = StateComparison::default();
            for result in results.chars() {
                comparison.record((result != '?').then_some(result == '='));
            }
            assert_eq!(comparison.is_same(), expected, "{results}");
        }
    }
}
