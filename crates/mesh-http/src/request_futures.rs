//! The in-flight requests of one connection or link. Each future takes an allocation of a few KiB,
//! which later requests reuse.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::task::coop::has_budget_remaining;
use tokio::time::{Instant, Sleep, sleep};

use crate::http1::{FutureCache, FutureCacheSlot};
use crate::limits::RELEASE_MEMORY_AFTER;

/// A set of request futures with reusable allocations. An empty set still uses memory, so drop it
/// while the connection is idle.
pub struct RequestFutures<'a, F> {
    running: FuturesUnordered<BoxedRequest<'a, F>>,
    /// The allocations of finished requests.
    spare: Vec<(Pin<Box<F>>, FutureCacheSlot<'a>)>,
    future_cache: &'a FutureCache,
    /// Frees the spare allocations when none has been reused for a while.
    timer: Option<Pin<Box<Sleep>>>,
    spare_reused: bool,
}

impl<'a, F: Future<Output = ()>> RequestFutures<'a, F> {
    /// Creates an empty set that retains allocations as far as `future_cache` allows.
    pub fn new(future_cache: &'a FutureCache) -> Self {
        let (running, spare) = (FuturesUnordered::new(), Vec::new());
        Self { running, spare, future_cache, timer: None, spare_reused: false }
    }

    /// Adds a request future.
    pub fn push(&mut self, future: F) {
        let running = match self.spare.pop() {
            Some((mut allocation, cache_slot)) => {
                allocation.set(future);
                self.spare_reused = true;
                BoxedRequest { allocation: Some(allocation), cache_slot: Some(cache_slot) }
            }
            None => BoxedRequest { allocation: Some(Box::pin(future)), cache_slot: None },
        };
        self.running.push(running);
    }

    /// Polls all futures. Ready once there are no futures and no spare allocations.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while let Poll::Ready(Some(finished)) = self.running.poll_next_unpin(cx) {
            let BoxedRequest { allocation, cache_slot } = finished;
            self.spare
                .extend(allocation.zip(cache_slot.or_else(|| self.future_cache.try_reserve())));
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
            if !std::mem::take(&mut self.spare_reused) {
                return Poll::Ready(());
            }
        }
    }
}

/// A request future that yields its allocation when it completes.
struct BoxedRequest<'a, F> {
    allocation: Option<Pin<Box<F>>>,
    cache_slot: Option<FutureCacheSlot<'a>>,
}

impl<'a, F: Future<Output = ()>> Future for BoxedRequest<'a, F> {
    type Output = Self;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self> {
        // The futures share their task's budget. One that wakes itself makes the set yield, instead
        // of polling all others in vain.
        if !has_budget_remaining() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let this = self.get_mut();
        if let Some(future) = &mut this.allocation {
            ready!(future.as_mut().poll(cx));
        }
        Poll::Ready(BoxedRequest {
            allocation: this.allocation.take(),
            cache_slot: this.cache_slot.take(),
        })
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
        let future_cache = FutureCache::new();
        let mut calls = RequestFutures::new(&future_cache);
        for round in 0..10 {
            for _ in 0..5 {
                calls.push(sleep(Duration::from_millis(1)));
            }
            poll_fn(|cx| {
                let finished = calls.poll(cx);
                assert!(finished.is_pending(), "spare allocations are retained");
                if calls.running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
            assert_eq!((future_cache.kept(), calls.spare.len()), (5, 5), "after round {round}");
        }
        let began = Instant::now();
        poll_fn(|cx| calls.poll(cx)).await;
        assert!(began.elapsed() <= RELEASE_MEMORY_AFTER * 2);
        assert_eq!((future_cache.kept(), calls.spare.capacity()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn spare_allocations_are_limited_and_freed_during_long_request() {
        let future_cache = FutureCache::new();
        let mut calls = RequestFutures::new(&future_cache);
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
        assert_eq!(future_cache.kept(), 0);
    }
}
