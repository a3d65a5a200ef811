//! A pool of idle connections to applications.
//!
//! A connection is reused only under the `PoolKey` that it was opened for, only after a complete
//! request and response, and only well before the application would close it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Waker};
use std::time::Duration;

use hashbrown::HashMap;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::http1::conn::ConnState;
use crate::limits::{
    APP_BOUND_MAX, APP_IDLE, APP_IDLE_BOUND, APP_IDLE_MAX, APP_IDLE_NO_RETRY, KEEP_ALIVE_MARGIN,
    LATE_UPLOAD_PAUSE,
};
use crate::{PoolKey, Transport};

/// For each key, the idle connections from the oldest to the newest.
pub(super) struct IdlePool<IO> {
    idle: Mutex<HashMap<PoolKey, Vec<IdleConnection<IO>>>>,
    /// The owned connections that have a response but are still sending their request.
    uploading: Mutex<HashMap<PoolKey, watch::Receiver<()>>>,
}

struct IdleConnection<IO> {
    /// Boxed, because it is moved often.
    state: Box<ConnState<IO>>,
    idle_since: Instant,
    /// How long it may be idle.
    idle_timeout: Duration,
}

impl<IO> Default for IdlePool<IO> {
    fn default() -> Self {
        Self { idle: Mutex::default(), uploading: Mutex::default() }
    }
}

impl<IO> IdlePool<IO> {
    fn lock(&self) -> MutexGuard<'_, HashMap<PoolKey, Vec<IdleConnection<IO>>>> {
        self.idle.lock().unpoisoned()
    }

    fn uploading(&self) -> MutexGuard<'_, HashMap<PoolKey, watch::Receiver<()>>> {
        self.uploading.lock().unpoisoned()
    }

    /// Makes the next request for `key` wait for its connection until the result is dropped.
    pub(super) fn reserve(&self, key: &PoolKey) -> watch::Sender<()> {
        let (reserved, waiting) = watch::channel(());
        self.uploading().insert(key.clone(), waiting);
        reserved
    }

    /// Waits for the connection of `key` to finish its upload. A new connection would lose the NTLM
    /// or Negotiate authentication.
    pub(super) async fn wait_for_upload(&self, key: &PoolKey) {
        let waiting = self.uploading().remove(key);
        if let Some(mut waiting) = waiting {
            drop(timeout(LATE_UPLOAD_PAUSE, waiting.changed()).await);
        }
    }

    /// Closes the idle connections of `key`.
    pub(super) fn close(&self, key: &PoolKey) {
        self.lock().remove(key);
    }

    /// Closes the connections that were idle for too long.
    pub(super) fn prune(&self) {
        self.uploading().retain(|_, waiting| waiting.has_changed().is_ok());
        self.lock().retain(|_, idle| {
            idle.retain(|conn| conn.idle_since.elapsed() < conn.idle_timeout);
            !idle.is_empty()
        });
    }
}

impl<IO: Transport> IdlePool<IO> {
    /// Takes the newest usable connection of `key`. Requests that cannot be retried only get
    /// recently used ones.
    pub(super) fn take(&self, key: &PoolKey, can_retry: bool) -> Option<Box<ConnState<IO>>> {
        let mut pool = self.lock();
        let idle = pool.get_mut(key)?;
        loop {
            let age = idle.last()?.idle_since.elapsed();
            // An owned connection is used regardless, because a new one would lose the
            // authentication.
            if age >= APP_IDLE_NO_RETRY && !can_retry && key.owner.is_none() {
                // Close them, because an application that serves one connection at a time would
                // block on them.
                idle.clear();
                return None;
            }
            let IdleConnection { mut state, idle_timeout, .. } = idle.pop()?;
            // A connection with unsolicited bytes or at EOF cannot be reused.
            if age < idle_timeout
                && state.poll_read(&mut Context::from_waker(Waker::noop())).is_pending()
            {
                return Some(state);
            }
        }
    }

    /// Adds a connection to the pool. `keep_alive_timeout` is the application's keep-alive timeout, if it
    /// sent one.
    pub(super) fn put(
        &self, key: PoolKey, mut state: Box<ConnState<IO>>, keep_alive_timeout: Option<Duration>,
    ) {
        if !state.is_idle() {
            return;
        }
        state.release_buffers();
        let max_idle = if key.owner.is_some() { APP_IDLE_BOUND } else { APP_IDLE };
        let safe = keep_alive_timeout.map(|time| time - KEEP_ALIVE_MARGIN.min(time / 2));
        let idle_timeout = safe.map_or(max_idle, |safe| safe.min(max_idle));
        let mut pool = self.lock();
        if key.owner.is_some() && pool.len() >= APP_BOUND_MAX && !pool.contains_key(&key) {
            // Clients can cause this at will, so log it less and less often.
            static CLOSED: AtomicU64 = AtomicU64::new(0);
            let closed = CLOSED.fetch_add(1, Ordering::Relaxed) + 1;
            if closed.is_power_of_two() {
                tracing::warn!(
                    application = %key.address,
                    closed,
                    "closing an NTLM or Negotiate connection: {APP_BOUND_MAX} clients already have one"
                );
            }
            return;
        }
        let idle = pool.entry(key).or_default();
        if idle.len() < APP_IDLE_MAX {
            idle.push(IdleConnection { state, idle_since: Instant::now(), idle_timeout });
        }
    }
}

impl<IO> std::fmt::Debug for IdlePool<IO> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_map().entries(self.lock().iter().map(|(key, idle)| (key, idle.len()))).finish()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn connection_is_not_reused_near_keep_alive_timeout() {
        // Keep-Alive timeout in seconds, milliseconds idle, whether the request can be retried.
        let cases = [
            ((None, 900, false), true),
            ((None, 1_900, false), false),
            ((None, 1_900, true), true),
            ((Some(5), 4_500, true), false),
            ((Some(2), 1_500, true), false),
            ((Some(1), 400, false), true),
            ((Some(1), 600, false), false),
        ];
        let key = PoolKey { address: ([127, 0, 0, 1], 80).into(), caller: None, owner: None };
        for (case @ (keep_alive_timeout, idle, can_retry), is_reused) in cases {
            let (pool, (ours, _theirs)) = (IdlePool::default(), duplex(64));
            pool.put(
                key.clone(),
                Box::new(ConnState::new(ours)),
                keep_alive_timeout.map(Duration::from_secs),
            );
            advance(Duration::from_millis(idle)).await;
            assert_eq!(pool.take(&key, can_retry).is_some(), is_reused, "{case:?}");
            assert!(
                pool.lock()[&key].is_empty(),
                "{case:?}: the connection must be reused or closed"
            );
        }
    }
}
