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
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

const MEASURE_EVERY: Duration = Duration::from_millis(100);
/// The mean waits of a task from which reports are shed, and from which connections are paced.
const SHED_FROM: Duration = Duration::from_millis(50);
const PACE_FROM: Duration = Duration::from_millis(150);
/// A wait counts only if the threads were this busy, and this many reports and handshakes arrive
/// per
/// second. A paused or crowded machine delays a small mesh too, and shedding would not help it.
const BUSY_SHARE_MIN: f64 = 0.75;
const ARRIVALS_MIN: f64 = 40.0;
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
    /// The reports and handshakes since the last measurement.
    arrivals: AtomicU64,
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
        self.arrivals.fetch_add(1, Ordering::Relaxed);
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
        self.arrivals.fetch_add(1, Ordering::Relaxed);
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
    pub(crate) async fn run(self: Arc<Self>, mut stop: Stop) -> Result<(), Infallible> {
        let metrics = Handle::current().metrics();
        let workers = 0..metrics.num_workers();
        let busy = || workers.clone().map(|at| metrics.worker_total_busy_duration(at)).sum();
        let (mut busy_share, mut busy_before): (f64, Duration) = (0.0, busy());
        let mut arrival_rate = 0.0;
        loop {
            let began = Instant::now();
            tokio::select! {
                () = sleep_until(began + MEASURE_EVERY) => {}
                () = stop.requested() => return Ok(()),
            }
            // A timer's task skips the queue in which other tasks wait.
            JoinSet::from_iter([tokio::task::yield_now()]).join_all().await;
            let (elapsed, busy_now) = (began.elapsed(), busy());
            let spent = busy_now.saturating_sub(std::mem::replace(&mut busy_before, busy_now));
            let share = spent.div_duration_f64(elapsed) / workers.len() as f64;
            busy_share += (share.min(2.0) - busy_share) / 4.0;
            let wait = elapsed.saturating_sub(MEASURE_EVERY).min(4 * PACE_FROM);
            let arrivals = self.arrivals.swap(0, Ordering::Relaxed) as f64;
            arrival_rate += (arrivals / elapsed.as_secs_f64() - arrival_rate) / 20.0;
            // Fewer reports arrive once the agents wait for their connections.
            let has_demand = arrival_rate >= ARRIVALS_MIN || self.was_high_lately();
            let is_own = busy_share >= BUSY_SHARE_MIN && has_demand;
            let wait = if is_own { wait } else { Duration::ZERO };
            self.wait_us
                .store(((3 * self.wait() + wait) / 4).as_micros() as u64, Ordering::Relaxed);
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
        tasks.spawn("load", Arc::clone(&load).run(tasks.stop_signal()));
        let becomes = async |is_high| {
            let change = async {
                while load.is_high() != is_high {
                    sleep(MEASURE_EVERY).await;
                }
            };
            timeout(Duration::from_secs(60), change).await.unwrap();
        };
        sleep(5 * MEASURE_EVERY).await;
        assert!(!load.sheds_report() && load.condition().is_none());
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
