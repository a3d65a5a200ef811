//! A latest-value channel between two parts of a stream.

use std::sync::Mutex;

use mesh_sys::sync::Unpoisoned;
use tokio::sync::Notify;

/// A slot for one value. A new value replaces the previous one.
#[derive(Debug)]
pub(super) struct LatestValue<T> {
    value: Mutex<Option<T>>,
    notify: Notify,
}

impl<T> Default for LatestValue<T> {
    fn default() -> Self {
        Self { value: Mutex::new(None), notify: Notify::new() }
    }
}

impl<T> LatestValue<T> {
    pub(super) fn put(&self, value: T) {
        *self.value.lock().unpoisoned() = Some(value);
        self.notify.notify_one();
    }

    /// Waits for a value and takes it. Supports a single consumer. Cancel safe.
    pub(super) async fn take(&self) -> T {
        loop {
            let value = self.value.lock().unpoisoned().take();
            match value {
                Some(value) => return value,
                None => self.notify.notified().await,
            }
        }
    }
}
