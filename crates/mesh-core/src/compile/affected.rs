//! Finds the services whose resources may differ between two states, in time proportional to the
//! difference.

use std::collections::BTreeSet;

use super::parts::PARTS;
use crate::name::ServiceName;
use crate::state::MeshState;

/// The services whose resources a change may have affected. It may include too many, but never too
/// few.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Touched {
    /// The bundle or any service may be affected.
    All,
    /// Only these services may be affected.
    Services(BTreeSet<ServiceName>),
}

/// Returns the services whose resources may differ between `before` and `after`. This includes
/// services whose hosts changed.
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
    let mut services: BTreeSet<_> = after.services_changed_since(before).cloned().collect();
    for part in PARTS {
        part.touched(before, after, &mut services);
    }
    Touched::Services(services)
}
