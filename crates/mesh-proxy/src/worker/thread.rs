//! The thread and Tokio runtime of a worker. Stopping it cancels all of its tasks.

use std::io;
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle};
use tokio_util::sync::CancellationToken;

/// The thread of one worker.
#[derive(Debug)]
pub(crate) struct WorkerThread {
    thread: JoinHandle<()>,
    stop: CancellationToken,
}

/// Starts worker `number`. Its runtime runs until `WorkerThread::stop`.
///
/// # Errors
/// Fails if the thread or the epoll instance cannot be created.
pub(crate) fn start(number: usize) -> io::Result<(WorkerThread, Handle)> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let stop = CancellationToken::new();
    let stopped = stop.clone();
    let thread = std::thread::Builder::new()
        .name(format!("proxy-{number}"))
        .spawn(move || runtime.block_on(stopped.cancelled()))?;
    Ok((WorkerThread { thread, stop }, handle))
}

impl WorkerThread {
    /// Shuts down the worker's runtime and all of its tasks, and blocks until that is done.
    pub(crate) fn stop(self) {
        self.stop.cancel();
        // Task panics are caught by the runtime, and the thread itself does nothing that could
        // panic.
        let _ = self.thread.join();
    }
}
