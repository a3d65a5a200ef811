//! Lets a busy worker take all of its requests through one stage before the next.
//!
//! The proxy's code and the kernel's TCP code do not fit into the CPU's caches together. Writes that
//! follow each other also wake their reader once, instead of once each.

use std::future::poll_fn;
use std::task::Poll;

/// Resumes after the tasks that are ready now, if `is_batched`. Unlike `tokio::task::yield_now`, it
/// does not make the worker look for new input, which takes a system call.
pub fn end_stage(mut is_batched: bool) -> impl Future<Output = ()> {
    poll_fn(move |cx| {
        if !std::mem::take(&mut is_batched) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;

    #[tokio::test]
    async fn ready_tasks_finish_a_stage_before_any_begins_the_next() {
        for (is_batched, expected) in [(true, [1, 1, 2, 2]), (false, [1, 2, 1, 2])] {
            let (sender, mut receiver) = unbounded_channel();
            for stages in [sender.clone(), sender] {
                tokio::spawn(async move {
                    stages.send(1)?;
                    end_stage(is_batched).await;
                    stages.send(2)
                });
            }
            for stage in expected {
                assert_eq!(receiver.recv().await, Some(stage));
            }
        }
    }
}
