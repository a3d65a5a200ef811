//! Accepts connections on every worker and spreads them over the workers.

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mesh_core::wording::or_none;
use mesh_net::log_throttle::LogThrottle;
use mesh_traffic::fair_share;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::attest::release_fin;
use crate::connection::tracker::AuthzCheck;
use crate::shares::LocalCaller;
use crate::state::overload::ACCEPT_PAUSE;
use crate::state::shares::Shares;
use crate::worker::Worker;

/// How evenly a listener's connections are spread over the workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionSpread {
    /// Exactly evenly, for connections that each carry a lot of traffic.
    Even,
    /// Roughly evenly, because moving a connection costs a wake-up on another core.
    Near,
}

impl ConnectionSpread {
    /// Returns how many more connections a worker may have than the least loaded one.
    fn slack(self) -> usize {
        match self {
            Self::Even => 0,
            Self::Near => 4,
        }
    }
}

/// Accepts connections on every worker until `stop`, and serves each on the least loaded worker. At
/// the connection limit, new connections wait in the kernel's backlog. All workers share one
/// listening socket.
///
/// # Errors
/// Fails if the listener cannot be shared between the workers.
pub(crate) fn accept<F>(
    workers: &[Arc<Worker>], listener: &std::net::TcpListener, spread: ConnectionSpread,
    stop: &CancellationToken,
    serve: impl Fn(Arc<Worker>, TcpStream, SocketAddr) -> F + Clone + Send + Sync + 'static,
) -> io::Result<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    let max = workers.first().map_or(0, |first| first.shared.limits.connections_max);
    start(workers, (0..workers.len(), max), (listener, ListenerKind::Other), spread, stop, serve)
}

/// Like `accept`, for local callers, whose services share the connection limit. Only the workers in
/// `acceptors` accept, because each of them needs a file descriptor and a task. If the listener
/// `identifies` its callers, `serve` must do that or call `release_fin`.
///
/// # Errors
/// Fails if the listener cannot be shared between the workers.
pub(crate) fn accept_callers<F>(
    workers: &[Arc<Worker>], acceptors: Range<usize>,
    (listener, identifies): (&std::net::TcpListener, bool), stop: &CancellationToken,
    serve: impl Fn(Arc<Worker>, TcpStream, LocalCaller) -> F + Clone + Send + Sync + 'static,
) -> io::Result<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    let Some(first) = workers.first() else { return Ok(()) };
    let capacity = first.shared.limits.connections_max;
    let shares = Arc::new(Shares::new(capacity, 0));
    let serve = move |worker: Arc<Worker>, stream, _| {
        let registration = worker.connections.register(AuthzCheck::Opening);
        serve(worker, stream, LocalCaller { registration, listener: Some(Arc::clone(&shares)) })
    };
    if !identifies {
        release_fin(listener);
    }
    // A full listener still accepts, to find out whose connection it is.
    let max = capacity + 2 * fair_share::margin(capacity);
    start(
        workers,
        (acceptors, max),
        (listener, ListenerKind::Callers { identifies }),
        ConnectionSpread::Near,
        stop,
        serve,
    )
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ListenerKind {
    Callers { identifies: bool },
    Other,
}

