//! Output buffers for outgoing frames.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};

use crate::limits::{RETAINED_BUFFER_MIN, SLICES_MAX};

/// A sink for encoded frames.
pub trait Output {
    /// Returns the buffer to append to.
    fn buffer(&mut self) -> &mut BytesMut;

    /// Appends large data, without copying if the implementation supports that.
    fn give(&mut self, data: Bytes) {
        self.buffer().extend_from_slice(&data);
    }

    /// Returns the number of buffered bytes.
    fn size(&self) -> usize;
}

impl Output for BytesMut {
    fn buffer(&mut self) -> &mut BytesMut {
        self
    }

    fn size(&self) -> usize {
        self.len()
    }
}

/// The slices of one write, in order. Large data is not copied until TLS gathers it into records.
#[derive(Debug, Default)]
pub struct Slices {
    parts: VecDeque<Bytes>,
    /// The total length of `parts`.
    len: usize,
    /// The copied bytes that follow `parts`.
    tail: BytesMut,
}

impl Output for Slices {
    fn buffer(&mut self) -> &mut BytesMut {
        &mut self.tail
    }

    fn give(&mut self, data: Bytes) {
        // Splitting allocates even if the buffer is empty.
        let before = if self.tail.is_empty() { Bytes::new() } else { self.tail.split().freeze() };
        self.len += before.len() + data.len();
        self.parts.extend([before, data].into_iter().filter(|part| !part.is_empty()));
    }

    fn size(&self) -> usize {
        self.len + self.tail.len()
    }
}

impl Slices {
    /// Returns whether everything was written.
    pub fn is_empty(&self) -> bool {
        self.size() == 0
    }

    /// Returns the first slices and their count.
    pub fn first(&self) -> ([IoSlice<'_>; SLICES_MAX], usize) {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let tail = Some(self.tail.as_ref()).filter(|tail| !tail.is_empty());
        let parts = self.parts.iter().map(Bytes::as_ref).chain(tail);
        let count = slices.iter_mut().zip(parts).map(|(slot, part)| *slot = IoSlice::new(part));
        let count = count.count();
        (slices, count)
    }

    /// Removes the first `len` bytes, which were written.
    pub fn advance(&mut self, mut len: usize) {
        while let Some(first) = self.parts.front_mut() {
            let part = len.min(first.len());
            first.advance(part);
            (len, self.len) = (len - part, self.len - part);
            if !first.is_empty() {
                return;
            }
            self.parts.pop_front();
        }
        if len == self.tail.len() {
            // `advance` would reduce the capacity.
            self.tail.clear();
        } else {
            self.tail.advance(len);
        }
    }

    /// Removes and returns up to `max` bytes of the first part.
    pub fn pop(&mut self, max: usize) -> Option<Bytes> {
        let Some(first) = self.parts.front_mut() else {
            let len = max.min(self.tail.len());
            return (len > 0).then(|| self.tail.split_to(len).freeze());
        };
        let part = if max < first.len() { first.split_to(max) } else { self.parts.pop_front()? };
        self.len -= part.len();
        Some(part)
    }

    /// Frees a small buffer, which is cheap to reallocate. A larger one is retained until the link
    /// is idle.
    pub fn settle(&mut self) {
        if self.tail.capacity() < RETAINED_BUFFER_MIN {
            *self = Self::default();
        }
    }

    /// Returns the allocated capacity in bytes.
    #[cfg(test)]
    pub fn held(&self) -> usize {
        self.tail.capacity() + self.parts.capacity() * size_of::<Bytes>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes the same test data to any output.
    fn fill(out: &mut impl Output) {
        for n in 0..SLICES_MAX {
            out.buffer().extend_from_slice(b"header");
            out.give(vec![b'a'; n].into());
        }
        out.buffer().extend_from_slice(b"the end");
    }

    #[test]
    fn frames_stay_ordered_under_partial_writes() {
        let mut whole = BytesMut::new();
        fill(&mut whole);
        for step in [1, 7, 99, usize::MAX] {
            let (mut out, mut written) = (Slices::default(), Vec::new());
            fill(&mut out);
            assert_eq!(out.size(), whole.len());
            while !out.is_empty() {
                let (slices, count) = out.first();
                assert!(slices[..count].iter().all(|slice| !slice.is_empty()));
                let now: Vec<u8> = slices[..count].iter().flat_map(|s| s.iter().copied()).collect();
                let len = now.len().min(step);
                written.extend_from_slice(&now[..len]);
                out.advance(len);
            }
            assert_eq!(written, whole, "by {step}");
        }
    }

    #[test]
    fn large_buffer_is_retained_and_small_one_is_freed() {
        for (len, stays) in [(20, false), (200, true)] {
            let mut out = Slices::default();
            out.buffer().extend_from_slice(&vec![0; len]);
            out.advance(len);
            out.settle();
            assert_eq!(out.held() > 0, stays, "{len}");
        }
    }

    #[test]
    fn large_data_is_not_copied() {
        let data = Bytes::from(vec![0; 100]);
        let at = data.as_ptr();
        let mut out = Slices::default();
        out.buffer().extend_from_slice(b"header");
        out.give(data);
        assert_eq!(out.first().0[1].as_ptr(), at);
    }
}
