//! [`Output`]: where the frames go that leave next; [`Slices`]: those of one write.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};

use crate::limits::{KEPT_LEAST, SLICES_MAX};

/// What frames are put into.
pub trait Output {
    /// Where what is copied goes.
    fn buffer(&mut self) -> &mut BytesMut;

    /// Adds much data, which is copied only if it must be.
    fn give(&mut self, data: Bytes) {
        self.buffer().extend_from_slice(&data);
    }

    /// Bytes that were put.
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

/// What leaves in one write, in order. Much data stays where it was queued: TLS gathers it into its
/// records, and nobody copies it before.
#[derive(Debug, Default)]
pub struct Slices {
    parts: VecDeque<Bytes>,
    /// Bytes of them.
    len: usize,
    /// What was copied behind them.
    tail: BytesMut,
}

impl Output for Slices {
    fn buffer(&mut self) -> &mut BytesMut {
        &mut self.tail
    }

    fn give(&mut self, data: Bytes) {
        // a split allocates, also where there is nothing to split off
        let before = if self.tail.is_empty() { Bytes::new() } else { self.tail.split().freeze() };
        self.len += before.len() + data.len();
        self.parts.extend([before, data].into_iter().filter(|part| !part.is_empty()));
    }

    fn size(&self) -> usize {
        self.len + self.tail.len()
    }
}

impl Slices {
    /// Whether all was written.
    pub fn is_empty(&self) -> bool {
        self.size() == 0
    }

    /// The first of them, and how many there are.
    pub fn first(&self) -> ([IoSlice<'_>; SLICES_MAX], usize) {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let tail = Some(self.tail.as_ref()).filter(|tail| !tail.is_empty());
        let parts = self.parts.iter().map(Bytes::as_ref).chain(tail);
        let count = slices.iter_mut().zip(parts).map(|(slot, part)| *slot = IoSlice::new(part));
        let count = count.count();
        (slices, count)
    }

    /// Forgets the first `len` bytes, which were written.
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
            // an advance takes of the capacity
            self.tail.clear();
        } else {
            self.tail.advance(len);
        }
    }

    /// Takes the first part off, or so much of it.
    pub fn pop(&mut self, max: usize) -> Option<Bytes> {
        let Some(first) = self.parts.front_mut() else {
            let len = max.min(self.tail.len());
            return (len > 0).then(|| self.tail.split_to(len).freeze());
        };
        let part = if max < first.len() { first.split_to(max) } else { self.parts.pop_front()? };
        self.len -= part.len();
        Some(part)
    }

    /// Gives memory back that is soon made anew; another buffer stays until the link rests.
    pub fn settle(&mut self) {
        if self.tail.capacity() < KEPT_LEAST {
            *self = Self::default();
        }
    }

    /// What it has memory for.
    #[cfg(test)]
    pub fn held(&self) -> usize {
        self.tail.capacity() + self.parts.capacity() * size_of::<Bytes>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Puts the same into any output.
    fn fill(out: &mut impl Output) {
        for n in 0..SLICES_MAX {
            out.buffer().extend_from_slice(b"header");
            out.give(vec![b'a'; n].into());
        }
        out.buffer().extend_from_slice(b"the end");
    }

    #[test]
    fn frames_leave_in_order_however_they_are_cut() {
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
    fn the_buffer_of_a_call_stays_and_that_of_a_ping_does_not() {
        for (len, stays) in [(20, false), (200, true)] {
            let mut out = Slices::default();
            out.buffer().extend_from_slice(&vec![0; len]);
            out.advance(len);
            out.settle();
            assert_eq!(out.held() > 0, stays, "{len}");
        }
    }

    #[test]
    fn much_data_stays_where_it_lies() {
        let data = Bytes::from(vec![0; 100]);
        let at = data.as_ptr();
        let mut out = Slices::default();
        out.buffer().extend_from_slice(b"header");
        out.give(data);
        assert_eq!(out.first().0[1].as_ptr(), at);
    }
}
