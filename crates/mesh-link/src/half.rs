//! The two halves of a stream. Each releases its side of the stream when it is dropped.

use std::sync::Arc;
use std::task::{Context, Poll};

use crate::driver::SharedLink;
use crate::error::{Code, LinkError};

/// The sending half of a stream. Dropping it before it is finished resets the stream.
#[derive(Debug)]
pub(crate) struct SendHalf {
    pub(crate) shared: Arc<SharedLink>,
    pub(crate) id: u32,
}

/// The receiving half of a stream.
#[derive(Debug)]
pub(crate) struct RecvHalf {
    pub(crate) shared: Arc<SharedLink>,
    pub(crate) id: u32,
}

pub(crate) fn halves(shared: &Arc<SharedLink>, id: u32) -> (SendHalf, RecvHalf) {
    (SendHalf { shared: Arc::clone(shared), id }, RecvHalf { shared: Arc::clone(shared), id })
}

impl SendHalf {
    pub(crate) fn reset(&self, code: Code) {
        self.shared.with(|connection| connection.reset(self.id, code));
    }

    pub(crate) fn break_off(&self) {
        self.shared.with(|connection| connection.break_off(self.id, Code::BROKEN));
    }

    pub(crate) fn poll_failed(&self, cx: &Context<'_>) -> Poll<LinkError> {
        self.shared.with(|connection| connection.poll_failed(self.id, cx))
    }
}

impl Drop for SendHalf {
    fn drop(&mut self) {
        self.shared.with(|connection| connection.release_send(self.id));
    }
}

impl Drop for RecvHalf {
    fn drop(&mut self) {
        self.shared.with(|connection| connection.release_recv(self.id));
    }
}
