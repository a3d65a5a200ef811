//! A pool of reusable tasks that serve inbound streams one after another. Under steady load, a
//! request needs neither a new task nor its allocation.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};

use mesh_core::name::ServiceName;
use mesh_link::Incoming;
use mesh_sys::sync::Unpoisoned;

use crate::connection::peer::Peer;

/// Maximum number of idle stream handler tasks per worker. Further ones exit.
const IDLE_TASKS_MAX: usize = 1_024;

/// A stream to serve.
#[derive(Debug)]
pub(crate) struct StreamJob {
    pub(crate) incoming: Incoming,
    pub(crate) peer: Peer,
    pub(crate) service: ServiceName,
}

/// A worker's idle stream-handler tasks.
#[derive(Debug, Default)]
pub(crate) struct StreamTaskPool(Mutex<IdleTasks>);

#[derive(Debug, Default)]
struct IdleTasks {
    /// A stack: the task that became idle last gets the next job.
    tasks: Vec<Arc<IdleTask>>,
    /// The smallest number of idle tasks since the last prune.
    min_idle: usize,
}

/// A handle to one idle task.
#[derive(Debug, Default)]
pub(crate) struct IdleTask(Mutex<TaskMailbox>);

#[derive(Debug, Default)]
pub(crate) struct TaskMailbox {
    pub(crate) job: Option<StreamJob>,
    should_exit: bool,
    waker: Option<Waker>,
}

impl StreamTaskPool {
    /// Stops the tasks that have been idle since the last prune.
    pub(crate) fn prune(&self) {
        let mut idle = self.lock();
        let spare = idle.min_idle.min(idle.tasks.len());
        // The tasks at the bottom of the stack have been idle the longest.
        for task in idle.tasks.drain(..spare) {
            task.notify(|mailbox| mailbox.should_exit = true);
        }
        idle.tasks.shrink_to_fit();
        idle.min_idle = idle.tasks.len();
    }

    pub(crate) fn take(&self) -> Option<Arc<IdleTask>> {
        let mut idle = self.lock();
        let task = idle.tasks.pop();
        idle.min_idle = idle.min_idle.min(idle.tasks.len());
        task
    }

    /// Adds an idle task. Returns `false` if the pool is full.
    pub(crate) fn put(&self, task: &Arc<IdleTask>) -> bool {
        let mut idle = self.lock();
        let has_room = idle.tasks.len() < IDLE_TASKS_MAX;
        if has_room {
            idle.tasks.push(Arc::clone(task));
        }
        has_room
    }

    fn lock(&self) -> MutexGuard<'_, IdleTasks> {
        self.0.lock().unpoisoned()
    }
}

impl IdleTask {
    pub(crate) fn notify(&self, update: impl FnOnce(&mut TaskMailbox)) {
        let mut mailbox = self.lock();
        update(&mut mailbox);
        if let Some(waker) = mailbox.waker.take() {
            waker.wake();
        }
    }

    /// Waits for the next stream. Returns `None` if the task should exit.
    pub(crate) async fn next_job(&self) -> Option<StreamJob> {
        poll_fn(|cx| {
            let mut mailbox = self.lock();
            if mailbox.job.is_some() || mailbox.should_exit {
                return Poll::Ready(mailbox.job.take());
            }
            mailbox.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    fn lock(&self) -> MutexGuard<'_, TaskMailbox> {
        self.0.lock().unpoisoned()
    }
}