fn start<F>(
    workers: &[Arc<Worker>], (acceptors, max): (Range<usize>, usize),
    (listener, kind): (&std::net::TcpListener, ListenerKind), spread: ConnectionSpread,
    stop: &CancellationToken,
    serve: impl Fn(Arc<Worker>, TcpStream, SocketAddr) -> F + Clone + Send + Sync + 'static,
) -> io::Result<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    // Accepted sockets inherit this. Without it, the kernel takes urgent bytes out of the stream.
    rustix::net::sockopt::set_socket_oobinline(listener, true)?;
    // The sender has chosen its segments already. Nagle's algorithm would hold one back for 40 ms.
    rustix::net::sockopt::set_tcp_nodelay(listener, true)?;
    let identifies = kind == ListenerKind::Callers { identifies: true };
    let permits = Arc::new(Semaphore::new(max));
    let limit_warnings = Arc::new(LogThrottle::per_minute(1));
    let open: Arc<[AtomicUsize]> = workers.iter().map(|_| AtomicUsize::new(0)).collect();
    // Duplicate all descriptors first, so that no loop is left running if a later one fails.
    let files = acceptors.clone().map(|_| listener.try_clone()).collect::<io::Result<Vec<_>>>()?;
    let accepting = workers.iter().enumerate().take(acceptors.end).skip(acceptors.start);
    for ((own_index, worker), listener) in accepting.zip(files) {
        let accepting = AcceptLoop {
            workers: workers.to_vec(),
            kind,
            own_index,
            open: Arc::clone(&open),
            spread,
            permits: Arc::clone(&permits),
            max,
            limit_warnings: Arc::clone(&limit_warnings),
        };
        let (stop, serve) = (stop.clone(), serve.clone());
        let registry =
            (identifies && own_index == acceptors.start).then(|| Arc::clone(&worker.shared));
        worker.spawn_accepting(async move {
            // Register the listener here, so that this worker's runtime polls it.
            match TcpListener::from_std(listener).map(Arc::new) {
                Ok(listener) => {
                    registry.iter().for_each(|shared| shared.caller_listeners.add(&listener));
                    accepting.run(&listener, &stop, serve).await;
                }
                Err(error) => tracing::error!(fix = "run `systemctl reload mesh-agent` there", %error, "cannot listen"),
            }
        });
    }
    Ok(())
}

/// One worker's accept loop for one listener.
struct AcceptLoop {
    workers: Vec<Arc<Worker>>,
    kind: ListenerKind,
    /// The index of this worker.
    own_index: usize,
    /// The number of this listener's connections that are open on each worker.
    open: Arc<[AtomicUsize]>,
    spread: ConnectionSpread,
    permits: Arc<Semaphore>,
    /// The connection limit.
    max: usize,
    limit_warnings: Arc<LogThrottle>,
}

