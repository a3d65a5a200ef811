//! While writes follow each other closely, the news of a commit travels with the next entries.
//!
//! A follower has one message under way at a time. Sent by itself, that news would make each write
//! of a busy client wait for two round trips.

use futures_util::{Stream, StreamExt, stream};
use tokio::time::{Instant, timeout};

use crate::limits::raft::{BUSY_GAP, BUSY_MESSAGES, COMMIT_WAIT};

/// `messages` without those that are `bare` of entries and followed by another at once, which says
/// all that they do: openraft takes an answer for all messages before it too.
pub(super) fn coalesce<T>(
    messages: impl Stream<Item = T> + Unpin, bare: fn(&T) -> bool,
) -> impl Stream<Item = T> {
    stream::unfold((messages.fuse(), 0_u32), move |(mut messages, close)| async move {
        let asked = Instant::now();
        let mut message = messages.next().await?;
        let close = if asked.elapsed() < BUSY_GAP { close.saturating_add(1) } else { 0 };
        if close >= BUSY_MESSAGES
            && bare(&message)
            // Cancel safe: a stream keeps what it has begun.
            && let Ok(Some(next)) = timeout(COMMIT_WAIT, messages.next()).await
        {
            message = next;
        }
        Some((message, (messages, close)))
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// What is sent of 100 writes that lie `apart`, each an even number and its commit the next.
    async fn sent(apart: Duration) -> Vec<u32> {
        let messages = stream::iter(0..200).then(async |number| {
            if number % 2 == 0 && !apart.is_zero() {
                tokio::time::sleep(apart).await;
            }
            number
        });
        coalesce(Box::pin(messages), |number| number % 2 == 1).collect().await
    }

    #[tokio::test(start_paused = true)]
    async fn commits_wait_for_company_only_while_it_is_near_and_the_last_one_is_sent() {
        for apart in [COMMIT_WAIT * 3, BUSY_GAP * 2] {
            assert_eq!(sent(apart).await, Vec::from_iter(0..200), "{apart:?}");
        }
        let goes =
            |number: &u32| number.is_multiple_of(2) || !(BUSY_MESSAGES - 1..199).contains(number);
        assert_eq!(sent(Duration::ZERO).await, Vec::from_iter((0..200).filter(goes)));
    }
}
