//! The one way in which the workspace treats a poisoned lock.

use std::sync::{LockResult, PoisonError};

/// Takes the guard or the value of a lock, also if a thread panicked while holding it.
///
/// The released programs abort on a panic, so their locks are never poisoned. Where panics unwind,
/// as in tests, the first one is reported, and need not spread to every other user of the lock.
pub trait Unpoisoned<T> {
    /// Returns the guard or the value.
    fn unpoisoned(self) -> T;
}

impl<T> Unpoisoned<T> for LockResult<T> {
    #[inline]
    fn unpoisoned(self) -> T {
        self.unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[test]
    fn poisoned_lock_keeps_its_value() {
        let mutex = Mutex::new(7);
        let holder = || {
            let _guard = mutex.lock();
            panic!("while holding the lock");
        };
        assert!(std::panic::catch_unwind(holder).is_err() && mutex.is_poisoned());
        assert_eq!(*mutex.lock().unpoisoned(), 7);
    }
}
