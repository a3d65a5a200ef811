//! Dispatches the streams of a link to pooled handler tasks.

use std::sync::Arc;

use crate::worker::Worker;
use crate::worker::task_pool::{IdleTask, StreamJob};

impl Worker {
    /// Hands a stream to an idle task, or spawns a new one.
    pub(crate) fn dispatch_stream(self: &Arc<Self>, job: StreamJob) {
        match self.task_pool.take() {
            Some(task) => task.notify(|mailbox| mailbox.job = Some(job)),
            None => self.spawn(run_stream_task(Arc::clone(self), job)),
        }
    }
}

async fn run_stream_task(worker: Arc<Worker>, first: StreamJob) {
    worker.serve_stream(first).await;
    let task = Arc::new(IdleTask::default());
    while worker.task_pool.put(&task) {
        match task.next_job().await {
            Some(job) => worker.serve_stream(job).await,
            None => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn future_size<F>(_work: impl Fn(Arc<Worker>, StreamJob) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn stream_task_future_stays_small() {
        // This state is held for every request in flight, and parts of it are copied on the way to
        // the application.
        let size = future_size(run_stream_task);
        println!("measured: {size} bytes");
        assert!(size <= 7_168, "serving a stream takes {size} bytes");
    }
}
