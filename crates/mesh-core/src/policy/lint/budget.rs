//! Bounds the work of the lints that compare objects, because servers run them on users' input.

/// The maximum number of comparisons of names, methods and paths in one run.
const COMPARISONS_MAX: usize = 20_000_000;
/// The cost of looking up one name, in comparisons.
pub(super) const LOOKUP_COST: usize = 32;

/// The comparisons that are left, or `None` once there were too many.
pub(super) struct Budget(Option<usize>);

impl Default for Budget {
    fn default() -> Self {
        Self(Some(COMPARISONS_MAX))
    }
}

impl Budget {
    /// Takes `cost` comparisons. Returns `None` if there are not enough.
    pub(super) fn spend(&mut self, cost: usize) -> Option<()> {
        self.0 = self.0?.checked_sub(cost);
        self.0.map(drop)
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.0.is_none()
    }
}
