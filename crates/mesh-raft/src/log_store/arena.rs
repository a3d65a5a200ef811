//! An arena for log entries, which are long-lived and freed together.
//!
//! Allocated individually, they would be interleaved with the short-lived allocations of each
//! write. That would leave the allocator with many pages that each have a few free slots and are
//! not in the CPU cache.

use bytes::{Bytes, BytesMut};

/// The size of one memory chunk that holds small log entries.
const CHUNK_BYTES: usize = 64 << 10;

/// The remainder of the chunk being filled. A chunk is freed with its last entry.
#[derive(Clone, Debug, Default)]
pub(super) struct EntryArena(BytesMut);

impl EntryArena {
    /// Copies `body` into the arena. At most an eighth of a chunk is left unused.
    pub(super) fn alloc_copy(&mut self, body: &[u8]) -> Bytes {
        if body.len() > CHUNK_BYTES / 8 {
            return Bytes::copy_from_slice(body);
        }
        if self.0.capacity() < body.len() {
            self.0 = BytesMut::with_capacity(CHUNK_BYTES);
        }
        self.0.extend_from_slice(body);
        self.0.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_bodies_are_contiguous_and_unchanged() {
        let mut chunks = EntryArena::default();
        let lens = [600, CHUNK_BYTES, 700].into_iter().chain([CHUNK_BYTES / 8; 20]);
        let bodies: Vec<Vec<u8>> = lens.zip(0..).map(|(len, byte)| vec![byte; len]).collect();
        let kept: Vec<Bytes> = bodies.iter().map(|body| chunks.alloc_copy(body)).collect();
        assert_eq!(kept, bodies);
        assert_eq!(
            kept[0].as_ptr_range().end,
            kept[2].as_ptr(),
            "a large body is allocated separately"
        );
    }
}
