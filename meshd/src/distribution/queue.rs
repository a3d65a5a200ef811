//! A queue between two parts of a stream.

use std::sync::Mutex;

use mesh_sys::sync::Unpoisoned;
use tokio::sync::Notify;

/// A queue whose consumer takes all waiting items at once.
#[derive(Debug)]
pub(super) struct Queue<T> {
    items: Mutex<Vec<T>>,
    notify: Notify,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self { items: Mutex::default(), notify: Notify::new() }
    }
}

impl<T> Queue<T> {
    /// Adds items and returns the new queue length.
    pub(super) fn put(&self, new_items: impl IntoIterator<Item = T>) -> usize {
        let mut items = self.items.lock().unpoisoned();
        items.extend(new_items);
        let waiting = items.len();
        drop(items);
        self.notify.notify_one();
        waiting
    }

    /// Waits for items and takes all of them. Supports a single consumer. Cancel safe.
    pub(super) async fn take(&self) -> Vec<T> {
        loop {
            let items = std::mem::take(&mut *self.items.lock().unpoisoned());
            if !items.is_empty() {
                return items;
            }
            self.notify.notified().await;
        }
    }
}
