//! Runs long jobs at a low priority, so that they do not delay writes.

use std::{panic, thread};

use rustix::process::{getpriority_process, setpriority_process};

/// The nice value for writing a checkpoint, which gets a tenth of a core when it competes with
/// Raft.
const CHECKPOINT_NICE: i32 = 10;

/// Runs `work` at a low priority and blocks until it is done. It uses a new thread, because a
/// thread cannot raise its priority again (setpriority(2); on Linux the priority is per thread). If
/// no thread can be started, the work runs on the calling thread.
pub(crate) fn run<T: Send>(work: impl Fn() -> T + Sync) -> T {
    let low_priority_work = || {
        let thread_id = Some(rustix::thread::gettid());
        let lowered = getpriority_process(thread_id)
            .and_then(|nice| setpriority_process(thread_id, nice.max(CHECKPOINT_NICE)));
        if let Err(error) = lowered {
            tracing::debug!(%error, "cannot lower the priority of the checkpoint thread");
        }
        work()
    };
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("checkpoint".to_owned());
        match thread.spawn_scoped(scope, low_priority_work) {
            Ok(thread) => thread.join().unwrap_or_else(|cause| panic::resume_unwind(cause)),
            Err(_) => work(),
        }
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn work_runs_at_low_priority_and_caller_does_not() {
        let nice = || getpriority_process(Some(rustix::thread::gettid())).unwrap();
        let before = nice();
        assert_eq!(run(nice), before.max(CHECKPOINT_NICE));
        assert_eq!(nice(), before);
    }
}
