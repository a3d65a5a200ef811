//! Prepares the host for callers that close before they are identified. See `attest::closed`.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::intercept::HelperRequest;
use mesh_sys::fd_pass::FDS_MAX;
use tokio::time::{Instant, sleep};

use crate::attest::{Uid, hold_back_fins, kernel_keeps_users};
use crate::state::firewall::{HelperConnector, HelperSession};
use crate::worker::Worker;

/// How long changes are batched, because each batch may start a helper.
const SETTLE: Duration = Duration::from_millis(100);
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// How often the users are compared with those that are stamped.
const USERS_INTERVAL: Duration = Duration::from_secs(1);
/// How often their rule is installed again, because other programs flush the ruleset.
const STAMP_RENEWAL: Duration = Duration::from_secs(60);

/// Keeps a filter on each listener for callers.
pub(crate) async fn filter_listeners(worker: Arc<Worker>, helper: HelperConnector) {
    let (listeners, mut has_failed) = (&worker.shared.caller_listeners, false);
    loop {
        tokio::select! {
            () = listeners.changed.notified() => sleep(SETTLE).await,
            () = sleep(RETRY_PAUSE), if has_failed => {}
        }
        let may_filter = listeners.may_filter();
        let result = attach_filters(&worker, &helper).await;
        if may_filter {
            listeners.prepared.filters.cancel();
        }
        if let (Err(error), false) = (&result, has_failed) {
            tracing::info!(%error, "without the firewall helper, a caller that closes at once is identified only within 40 ms");
        }
        has_failed = result.is_err();
    }
}

async fn attach_filters(worker: &Worker, helper: &HelperConnector) -> io::Result<()> {
    let listeners = &worker.shared.caller_listeners;
    let mut all = listeners.all();
    if !kernel_keeps_users() {
        all.iter().try_for_each(mesh_sys::tcp_info::save_syns)?;
    }
    // A new process leaves the filters that it has inherited as they are.
    if !listeners.may_filter() {
        return Ok(());
    }
    all.retain(|listener| listeners.may_filter() && hold_back_fins(listener).is_err());
    let open = |some: &[Arc<_>]| {
        HelperSession::open(helper, &Vec::from_iter(some.iter().map(AsFd::as_fd)))
    };
    let sessions: Vec<_> = all.chunks(FDS_MAX).map(open).collect::<Result<_, _>>()?;
    drop(all);
    let result =
        futures_util::future::try_join_all(sessions.into_iter().map(HelperSession::result)).await;
    if !listeners.may_filter() {
        listeners.all().iter().for_each(|listener| _ = crate::attest::release_fin(listener));
    }
    result.map(drop)
}

/// Has the SYNs of the services' users stamped, on a kernel that forgets those.
pub(crate) async fn stamp_users(worker: Arc<Worker>, helper: HelperConnector) {
    let mut last = (BTreeSet::new(), Instant::now());
    let prepared = &worker.shared.caller_listeners.prepared;
    while !kernel_keeps_users() {
        let rules = worker.shared.callers.rules();
        let known = |uid| if let Uid::Known(uid) = uid { Some(uid) } else { None };
        let users = BTreeSet::from_iter(rules.iter().filter_map(|rule| known(rule.uid?)));
        if !users.is_empty() && (users != last.0 || last.1.elapsed() >= STAMP_RENEWAL) {
            let stamping = async {
                let mut session = HelperSession::open(&helper, &[])?;
                session.send(&HelperRequest::Stamp(users.clone())).await?;
                session.result().await
            };
            if let (Err(error), true) = (stamping.await, users != last.0) {
                tracing::info!(%error, "on this kernel, only the firewall helper can tell the user of a caller that closes at once");
            }
            last = (users, Instant::now());
        }
        prepared.stamps.cancel();
        sleep(USERS_INTERVAL).await;
    }
    prepared.stamps.cancel();
}
