//! Copies a request body to its mirror while the body is forwarded.

use bytes::Bytes;
use mesh_http::message::Part;
use tokio::sync::mpsc;

/// Copies a body to the mirror as it passes, as long as the mirror keeps up and the size limit is
/// not exceeded.
#[derive(Debug)]
pub(crate) struct MirrorTee {
    pub(crate) parts: mpsc::Sender<MirrorChunk>,
    pub(crate) remaining: usize,
}

#[derive(Debug)]
pub(crate) enum MirrorChunk {
    Data(Bytes),
    End,
}

impl MirrorTee {
    /// Copies `part`, which is the last one if `is_end` is set. Returns whether to continue copying.
    pub(crate) fn copy(&mut self, part: Option<&Part>, is_end: bool) -> bool {
        if let Some(Part::Data(data)) = part {
            let Some(remaining) = self.remaining.checked_sub(data.len()) else { return false };
            self.remaining = remaining;
            // The last slot in the channel is reserved for the end marker.
            if self.parts.capacity() < 2
                || self.parts.try_send(MirrorChunk::Data(data.clone())).is_err()
            {
                return false;
            }
        }
        let trailers = matches!(part, Some(Part::Trailers(_)));
        let is_end = is_end || trailers || part.is_none();
        if is_end {
            // Ignore the error if the receiver is gone.
            drop(self.parts.try_send(MirrorChunk::End));
        }
        !is_end
    }
}
