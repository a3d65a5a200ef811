//! [`Queue`]: hands over all that comes, from one part of a stream to another.

use std::sync::{Mutex, PoisonError};

use tokio::sync::Notify;

/// Holds what nobody has taken yet.
#[derive(Debug)]
pub(super) struct Queue<T> {
    items: Mutex<Vec<T>>,
    put: Notify,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self { items: Mutex::default(), put: Notify::new() }
    }
}

impl<T> Queue<T> {
    /// Adds items; says how many wait now.
    pub(super) fn put(&self, more: impl IntoIterator<Item = T>) -> usize {
        let mut items = self.items.lock().unwrap_or_else(PoisonError::into_inner);
        items.extend(more);
        let waiting = items.len();
        drop(items);
        self.put.notify_one();
        waiting
    }

    /// Waits for items and takes all. For one taker; cancel safe.
    pub(super) async fn take(&self) -> Vec<T> {
        loop {
            let items =
                std::mem::take(&mut *self.items.lock().unwrap_or_else(PoisonError::into_inner));
            if !items.is_empty() {
                return items;
            }
            self.put.notified().await;
        }
    }
}
