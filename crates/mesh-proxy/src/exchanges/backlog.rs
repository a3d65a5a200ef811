//! Finds replies that are steadily late to pipelined requests, without parsing either.
//!
//! Each such reply follows some request closely, so its turn looks prompt. What gives it away is a gap
//! in the replies that is never made up. A server that had only paused sends the missing ones at once.

use std::time::Duration;

/// A gap is at least this long, and has this many requests.
const GAP_MIN: Duration = Duration::from_millis(50);
const REQUESTS_MIN: u64 = 8;
/// The replies after which it is clear whether the gap has been made up.
const REPLIES_MIN: u64 = 16;

/// The requests that have had no reply since a gap.
#[derive(Debug)]
pub(super) struct Backlog {
    /// The requests in the gap.
    size: u64,
    requests: u64,
    reads: u64,
    /// The reads with no request since the previous one.
    unprompted: u64,
    bytes: u64,
    smallest_read: u64,
}

impl Backlog {
    /// Returns whether a read of `bytes` is late. `requests` have been sent in the `gap` before it.
    #[cold]
    pub(super) fn is_late(
        current: &mut Option<Box<Self>>, gap: Duration, requests: u64, bytes: u64,
    ) -> bool {
        *current = current.take().or_else(|| Self::after(gap, requests));
        let is_late = current.as_mut().and_then(|backlog| backlog.observe(requests, bytes));
        current.take_if(|_| is_late.is_none());
        is_late == Some(true)
    }

    fn after(gap: Duration, requests: u64) -> Option<Box<Self>> {
        (gap >= GAP_MIN && requests >= REQUESTS_MIN).then(|| {
            Box::new(Self {
                size: requests,
                requests: 0,
                reads: 0,
                unprompted: 0,
                bytes: 0,
                smallest_read: u64::MAX,
            })
        })
    }

    /// Notes a read of `bytes` that followed `requests`. Returns whether its reply was late, or `None` if
    /// the backlog is gone or the connection's messages need no replies.
    fn observe(&mut self, requests: u64, bytes: u64) -> Option<bool> {
        self.requests += requests;
        self.reads += 1;
        self.unprompted += u64::from(requests == 0);
        self.bytes += bytes;
        self.smallest_read = self.smallest_read.min(bytes.max(1));
        if !(1..=3 * self.size).contains(&self.requests.saturating_sub(self.reads)) {
            return None;
        }
        if self.reads < REPLIES_MIN {
            return Some(false);
        }
        // A read may have several replies, but no more than the smallest read fits into it.
        let is_proven = self.requests >= self.bytes / self.smallest_read + self.size / 2;
        // A prompt reply follows its request. Late ones come at any time.
        (is_proven || self.unprompted >= self.reads / 5).then_some(true)
    }
}

#[cfg(test)]
mod tests {
    use mesh_traffic::balance::{split_mix, unit};

    use super::*;

    /// Returns the share of late replies on a connection with a request every 10 ms. `reply_at` gives the
    /// time of the reply to a request, in microseconds.
    fn late_share(seed: u64, is_even: bool, reply_at: impl Fn(u64) -> u64) -> f64 {
        let mut draws = (seed << 20..).map(|number| 1e-9 + unit(split_mix(number)));
        let mut vary =
            |mean: f64| if is_even { mean } else { -mean * draws.next().unwrap_or(1.0).ln() };
        let (mut events, mut now) = (std::collections::BTreeMap::<_, u64>::new(), 0);
        for _ in 0..2_000 {
            now += 1 + vary(10_000.0) as u64;
            events.insert((now, false), 0);
            *events.entry((reply_at(now), true)).or_default() += 5 + vary(100.0) as u64;
        }
        let (mut backlog, mut requests, mut since, mut late) = (None::<Box<Backlog>>, 0, 0, 0);
        for ((at, is_read), bytes) in events {
            if !is_read {
                since = if requests == 0 { at } else { since };
                requests += 1;
                continue;
            }
            let gap = Duration::from_micros(at - since);
            late += u32::from(Backlog::is_late(&mut backlog, gap, requests, bytes));
            requests = 0;
        }
        f64::from(late) / 2_000.0
    }

    #[test]
    fn late_server_is_told_from_one_that_has_paused() {
        for is_even in [true, false] {
            let late = (0..40).filter(|seed| late_share(*seed, is_even, |at| at + 300_500) > 0.8);
            assert!(late.count() >= 36, "even: {is_even}");
            for seed in 0..40 {
                let with_pauses = |at: u64| at.max(at / 2_000_000 * 2_000_000 + 300_000) + 100;
                assert_eq!(late_share(seed, is_even, with_pauses), 0.0, "{seed}, even: {is_even}");
            }
        }
    }
}
