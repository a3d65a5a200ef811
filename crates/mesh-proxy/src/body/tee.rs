//! Copies a request body to its mirror while the body is forwarded.

use bytes::Bytes;
use mesh_http::message::Part;
use tokio::sync::mpsc;

/// Copies what passes of a body, as long as the copy keeps up and within its bound.
#[derive(Debug)]
pub(crate) struct Copying {
    pub(crate) parts: mpsc::Sender<Copied>,
    pub(crate) left: usize,
}

#[derive(Debug)]
pub(crate) enum Copied {
    Data(Bytes),
    End,
}

impl Copying {
    /// Copies `part`, which `ends` the body or not; says whether to go on.
    pub(crate) fn copy(&mut self, part: Option<&Part>, ends: bool) -> bool {
        if let Some(Part::Data(data)) = part {
            let Some(left) = self.left.checked_sub(data.len()) else { return false };
            self.left = left;
            // the last place is for the end
            if self.parts.capacity() < 2 || self.parts.try_send(Copied::Data(data.clone())).is_err()
            {
                return false;
            }
        }
        let trailers = matches!(part, Some(Part::Trailers(_)));
        let ends = ends || trailers || part.is_none();
        if ends {
            // who is gone needs none
            drop(self.parts.try_send(Copied::End));
        }
        !ends
    }
}
