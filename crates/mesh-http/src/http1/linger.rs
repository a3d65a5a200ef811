//! Handles input that still arrives after the server has sent its response.
//!
//! Closing a socket with unread input makes the kernel send a reset, and the client may then lose
//! the response (RFC 9112 §9.6). Many clients read nothing until they have written their whole
//! request.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use tokio::time::timeout;

use super::conn::SharedConn;
use crate::Transport;
use crate::limits::{DISCARD_PAUSE, DISCARD_TIME, LINGER, LINGER_BYTES_MAX};

/// How long a closing connection discards what its client still sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Linger {
    /// Only what has already arrived.
    Buffered,
    /// Briefly, because no more input is expected.
    Briefly,
    /// For as long as an upload may go on after its response.
    Upload,
}

/// Shuts down the sending side. Returns whether that succeeded.
pub(super) async fn shut<IO: Transport>(conn: &SharedConn<IO>) -> bool {
    let closing = poll_fn(|cx| Pin::new(&mut conn.lock().io).poll_shutdown(cx));
    timeout(LINGER, closing).await.is_ok_and(|closed| closed.is_ok())
}

/// Shuts down the sending side, then discards input for as long as `linger` specifies.
pub(super) async fn close<IO: Transport>(conn: &SharedConn<IO>, linger: Linger) {
    // Ignore the result: a real failure shows up in the first read, and a repeated shutdown is
    // harmless.
    shut(conn).await;
    let (total_timeout, read_timeout, mut left) = match linger {
        Linger::Buffered => (LINGER, Duration::ZERO, LINGER_BYTES_MAX),
        Linger::Briefly => (LINGER, LINGER, LINGER_BYTES_MAX),
        Linger::Upload => (DISCARD_TIME, DISCARD_PAUSE, usize::MAX),
    };
    let discarding = async {
        loop {
            let read = poll_fn(|cx| {
                let mut state = conn.lock();
                state.input.clear();
                match state.poll_read(cx) {
                    Poll::Pending if linger == Linger::Buffered => Poll::Ready(Ok(0)),
                    read => read,
                }
            });
            match timeout(read_timeout, read).await {
                Ok(Ok(len @ 1..)) if len <= left => left -= len,
                Ok(_) | Err(_) => return,
            }
        }
    };
    if timeout(total_timeout, discarding).await.is_err() {
        tracing::trace!("client kept sending after the last response");
    }
}

/// Lets a request body finish after an early response. Its reader continues for as long as it
/// wants, and the rest is discarded within the limits of `Linger::Upload`.
pub(super) async fn finish_upload<IO: Transport>(conn: &SharedConn<IO>) {
    poll_fn(|cx| conn.lock().poll_reader_done(cx)).await;
    let next = || timeout(DISCARD_PAUSE, poll_fn(|cx| conn.lock().poll_body(cx)));
    let discarding = async { while let Ok(Some(Ok(_))) = next().await {} };
    if timeout(DISCARD_TIME, discarding).await.is_err() {
        tracing::trace!("client kept uploading long after its response");
    }
}
