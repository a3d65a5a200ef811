//! A cache of the most recent log entries in decoded form.
//!
//! Each entry is read again almost immediately, once to apply it and once per follower. State kind:
//! *derived*.

use std::collections::VecDeque;

use bytes::Bytes;

/// The number of recent entries cached in decoded form, and their total size in the log.
const RECENT_MAX: usize = 1_024;
const RECENT_BYTES_MAX: usize = 2 << 20;

/// Entries with consecutive indices, each with its encoded bytes in the log.
#[derive(Debug)]
pub(super) struct EntryCache<T> {
    first: u64,
    entries: VecDeque<(Bytes, T)>,
    bytes: usize,
}

impl<T> Default for EntryCache<T> {
    fn default() -> Self {
        Self { first: 0, entries: VecDeque::new(), bytes: 0 }
    }
}

impl<T> EntryCache<T> {
    /// Caches `entry`, which `body` encodes, and evicts the oldest entries.
    pub(super) fn put(&mut self, index: u64, body: &Bytes, entry: T) {
        if self.first.checked_add(self.entries.len() as u64) != Some(index) {
            *self = Self { first: index, ..Self::default() };
        }
        self.bytes += body.len();
        self.entries.push_back((body.clone(), entry));
        while self.entries.len() > RECENT_MAX || self.bytes > RECENT_BYTES_MAX {
            let Some((oldest, _)) = self.entries.pop_front() else { break };
            (self.first, self.bytes) = (self.first.saturating_add(1), self.bytes - oldest.len());
        }
    }

    /// Returns the entry that this exact `body` allocation was encoded from. The log alone
    /// therefore decides what is at an index, whatever was truncated or rejected since.
    pub(super) fn get(&self, index: u64, body: &Bytes) -> Option<&T> {
        let at = usize::try_from(index.checked_sub(self.first)?).ok()?;
        let (cached_body, entry) = self.entries.get(at)?;
        std::ptr::eq(&cached_body[..], &body[..]).then_some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(len: usize) -> Bytes {
        vec![7; len].into()
    }

    #[test]
    fn entry_is_found_only_by_its_own_allocation() {
        let (mut recent, first, second) = (EntryCache::default(), body(3), body(3));
        recent.put(5, &first, "first");
        recent.put(6, &second, "second");
        assert_eq!(
            (recent.get(5, &first), recent.get(6, &second)),
            (Some(&"first"), Some(&"second"))
        );
        assert_eq!(recent.get(6, &first), None, "equal bytes in another allocation");
        assert_eq!((recent.get(4, &first), recent.get(7, &second)), (None, None));
        let other = body(3);
        recent.put(6, &other, "of another leader");
        assert_eq!(
            (recent.get(6, &second), recent.get(6, &other)),
            (None, Some(&"of another leader"))
        );
    }

    #[test]
    fn cache_is_bounded_in_entries_and_bytes() {
        let (mut recent, small) = (EntryCache::default(), body(1));
        let last = RECENT_MAX as u64;
        (0..=last).for_each(|index| recent.put(index, &small, index));
        assert_eq!((recent.get(0, &small), recent.get(1, &small)), (None, Some(&1)));
        recent.put(last + 1, &body(RECENT_BYTES_MAX + 1), 0);
        assert_eq!((recent.entries.len(), recent.bytes), (0, 0));
        recent.put(last + 2, &small, 9);
        assert_eq!(recent.get(last + 2, &small), Some(&9));
    }
}
