//! The threads on which Raft runs, so that no queue of other work delays a heartbeat or a vote.

use std::io;

use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};

/// One thread can apply a large entry while the other sends heartbeats.
const THREADS: usize = 2;

/// It has no threads where the server has only one, as with paused time.
pub(crate) struct RaftRuntime(Option<Runtime>);

impl RaftRuntime {
    pub(crate) fn new() -> io::Result<Self> {
        let is_wanted = Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
        let build = || {
            Builder::new_multi_thread()
                .worker_threads(THREADS)
                .thread_name("raft")
                .enable_all()
                .build()
        };
        is_wanted.then(build).transpose().map(Self)
    }

    pub(crate) fn handle(&self) -> Handle {
        self.0.as_ref().map_or_else(Handle::current, |runtime| runtime.handle().clone())
    }
}

impl Drop for RaftRuntime {
    /// A runtime's own drop would block the thread.
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}
