//! Hands an accepted socket to the task that connected for it while its handshake was held.
//!
//! That works only within one process. While a host holds handshakes, the two processes of a hot
//! restart therefore take turns to accept its callers, instead of both accepting for a while.

use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use hashbrown::HashMap;
use mesh_core::identity::SpiffeId;
use mesh_core::name::ServiceName;
use mesh_sys::sync::Unpoisoned;
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use super::close_signal::CloseSignal;
use crate::state::members::{HostPath, InstanceTarget};

/// How long an upstream connection waits for its caller. One that comes later gets a new one.
const CLAIM_WITHIN: Duration = Duration::from_secs(10);

/// How long the attempts in progress may delay a pause.
const FINISH_WITHIN: Duration = Duration::from_secs(2);
const FINISH_POLL: Duration = Duration::from_millis(2);

/// All that must agree between a held handshake and the connection that is accepted later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Call {
    pub(crate) source: SpiffeId,
    pub(crate) service: ServiceName,
    pub(crate) instance: Option<Arc<InstanceTarget>>,
    pub(crate) path: Option<HostPath>,
    pub(crate) port: u16,
}

/// An accepted connection on its way to another task.
#[derive(Debug)]
pub(crate) struct Accepted {
    pub(crate) stream: TcpStream,
    pub(crate) close: CloseSignal,
    /// The accepting task counts the connection until this is dropped.
    pub(crate) open: oneshot::Sender<()>,
}

/// The tasks that wait for a socket, by its client's address. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct Handoffs {
    waiting: Mutex<Waiting>,
    /// Each attempt holds a clone until its caller is accepted.
    attempts: Arc<()>,
    stops_attempts: AtomicBool,
    /// Whether local callers wait in the backlog, for another process.
    is_paused: watch::Sender<bool>,
}

type Waiting = HashMap<SocketAddr, (Call, oneshot::Sender<Accepted>)>;

impl Handoffs {
    /// Returns the token of a new attempt, unless another process is to make it.
    pub(crate) fn begin_attempt(&self) -> Option<Arc<()>> {
        (!self.stops_attempts.load(SeqCst)).then_some(Arc::clone(&self.attempts))
    }

    /// Lets the attempts in progress finish, and then stops accepting local callers.
    pub(crate) async fn finish_and_pause(&self) {
        self.stops_attempts.store(true, SeqCst);
        let finished = async {
            while Arc::strong_count(&self.attempts) > 1 {
                sleep(FINISH_POLL).await;
            }
        };
        let _late = timeout(FINISH_WITHIN, finished).await;
        self.set_paused(true);
    }

    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.stops_attempts.store(is_paused, SeqCst);
        self.is_paused.send_replace(is_paused);
    }

    /// Accepts a local caller, but never during a pause. Cancel safe.
    pub(crate) async fn accept(
        &self, listener: &TcpListener,
    ) -> io::Result<(tokio::net::TcpStream, SocketAddr)> {
        loop {
            let accepted = poll_fn(|cx| match *self.is_paused.borrow() {
                true => Poll::Ready(None),
                false => listener.poll_accept(cx).map(Some),
            });
            match accepted.await {
                Some(accepted) => return accepted,
                None => drop(self.is_paused.subscribe().wait_for(|is_paused| !is_paused).await),
            }
        }
    }

    /// Calls `release`, and waits for the connection of `client` until that is `gone`.
    pub(crate) async fn receive(
        &self, client: SocketAddr, call: Call, release: impl FnOnce(),
        gone: impl Future<Output = ()>,
    ) -> Option<Accepted> {
        let (sender, mut receiver) = oneshot::channel();
        self.waiting().insert(client, (call, sender));
        release();
        tokio::select! {
            accepted = &mut receiver => return accepted.ok(),
            _ = timeout(CLAIM_WITHIN, gone) => {}
        }
        receiver.close();
        self.waiting().retain(|_, (_, sender)| !sender.is_closed());
        receiver.try_recv().ok()
    }

    /// Returns the way to the task that waits for `call` from `client`.
    pub(crate) fn claim(
        &self, client: SocketAddr, call: &Call,
    ) -> Option<oneshot::Sender<Accepted>> {
        let (expected, sender) = self.waiting().remove(&client)?;
        (expected == *call).then_some(sender)
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unpoisoned()
    }
}
