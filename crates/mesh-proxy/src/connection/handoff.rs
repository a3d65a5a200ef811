//! Hands an accepted socket to the task that connected for it while its handshake was held.

use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hashbrown::HashMap;
use mesh_core::identity::SpiffeId;
use mesh_core::name::ServiceName;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::close_signal::CloseSignal;
use crate::state::members::InstanceTarget;

/// How long an upstream connection waits for its caller. One that comes later gets a new one.
const CLAIM_WITHIN: Duration = Duration::from_secs(10);

/// All that must agree between a held handshake and the connection that is accepted later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Call {
    pub(crate) source: SpiffeId,
    pub(crate) service: ServiceName,
    pub(crate) instance: Option<Arc<InstanceTarget>>,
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
    /// Whether no other process accepts on the listeners, as one does during a hot restart.
    pub(crate) is_only_acceptor: AtomicBool,
}

type Waiting = HashMap<SocketAddr, (Call, oneshot::Sender<Accepted>)>;

impl Handoffs {
    /// Returns whether a connection that is made for a held handshake would be claimed.
    pub(crate) fn is_usable(&self) -> bool {
        self.is_only_acceptor.load(Relaxed)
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
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
