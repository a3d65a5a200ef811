//! Keeps the helper's list of neighbors equal to the agent's.

use std::sync::Arc;

use mesh_core::api::Condition;
use mesh_core::catalog::{ContainerPlatform, Health};
use tokio::sync::watch;
use tokio::time::sleep;

use super::{FollowerDeps, RETRY_PAUSE};
use crate::containers::claim::Claim;
use crate::containers::neighbors::{ADDRESSES_MAX, Directory, NeighborTable};
use crate::containers::protocol::{self, ListedContainer, Listing, Request};
use crate::health::PLATFORM_CHECK;

/// Returns where addresses lead now, and whether that may change without a new listing or report.
pub(super) fn directory(
    listing: &Listing, cluster: Arc<NeighborTable>, deps: &FollowerDeps,
) -> (Directory, bool) {
    let (report, mut is_unsettled) = (deps.health.borrow().clone(), false);
    let health = |listed: &ListedContainer| Some(report.get(&listed.instance()?)?.health);
    // The engine's verdict does not close an address without the mesh either.
    let passes_own_checks = |listed: &ListedContainer| {
        let checks = listed.instance().and_then(|id| report.get(&id)).map(|it| &it.checks);
        checks.is_some_and(|all| {
            all.contains_key(PLATFORM_CHECK)
                && all.iter().all(|(name, check)| check.passing || name == PLATFORM_CHECK)
        })
    };
    let is_served = |listed: &ListedContainer, claim: &Claim| {
        // Pods wait for a ClusterIP, which refuses while it has no ready backend.
        if listed.platform() == ContainerPlatform::Kubernetes
            || matches!(health(listed), Some(Health::Passing | Health::Draining))
            || passes_own_checks(listed)
        {
            return true;
        }
        // Other instances can take the HTTP requests of one that is down.
        let (service, mut all) = (&claim.instance.file.service, listing.containers.iter());
        let has_sibling = all.any(|other| {
            other.service().as_ref() == Some(service) && health(other) == Some(Health::Passing)
        });
        is_unsettled |= has_sibling;
        has_sibling && {
            deps.config.want(service);
            let protocol = deps.config.load().routes.get(service).and_then(|it| it.protocol);
            protocol.is_some_and(|protocol| protocol.is_http())
        }
    };
    let directory = Directory::new(listing, cluster, is_served);
    (directory, is_unsettled)
}

/// Never returns.
pub(super) async fn run(
    mut listings: watch::Receiver<Listing>, mut cluster: watch::Receiver<Arc<NeighborTable>>,
    deps: &FollowerDeps, published: &watch::Sender<Directory>,
) {
    let mut health = deps.health.clone();
    loop {
        health.mark_unchanged();
        let (listing, table) =
            (listings.borrow_and_update().clone(), cluster.borrow_and_update().clone());
        let (directory, mut has_timer) = directory(&listing, table, deps);
        let (neighbors, is_complete) = directory.neighbors();
        published.send_replace(directory);
        deps.status.report("container neighbors", (!is_complete).then(over_limit));
        // A released helper has no digest, and a replaced process no longer checks health.
        if listing.neighbors.is_some_and(|digest| digest != neighbors.digest)
            && !deps.listeners.is_closing()
        {
            // A helper that stays away is reported by the reader of its listings.
            has_timer |= protocol::call::<()>(&Request::SetNeighbors { neighbors }).await.is_err();
        }
        tokio::select! {
            _ = listings.changed() => {}
            _ = cluster.changed() => {}
            Ok(()) = health.changed(), if !listing.containers.is_empty() => {}
            () = sleep(RETRY_PAUSE), if has_timer => {}
        }
    }
}

fn over_limit() -> Condition {
    let message = format!(
        "containers have more than {ADDRESSES_MAX} pairs of address and port, so some refuse calls \
         that use no name of the mesh"
    );
    let fix = "shorten the ranges in the label mesh.ports".to_owned();
    Condition::warning("container_platform", None, message, fix).about("neighbors")
}