impl AcceptLoop {
    async fn run<F>(
        &self, listener: &TcpListener, stop: &CancellationToken,
        serve: impl Fn(Arc<Worker>, TcpStream, SocketAddr) -> F + Clone + Send + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        loop {
            let accepted = async {
                let shared = &self.workers[self.own_index].shared;
                shared.overload.wait_until_accepting().await;
                let permit = self.acquire_permit(listener).await;
                match self.kind {
                    ListenerKind::Callers { .. } => {
                        (shared.handoffs.accept(listener).await, permit)
                    }
                    ListenerKind::Other => (listener.accept().await, permit),
                }
            };
            let (accepted, permit) = tokio::select! {
                accepted = accepted => accepted,
                () = stop.cancelled() => return,
            };
            match accepted {
                Ok((stream, peer_addr)) => {
                    let peer_addr = mesh_net::listeners::canonical(peer_addr);
                    let worker_index = self.choose();
                    let guard = ConnectionGuard::new(&self.open, worker_index, permit);
                    self.dispatch(worker_index, stream, peer_addr, guard, serve.clone());
                }
                Err(error) => {
                    static THROTTLE: LogThrottle = LogThrottle::per_minute(1);
                    if let Some(suppressed) = THROTTLE.allow() {
                        tracing::warn!(%error, suppressed, "cannot accept a connection");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// Acquires a permit for one more connection. Clients that connect while there is none see an
    /// established connection, so this warning is the only sign of the problem.
    async fn acquire_permit(
        &self, listener: &TcpListener,
    ) -> Result<OwnedSemaphorePermit, AcquireError> {
        let total_open: usize = self.open.iter().map(|open| open.load(Ordering::Relaxed)).sum();
        // Count open connections rather than permits, because each worker may hold one for its next
        // accept.
        if total_open >= self.max && self.limit_warnings.allow().is_some() {
            let (address, max) = (listener.local_addr().ok(), self.max);
            tracing::warn!(at = %or_none(address), max, "limits.connections is reached: new connections wait");
        }
        Arc::clone(&self.permits).acquire_owned().await
    }

    fn choose(&self) -> usize {
        let open = self.open.iter().map(|open| open.load(Ordering::Relaxed));
        choose(open, self.own_index, self.spread.slack())
    }

    /// Serves the connection in a task on worker `worker_index`.
    fn dispatch<F>(
        &self, worker_index: usize, stream: TcpStream, peer_addr: SocketAddr,
        guard: ConnectionGuard,
        serve: impl Fn(Arc<Worker>, TcpStream, SocketAddr) -> F + Send + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let worker = Arc::clone(&self.workers[worker_index]);
        if worker_index == self.own_index {
            // Boxed, because each enclosing future would otherwise store its state again.
            let serving = Box::pin(serve(Arc::clone(&worker), stream, peer_addr));
            worker.spawn(async move {
                serving.await;
                drop(guard);
            });
            return;
        }
        let stream = match stream.into_std() {
            Ok(stream) => stream,
            Err(error) => {
                return tracing::warn!(%error, "cannot move a connection to another worker");
            }
        };
        let target = Arc::clone(&worker);
        worker.spawn_accepting(async move {
            match TcpStream::from_std(stream) {
                Ok(stream) => {
                    let serving = Box::pin(serve(Arc::clone(&target), stream, peer_addr));
                    target.spawn(async move {
                        serving.await;
                        drop(guard);
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot register a connection moved from another worker")
                }
            }
        });
    }
}

/// Chooses the worker for a connection accepted on `own_index`. It stays there unless that worker has
/// over `slack` more connections than the least loaded one.
fn choose(mut open: impl Iterator<Item = usize> + Clone, own_index: usize, slack: usize) -> usize {
    let least = open.clone().enumerate().min_by_key(|(_, open)| *open);
    let own_open = open.nth(own_index).unwrap_or(0);
    match least {
        Some((worker_index, least)) if own_open > least.saturating_add(slack) => worker_index,
        Some(_) | None => own_index,
    }
}

/// Counts a connection for its worker and holds its permit until dropped.
struct ConnectionGuard {
    open: Arc<[AtomicUsize]>,
    worker_index: usize,
    _permit: Result<OwnedSemaphorePermit, AcquireError>,
}

impl ConnectionGuard {
    fn new(
        open: &Arc<[AtomicUsize]>, worker_index: usize,
        permit: Result<OwnedSemaphorePermit, AcquireError>,
    ) -> Self {
        open[worker_index].fetch_add(1, Ordering::Relaxed);
        Self { open: Arc::clone(open), worker_index, _permit: permit }
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.open[self.worker_index].fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_stays_on_accepting_worker_unless_unbalanced() {
        let cases: &[(&str, &[usize], usize, ConnectionSpread, usize)] = &[
            ("alone", &[7], 0, ConnectionSpread::Even, 0),
            ("all alike", &[3, 3, 3], 1, ConnectionSpread::Even, 1),
            ("one more is uneven", &[3, 4, 3], 1, ConnectionSpread::Even, 0),
            ("the least of several", &[9, 4, 2], 0, ConnectionSpread::Even, 2),
            ("near enough", &[1, 5], 1, ConnectionSpread::Near, 1),
            ("no longer near", &[1, 6], 1, ConnectionSpread::Near, 0),
            ("the least keeps its own", &[1, 60], 0, ConnectionSpread::Near, 0),
        ];
        for (name, open, own_index, spread, expected) in cases {
            let worker_index = choose(open.iter().copied(), *own_index, spread.slack());
            assert_eq!(worker_index, *expected, "{name}");
        }
    }
}
