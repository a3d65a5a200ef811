//! Copies a request body to its mirror while the body is forwarded.

use bytes::Bytes;
use mesh_http::message::Part;
use tokio::sync::mpsc;

/// Copies a body to the mirror as it passes, as long as the mirror keeps up and the size limit is
/// not exceeded.
#[derive(Debug)]
pub(crate) struct MirrorTee {
    pub(crate) parts: mpsc::Sender<MirrorChunk>,
    pub(crate) left: usize,
}

#[derive(Debug)]
pub(crate) enum MirrorChunk {
    Data(Bytes),
    End,
}

impl MirrorTee {
    /// Copies `part`, which is the last one if `ends` is set. Returns whether to continue copying.
    pub(crate) fn copy(&mut self, part: Option<&Part>, ends: bool) -> bool {
        if let Some(Part::Data(data)) = part {
            let Some(left) = self.left.checked_sub(data.len()) else { return false };
            self.left = left;
            // The last slot in the channel is reserved for the end marker.
            if self.parts.capacity() < 2
                || self.parts.try_send(MirrorChunk::Data(data.clone())).is_err()
            {
                return false;
            }
        }
        let trailers = matches!(part, Some(Part::Trailers(_)));
        let ends = ends || trailers || part.is_none();
        if ends {
            // Ignore the error if the receiver is gone.
            drop(self.parts.try_send(MirrorChunk::End));
        }
        !ends
    }
}
