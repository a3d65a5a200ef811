//! The handle through which the owner of a link's driver renews its authentication, or ends it.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;

use crate::driver::{Driver, SharedLink};
use crate::error::{Code, LinkError};

/// Controls a link as a whole, on either side. It does not keep the link open.
#[derive(Clone, Debug)]
pub struct LinkControl(pub(crate) Arc<SharedLink>);

impl<IO> Driver<IO> {
    /// Returns a handle that controls the link.
    pub fn control(&self) -> LinkControl {
        LinkControl(Arc::clone(&self.shared))
    }
}

impl LinkControl {
    /// Returns whether the peer accepts renewed certificates, or `None` before its SETTINGS.
    pub fn peer_accepts_certificates(&self) -> Option<bool> {
        self.0.with(|connection| connection.peer_accepts_certificates())
    }

    /// Sends an encoded [`CertificateProof`](crate::CertificateProof). An older peer ignores it.
    pub fn send_certificate(&self, proof: &[u8]) {
        self.0.with(|connection| connection.send_certificate(proof));
    }

    /// Waits for the peer's next certificate proof, which is not verified. Of several that arrive
    /// between two calls, only the last is kept. Only one task may wait at a time. Cancel safe.
    pub async fn next_certificate(&self) -> Bytes {
        poll_fn(|cx| self.0.with(|connection| connection.poll_certificate(cx))).await
    }

    /// Ends the link and all its streams with `code`. No further input is processed. Keep polling
    /// the driver, so that the peer learns the code.
    pub fn abort(&self, code: Code) {
        self.0.with(|connection| connection.end(LinkError::Ended(code)));
    }

    /// Returns the bytes that have arrived on all streams, and wait for their readers.
    pub fn unread(&self) -> usize {
        self.0.with(|connection| connection.unread()) as usize
    }

    /// Returns the number of HTTP exchanges that were open when the link ended, without upgraded
    /// ones.
    pub fn interrupted_exchanges(&self) -> u32 {
        self.0.with(|connection| connection.interrupted_exchanges())
    }
}
