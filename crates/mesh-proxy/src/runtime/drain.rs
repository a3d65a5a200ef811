//! How a proxy ends: what is under way is done first, for as long as it may take.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::connection::close_signal::PARTING;
use crate::runtime::ProxyHandle;
use crate::worker::thread;

/// How long an agent that returns has its port closed at the end of its drain. Shorter than who
/// calls it from elsewhere waits for a connection.
pub const CLOSING: Duration = Duration::from_millis(800);

/// How often it is looked whether nothing is under way any more.
const ENDING_LOOK: Duration = Duration::from_millis(50);

impl ProxyHandle {
    /// Waits until the shutdown token is cancelled, what is in flight is done, or the drain's time
    /// is over; then ends what is left.
    pub async fn stopped(self) {
        let drain = self.workers[0].limits.drain;
        let parting = self.workers[0].parting.clone();
        let over = async move {
            let rest = PARTING.min(drain);
            sleep(rest).await;
            parting.cancel();
            sleep(drain - rest).await;
        };
        self.drained(over).await;
    }

    /// Waits until no TCP connection is open, nor any that left HTTP, such as a WebSocket: nobody
    /// can tell how long they last. Cancel safe.
    pub async fn rests(&self) {
        while self.workers[0].metrics.lasting() > 0 {
            sleep(ENDING_LOOK).await;
        }
    }

    /// [`Self::stopped`], if what lasts has had its time already: once only that is left, it ends
    /// after [`CLOSING`], for new connections wait for the next process.
    pub async fn closed(self) {
        let (workers, drain) = (self.workers.clone(), self.workers[0].limits.drain);
        let over = async move {
            let rest = PARTING.min(drain);
            sleep(rest).await;
            workers[0].parting.cancel();
            let calls_end = async {
                sleep(CLOSING - rest).await;
                let passing = || workers.iter().map(|worker| worker.connections.passing()).sum();
                while workers[0].metrics.lasting() < passing() {
                    sleep(ENDING_LOOK).await;
                }
            };
            // cut off at the end of the drain
            let _late = timeout(drain - rest, calls_end).await;
        };
        self.drained(over).await;
    }

    /// [`Self::stopped`], with as much time for the drain as `over` takes. Clients that are connected
    /// and have nothing under way get another answer, which tells them to come back.
    pub async fn drained(self, over: impl Future<Output = ()>) {
        let Self { workers, threads, fixed, .. } = self;
        let first = &workers[0];
        first.closing.cancelled().await;
        first.gate.close();
        first.accepting.close();
        drop(fixed);
        let draining = async {
            // in this order: what was accepted is registered, and local callers need links
            first.accepting.wait().await;
            join_all(workers.iter().map(|worker| worker.connections.callers_gone())).await;
            workers.iter().for_each(|worker| worker.links.close_gracefully());
            join_all(workers.iter().map(|worker| worker.connections.idle())).await;
        };
        let drained = tokio::select! {
            () = draining => true,
            () = over => false,
        };
        if !drained {
            let open: usize = workers.iter().map(|worker| worker.connections.open()).sum();
            tracing::warn!(open, "drain time is over, closing the rest");
        }
        let stop = move || threads.into_iter().for_each(thread::Thread::stop);
        if let Err(error) = tokio::task::spawn_blocking(stop).await {
            tracing::error!(%error, "a worker did not end well");
        }
    }
}
