//! Owns a daemon's named tasks, signals them to stop and waits for them.

use std::collections::HashMap;
use std::future::Future;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{Id, JoinError, JoinSet};

/// A failure of a daemon's tasks.
#[derive(Debug, thiserror::Error)]
pub enum TaskError<E: std::error::Error + 'static> {
    /// A task returned an error.
    #[error("task {name} failed")]
    Failed {
        /// The task's name.
        name: &'static str,
        /// The task's error.
        #[source]
        source: E,
    },
    /// A task panicked.
    #[error("task {name} panicked: {message}")]
    Panicked {
        /// The task's name.
        name: &'static str,
        /// The panic message.
        message: String,
    },
    /// Some tasks did not stop in time and were aborted.
    #[error("tasks {} did not stop within {within:?}", names.join(", "))]
    Slow {
        /// The tasks' names.
        names: Vec<&'static str>,
        /// The shutdown timeout.
        within: Duration,
    },
}

/// Named tasks that are stopped and awaited together. Dropping this aborts them all.
#[derive(Debug)]
pub struct Tasks<E> {
    set: JoinSet<Result<(), E>>,
    names: HashMap<Id, &'static str>,
    stop: watch::Sender<bool>,
}

/// A signal that tells a task to stop. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Stop(watch::Receiver<bool>);

impl Stop {
    /// Waits until a stop is requested. Cancel safe.
    pub async fn requested(&mut self) {
        // Dropping the owner also counts as a stop request.
        let _ = self.0.wait_for(|stop| *stop).await;
    }

    /// Returns whether a stop has been requested.
    pub fn is_requested(&self) -> bool {
        *self.0.borrow() || self.0.has_changed().is_err()
    }
}

impl<E> Default for Tasks<E> {
    fn default() -> Self {
        Self { set: JoinSet::new(), names: HashMap::new(), stop: watch::Sender::new(false) }
    }
}

impl<E: std::error::Error + Send + 'static> Tasks<E> {
    /// Creates an empty set of tasks.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the stop signal to pass to a task.
    pub fn stop_signal(&self) -> Stop {
        Stop(self.stop.subscribe())
    }

    /// Spawns `task`, which runs until it returns or is aborted.
    pub fn spawn<F>(&mut self, name: &'static str, task: F)
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        let handle = self.set.spawn(task);
        self.names.insert(handle.id(), name);
    }

    /// Returns the number of tasks that have not been joined yet.
    pub fn len(&self) -> usize {
        self.set.len()
    }

    /// Returns whether no tasks are left.
    pub fn is_empty(&self) -> bool {
        self.set.is_empty()
    }

    /// Waits until a task fails or panics, ignoring tasks that finish successfully.
    ///
    /// Cancel safe: no failure is lost.
    pub async fn failure(&mut self) -> TaskError<E> {
        loop {
            match self.set.join_next_with_id().await {
                Some(result) => {
                    if let Some(error) = self.record_exit(result) {
                        return error;
                    }
                }
                None => std::future::pending().await,
            }
        }
    }

    /// Signals all tasks to stop, waits for up to `timeout`, and then aborts the rest.
    ///
    /// # Errors
    /// Returns the first failure, or else `TaskError::Slow` if any task had to be aborted.
    pub async fn stop(mut self, timeout: Duration) -> Result<(), TaskError<E>> {
        self.stop.send_replace(true);
        let mut first_error = None;
        let deadline = tokio::time::Instant::now() + timeout;
        while let Ok(Some(result)) =
            tokio::time::timeout_at(deadline, self.set.join_next_with_id()).await
        {
            let error = self.record_exit(result);
            first_error = first_error.or(error);
        }
        let mut names: Vec<_> = self.names.values().copied().collect();
        names.sort_unstable();
        self.set.shutdown().await;
        let slow = (!names.is_empty()).then_some(TaskError::Slow { names, within: timeout });
        first_error.or(slow).map_or(Ok(()), Err)
    }

    fn record_exit(
        &mut self, result: Result<(Id, Result<(), E>), JoinError>,
    ) -> Option<TaskError<E>> {
        let id = result.as_ref().map_or_else(JoinError::id, |(id, _)| *id);
        let name = self.names.remove(&id).unwrap_or("unknown");
        match result {
            Ok((_, Ok(()))) => None,
            Ok((_, Err(source))) => Some(TaskError::Failed { name, source }),
            Err(error) if error.is_cancelled() => None,
            Err(error) => Some(TaskError::Panicked { name, message: panic_text(error) }),
        }
    }
}

fn panic_text(error: JoinError) -> String {
    let Ok(payload) = error.try_into_panic() else { return "aborted".to_owned() };
    payload
        .downcast::<String>()
        .map(|text| *text)
        .or_else(|payload| payload.downcast::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_else(|_| "no message".to_owned())
}

#[cfg(test)]
mod tests {
    use std::fmt::Error;

    use super::*;

    #[tokio::test]
    async fn tasks_stop_when_signaled() {
        let mut tasks = Tasks::<Error>::new();
        let mut stop = tasks.stop_signal();
        tasks.spawn("waits", async move {
            stop.requested().await;
            assert!(stop.is_requested());
            Ok(())
        });
        assert!(tasks.stop(Duration::from_secs(1)).await.is_ok());
    }

    #[tokio::test]
    async fn slow_tasks_are_aborted_and_named() {
        let mut tasks = Tasks::<Error>::new();
        tasks.spawn("deaf", std::future::pending());
        let error = tasks.stop(Duration::from_millis(20)).await.map_err(|e| e.to_string());
        assert_eq!(error, Err("tasks deaf did not stop within 20ms".to_owned()));
    }

    #[tokio::test]
    async fn failures_are_reported_with_the_task_name() {
        let mut tasks = Tasks::new();
        tasks.spawn("ends", async { Ok(()) });
        tasks.spawn("fails", async { Err(Error) });
        assert_eq!(tasks.failure().await.to_string(), "task fails failed");
        tasks.spawn("panics", async { panic!("broken") });
        assert_eq!(tasks.failure().await.to_string(), "task panics panicked: broken");
        let quiet = tokio::time::timeout(Duration::from_millis(20), tasks.failure()).await;
        assert!(quiet.is_err() && tasks.is_empty());
    }
}
