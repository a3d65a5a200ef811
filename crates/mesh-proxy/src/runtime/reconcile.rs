//! Re-authorizes open connections after each config change, and prunes idle state periodically.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

use crate::inbound::INBOUND_IDLE_TIMEOUT;
use crate::worker::Worker;

/// How often idle connections to applications are pruned.
const APP_PRUNE_EVERY: Duration = Duration::from_secs(4);

/// One such check costs less than a timer for each request.
const UNANSWERED_CHECK_EVERY: Duration = Duration::from_secs(600);

/// A service's load balancer state is dropped after this long without a request.
const GROUP_IDLE: Duration = Duration::from_secs(600);

/// Re-checks open connections on every snapshot change and periodically prunes idle state, until
/// the proxy stops.
pub(crate) async fn run_rechecks(workers: Arc<[Arc<Worker>]>, changed: watch::Receiver<u64>) {
    let prune = || {
        let snapshot = workers[0].load();
        workers[0].shared.resolver.reconcile(&snapshot);
        workers[0].shared.bound_apps.prune();
        for worker in &*workers {
            worker.apps.prune();
            worker.h2_apps.prune();
            worker.external_clients.prune(&snapshot);
            worker.balancer.prune(GROUP_IDLE, &snapshot);
            if worker.connections.end_grace() {
                recheck_all_workers(&workers);
            }
        }
    };
    let close_unanswered = async {
        loop {
            sleep(UNANSWERED_CHECK_EVERY).await;
            for worker in &*workers {
                worker.connections.close_unanswered(INBOUND_IDLE_TIMEOUT);
            }
        }
    };
    tokio::select! {
        () = check_and_prune(changed, || recheck_all_workers(&workers), prune) => {}
        () = close_unanswered => {}
    }
}

/// Calls `check` on every change, and `prune` at a fixed interval no matter how frequent the
/// changes are.
async fn check_and_prune(mut changed: watch::Receiver<u64>, check: impl Fn(), prune: impl Fn()) {
    let mut prune_timer = interval_at(Instant::now() + APP_PRUNE_EVERY, APP_PRUNE_EVERY);
    prune_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            changed = changed.changed() => match changed {
                Ok(()) => check(),
                Err(_) => return,
            },
            _ = prune_timer.tick() => prune(),
        }
    }
}

/// Closes the connections that the active snapshot denies, on all workers.
fn recheck_all_workers(workers: &[Arc<Worker>]) {
    let config = workers[0].shared.config.current();
    let snapshot = &config.snapshot;
    let all = snapshot.endpoints.values().flat_map(|of| &of.endpoints);
    let mut addresses: HashSet<_> = all.map(|endpoint| endpoint.address).collect();
    for service in config.local.confirmed.keys() {
        for endpoint in config.endpoints_of(service) {
            let further = config.confirmed_addresses(service, endpoint).into_iter();
            addresses.extend(further.map(|ip| SocketAddr::new(ip, endpoint.address.port())));
        }
    }
    let trust = workers[0].shared.identities.trust();
    config.apply_peers(&trust);
    workers[0].shared.limiter.reconcile(snapshot);
    let revoked = workers[0].shared.identities.revoked();
    let mut closed = 0;
    for worker in workers {
        if !revoked.is_empty() {
            worker.connections.close_revoked_local(&revoked);
        }
        worker.balancer.reconcile(snapshot);
        worker.links.reconcile(&addresses);
        worker.connections.follow_renames(&worker.shared.config.app_listeners());
        closed += worker.connections.recheck(&config, &trust, worker.shared.closing.is_cancelled());
    }
    if closed > 0 {
        tracing::info!(closed, revision = %snapshot.revision, "closed connections that are now denied");
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pruning_runs_despite_frequent_snapshot_changes() {
        let (sender, changed) = watch::channel(0);
        let (checks, prunings) = (Cell::new(0), Cell::new(0));
        let count = |of: &Cell<u32>| of.set(of.get() + 1);
        let changing = async move {
            for revision in 1..=30 {
                sleep(Duration::from_secs(1)).await;
                sender.send_replace(revision);
            }
        };
        tokio::join!(changing, check_and_prune(changed, || count(&checks), || count(&prunings)));
        // The last change may coincide with the channel closing.
        assert!((29..=30).contains(&checks.get()), "{} checks", checks.get());
        assert_eq!(prunings.get(), 7, "in 30 s, every 4 s");
    }
}
