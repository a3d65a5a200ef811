//! One direction of a simulated transport: ordered bytes that are delayed, split anywhere and
//! possibly truncated.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

#[derive(Default)]
pub(super) struct SimWire {
    /// The data in transit, with the tick at which it arrives.
    under_way: VecDeque<(u64, Bytes)>,
}

impl SimWire {
    pub(super) fn len(&self) -> usize {
        self.under_way.iter().map(|(_, part)| part.len()).sum()
    }

    /// Sends `bytes`, to arrive at `due` but never before earlier data.
    pub(super) fn send(&mut self, due: u64, bytes: BytesMut) {
        let last = self.under_way.back().map_or(0, |(due, _)| *due);
        if !bytes.is_empty() {
            self.under_way.push_back((due.max(last), bytes.freeze()));
        }
    }

    /// Returns up to `most` bytes that have arrived by `now`.
    pub(super) fn arrive(&mut self, now: u64, most: usize) -> BytesMut {
        let mut arrived = BytesMut::new();
        while let Some((due, part)) = self.under_way.front_mut() {
            if *due > now || arrived.len() >= most {
                break;
            }
            let taken = part.split_to(part.len().min(most - arrived.len()));
            arrived.extend_from_slice(&taken);
            if part.is_empty() {
                self.under_way.pop_front();
            }
        }
        arrived
    }

    /// Drops all but the first `keep` bytes, which arrive immediately.
    pub(super) fn cut(&mut self, keep: usize) -> BytesMut {
        for (due, _) in &mut self.under_way {
            *due = 0;
        }
        let arrived = self.arrive(0, keep);
        self.under_way.clear();
        arrived
    }
}
