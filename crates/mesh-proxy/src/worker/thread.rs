//! The thread and Tokio runtime of a worker. Stopping it cancels all of its tasks.

use std::io;
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle};
use tokio_util::sync::CancellationToken;

/// The thread of one worker.
#[derive(Debug)]
pub(crate) struct Thread {
    thread: JoinHandle<()>,
    stop: CancellationToken,
}

/// Starts worker `number`; its runtime is driven until [`Thread::stop`].
///
/// # Errors
/// If the kernel gives no thread or no epoll.
pub(crate) fn start(number: usize) -> io::Result<(Thread, Handle)> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let stop = CancellationToken::new();
    let stopped = stop.clone();
    let thread = std::thread::Builder::new()
        .name(format!("proxy-{number}"))
        .spawn(move || runtime.block_on(stopped.cancelled()))?;
    Ok((Thread { thread, stop }, handle))
}

impl Thread {
    /// Ends the worker's runtime, and every task on it. Blocks until that is done.
    pub(crate) fn stop(self) {
        self.stop.cancel();
        // a panic of a task is the task's; the thread itself does nothing that could
        let _ = self.thread.join();
    }
}
