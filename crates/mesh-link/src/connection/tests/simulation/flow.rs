//! What one stream was given and gave, from client (0) and from server (1), and what may come of it.

use std::sync::LazyLock;

use crate::connection::tests::*;

/// Bytes without a period shorter than this.
const PERIOD: usize = 65_521;

static BYTES: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mixed = |at: usize| ((at % PERIOD) as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (0..2 * PERIOD).map(|at| (mixed(at) >> 56) as u8 ^ (mixed(at) >> 31) as u8).collect()
});

/// The bytes that a stream carries from an offset on, `len` up to [`PERIOD`]: each stream and
/// direction begins elsewhere in them.
pub(super) fn pattern(id: u32, side: usize, at: usize, len: usize) -> &'static [u8] {
    let from = (id as usize * 7_919 + side * 30_011 + at) % PERIOD;
    &BYTES[from..from + len]
}

#[derive(Debug, Default)]
pub(super) struct Flow {
    pub(super) sent: [usize; 2],
    pub(super) got: [usize; 2],
    /// This side gave its end.
    pub(super) ended: [bool; 2],
    /// How what this side sent ended at the other: well, or not.
    pub(super) seen: [Option<bool>; 2],
    pub(super) accepted: bool,
    /// What this side reset it with.
    pub(super) reset: [Option<Code>; 2],
    /// Nobody at this side holds it any more.
    pub(super) gone: [bool; 2],
    /// This side does not read, until the end.
    pub(super) stalled: [bool; 2],
}

impl Flow {
    /// Whether `side` may act on it.
    pub(super) fn held(&self, side: usize) -> bool {
        !self.gone[side] && (side == 0 || self.accepted)
    }

    /// Whether nothing more is to be read at `side`.
    pub(super) fn read_out(&self, side: usize) -> bool {
        self.gone[side] || self.seen[1 - side].is_some()
    }

    /// Takes what `side` sent and the other read.
    pub(super) fn got(&mut self, id: u32, side: usize, data: &[u8]) {
        for part in data.chunks(PERIOD) {
            let want = pattern(id, side, self.got[side], part.len());
            assert!(
                part == want,
                "stream {id} side {side}: bytes of another at {}",
                self.got[side]
            );
            self.got[side] += part.len();
        }
        assert!(self.got[side] <= self.sent[side], "stream {id} got more than was sent");
    }

    /// What `side` sent has ended at the other, well: then it is all there.
    pub(super) fn end_seen(&mut self, id: u32, side: usize) {
        let whole = self.ended[side] && self.got[side] == self.sent[side];
        assert!(whole, "stream {id} side {side} was cut: {self:?}");
        self.seen[side] = Some(true);
    }

    /// `reader` was told `error`: it comes from one of the two, or from the transport.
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

    /// `sender` was told `error` when it was about to send.
    pub(super) fn refused(&mut self, id: u32, sender: usize, error: &LinkError, lost: bool) {
        // an answer in full wants no more of the request
        let done = *error == LinkError::Reset(Code::DONE) && sender == 0 && self.gone[1];
        let seen = self.seen[1 - sender];
        if !done {
            self.failed(id, sender, error, lost);
        }
        // that tells of the sending half: what came before it stays readable
        self.seen[1 - sender] = seen;
        self.ended[sender] = true;
    }
}

#[test]
fn patterns_of_two_streams_differ_wherever_they_begin() {
    for (id, side) in [(1, 1), (2, 0), (3, 0), (40, 1)] {
        for at in [0, 1, 100, 70_000] {
            let same = pattern(1, 0, at, 64) == pattern(id, side, at, 64);
            assert!(!same, "stream {id} side {side} at {at}");
        }
    }
}
