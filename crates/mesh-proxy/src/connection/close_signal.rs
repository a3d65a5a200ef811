//! [`Close`]: how the registry tells a connection that it must close, and learns where it went.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::task::AtomicWaker;

/// How long local clients of HTTP/1.1 that ask nothing keep their connection while an agent
/// stops. Who asks within it is told to come back; who sends just as it is closed has lost a call.
pub(crate) const PARTING: Duration = Duration::from_millis(400);

/// Said once, heard by one task at a time. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Close(Arc<State>);

#[derive(Debug, Default)]
struct State {
    said: AtomicBool,
    /// The port of the application that it reached; 0 for none yet.
    port: AtomicU16,
    waiter: AtomicWaker,
}

impl Close {
    /// Says it.
    pub(crate) fn close(&self) {
        self.0.said.store(true, Ordering::Release);
        self.0.waiter.wake();
    }

    /// Notes that it goes to the application on `port` of this host.
    pub(crate) fn reaches(&self, port: u16) {
        self.0.port.store(port, Ordering::Relaxed);
    }

    /// The port of the application that it reached; 0 for none yet.
    pub(crate) fn port(&self) -> u16 {
        self.0.port.load(Ordering::Relaxed)
    }

    /// Ready once it was said. Who asks last is woken.
    pub(crate) fn poll_closed(&self, cx: &Context<'_>) -> Poll<()> {
        if self.is_closed() {
            return Poll::Ready(());
        }
        self.0.waiter.register(cx.waker());
        // it may have been said before the waker was there
        if self.is_closed() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Waits until it was said. Cancel safe.
    pub(crate) async fn closed(&self) {
        poll_fn(|cx| self.poll_closed(cx)).await;
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.said.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::expect_used, reason = "tests fail by panicking")]
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn it_is_heard_before_and_after_it_is_waited_for() {
        let close = Close::default();
        let said = close.clone();
        let waiter = tokio::spawn(async move { close.closed().await });
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished());
        said.close();
        tokio::time::timeout(Duration::from_secs(5), waiter).await.expect("woken").expect("ends");
        tokio::time::timeout(Duration::from_secs(5), said.closed()).await.expect("said already");
    }
}
