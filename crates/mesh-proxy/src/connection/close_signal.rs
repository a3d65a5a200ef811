//! The signal that the connection tracker uses to close a connection. It also records which
//! application port the connection reached.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use mesh_core::name::ServiceName;
use mesh_link::LinkControl;

use super::cut::Cut;
use crate::state::pools::PoolPermit;
use crate::state::shares::{Account, Role, Seat};

/// How long idle local HTTP/1.1 connections stay open while the agent stops. A client that sends a
/// request in that window is asked to reconnect, whereas a request sent just as the connection
/// closes is lost.
pub(crate) const IDLE_CLOSE_GRACE: Duration = Duration::from_millis(400);

/// A one-shot close signal that one task at a time can wait for. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct CloseSignal(Arc<CloseState>);

#[derive(Debug, Default)]
struct CloseState {
    closed: AtomicBool,
    /// Why it was closed, as an index into `Cut::ALL`.
    cut: AtomicU8,
    /// Whether a relay has the connection, and reports how it ends.
    is_relayed: AtomicBool,
    /// Whether the caller has dialed an address of a host, and not the name of a service.
    is_by_address: AtomicBool,
    /// The application port that the connection reached, or 0 if there is none yet.
    port: AtomicU16,
    waiter: AtomicWaker,
    pool_permit: OnceLock<PoolPermit>,
    /// Its seat of the host, and that of its listener or gateway.
    seats: [OnceLock<Seat>; 2],
    /// The service that a local caller has dialed.
    destination: OnceLock<ServiceName>,
    /// If it is a link: the local service that reads from it.
    link: OnceLock<Box<(Role, Box<str>, LinkControl)>>,
}

impl CloseSignal {
    /// Signals the connection to close.
    pub(crate) fn close(&self, cut: Cut) {
        self.0.cut.store(cut as u8, Ordering::Relaxed);
        self.0.closed.store(true, Ordering::Release);
        self.0.waiter.wake();
    }

    /// Returns why the signal has fired.
    pub(crate) fn cut(&self) -> Cut {
        let index = usize::from(self.0.cut.load(Ordering::Relaxed));
        Cut::ALL.get(index).copied().unwrap_or(Cut::Denied)
    }

    pub(crate) fn mark_relayed(&self) {
        self.0.is_relayed.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_relayed(&self) -> bool {
        self.0.is_relayed.load(Ordering::Relaxed)
    }

    pub(crate) fn set_by_address(&self, is_by_address: bool) {
        self.0.is_by_address.store(is_by_address, Ordering::Relaxed);
    }

    pub(super) fn is_by_address(&self) -> bool {
        self.0.is_by_address.load(Ordering::Relaxed)
    }

    /// Records that the connection goes to the local application on `port`.
    pub(crate) fn set_port(&self, port: u16) {
        self.0.port.store(port, Ordering::Relaxed);
    }

    /// Keeps `permit` for as long as the connection lasts.
    pub(crate) fn keep_pool_permit(&self, permit: PoolPermit) {
        self.0.pool_permit.get_or_init(|| permit);
    }

    /// Keeps `seat` for as long as the connection lasts. That of the host comes first.
    pub(crate) fn keep_seat(&self, seat: Seat) {
        let [first, second] = &self.0.seats;
        drop(first.set(seat).or_else(|seat| second.set(seat)));
    }

    /// Records the service that a local caller has dialed. Call it before the caller gets its seat.
    pub(crate) fn set_destination(&self, service: &ServiceName) {
        self.0.destination.get_or_init(|| service.clone());
    }

    pub(crate) fn destination(&self) -> Option<&ServiceName> {
        self.0.destination.get()
    }

    pub(crate) fn host_account(&self) -> Option<&Arc<Account>> {
        self.0.seats[0].get().map(|seat| &seat.0)
    }

    pub(super) fn has_seat_of(&self, account: &Arc<Account>) -> bool {
        self.0.seats.iter().filter_map(OnceLock::get).any(|seat| Arc::ptr_eq(&seat.0, account))
    }

    /// Records that the connection is a link, from which the local service `name` reads.
    pub(crate) fn set_link(&self, (role, name): (Role, &str), control: LinkControl) {
        self.0.link.get_or_init(|| Box::new((role, name.into(), control)));
    }

    pub(super) fn link(&self) -> Option<&(Role, Box<str>, LinkControl)> {
        self.0.link.get().map(Box::as_ref)
    }

    /// Returns the application port that the connection reached, or 0 if there is none yet.
    pub(crate) fn port(&self) -> u16 {
        self.0.port.load(Ordering::Relaxed)
    }

    /// Returns `Ready` once the signal has fired. Only the task that polled last is woken.
    pub(crate) fn poll_closed(&self, cx: &Context<'_>) -> Poll<()> {
        if self.is_closed() {
            return Poll::Ready(());
        }
        self.0.waiter.register(cx.waker());
        // The signal may have fired before the waker was registered.
        if self.is_closed() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Waits until the signal fires. Cancel safe.
    pub(crate) async fn closed(&self) {
        poll_fn(|cx| self.poll_closed(cx)).await;
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.closed.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::expect_used, reason = "tests fail by panicking")]
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn signal_wakes_earlier_and_later_waiters() {
        let close = CloseSignal::default();
        let said = close.clone();
        let waiter = tokio::spawn(async move { close.closed().await });
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished());
        said.close(Cut::Revoked);
        assert_eq!(said.cut(), Cut::Revoked);
        tokio::time::timeout(Duration::from_secs(5), waiter).await.expect("woken").expect("ends");
        tokio::time::timeout(Duration::from_secs(5), said.closed()).await.expect("already closed");
    }
}
