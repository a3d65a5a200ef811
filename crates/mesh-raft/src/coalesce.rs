//! Batches commit notifications to a follower while writes follow each other closely.
//!
//! A follower has one message in flight at a time. A separate message for each commit would make
//! every write of a busy client wait for two round trips. Sending the commit index with every entry
//! would make the follower apply, hash and publish a state for each one while the leader waits.

use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use tokio::time::{Instant, timeout_at};

/// A follower counts as busy after this many consecutive messages.
pub(crate) const BUSY_MESSAGES: u32 = 32;
/// A message only counts towards `BUSY_MESSAGES` if the follower waited less than this for it.
const BUSY_GAP: Duration = Duration::from_millis(5);
/// The minimum interval between commit notifications to a busy follower.
const COMMITS_APART: Duration = Duration::from_millis(5);
/// How long a commit notification to a busy follower waits for entries that it can be sent with.
const COMMIT_WAIT: Duration = Duration::from_millis(2);

/// A replication message, with entries and the leader's commit index.
pub(crate) trait Message {
    /// Returns whether the message has no entries.
    fn is_bare(&self) -> bool;
    /// Returns whether the message has an uncommitted entry, in which case another commit
    /// notification will follow.
    fn awaits_commit(&self) -> bool;
    /// Removes the commit index from the message.
    fn clear_commit(&mut self);
}

/// Filters `messages` so that a busy follower gets the commit index along with entries every
/// `COMMITS_APART`, or in a separate message after another `COMMIT_WAIT`. A message without entries
/// is dropped if another follows within that time, because openraft treats a response as covering
/// all earlier messages too.
pub(crate) fn coalesce<T: Message>(
    messages: impl Stream<Item = T> + Unpin,
) -> impl Stream<Item = T> {
    let start = (messages.fuse(), 0_u32, Instant::now());
    stream::unfold(start, |(mut messages, streak, commit_due)| async move {
        let wait_started = Instant::now();
        let mut message = messages.next().await?;
        let mut streak =
            if wait_started.elapsed() < BUSY_GAP { streak.saturating_add(1) } else { 0 };
        if streak >= BUSY_MESSAGES {
            // Wait from now at the earliest, because the last round trip may have used up the
            // interval.
            let deadline = commit_due.max(Instant::now()) + COMMIT_WAIT;
            while message.is_bare() && streak > 0 {
                // Cancel safe, because the stream keeps its own progress.
                match timeout_at(deadline, messages.next()).await {
                    Ok(Some(next)) => message = next,
                    // The next write may be waiting for exactly this commit.
                    Ok(None) | Err(_) => streak = 0,
                }
            }
            if message.awaits_commit() && Instant::now() < commit_due {
                message.clear_commit();
                return Some((message, (messages, streak, commit_due)));
            }
        }
        Some((message, (messages, streak, Instant::now() + COMMITS_APART)))
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const WRITES: u32 = 100;

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct FakeMessage {
        entry: Option<u32>,
        commit: Option<u32>,
    }

    impl Message for FakeMessage {
        fn is_bare(&self) -> bool {
            self.entry.is_none()
        }

        fn awaits_commit(&self) -> bool {
            self.entry > self.commit
        }

        fn clear_commit(&mut self) {
            self.commit = None;
        }
    }

    /// Returns each entry followed by its commit.
    fn writes() -> Vec<FakeMessage> {
        let write = |index| {
            let entry = FakeMessage { entry: Some(index), commit: Some(index - 1) };
            [entry, FakeMessage { entry: None, commit: Some(index) }]
        };
        (1..=WRITES).flat_map(write).collect()
    }

    /// Returns the messages of `said` that are sent, with their times, if entries arrive at
    /// intervals of `apart`. The input stream stays open.
    async fn sent(said: &[FakeMessage], apart: Duration) -> Vec<(Duration, FakeMessage)> {
        let began = Instant::now();
        let messages = stream::iter(said).then(async |said| {
            if !said.is_bare() {
                tokio::time::sleep(apart).await;
            }
            *said
        });
        let messages = coalesce(Box::pin(messages.chain(stream::pending())));
        let deadline = tokio::time::sleep(Duration::from_secs(60));
        messages.map(|said| (began.elapsed(), said)).take_until(deadline).collect().await
    }

    #[tokio::test(start_paused = true)]
    async fn idle_follower_gets_everything_immediately() {
        let apart = BUSY_GAP * 2;
        let found = sent(&writes(), apart).await;
        let times = (1..=WRITES).flat_map(|index| [apart * index; 2]);
        assert_eq!(found, Vec::from_iter(times.zip(writes())));
    }

    #[tokio::test(start_paused = true)]
    async fn busy_follower_gets_entries_at_once_and_commits_soon() {
        for apart in [MS, 2 * MS, 4 * MS] {
            let found = sent(&writes(), apart).await;
            let entries = found.iter().filter_map(|(at, said)| Some((*at, said.entry?)));
            assert!(entries.eq((1..=WRITES).map(|index| (apart * index, index))), "{found:?}");
            for index in 1..=WRITES {
                let told = found.iter().find(|(_, said)| said.commit >= Some(index));
                let latest = apart * index + COMMITS_APART + COMMIT_WAIT;
                assert!(told.is_some_and(|(at, _)| *at <= latest), "{apart:?}: {index}, {told:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn commits_are_batched_with_entries_except_the_last() {
        let found = sent(&writes(), MS).await;
        let busy = &found[BUSY_MESSAGES as usize..found.len() - 1];
        assert!(busy.iter().all(|(_, said)| !said.is_bare()), "{busy:?}");
        let told = Vec::from_iter(busy.iter().filter(|(_, said)| said.commit.is_some()));
        assert!(told.len() > 9 && told.is_sorted_by(|a, b| b.0 - a.0 == COMMITS_APART), "{told:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn write_takes_one_round_trip_at_any_latency() {
        for trip in [MS, 4 * MS, 30 * MS] {
            // The client sends its next write shortly after the previous one is committed.
            let messages = stream::iter(writes()).then(async |said| {
                tokio::time::sleep(MS * u32::from(!said.is_bare())).await;
                said
            });
            let trips = coalesce(Box::pin(messages)).then(|_| tokio::time::sleep(trip));
            assert_eq!(trips.count().await, (WRITES + BUSY_MESSAGES / 2) as usize, "{trip:?}");
        }
    }

    /// No separate notification follows an entry that was committed before it was sent.
    #[tokio::test(start_paused = true)]
    async fn lagging_follower_gets_every_commit() {
        let said = Vec::from_iter(
            (1..=WRITES).map(|at| FakeMessage { entry: Some(at), commit: Some(at) }),
        );
        let found = sent(&said, MS).await;
        assert!(found.iter().map(|(_, said)| said).eq(&said), "{found:?}");
    }
}
