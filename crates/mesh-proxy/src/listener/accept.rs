//! Accepts connections on every worker and spreads them over the workers.

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::log_throttle::REFUSAL_SAID_EVERY;
use crate::state::overload::ACCEPT_PAUSE;
use crate::worker::Worker;

/// How even the workers' shares of a listener's connections are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Share {
    /// Exactly: each connection carries much.
    Even,
    /// Nearly: handing a connection over costs a wake-up of another core.
    Near,
}

impl Share {
    /// How many connections more than the least loaded worker one may have.
    fn slack(self) -> usize {
        match self {
            Self::Even => 0,
            Self::Near => 4,
        }
    }
}

/// Accepts on every worker until `stop`, each connection as a task of the worker that has least.
/// At the cap new ones wait in the kernel's backlog. The listener is one open file, whatever the
/// number of workers.
///
/// # Errors
/// If the listener cannot be shared.
pub(crate) fn accept<F>(
    workers: &[Arc<Worker>], listener: &std::net::TcpListener, share: Share,
    stop: &CancellationToken,
    serve: impl Fn(Arc<Worker>, TcpStream, SocketAddr) -> F + Clone + Send + Sync + 'static,
) -> io::Result<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    accept_at(workers, 0..workers.len(), listener, share, stop, serve)
}

/// [`accept`] on the workers `at` alone, each of which takes a file and a task; all of them serve.
///
/// # Errors
/// If the listener cannot be shared.
pub(crate) fn accept_at<F>(
    workers: &[Arc<Worker>], at: Range<usize>, listener: &std::net::TcpListener, share: Share,
    stop: &CancellationToken,
    serve: impl Fn(Arc<Worker>, TcpStream, SocketAddr) -> F + Clone + Send + Sync + 'static,
) -> io::Result<()>
where
    F: Future<Output = ()> + Send + 'static,
{
    let Some(first) = workers.first() else { return Ok(()) };
    let max = first.limits.connections_max;
    let (places, said) = (Arc::new(Semaphore::new(max)), Arc::new(Mutex::new(None)));
    let open: Arc<[AtomicUsize]> = workers.iter().map(|_| AtomicUsize::new(0)).collect();
    // all of them first: one that began would go on though the others cannot
    let files = at.clone().map(|_| listener.try_clone()).collect::<io::Result<Vec<_>>>()?;
    let accepting = workers.iter().enumerate().take(at.end).skip(at.start);
    for ((here, worker), listener) in accepting.zip(files) {
        let accepting = Accepting {
            workers: workers.to_vec(),
            here,
            open: Arc::clone(&open),
            share,
            places: Arc::clone(&places),
            max,
            said: Arc::clone(&said),
        };
        let (stop, serve) = (stop.clone(), serve.clone());
        worker.spawn_accepting(async move {
            // here, so that it is this worker's runtime that waits for it
            match TcpListener::from_std(listener) {
                Ok(listener) => accepting.run(&listener, &stop, serve).await,
                Err(error) => tracing::error!(%error, "cannot listen"),
            }
        });
    }
    Ok(())
}

/// One worker's loop of one listener.
struct Accepting {
    workers: Vec<Arc<Worker>>,
    /// Which of them this is.
    here: usize,
    /// Connections of this listener open on each.
    open: Arc<[AtomicUsize]>,
    share: Share,
    places: Arc<Semaphore>,
    /// How many places there are.
    max: usize,
    /// When it was last said that none was left.
    said: Arc<Mutex<Option<Instant>>>,
}

