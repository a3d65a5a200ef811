//! Decides when this agent has lost the servers, so that a lock's holder learns of that in time.
//!
//! The servers give a lock to another session 27 seconds after its host is cut off, at the
//! earliest. If only the host's own packets are lost, a response can still arrive 4 seconds later.
//! A client retries a failed read up to five times, two seconds apart, before it gives up its lock.
//! Reads therefore share one wait for the servers, and fail quickly once that is over.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

/// Long enough to notice a frozen leader, and to reach its successor.
const SILENCE_MAX: Duration = Duration::from_secs(9);
/// How long a read may still try after that. It succeeds if the servers are back.
const ATTEMPT_MAX: Duration = Duration::from_millis(250);

/// State kind: *ephemeral*.
#[derive(Default)]
pub(super) struct ServerContact(watch::Sender<ContactState>);

#[derive(Clone, Copy, Default)]
struct ContactState {
    answered_at: Option<Instant>,
    /// Since when no server has answered, once a request has failed.
    silent_since: Option<Instant>,
}

impl ServerContact {
    /// Records whether a server has answered the request that was sent at `sent_at`.
    pub(super) fn record(&self, sent_at: Instant, is_answered: bool) {
        self.0.send_if_modified(|state| {
            let before = state.silent_since;
            if is_answered {
                *state = ContactState { answered_at: Some(Instant::now()), silent_since: None };
            } else {
                state.silent_since = before.or(state.answered_at.max(Some(sent_at)));
            }
            state.silent_since != before
        });
    }

    /// Completes once a request has failed, and none has succeeded since.
    pub(super) async fn in_doubt(&self) {
        drop(self.0.subscribe().wait_for(|state| state.silent_since.is_some()).await);
    }

    /// Completes when a read that starts now must fail.
    pub(super) async fn lost(&self) {
        sleep(ATTEMPT_MAX).await;
        let mut states = self.0.subscribe();
        loop {
            let since = states.borrow_and_update().silent_since;
            let end = since.map_or_else(Instant::now, |since| since + SILENCE_MAX);
            // Cancel safe: no branch consumes anything.
            tokio::select! {
                biased;
                _ = states.changed() => {}
                () = sleep_until(end), if since.is_some() => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    async fn time_until_lost(contact: &ServerContact) -> Option<Duration> {
        let start = Instant::now();
        timeout(Duration::from_secs(60), contact.lost()).await.ok().map(|()| start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn reads_share_one_wait_that_starts_with_the_silence() {
        let (contact, seconds) = (ServerContact::default(), Duration::from_secs);
        assert_eq!(time_until_lost(&contact).await, None, "an idle agent has lost nothing");
        let sent_at = Instant::now();
        sleep(seconds(1)).await;
        contact.record(sent_at, true);
        sleep(seconds(5)).await;
        contact.record(sent_at, false);
        assert_eq!(time_until_lost(&contact).await, Some(SILENCE_MAX - seconds(5)));
        contact.record(Instant::now(), false);
        assert_eq!(time_until_lost(&contact).await, Some(ATTEMPT_MAX));
        contact.record(Instant::now(), true);
        assert_eq!(time_until_lost(&contact).await, None);
    }
}
