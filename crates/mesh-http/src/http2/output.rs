//! The output buffer of an HTTP/2 connection, which batches frames into one write.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};

use super::frame::put_data;
use crate::limits::{COALESCED_FRAME_BYTES_MAX, SLICES_MAX, ZERO_COPY_MIN};

/// Pending output, in order. Large data is referenced without copying, and the rest is coalesced.
#[derive(Debug, Default)]
pub(super) struct FrameOutput {
    parts: VecDeque<Bytes>,
    tail: BytesMut,
    len: usize,
}

/// The initial buffer capacity.
const INITIAL_CAPACITY: usize = 2 << 10;
/// An empty buffer with less capacity than this is grown before use.
const CAPACITY_MIN: usize = 256;
/// The maximum buffer capacity that is retained for reuse.
const RETAINED_CAPACITY_MAX: usize = 32 << 10;

impl FrameOutput {
    /// Lets `put` append to the buffer.
    pub(super) fn put<T>(&mut self, put: impl FnOnce(&mut BytesMut) -> T) -> T {
        if self.tail.is_empty() && self.tail.capacity() < CAPACITY_MIN {
            self.tail.reserve(INITIAL_CAPACITY);
        }
        let before = self.tail.len();
        let result = put(&mut self.tail);
        self.len += self.tail.len() - before;
        result
    }

    /// Adds a DATA frame.
    pub(super) fn data(&mut self, stream: u32, data: Bytes, end: bool) {
        self.put(|out| put_data(out, stream, data.len(), end));
        if data.len() < ZERO_COPY_MIN {
            self.put(|out| out.extend_from_slice(&data));
        } else {
            self.parts.push_back(self.tail.split().freeze());
            self.len += data.len();
            self.parts.push_back(data);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns whether the output should be written before more data is added.
    pub(super) fn is_full(&self) -> bool {
        self.len >= COALESCED_FRAME_BYTES_MAX
    }

    /// Returns the first slices to write, and their count.
    pub(super) fn slices(&self) -> ([IoSlice<'_>; SLICES_MAX], usize) {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let parts = self.parts.iter().map(Bytes::as_ref).chain([self.tail.as_ref()]);
        let mut count = 0;
        for (slot, part) in slices.iter_mut().zip(parts.filter(|part| !part.is_empty())) {
            *slot = IoSlice::new(part);
            count += 1;
        }
        (slices, count)
    }

    /// Removes the first `len` bytes, which were written.
    pub(super) fn advance(&mut self, mut len: usize) {
        self.len = self.len.saturating_sub(len);
        while let Some(first) = self.parts.front_mut() {
            let part = len.min(first.len());
            first.advance(part);
            len -= part;
            if !first.is_empty() {
                return;
            }
            self.parts.pop_front();
        }
        self.tail.advance(len.min(self.tail.len()));
        if self.tail.capacity() > RETAINED_CAPACITY_MAX && self.is_empty() {
            self.release_memory();
        }
    }

    /// Returns whether memory is held although there is nothing to write.
    pub(super) fn holds_spare_memory(&self) -> bool {
        self.is_empty() && self.tail.capacity() > 0
    }

    /// Releases the memory if there is nothing to write.
    pub(super) fn release_memory(&mut self) {
        if self.is_empty() {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the bytes produced by writes of at most `step` bytes each.
    fn written(mut output: FrameOutput, step: usize) -> Vec<u8> {
        let mut all = Vec::new();
        while !output.is_empty() {
            let (slices, count) = output.slices();
            let bytes: Vec<u8> = slices[..count].iter().flat_map(|part| part.to_vec()).collect();
            let part = &bytes[..step.min(bytes.len())];
            all.extend_from_slice(part);
            let len = part.len();
            output.advance(len);
        }
        all
    }

    #[test]
    fn frames_stay_ordered_under_partial_writes() {
        let fill = || {
            let mut output = FrameOutput::default();
            output.put(|out| out.extend_from_slice(b"head"));
            output.data(1, Bytes::from(vec![b'a'; ZERO_COPY_MIN]), false);
            output.data(3, Bytes::from_static(b"small"), true);
            for _ in 0..SLICES_MAX {
                output.data(5, Bytes::from(vec![b'b'; ZERO_COPY_MIN]), false);
            }
            output
        };
        let large = ZERO_COPY_MIN;
        let len = 4 + 9 + large + 9 + 5 + SLICES_MAX * (9 + large);
        assert_eq!(fill().len(), len);
        let whole = written(fill(), usize::MAX);
        assert_eq!(whole.len(), len);
        assert_eq!(&whole[..13], b"head\x00\x10\x00\x00\x00\x00\x00\x00\x01");
        assert_eq!(&whole[13 + large..][..14], b"\x00\x00\x05\x00\x01\x00\x00\x00\x03small");
        for step in [1_001, 4096, 100_000] {
            assert_eq!(written(fill(), step), whole, "{step}");
        }
    }

    #[test]
    fn large_data_is_not_copied() {
        let data = Bytes::from(vec![0; ZERO_COPY_MIN]);
        let at = data.as_ptr();
        let mut output = FrameOutput::default();
        output.data(1, data, false);
        let (slices, _) = output.slices();
        assert_eq!(slices[1].as_ptr(), at);
    }
}
