//! Long work that gives way to writes.

use std::{panic, thread};

use rustix::process::{getpriority_process, setpriority_process};

/// The niceness at which a checkpoint is written: a tenth of a core that Raft would take whole.
const CHECKPOINT_NICE: i32 = 10;

/// Does `work` at a low priority, and blocks until it is done: on a thread of its own, for no thread
/// gets its priority back (setpriority(2); on Linux each thread has its own).
/// Where none can be started, it does it itself.
pub(crate) fn run<T: Send>(work: impl Fn() -> T + Sync) -> T {
    let nicely = || {
        let me = Some(rustix::thread::gettid());
        let lowered = getpriority_process(me)
            .and_then(|nice| setpriority_process(me, nice.max(CHECKPOINT_NICE)));
        if let Err(error) = lowered {
            tracing::debug!(%error, "a checkpoint is written at the priority of writes");
        }
        work()
    };
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("checkpoint".to_owned());
        match thread.spawn_scoped(scope, nicely) {
            Ok(thread) => thread.join().unwrap_or_else(|why| panic::resume_unwind(why)),
            Err(_) => work(),
        }
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn the_work_gives_way_and_who_asked_for_it_does_not() {
        let nice = || getpriority_process(Some(rustix::thread::gettid())).unwrap();
        let before = nice();
        assert_eq!(run(nice), before.max(CHECKPOINT_NICE));
        assert_eq!(nice(), before);
    }
}
