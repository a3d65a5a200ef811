//! [`Touched`]: whose resources may differ between two states, in the time of what differs.

use std::collections::BTreeSet;

use crate::name::ServiceName;
use crate::state::MeshState;

/// Whose resources may be others after a change. It may name too many, never too few.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Touched {
    /// The bundle, or those of any service.
    All,
    /// Those of these services.
    Services(BTreeSet<ServiceName>),
}

/// For which resources [`modified`](super::modified) may say something else of `after` than of
/// `before`. A service whose hosts changed is among them.
pub fn touched(before: &MeshState, after: &MeshState) -> Touched {
    let common = |state: &MeshState| {
        (
            state.revision.epoch,
            state.trust_modified,
            state.access_modified,
            state.services_forgotten,
        )
    };
    if common(before) != common(after) {
        return Touched::All;
    }
    Touched::Services(after.services_unlike(before).cloned().collect())
}
