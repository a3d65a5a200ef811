//! Single-flight link opening. Only one link per key is opened at a time, and in a task of its own.
//! If a request did it, the attempt would end with that request's timeout, of which almost nothing
//! is left once its turn comes. After a network outage, no attempt would ever finish.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::timeout;

/// Waits for this request's turn and returns the result of `find`, or else runs `connect` on `runtime`
/// with the full timeout `limit`.
///
/// The caller must apply its own timeout. Cancel safe: the attempt continues, and the next request
/// finds its result.
pub(super) async fn get_or_connect<T, E, M>(
    lock: &Arc<Mutex<()>>, runtime: &Handle, limit: Duration, find: impl Fn() -> Option<T>,
    connect: impl Fn() -> M,
) -> Result<T, E>
where
    T: Send + 'static,
    E: Send + 'static,
    M: Future<Output = Result<T, E>> + Send + 'static,
{
    loop {
        let guard = Arc::clone(lock).lock_owned().await;
        if let Some(found) = find() {
            return Ok(found);
        }
        let attempt = connect();
        let task = runtime.spawn(async move {
            let _turn = guard;
            timeout(limit, attempt).await
        });
        // A timeout is not a refusal, so a request that can wait longer starts another attempt.
        if let Ok(Ok(result)) = task.await {
            return result;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

    use tokio::task::JoinSet;
    use tokio::time::{Instant, sleep, sleep_until};

    use super::*;

    /// A network that is down until `back`, and on which a handshake takes 100 ms.
    struct Network {
        back: Instant,
        lock: Arc<Mutex<()>>,
        is_linked: AtomicBool,
        begun: AtomicU32,
    }

    impl Network {
        fn back_in(away: Duration) -> Arc<Self> {
            Arc::new(Self {
                back: Instant::now() + away,
                lock: Arc::default(),
                is_linked: AtomicBool::new(false),
                begun: AtomicU32::new(0),
            })
        }

        /// Returns whether a request gets a link within `patience`.
        async fn call(self: Arc<Self>, patience: Duration) -> bool {
            let runtime = Handle::current();
            let find = || self.is_linked.load(Ordering::Relaxed).then_some(());
            let connect = || {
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
            let linked = get_or_connect(&self.lock, &runtime, limit, find, connect);
            timeout(patience, linked).await.is_ok()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn first_requests_after_outage_get_a_link() {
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
        assert_eq!(begun, 3, "one attempt at a time, each with its full timeout");
    }

    #[tokio::test(start_paused = true)]
    async fn patient_request_starts_another_attempt_after_timeout() {
        let network = Network::back_in(Duration::from_secs(7));
        assert!(Arc::clone(&network).call(Duration::from_secs(8)).await);
        assert_eq!(network.begun.load(Ordering::Relaxed), 2);
    }
}
