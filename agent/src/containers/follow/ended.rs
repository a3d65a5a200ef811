//! Keeps the service of a container that has ended, until its last bytes are delivered.
//!
//! The agent acknowledges data before the receiver has read it, so a sender may exit long before
//! that. The connections of a service are cut once the host has no instance of it.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_core::name::ServiceName;
use tokio::time::Instant;

use crate::containers::protocol::{ListedContainer, Listing, Phase};

/// A peer that never closes its side must not keep an instance in the catalog.
const KEPT_MAX: Duration = Duration::from_secs(600);

/// By service, the container that has ended last, and when that was noticed.
#[derive(Default)]
pub(super) struct Ended(BTreeMap<ServiceName, (Instant, ListedContainer)>);

impl Ended {
    /// Adds an ended container to `listing` for each service that would otherwise have none, and
    /// `is_in_use`. Returns whether there is any.
    pub(super) fn keep(
        &mut self, listing: &mut Listing, is_in_use: impl Fn(&ServiceName) -> bool,
    ) -> bool {
        let mut before = std::mem::take(&mut self.0);
        for listed in listing.containers.iter().filter(|listed| listed.attachment.is_ok()) {
            let Some(service) = listed.service() else { continue };
            before.remove(&service);
            if listed.phase == Phase::Ended {
                self.0.insert(service, (Instant::now(), listed.clone()));
            }
        }
        before.retain(|service, (since, _)| since.elapsed() < KEPT_MAX && is_in_use(service));
        listing.containers.extend(before.values().map(|(_, listed)| listed.clone()));
        let has_any = !before.is_empty();
        self.0.append(&mut before);
        has_any
    }
}
