//! [`Hands`]: tasks that serve streams, one after the other. A call costs neither a new task nor the
//! memory of one, as long as there are as many calls as a moment ago.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use mesh_core::name::ServiceName;
use mesh_link::Incoming;

use crate::connection::peer::Peer;

/// Tasks of a worker that wait for a stream to serve; beyond it they end.
const HANDS_MAX: usize = 1_024;

/// A stream to serve.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) incoming: Incoming,
    pub(crate) peer: Peer,
    pub(crate) service: ServiceName,
}

/// The tasks of a worker that wait for a stream.
#[derive(Debug, Default)]
pub(crate) struct Hands(Mutex<Idle>);

#[derive(Debug, Default)]
struct Idle {
    /// The last one to have become idle is the next one to work.
    hands: Vec<Arc<Hand>>,
    /// The least number of them since the last look.
    least: usize,
}

/// One task, while it waits.
#[derive(Debug, Default)]
pub(crate) struct Hand(Mutex<Orders>);

#[derive(Debug, Default)]
pub(crate) struct Orders {
    pub(crate) job: Option<Job>,
    leave: bool,
    waker: Option<Waker>,
}

impl Hands {
    /// Ends the tasks that found nothing to do since the last time.
    pub(crate) fn prune(&self) {
        let mut idle = self.lock();
        let spare = idle.least.min(idle.hands.len());
        // those at the bottom rest the longest
        for hand in idle.hands.drain(..spare) {
            hand.order(|orders| orders.leave = true);
        }
        idle.hands.shrink_to_fit();
        idle.least = idle.hands.len();
    }

    fn take(&self) -> Option<Arc<Hand>> {
        let mut idle = self.lock();
        let hand = idle.hands.pop();
        idle.least = idle.least.min(idle.hands.len());
        hand
    }

    /// Whether there was room for one more that waits.
    fn put(&self, hand: &Arc<Hand>) -> bool {
        let mut idle = self.lock();
        let room = idle.hands.len() < HANDS_MAX;
        if room {
            idle.hands.push(Arc::clone(hand));
        }
        room
    }

    fn lock(&self) -> MutexGuard<'_, Idle> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Hand {
    fn order(&self, order: impl FnOnce(&mut Orders)) {
        let mut orders = self.lock();
        order(&mut orders);
        if let Some(waker) = orders.waker.take() {
            waker.wake();
        }
    }

    /// The next stream; none if it is to leave.
    async fn next(&self) -> Option<Job> {
        poll_fn(|cx| {
            let mut orders = self.lock();
            if orders.job.is_some() || orders.leave {
                return Poll::Ready(orders.job.take());
            }
            orders.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    fn lock(&self) -> MutexGuard<'_, Orders> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
