//! Graceful shutdown of the proxy. Requests in flight are allowed to finish, up to the drain
//! timeout.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::connection::close_signal::IDLE_CLOSE_GRACE;
use crate::connection::cut::Cut;
use crate::runtime::ProxyHandle;
use crate::worker::{Worker, thread};

/// How long a restarting agent keeps its port closed at the end of its drain. It is shorter than a
/// remote caller's connect timeout.
pub const CLOSING: Duration = Duration::from_millis(800);

/// How often a draining agent checks whether any requests are still in flight.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long cutting the remaining connections may take.
const CUT_TIMEOUT: Duration = Duration::from_millis(100);

impl ProxyHandle {
    /// Waits for the shutdown token, then drains until all requests in flight have finished or the
    /// drain timeout expires, and closes whatever remains.
    pub async fn stopped(self) {
        let drain = self.workers[0].shared.limits.drain;
        let close_idle = self.workers[0].shared.close_idle.clone();
        let deadline = async move {
            let grace = IDLE_CLOSE_GRACE.min(drain);
            sleep(grace).await;
            close_idle.cancel();
            sleep(drain - grace).await;
        };
        self.drained(deadline).await;
    }

    /// Waits until no TCP stream or upgraded connection (such as a WebSocket) is open. There is no
    /// way to tell how long these will last. Cancel safe.
    pub async fn rests(&self) {
        while self.workers[0].recorder.metrics.open_streams() > 0 {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    /// Like `stopped`, for when long-lived connections have already had their grace period. Once
    /// only those remain, they are closed after `CLOSING`, because new connections are waiting for
    /// the next process.
    pub async fn closed(self) {
        let (workers, drain) = (self.workers.clone(), self.workers[0].shared.limits.drain);
        let deadline = async move {
            let grace = IDLE_CLOSE_GRACE.min(drain);
            sleep(grace).await;
            workers[0].shared.close_idle.cancel();
            let requests_finished = async {
                sleep(CLOSING - grace).await;
                let open_connections =
                    || workers.iter().map(|worker| worker.connections.open_without_links()).sum();
                while workers[0].recorder.metrics.open_streams() < open_connections() {
                    sleep(DRAIN_POLL_INTERVAL).await;
                }
            };
            // Give up at the drain timeout.
            let _result = timeout(drain - grace, requests_finished).await;
        };
        self.drained(deadline).await;
    }

    /// Like `stopped`, but drains until `deadline` completes. Idle clients get one more response, which
    /// tells them to reconnect.
    pub async fn drained(self, deadline: impl Future<Output = ()>) {
        let Self { workers, threads, fixed_listeners, .. } = self;
        let first = &workers[0];
        first.shared.closing.cancelled().await;
        first.shared.overload.close();
        first.shared.accepting.close();
        drop(fixed_listeners);
        let draining = async {
            // The order matters: accepted connections must be registered first, and local callers
            // still need the links.
            first.shared.accepting.wait().await;
            join_all(workers.iter().map(|worker| worker.connections.wait_for_local_callers()))
                .await;
            workers.iter().for_each(|worker| worker.links.close_gracefully());
            join_all(workers.iter().map(|worker| worker.connections.wait_until_empty())).await;
        };
        let drained = tokio::select! {
            () = draining => true,
            () = deadline => false,
        };
        if !drained {
            let open: usize = workers.iter().map(|worker| worker.connections.open()).sum();
            tracing::warn!(open, "drain timeout expired, closing the remaining connections");
            cut_remaining(&workers).await;
        }
        let stop = move || threads.into_iter().for_each(thread::WorkerThread::stop);
        if let Err(error) = tokio::task::spawn_blocking(stop).await {
            tracing::error!(%error, "a proxy worker did not shut down cleanly");
        }
    }
}

/// Cuts the remaining connections, so that this agent and the others record why. The links go first,
/// because they report their HTTP streams.
async fn cut_remaining(workers: &[Arc<Worker>]) {
    let trackers = || workers.iter().map(|worker| &worker.connections);
    trackers().for_each(|tracker| tracker.close_links(Cut::AgentStopped));
    sleep(CUT_TIMEOUT / 10).await;
    trackers().for_each(|tracker| tracker.close_local_ends(Cut::AgentStopped));
    let _timed_out =
        timeout(CUT_TIMEOUT, join_all(trackers().map(|tracker| tracker.wait_until_empty()))).await;
}
