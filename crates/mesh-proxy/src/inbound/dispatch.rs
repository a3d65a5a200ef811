//! Dispatches the streams of a link to pooled handler tasks.

use std::sync::Arc;

use crate::worker::Worker;
use crate::worker::task_pool::{Hand, Job};

impl Worker {
    /// Hands a stream to an idle task, or spawns a new one.
    pub(crate) fn hand_out(self: &Arc<Self>, job: Job) {
        match self.task_pool.take() {
            Some(hand) => hand.order(|orders| orders.job = Some(job)),
            None => self.spawn(work(Arc::clone(self), job)),
        }
    }
}

async fn work(proxy: Arc<Worker>, first: Job) {
    proxy.serve_stream(first).await;
    let hand = Arc::new(Hand::default());
    while proxy.task_pool.put(&hand) {
        match hand.next().await {
            Some(job) => proxy.serve_stream(job).await,
            None => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size<F>(_work: impl Fn(Arc<Worker>, Job) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn stream_task_future_stays_small() {
        // This state is held for every request in flight, and parts of it are copied on the way to
        // the application.
        let size = size(work);
        println!("measured: {size} bytes");
        assert!(size <= 7_168, "a stream that is served takes {size} bytes");
    }
}
