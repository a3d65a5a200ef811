//! The wall clock, read at the edge only: the pure part takes time as an argument.

use std::cell::Cell;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use mesh_core::time::UnixMillis;

use crate::limits::clock::{KNOWN_FOR, READ_WITHIN};

/// Now. A clock set before 1970 reads as 0.
pub fn now() -> UnixMillis {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    UnixMillis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Now, in nanoseconds since 1970: for what is told to others who measure as finely.
pub fn now_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// What the wall clock said at `instant`, which is just past: for who has asked for the time already,
/// and does so for every call. A step of the wall clock is seen up to 100 ms late.
pub fn of(instant: Instant) -> UnixMillis {
    thread_local! {
        /// An instant, and the nanoseconds since 1970 that it was.
        static KNOWN: Cell<Option<(Instant, u64)>> = const { Cell::new(None) };
    }
    let since = |(then, ns): (Instant, u64)| {
        let passed = instant.checked_duration_since(then).filter(|passed| *passed < KNOWN_FOR)?;
        Some(ns.saturating_add(passed.subsec_nanos().into()))
    };
    let ns = KNOWN.get().and_then(since).unwrap_or_else(|| {
        let (before, ns) = (Instant::now(), now_ns());
        // who was interrupted between the two would go on being wrong by as much
        KNOWN.set((before.elapsed() < READ_WITHIN).then_some((before, ns)));
        ns
    });
    UnixMillis(ns / 1_000_000)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn an_instant_is_told_by_the_last_reading_while_that_is_young() {
        let (first, soon) = (now(), || Instant::now() + KNOWN_FOR / 2);
        // a reading may be interrupted, and is not kept then
        let is_ahead = |_| of(Instant::now()) >= first && of(soon()) > now();
        assert!((0..100).any(is_ahead));
        assert!(of(Instant::now()).0.abs_diff(now().0) < 10_000);
        let far = of(Instant::now() + Duration::from_secs(60));
        assert!((first..=now()).contains(&far), "the clock is read anew");
    }

    #[test]
    fn now_is_after_this_was_written() {
        assert!(now().0 > 1_760_000_000_000);
    }
}
