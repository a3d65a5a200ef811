//! Logs that a peer is away: once when it goes, now and then while it stays away, and when it
//! returns. The Raft library would log each failed message.

use std::sync::Mutex;
use std::time::Duration;

use mesh_core::name::ServerName;
use mesh_sys::sync::Unpoisoned;
use tokio::time::Instant;

/// A peer is away once it has responded to nothing for this long.
const AWAY_AFTER: Duration = Duration::from_secs(2);
const REMIND_EVERY: Duration = Duration::from_secs(300);

/// Since when a peer has failed, and when that was last logged.
#[derive(Debug, Default)]
pub(crate) struct Absence(Mutex<Option<(Instant, Option<Instant>)>>);

impl Absence {
    /// Takes note of the result of a message to `server`.
    pub(crate) fn record(&self, server: &ServerName, failure: Option<&impl ToString>) {
        let Some(seconds) = self.due(failure.is_some(), Instant::now()) else { return };
        match failure.map(ToString::to_string) {
            Some(why) => tracing::warn!(%server, seconds, why, "a server does not respond"),
            None => tracing::info!(%server, seconds, "a server responds again"),
        }
    }

    /// Returns the seconds of the absence, if a line is due.
    fn due(&self, has_failed: bool, now: Instant) -> Option<u64> {
        let mut state = self.0.lock().unpoisoned();
        if !has_failed {
            let (since, logged_at) = state.take()?;
            return logged_at.map(|_| (now - since).as_secs());
        }
        let (since, logged_at) = state.get_or_insert((now, None));
        (now >= logged_at.map_or(*since + AWAY_AFTER, |at| at + REMIND_EVERY)).then(|| {
            *logged_at = Some(now);
            (now - *since).as_secs()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_has_a_first_line_reminders_and_a_last_line() {
        let (absence, start) = (Absence::default(), Instant::now());
        let lines = (0..9_000).filter_map(|tenth| {
            let has_failed = (10..15).contains(&tenth) || (100..7_100).contains(&tenth);
            absence.due(has_failed, start + Duration::from_millis(100 * tenth))
        });
        assert_eq!(Vec::from_iter(lines), [2, 302, 602, 700]);
    }
}