impl Accepting {
    async fn run<F>(
        &self, listener: &TcpListener, stop: &CancellationToken,
        serve: impl Fn(Arc<Worker>, TcpStream, SocketAddr) -> F + Clone + Send + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        loop {
            let accepted = async {
                self.workers[self.here].gate.opened().await;
                let place = self.place(listener).await;
                (listener.accept().await, place)
            };
            let (accepted, place) = tokio::select! {
                accepted = accepted => accepted,
                () = stop.cancelled() => return,
            };
            match accepted {
                Ok((stream, from)) => {
                    let at = self.choose();
                    let counted = Counted::new(&self.open, at, place);
                    self.deal(at, stream, from, counted, serve.clone());
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    /// A place for one more connection. Those that come while there is none look as if they were
    /// open to who made them, so that only this log says what is wrong.
    async fn place(&self, listener: &TcpListener) -> Result<OwnedSemaphorePermit, AcquireError> {
        let taken: usize = self.open.iter().map(|open| open.load(Ordering::Relaxed)).sum();
        // other workers may each hold a place for what they will accept
        if taken >= self.max && is_due(&self.said, Instant::now()) {
            let (at, max) = (listener.local_addr().ok(), self.max);
            tracing::warn!(?at, max, "limits.connections is reached: new connections wait");
        }
        Arc::clone(&self.places).acquire_owned().await
    }

    fn choose(&self) -> usize {
        let open = self.open.iter().map(|open| open.load(Ordering::Relaxed));
        choose(open, self.here, self.share.slack())
    }

    /// Serves the connection as a task of worker `at`.
    fn deal<F>(
        &self, at: usize, stream: TcpStream, from: SocketAddr, counted: Counted,
        serve: impl Fn(Arc<Worker>, TcpStream, SocketAddr) -> F + Send + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let worker = Arc::clone(&self.workers[at]);
        if at == self.here {
            // boxed, or the task would hold its place once more at each step on the way in
            let serving = Box::pin(serve(Arc::clone(&worker), stream, from));
            worker.spawn(async move {
                serving.await;
                drop(counted);
            });
            return;
        }
        let stream = match stream.into_std() {
            Ok(stream) => stream,
            Err(error) => return tracing::warn!(%error, "a connection could not be handed over"),
        };
        let target = Arc::clone(&worker);
        worker.spawn_accepting(async move {
            match TcpStream::from_std(stream) {
                Ok(stream) => {
                    let serving = Box::pin(serve(Arc::clone(&target), stream, from));
                    target.spawn(async move {
                        serving.await;
                        drop(counted);
                    });
                }
                Err(error) => tracing::warn!(%error, "a connection could not be taken over"),
            }
        });
    }
}

/// Whether to say again what was last `said` so long ago; if so it is said now.
fn is_due(said: &Mutex<Option<Instant>>, now: Instant) -> bool {
    let mut said = said.lock().unwrap_or_else(PoisonError::into_inner);
    let is_due = said.is_none_or(|last| now.duration_since(last) >= REFUSAL_SAID_EVERY);
    if is_due {
        *said = Some(now);
    }
    is_due
}

/// The worker for a connection that was accepted at `here`: that one, unless it has over `slack`
/// more than the one that has least.
fn choose(mut open: impl Iterator<Item = usize> + Clone, here: usize, slack: usize) -> usize {
    let least = open.clone().enumerate().min_by_key(|(_, open)| *open);
    let mine = open.nth(here).unwrap_or(0);
    match least {
        Some((at, least)) if mine > least.saturating_add(slack) => at,
        Some(_) | None => here,
    }
}

/// A connection counted for its worker, and its place under the cap, until dropped.
struct Counted {
    open: Arc<[AtomicUsize]>,
    at: usize,
    _place: Result<OwnedSemaphorePermit, AcquireError>,
}

impl Counted {
    fn new(
        open: &Arc<[AtomicUsize]>, at: usize, place: Result<OwnedSemaphorePermit, AcquireError>,
    ) -> Self {
        open[at].fetch_add(1, Ordering::Relaxed);
        Self { open: Arc::clone(open), at, _place: place }
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.open[self.at].fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn that_no_place_is_left_is_said_at_once_and_then_seldom() {
        let (said, began) = (Mutex::new(None), Instant::now());
        assert!(is_due(&said, began));
        assert!(!is_due(&said, began + REFUSAL_SAID_EVERY / 2));
        assert!(is_due(&said, began + REFUSAL_SAID_EVERY));
    }

    #[test]
    fn a_connection_stays_where_it_was_accepted_unless_that_is_uneven() {
        let cases: &[(&str, &[usize], usize, Share, usize)] = &[
            ("alone", &[7], 0, Share::Even, 0),
            ("all alike", &[3, 3, 3], 1, Share::Even, 1),
            ("one more is uneven", &[3, 4, 3], 1, Share::Even, 0),
            ("the least of several", &[9, 4, 2], 0, Share::Even, 2),
            ("near enough", &[1, 5], 1, Share::Near, 1),
            ("no longer near", &[1, 6], 1, Share::Near, 0),
            ("the least keeps its own", &[1, 60], 0, Share::Near, 0),
        ];
        for (name, open, here, share, expected) in cases {
            let at = choose(open.iter().copied(), *here, share.slack());
            assert_eq!(at, *expected, "{name}");
        }
    }
}
