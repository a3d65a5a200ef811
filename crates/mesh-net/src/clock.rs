//! Reads the wall clock. Only I/O code does this; pure code takes the time as an argument.

use std::cell::Cell;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use mesh_core::time::UnixMillis;

use crate::limits::clock::{READ_WITHIN, READING_CACHED_FOR};

/// Returns the current time. A clock set before 1970 reads as 0.
pub fn now() -> UnixMillis {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    UnixMillis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Returns the current time in nanoseconds since 1970, for protocols that use that precision.
pub fn now_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// Converts a very recent `instant` to wall-clock time. This saves a clock read on per-request
/// paths that already have an `Instant`. A step of the wall clock is noticed up to 100 ms late.
pub fn of(instant: Instant) -> UnixMillis {
    thread_local! {
        /// The last reading: an instant and its time in nanoseconds since 1970.
        static LAST_READING: Cell<Option<(Instant, u64)>> = const { Cell::new(None) };
    }
    let since = |(then, ns): (Instant, u64)| {
        let elapsed =
            instant.checked_duration_since(then).filter(|elapsed| *elapsed < READING_CACHED_FOR)?;
        Some(ns.saturating_add(elapsed.subsec_nanos().into()))
    };
    let ns = LAST_READING.get().and_then(since).unwrap_or_else(|| {
        let (before, ns) = (Instant::now(), now_ns());
        // If the thread was preempted between the two reads, caching them would preserve the error.
        LAST_READING.set((before.elapsed() < READ_WITHIN).then_some((before, ns)));
        ns
    });
    UnixMillis(ns / 1_000_000)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn recent_instant_is_converted_from_the_cached_reading() {
        let (first, soon) = (now(), || Instant::now() + READING_CACHED_FOR / 2);
        // A preempted reading is not cached, so try several times.
        let is_ahead = |_| of(Instant::now()) >= first && of(soon()) > now();
        assert!((0..100).any(is_ahead));
        assert!(of(Instant::now()).0.abs_diff(now().0) < 10_000);
        let far = of(Instant::now() + Duration::from_secs(60));
        assert!((first..=now()).contains(&far), "the clock is read again");
    }

    #[test]
    fn now_is_plausible() {
        assert!(now().0 > 1_760_000_000_000);
    }
}
