//! [`Recent`]: the last entries of the log as they were before they were encoded.
//!
//! Each is read again within moments, to be applied and once for every follower. State kind: *derived*.

use std::collections::VecDeque;

use bytes::Bytes;

/// The last entries that are kept as they were before they were encoded, and their bytes in the log.
const RECENT_MAX: usize = 1_024;
const RECENT_BYTES_MAX: usize = 2 << 20;

/// Entries of consecutive indices, each with its bytes in the log.
#[derive(Debug)]
pub(super) struct Recent<T> {
    first: u64,
    entries: VecDeque<(Bytes, T)>,
    bytes: usize,
}

impl<T> Default for Recent<T> {
    fn default() -> Self {
        Self { first: 0, entries: VecDeque::new(), bytes: 0 }
    }
}

impl<T> Recent<T> {
    /// Keeps `entry`, of which `body` was made; the oldest go.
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

    /// The entry of which this very `body` was made. So the log alone says what stands at an index,
    /// whatever was cut off or refused since.
    pub(super) fn get(&self, index: u64, body: &Bytes) -> Option<&T> {
        let at = usize::try_from(index.checked_sub(self.first)?).ok()?;
        let (known, entry) = self.entries.get(at)?;
        std::ptr::eq(&known[..], &body[..]).then_some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(len: usize) -> Bytes {
        vec![7; len].into()
    }

    #[test]
    fn an_entry_is_found_by_its_own_bytes_alone() {
        let (mut recent, first, second) = (Recent::default(), body(3), body(3));
        recent.put(5, &first, "first");
        recent.put(6, &second, "second");
        assert_eq!(
            (recent.get(5, &first), recent.get(6, &second)),
            (Some(&"first"), Some(&"second"))
        );
        assert_eq!(recent.get(6, &first), None, "equal, and another");
        assert_eq!((recent.get(4, &first), recent.get(7, &second)), (None, None));
        let other = body(3);
        recent.put(6, &other, "of another leader");
        assert_eq!(
            (recent.get(6, &second), recent.get(6, &other)),
            (None, Some(&"of another leader"))
        );
    }

    #[test]
    fn they_are_bounded_in_number_and_bytes() {
        let (mut recent, small) = (Recent::default(), body(1));
        let last = RECENT_MAX as u64;
        (0..=last).for_each(|index| recent.put(index, &small, index));
        assert_eq!((recent.get(0, &small), recent.get(1, &small)), (None, Some(&1)));
        recent.put(last + 1, &body(RECENT_BYTES_MAX + 1), 0);
        assert_eq!((recent.entries.len(), recent.bytes), (0, 0));
        recent.put(last + 2, &small, 9);
        assert_eq!(recent.get(last + 2, &small), Some(&9));
    }
}
