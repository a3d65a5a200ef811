//! While writes follow each other closely, a follower hears of their commits in batches.
//!
//! It has one message under way at a time. Sent by itself, the news of a commit would make each write
//! of a busy client wait for two round trips; sent with each entry, it would have the follower apply,
//! hash and publish a state for each while the leader waits for it.

use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use tokio::time::{Instant, timeout_at};

/// A follower is busy after so many messages in a row ...
pub(crate) const BUSY_MESSAGES: u32 = 32;
/// ... for each of which it waited less than this.
const BUSY_GAP: Duration = Duration::from_millis(5);
/// It then hears of commits so far apart ...
const COMMITS_APART: Duration = Duration::from_millis(5);
/// ... or so much later, if there are no entries for the news to go with.
const COMMIT_WAIT: Duration = Duration::from_millis(2);

/// What a leader sends: entries, and how far its log is committed.
pub(crate) trait Message {
    /// Whether it has no entries.
    fn is_bare(&self) -> bool;
    /// Whether it has an entry that is not committed yet: then more news of commits follows it.
    fn awaits_commit(&self) -> bool;
    /// Has it say nothing of commits.
    fn forget_commit(&mut self);
}

/// `messages`, of which a busy follower gets news of commits with entries after [`COMMITS_APART`], and
/// by itself after [`COMMIT_WAIT`] more. A bare one is left out if another follows by then: openraft
/// takes an answer for all before it too.
pub(crate) fn coalesce<T: Message>(
    messages: impl Stream<Item = T> + Unpin,
) -> impl Stream<Item = T> {
    let start = (messages.fuse(), 0_u32, Instant::now());
    stream::unfold(start, |(mut messages, close, due)| async move {
        let asked = Instant::now();
        let mut message = messages.next().await?;
        let mut close = if asked.elapsed() < BUSY_GAP { close.saturating_add(1) } else { 0 };
        if close >= BUSY_MESSAGES {
            // from now at the earliest: the last round trip may have taken all that time
            let end = due.max(Instant::now()) + COMMIT_WAIT;
            while message.is_bare() && close > 0 {
                // Cancel safe: a stream keeps what it has begun.
                match timeout_at(end, messages.next()).await {
                    Ok(Some(next)) => message = next,
                    // the next write may be waiting for this very news
                    Ok(None) | Err(_) => close = 0,
                }
            }
            if message.awaits_commit() && Instant::now() < due {
                message.forget_commit();
                return Some((message, (messages, close, due)));
            }
        }
        Some((message, (messages, close, Instant::now() + COMMITS_APART)))
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const WRITES: u32 = 100;

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    struct Said {
        entry: Option<u32>,
        commit: Option<u32>,
    }

    impl Message for Said {
        fn is_bare(&self) -> bool {
            self.entry.is_none()
        }

        fn awaits_commit(&self) -> bool {
            self.entry > self.commit
        }

        fn forget_commit(&mut self) {
            self.commit = None;
        }
    }

    /// Each entry, and then its commit.
    fn writes() -> Vec<Said> {
        let write = |index| {
            let entry = Said { entry: Some(index), commit: Some(index - 1) };
            [entry, Said { entry: None, commit: Some(index) }]
        };
        (1..=WRITES).flat_map(write).collect()
    }

    /// What is sent of `said` and when, if its entries lie `apart`. The leader goes on leading.
    async fn sent(said: &[Said], apart: Duration) -> Vec<(Duration, Said)> {
        let began = Instant::now();
        let messages = stream::iter(said).then(async |said| {
            if !said.is_bare() {
                tokio::time::sleep(apart).await;
            }
            *said
        });
        let messages = coalesce(Box::pin(messages.chain(stream::pending())));
        let end = tokio::time::sleep(Duration::from_secs(60));
        messages.map(|said| (began.elapsed(), said)).take_until(end).collect().await
    }

    #[tokio::test(start_paused = true)]
    async fn a_quiet_follower_hears_everything_at_once() {
        let apart = BUSY_GAP * 2;
        let found = sent(&writes(), apart).await;
        let times = (1..=WRITES).flat_map(|index| [apart * index; 2]);
        assert_eq!(found, Vec::from_iter(times.zip(writes())));
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_one_gets_each_entry_at_once_and_each_commit_soon() {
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
    async fn commits_come_in_batches_and_with_entries_but_for_the_last() {
        let found = sent(&writes(), MS).await;
        let busy = &found[BUSY_MESSAGES as usize..found.len() - 1];
        assert!(busy.iter().all(|(_, said)| !said.is_bare()), "{busy:?}");
        let told = Vec::from_iter(busy.iter().filter(|(_, said)| said.commit.is_some()));
        assert!(told.len() > 9 && told.is_sorted_by(|a, b| b.0 - a.0 == COMMITS_APART), "{told:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_takes_one_round_trip_however_long_that_is() {
        for trip in [MS, 4 * MS, 30 * MS] {
            // the client's next write comes a moment after its last was committed
            let messages = stream::iter(writes()).then(async |said| {
                tokio::time::sleep(MS * u32::from(!said.is_bare())).await;
                said
            });
            let trips = coalesce(Box::pin(messages)).then(|_| tokio::time::sleep(trip));
            assert_eq!(trips.count().await, (WRITES + BUSY_MESSAGES / 2) as usize, "{trip:?}");
        }
    }

    /// No news follows an entry that was committed before it was sent.
    #[tokio::test(start_paused = true)]
    async fn who_lags_hears_of_each_commit() {
        let said =
            Vec::from_iter((1..=WRITES).map(|at| Said { entry: Some(at), commit: Some(at) }));
        let found = sent(&said, MS).await;
        assert!(found.iter().map(|(_, said)| said).eq(&said), "{found:?}");
    }
}
