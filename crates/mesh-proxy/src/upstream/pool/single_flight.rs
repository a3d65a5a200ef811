//! How calls wait for a link of their key: one is made at a time, by a task of its own. Made by a call
//! it would end with that call's patience, of which hardly any is left once its turn comes: after a
//! while without network none would ever be finished.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::timeout;

/// What `find` finds once it is this call's turn, or else what `make` comes to on `runtime`, which has
/// all of `limit` for it.
///
/// Put a deadline around it. Cancel safe: what is being made goes on, and the next call finds it.
pub(super) async fn found_or_made<T, E, M>(
    turns: &Arc<Mutex<()>>, runtime: &Handle, limit: Duration, find: impl Fn() -> Option<T>,
    make: impl Fn() -> M,
) -> Result<T, E>
where
    T: Send + 'static,
    E: Send + 'static,
    M: Future<Output = Result<T, E>> + Send + 'static,
{
    loop {
        let turn = Arc::clone(turns).lock_owned().await;
        if let Some(found) = find() {
            return Ok(found);
        }
        let making = make();
        let task = runtime.spawn(async move {
            let _turn = turn;
            timeout(limit, making).await
        });
        // one that ran out of time was not refused: who can wait for longer has another one made
        if let Ok(Ok(made)) = task.await {
            return made;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

    use tokio::task::JoinSet;
    use tokio::time::{Instant, sleep, sleep_until};

    use super::*;

    /// A network that is away until it is `back`, and in which a handshake takes a tenth of a second.
    struct Network {
        back: Instant,
        turns: Arc<Mutex<()>>,
        is_linked: AtomicBool,
        begun: AtomicU32,
    }

    impl Network {
        fn back_in(away: Duration) -> Arc<Self> {
            Arc::new(Self {
                back: Instant::now() + away,
                turns: Arc::default(),
                is_linked: AtomicBool::new(false),
                begun: AtomicU32::new(0),
            })
        }

        /// Whether a call that waits for so long has a link then.
        async fn call(self: Arc<Self>, patience: Duration) -> bool {
            let runtime = Handle::current();
            let find = || self.is_linked.load(Ordering::Relaxed).then_some(());
            let make = || {
                let network = Arc::clone(&self);
                async move {
                    network.begun.fetch_add(1, Ordering::Relaxed);
                    sleep_until(network.back).await;
                    sleep(Duration::from_millis(100)).await;
                    network.is_linked.store(true, Ordering::Relaxed);
                    Ok::<(), String>(())
                }
            };
            let limit = Duration::from_secs(5);
            let linked = found_or_made(&self.turns, &runtime, limit, find, make);
            timeout(patience, linked).await.is_ok()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_while_without_network_the_first_calls_have_a_link_again() {
        let network = Network::back_in(Duration::from_secs(12));
        let mut calls = JoinSet::new();
        for _ in 0..1_000 {
            let (network, began) = (Arc::clone(&network), Instant::now());
            calls.spawn(async move { (began, network.call(Duration::from_secs(2)).await) });
            sleep(Duration::from_millis(20)).await;
        }
        for (began, is_linked) in calls.join_all().await {
            assert!(is_linked || began < network.back, "{:?} after it", began - network.back);
        }
        let begun = network.begun.load(Ordering::Relaxed);
        assert_eq!(begun, 3, "one at a time, each with all of its time");
    }

    #[tokio::test(start_paused = true)]
    async fn who_can_wait_for_longer_than_one_link_may_take_has_another_made() {
        let network = Network::back_in(Duration::from_secs(7));
        assert!(Arc::clone(&network).call(Duration::from_secs(8)).await);
        assert_eq!(network.begun.load(Ordering::Relaxed), 2);
    }
}
