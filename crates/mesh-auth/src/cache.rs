//! A bounded cache of what was derived from a verified credential.
//!
//! A lookup hashes only the end of the credential, which is a signature, an authentication tag or
//! random, and then compares all of it. The comparison need not take constant time, because only a
//! client that already knows that secret end reaches it. Invalid credentials are never inserted,
//! so they cannot evict anything.

use std::hash::BuildHasher;
use std::sync::{Arc, Mutex, MutexGuard};

use hashbrown::{DefaultHashBuilder, HashMap};
use mesh_sys::sync::Unpoisoned;

const SHARDS: usize = 16;

/// Each shard has two generations, so a cache holds about 32 MiB at most.
const GENERATION_BYTES_MAX: usize = 1 << 20;

/// The estimated size of an entry without its credential and claims.
const ENTRY_BYTES: usize = 1024;

const HASHED_BYTES: usize = 32;

/// Values by credential. Derived state: any entry may be dropped at any time.
pub(crate) struct CredentialCache<V> {
    hasher: DefaultHashBuilder,
    shards: [Mutex<Shard<V>>; SHARDS],
}

/// When `recent` is full it replaces `older`, which drops what was not used in the meantime.
struct Shard<V> {
    recent: HashMap<u64, Entry<V>>,
    older: HashMap<u64, Entry<V>>,
    recent_bytes: usize,
}

struct Entry<V> {
    credential: Box<[u8]>,
    value: Arc<V>,
    bytes: usize,
}

impl<V> CredentialCache<V> {
    pub(crate) fn new() -> Self {
        let shard = || Shard { recent: HashMap::new(), older: HashMap::new(), recent_bytes: 0 };
        Self {
            hasher: DefaultHashBuilder::default(),
            shards: std::array::from_fn(|_| Mutex::new(shard())),
        }
    }

    /// Looks up `credential`. `scope` only lets it have several entries: the caller must check that
    /// the value applies.
    pub(crate) fn get(&self, scope: &str, credential: &[u8]) -> Option<Arc<V>> {
        let (hash, mut shard) = self.locate(scope, credential);
        if let Some(entry) = shard.recent.get(&hash) {
            return entry.value_for(credential);
        }
        let entry = shard.older.remove(&hash)?;
        let value = entry.value_for(credential);
        shard.insert(hash, entry);
        value
    }

    /// Stores `value`, which owns about `bytes` of memory.
    pub(crate) fn insert(&self, scope: &str, credential: &[u8], value: Arc<V>, bytes: usize) {
        let bytes = ENTRY_BYTES + credential.len() + bytes;
        let entry = Entry { credential: credential.into(), value, bytes };
        let (hash, mut shard) = self.locate(scope, credential);
        shard.insert(hash, entry);
    }

    fn locate(&self, scope: &str, credential: &[u8]) -> (u64, MutexGuard<'_, Shard<V>>) {
        let end = &credential[credential.len().saturating_sub(HASHED_BYTES)..];
        let hash = self.hasher.hash_one((scope, end));
        let shard = &self.shards[hash as usize % SHARDS];
        (hash, shard.lock().unpoisoned())
    }
}

impl<V> Shard<V> {
    fn insert(&mut self, hash: u64, entry: Entry<V>) {
        if self.recent_bytes + entry.bytes > GENERATION_BYTES_MAX {
            self.older = std::mem::take(&mut self.recent);
            self.recent_bytes = 0;
        }
        self.recent_bytes += entry.bytes;
        self.recent_bytes -= self.recent.insert(hash, entry).map_or(0, |replaced| replaced.bytes);
    }
}

impl<V> Entry<V> {
    fn value_for(&self, credential: &[u8]) -> Option<Arc<V>> {
        (*self.credential == *credential).then(|| self.value.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_unused_entries_and_keeps_used_ones() {
        let (cache, unused) = (CredentialCache::new(), Arc::new(()));
        cache.insert("web", b"used", Arc::new(()), 0);
        for number in 0..5000_u32 {
            cache.insert("web", &number.to_be_bytes(), unused.clone(), GENERATION_BYTES_MAX / 10);
            assert!(cache.get("web", b"used").is_some());
        }
        assert!(Arc::strong_count(&unused) <= SHARDS * 2 * 10);
    }
}
