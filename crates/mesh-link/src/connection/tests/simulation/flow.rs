//! Tracks what one simulated stream sent and received, from the client (0) and the server (1), and
//! checks the outcomes.

use std::sync::LazyLock;

use crate::connection::tests::*;

/// The period of the test data.
const PERIOD: usize = 65_521;

static BYTES: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mixed = |at: usize| ((at % PERIOD) as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (0..2 * PERIOD).map(|at| (mixed(at) >> 56) as u8 ^ (mixed(at) >> 31) as u8).collect()
});

/// Returns `len` bytes, up to `PERIOD`, of a stream's data from offset `at`. Each stream and
/// direction starts at a different position.
pub(super) fn pattern(id: u32, side: usize, at: usize, len: usize) -> &'static [u8] {
    let from = (id as usize * 7_919 + side * 30_011 + at) % PERIOD;
    &BYTES[from..from + len]
}

#[derive(Debug, Default)]
pub(super) struct SimStream {
    pub(super) sent: [usize; 2],
    pub(super) got: [usize; 2],
    /// Whether this side has sent its end.
    pub(super) ended: [bool; 2],
    /// Whether this side's data ended successfully at the peer, once it has ended.
    pub(super) seen: [Option<bool>; 2],
    pub(super) accepted: bool,
    /// The code that this side reset the stream with.
    pub(super) reset: [Option<Code>; 2],
    /// Whether this side has released the stream.
    pub(super) gone: [bool; 2],
    /// Whether this side does not read until the end of the run.
    pub(super) stalled: [bool; 2],
}

impl SimStream {
    /// Returns whether `side` may act on the stream.
    pub(super) fn held(&self, side: usize) -> bool {
        !self.gone[side] && (side == 0 || self.accepted)
    }

    /// Returns whether `side` has nothing more to read.
    pub(super) fn read_out(&self, side: usize) -> bool {
        self.gone[side] || self.seen[1 - side].is_some()
    }

    /// Checks data that `side` sent and the peer read.
    pub(super) fn got(&mut self, id: u32, side: usize, data: &[u8]) {
        for part in data.chunks(PERIOD) {
            let want = pattern(id, side, self.got[side], part.len());
            assert!(part == want, "stream {id} side {side}: wrong bytes at {}", self.got[side]);
            self.got[side] += part.len();
        }
        assert!(self.got[side] <= self.sent[side], "stream {id} got more than was sent");
    }

    /// Records that the data of `side` ended successfully, and checks that all of it arrived.
    pub(super) fn end_seen(&mut self, id: u32, side: usize) {
        let whole = self.ended[side] && self.got[side] == self.sent[side];
        assert!(whole, "stream {id} side {side} was cut: {self:?}");
        self.seen[side] = Some(true);
    }

    /// Records that `reader` got `error`, which one of the sides or the transport must explain.
    pub(super) fn failed(&mut self, id: u32, reader: usize, error: &LinkError, lost: bool) {
        let (own, theirs) = (self.reset[reader], self.reset[1 - reader]);
        let explained = match error {
            LinkError::Ended(code) => own == Some(*code),
            LinkError::Reset(code) => theirs == Some(*code),
            LinkError::PeerGone => lost,
            LinkError::Draining => lost && reader == 0 && !self.accepted,
            _ => false,
        };
        assert!(explained, "stream {id} at side {reader}: {error}: {self:?}");
        self.seen[1 - reader] = Some(false);
    }

    /// Records that `sender` got `error` when trying to send.
    pub(super) fn refused(&mut self, id: u32, sender: usize, error: &LinkError, lost: bool) {
        // A complete response stops the rest of the request.
        let done = *error == LinkError::Reset(Code::DONE) && sender == 0 && self.gone[1];
        let seen = self.seen[1 - sender];
        if !done {
            self.failed(id, sender, error, lost);
        }
        // This concerns only the sending half. Data received earlier stays readable.
        self.seen[1 - sender] = seen;
        self.ended[sender] = true;
    }
}

#[test]
fn stream_patterns_differ_at_every_offset() {
    for (id, side) in [(1, 1), (2, 0), (3, 0), (40, 1)] {
        for at in [0, 1, 100, 70_000] {
            let same = pattern(1, 0, at, 64) == pattern(id, side, at, 64);
            assert!(!same, "stream {id} side {side} at {at}");
        }
    }
}
