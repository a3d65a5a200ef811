//! Runs the watches of Kubernetes for as long as the helper's listing names a source for them.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_core::remedy;
use mesh_net::registry_client::RegistryClient;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::FollowerDeps;
use crate::config::SourceConfig;
use crate::containers::kubernetes::cluster::{self, ClusterPod, ClusterService};
use crate::containers::kubernetes::pods::Pods;
use crate::containers::kubernetes::token::Renewal;
use crate::containers::kubernetes::watch::{Watched, follow};
use crate::containers::neighbors::NeighborTable;
use crate::containers::protocol::{Listing, PodSource};

const SERVICES: &str = "kubernetes services";
const TOKEN: &str = "kubernetes token";
/// How long the changes of a cluster are collected at least.
const BATCH_MIN: Duration = Duration::from_millis(20);

/// Keeps this node's `pods`, and the `table` of the cluster's addresses. Never returns.
pub(super) async fn run(
    mut listings: watch::Receiver<Listing>, deps: &FollowerDeps, pods: &watch::Sender<Pods>,
    table: &watch::Sender<Arc<NeighborTable>>,
) {
    loop {
        let wanted = listings.borrow_and_update().pods.clone();
        let following = async {
            if let Some(source) = &wanted {
                follow_source(source, deps, pods, table).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            () = following => {}
            () = async { drop(listings.wait_for(|listing| listing.pods != wanted).await) } => {}
        }
        pods.send_replace(Pods::default());
        table.send_replace(Arc::default());
        deps.status.report(SERVICES, None);
        deps.status.report(TOKEN, None);
    }
}

async fn follow_source(
    PodSource { source, node }: &PodSource, deps: &FollowerDeps, pods: &watch::Sender<Pods>,
    table: &watch::Sender<Arc<NeighborTable>>,
) {
    let Some(SourceConfig::Kubernetes { access }) = deps.sources.get(source) else {
        let error = format!("agent.toml has no [source.{source}] of type kubernetes");
        return pods.send_modify(|pods| pods.error = Some(error));
    };
    let mut access = access.clone();
    let renewal = Renewal::begin(&mut access, &deps.data_dir);
    let (client, selector) = (RegistryClient::new(access), format!("spec.nodeName={node}"));
    let renewing = async {
        if let Some(renewal) = &renewal {
            renewal.run(|condition| deps.status.report(TOKEN, condition)).await;
        }
    };
    let services = watch::Sender::<Watched<ClusterService>>::default();
    let all_pods = watch::Sender::<Watched<ClusterPod>>::default();
    // The right to list Services is the cluster's consent to a watch of all pods from each node.
    let following_all = async {
        drop(services.subscribe().wait_for(|services| services.by_uid.is_some()).await);
        follow(&client, "", &all_pods).await;
    };
    tokio::join!(
        renewing,
        follow(&client, &selector, pods),
        follow(&client, "", &services),
        following_all,
        derive(services.subscribe(), all_pods.subscribe(), node, deps, table),
    );
}

async fn derive(
    mut services: watch::Receiver<Watched<ClusterService>>,
    mut pods: watch::Receiver<Watched<ClusterPod>>, node: &str, deps: &FollowerDeps,
    table: &watch::Sender<Arc<NeighborTable>>,
) {
    loop {
        let started_at = Instant::now();
        {
            let (services, pods) = (services.borrow_and_update(), pods.borrow_and_update());
            if let Some((services, pods)) = services.by_uid.as_ref().zip(pods.by_uid.as_ref()) {
                let new = Arc::new(cluster::table(services.values(), pods.values(), node));
                table.send_if_modified(|current| std::mem::replace(current, new) != *current);
            }
            let error = services.error.as_ref().or(pods.error.as_ref());
            let is_used = !table.borrow().is_empty();
            deps.status.report(SERVICES, error.map(|error| unwatched(error, is_used)));
        }
        sleep(BATCH_MIN.max(4 * started_at.elapsed())).await;
        tokio::select! {
            _ = services.changed() => {}
            _ = pods.changed() => {}
        }
    }
}

fn unwatched(error: &str, is_used: bool) -> Condition {
    let (kind, fix) = ("container_platform", String::from(remedy::watch_services()));
    let condition = if is_used {
        let message = format!("its pods may call outdated backends of Services: {error}");
        Condition::warning(kind, None, message, fix)
    } else {
        let message = format!("calls to Services do not go through the mesh; {fix}: {error}");
        Condition::notice(kind, None, message)
    };
    condition.about("services")
}
