//! [`Chunks`]: memory for entries, which are kept for long and dropped together.
//!
//! Taken one by one they would lie among all that a write frees at once, and leave the allocator
//! pages with a few free places each, none of them in a cache.

use bytes::{Bytes, BytesMut};

/// Bytes of one piece of memory in which the log's small entries lie.
const CHUNK_BYTES: usize = 64 << 10;

/// What is left of the chunk that is being filled. A chunk is freed with its last entry.
#[derive(Clone, Debug, Default)]
pub(super) struct Chunks(BytesMut);

impl Chunks {
    /// A copy of `body`. At most an eighth of a chunk stays unused.
    pub(super) fn keep(&mut self, body: &[u8]) -> Bytes {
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
    fn small_bodies_lie_side_by_side_and_stay_as_they_were() {
        let mut chunks = Chunks::default();
        let lens = [600, CHUNK_BYTES, 700].into_iter().chain([CHUNK_BYTES / 8; 20]);
        let bodies: Vec<Vec<u8>> = lens.zip(0..).map(|(len, byte)| vec![byte; len]).collect();
        let kept: Vec<Bytes> = bodies.iter().map(|body| chunks.keep(body)).collect();
        assert_eq!(kept, bodies);
        assert_eq!(kept[0].as_ptr_range().end, kept[2].as_ptr(), "a large one lies elsewhere");
    }
}
