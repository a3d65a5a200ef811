//! The in-flight requests of one connection. Each future takes an allocation of a few KiB, which
//! later requests reuse.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, Sleep, sleep};

use crate::http1::{FutureCache, FutureCacheSlot};
use crate::limits::RELEASE_MEMORY_AFTER;

/// A set of request futures with reusable allocations. An empty set still uses memory, so drop it
/// while the connection is idle.
pub(super) struct RequestFutures<'a, F> {
    running: FuturesUnordered<BoxedRequest<'a, F>>,
    /// The allocations of finished requests.
    spare: Vec<(Pin<Box<F>>, FutureCacheSlot<'a>)>,
    places: &'a FutureCache,
    /// Frees the spare allocations when none has been reused for a while.
    timer: Option<Pin<Box<Sleep>>>,
    taken: bool,
}

impl<'a, F: Future<Output = ()>> RequestFutures<'a, F> {
    /// Creates an empty set that retains allocations as far as `places` allows.
    pub(super) fn new(places: &'a FutureCache) -> Self {
        let (running, spare) = (FuturesUnordered::new(), Vec::new());
        Self { running, spare, places, timer: None, taken: false }
    }

    /// Adds a request future.
    pub(super) fn push(&mut self, call: F) {
        let running = match self.spare.pop() {
            Some((mut place, kept)) => {
                place.set(call);
                self.taken = true;
                BoxedRequest { place: Some(place), kept: Some(kept) }
            }
            None => BoxedRequest { place: Some(Box::pin(call)), kept: None },
        };
        self.running.push(running);
    }

    /// Polls all futures. Ready once there are no futures and no spare allocations.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while let Poll::Ready(Some(over)) = self.running.poll_next_unpin(cx) {
            let BoxedRequest { place, kept } = over;
            self.spare.extend(place.zip(kept.or_else(|| self.places.try_reserve())));
        }
        if !self.spare.is_empty() {
            ready!(self.poll_unused(cx));
            self.spare = Vec::new();
        }
        if self.running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Ready once no spare allocation was reused for between one and two timer periods.
    fn poll_unused(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(RELEASE_MEMORY_AFTER)));
        loop {
            ready!(timer.as_mut().poll(cx));
            timer.as_mut().reset(Instant::now() + RELEASE_MEMORY_AFTER);
            if !std::mem::take(&mut self.taken) {
                return Poll::Ready(());
            }
        }
    }
}

/// A request future that yields its allocation when it completes.
struct BoxedRequest<'a, F> {
    place: Option<Pin<Box<F>>>,
    kept: Option<FutureCacheSlot<'a>>,
}

impl<'a, F: Future<Output = ()>> Future for BoxedRequest<'a, F> {
    type Output = Self;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self> {
        let this = self.get_mut();
        if let Some(call) = &mut this.place {
            ready!(call.as_mut().poll(cx));
        }
        Poll::Ready(BoxedRequest { place: this.place.take(), kept: this.kept.take() })
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use super::*;
    use crate::limits::CACHED_FUTURES_MAX;

    #[tokio::test(start_paused = true)]
    async fn allocations_are_reused_and_freed() {
        let places = FutureCache::new();
        let mut calls = RequestFutures::new(&places);
        for round in 0..10 {
            for _ in 0..5 {
                calls.push(sleep(Duration::from_millis(1)));
            }
            poll_fn(|cx| {
                let over = calls.poll(cx);
                assert!(over.is_pending(), "spare allocations are retained");
                if calls.running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
            assert_eq!((places.kept(), calls.spare.len()), (5, 5), "after round {round}");
        }
        let began = Instant::now();
        poll_fn(|cx| calls.poll(cx)).await;
        assert!(began.elapsed() <= RELEASE_MEMORY_AFTER * 2);
        assert_eq!((places.kept(), calls.spare.capacity()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn spare_allocations_are_limited_and_freed_during_long_request() {
        let places = FutureCache::new();
        let mut calls = RequestFutures::new(&places);
        let most = CACHED_FUTURES_MAX + 20;
        for at in 0..=most {
            let long = if at == 0 { RELEASE_MEMORY_AFTER * 5 } else { Duration::from_millis(1) };
            calls.push(sleep(long));
        }
        let mut until = async |running, spare| {
            poll_fn(|cx| {
                let _over = calls.poll(cx);
                let now = (calls.running.len(), calls.spare.len());
                if now == (running, spare) { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        };
        until(1, CACHED_FUTURES_MAX).await;
        until(1, 0).await;
        assert_eq!(places.kept(), 0);
    }
}
