//! Measures whether this server is overloaded, and says what it has shed. State kind: *ephemeral*.
//!
//! Raft has threads of its own. On the others, open streams go first: while tasks wait, reports are
//! shed, and while they wait longer, new connections are admitted slowly.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_core::diagnosis::SERVER_OVERLOADED;
use mesh_core::remedy;
use mesh_net::tasks::Stop;
use mesh_sys::sync::Unpoisoned;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

const MEASURE_EVERY: Duration = Duration::from_millis(100);
/// The mean waits of a task from which reports are shed, and from which connections are paced.
const SHED_FROM: Duration = Duration::from_millis(50);
const PACE_FROM: Duration = Duration::from_millis(150);
/// The reports of fewer nodes are no load. A crowded machine delays such a mesh too, and shedding
/// would not help it.
const NODES_MIN: usize = 150;
/// The interval between handshakes while they are paced.
const HANDSHAKE_EVERY: Duration = Duration::from_millis(50);
/// The agents that an overload has driven away return within this time of its last sign.
const AFTERMATH: Duration = Duration::from_secs(30);
/// Status shows a gap for as long as it affects what traffic is judged by.
const SHOWN_FOR: Duration = Duration::from_secs(120);

#[derive(Debug, Default)]
pub(crate) struct Load {
    /// The mean of about the last four waits, in microseconds.
    wait_us: AtomicU64,
    /// The reports that were shed, and when the last was.
    shed: Mutex<Option<(u64, Instant)>>,
    high_at: Mutex<Option<Instant>>,
    handshake_turn: tokio::sync::Mutex<()>,
}

impl Load {
    /// Returns whether this server may be the reason that an agent sends no heartbeats.
    pub(crate) fn was_high_lately(&self) -> bool {
        self.high_at.lock().unpoisoned().is_some_and(|at| at.elapsed() < AFTERMATH)
    }

    fn is_high(&self) -> bool {
        self.wait() >= SHED_FROM
    }

    /// Returns whether to drop a report unread, and counts it if so.
    pub(crate) fn sheds_report(&self) -> bool {
        self.is_high().then(|| self.count_shed(1)).is_some()
    }

    /// Counts reports that were dropped.
    pub(crate) fn count_shed(&self, count: u64) {
        let mut shed = self.shed.lock().unpoisoned();
        let earlier = shed.filter(|(_, at)| at.elapsed() < SHOWN_FOR).map_or(0, |(count, _)| count);
        *shed = Some((earlier + count, Instant::now()));
    }

    /// Waits until a handshake may begin. Cancel safe.
    pub(crate) async fn admit_handshake(&self) {
        if self.wait() >= PACE_FROM {
            let _turn = self.handshake_turn.lock().await;
            if self.wait() >= PACE_FROM {
                sleep(HANDSHAKE_EVERY).await;
            }
        }
    }

    pub(crate) fn condition(&self) -> Option<Condition> {
        let (count, _) =
            self.shed.lock().unpoisoned().filter(|(_, at)| at.elapsed() < SHOWN_FOR)?;
        let message = format!(
            "meshd is overloaded, and has dropped {count} reports of traffic, so figures of \
             traffic are too low and incidents can be missed; traffic itself is not affected"
        );
        Some(Condition::warning(SERVER_OVERLOADED, None, message, remedy::add_capacity().into()))
    }

    fn wait(&self) -> Duration {
        Duration::from_micros(self.wait_us.load(Ordering::Relaxed))
    }

    /// Measures how long a task that is ready waits for a thread, until `stop`.
    pub(crate) async fn run(
        self: Arc<Self>, node_count: impl Fn() -> usize, mut stop: Stop,
    ) -> Result<(), Infallible> {
        let mut previous = Duration::ZERO;
        loop {
            let due = Instant::now() + MEASURE_EVERY;
            tokio::select! {
                () = sleep_until(due) => {}
                () = stop.requested() => return Ok(()),
            }
            // A timer's task skips the queue in which other tasks wait.
            JoinSet::from_iter([tokio::task::yield_now()]).join_all().await;
            let wait = if node_count() < NODES_MIN { Duration::ZERO } else { due.elapsed() };
            // A single long wait is a pause of the machine.
            let lasting = wait.min(std::mem::replace(&mut previous, wait)).min(4 * PACE_FROM);
            let mean = (3 * self.wait() + lasting) / 4;
            self.wait_us.store(mean.as_micros() as u64, Ordering::Relaxed);
            if self.is_high() {
                *self.high_at.lock().unpoisoned() = Some(Instant::now());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_net::tasks::Tasks;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn reports_are_shed_while_tasks_queue_and_the_gap_is_shown() {
        let (load, mut tasks) = (Arc::new(Load::default()), Tasks::<Infallible>::new());
        tasks.spawn("load", Arc::clone(&load).run(|| NODES_MIN, tasks.stop_signal()));
        let becomes = async |is_high| {
            let change = async {
                while load.is_high() != is_high {
                    sleep(MEASURE_EVERY).await;
                }
            };
            timeout(Duration::from_secs(60), change).await.unwrap();
        };
        assert!(load.condition().is_none());
        let work = || {
            let load = Arc::clone(&load);
            async move {
                loop {
                    std::thread::sleep(Duration::from_millis(2));
                    load.sheds_report();
                    tokio::task::yield_now().await;
                }
            }
        };
        let flood = JoinSet::<()>::from_iter((0..400).map(|_| work()));
        becomes(true).await;
        assert!(load.sheds_report());
        drop(flood);
        becomes(false).await;
        assert!(load.condition().unwrap().message.starts_with("meshd is overloaded"));
    }
}
