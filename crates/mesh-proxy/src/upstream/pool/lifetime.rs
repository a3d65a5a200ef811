//! How long a link lives: when its successor is due, when it takes no new streams, when it ends.
//! Pure: time and chance are arguments.

use std::time::Duration;

use mesh_core::time::UnixMillis;
use mesh_link::Role;

/// A link takes no new calls this long before its certificates end, or a fifth of what they
/// last when it is made.
const LINK_MARGIN_MAX: Duration = Duration::from_secs(600);

/// Its successor is made this long before that, or an eighth of the time until then.
const LINK_LEAD_MAX: Duration = Duration::from_secs(60);

/// How often a link is looked at when nothing is due.
const LINK_LOOK: Duration = Duration::from_secs(60);

/// The life of one link. It ends with its first certificate and not before, so that what is in
/// flight may finish; only what is new goes elsewhere in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Life {
    replace: UnixMillis,
    drain: UnixMillis,
    end: UnixMillis,
}

/// What is due of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// It serves.
    Serving,
    /// It serves, and a successor is to be made.
    Aging,
    /// It takes no new streams.
    Draining,
    /// It ends, whatever is in flight.
    Over,
}

impl Life {
    /// Of a link made at `now` whose first certificate ends at `end`, and that takes streams for
    /// `age_max` at most. `draw` spreads the ends of links that were made together.
    ///
    /// The client's side drains first, for it alone can make a successor beforehand; what the
    /// server's side does is for clients that did not.
    pub(super) fn of(
        role: Role, now: UnixMillis, end: UnixMillis, age_max: Duration, draw: u64,
    ) -> Self {
        let left = end.since(now);
        // a fifth of a life that is short: an old certificate may be all that there is
        let margin = (left / 5).min(millis(LINK_MARGIN_MAX));
        let age = millis(age_max);
        let part = |of: u64| of / 1000 * (draw % 1000) + of % 1000 * (draw % 1000) / 1000;
        let serves = match role {
            Role::Client => {
                let latest = (left - margin).min(age / 8 * 7);
                latest - part(latest / 8)
            }
            Role::Server => {
                let certificate = left - margin / 2 - part(margin / 4);
                certificate.min(age - part(age / 8))
            }
        };
        let lead = (serves / 8).min(millis(LINK_LEAD_MAX));
        Self { replace: now.plus(serves - lead), drain: now.plus(serves), end }
    }

    /// What is due at `now`.
    pub(super) fn stage(&self, now: UnixMillis) -> Stage {
        if now >= self.end {
            Stage::Over
        } else if now >= self.drain {
            Stage::Draining
        } else if now >= self.replace {
            Stage::Aging
        } else {
            Stage::Serving
        }
    }

    /// How long until the next look: at the next stage, or sooner, for timers know nothing of steps
    /// of the wall clock and stand still while the host is suspended. Nothing once it is over.
    pub(super) fn until_look(&self, now: UnixMillis) -> Duration {
        let next = match self.stage(now) {
            Stage::Serving => self.replace,
            Stage::Aging => self.drain,
            Stage::Draining | Stage::Over => self.end,
        };
        Duration::from_millis(next.since(now)).min(LINK_LOOK)
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;
    const NOW: UnixMillis = UnixMillis(1_700_000_000_000);

    fn of(role: Role, left: u64, age: u64, draw: u64) -> (u64, u64, u64) {
        let life = Life::of(role, NOW, NOW.plus(left), Duration::from_millis(age), draw);
        (life.replace.since(NOW), life.drain.since(NOW), life.end.since(NOW))
    }

    #[test]
    fn a_link_is_replaced_before_the_earlier_of_certificate_and_age() {
        use Role::{Client, Server};
        let day = 24 * HOUR;
        let (minute, second) = (60_000, 1_000);
        // role, life left, age, draw → successor due, drained, ended
        let cases = [
            ("age first", Client, day, 8 * HOUR, 0, (7 * HOUR - minute, 7 * HOUR, day)),
            (
                "age first, earliest",
                Client,
                day,
                8 * HOUR,
                999,
                (22_053_150 - minute, 22_053_150, day),
            ),
            ("the server after it", Server, day, 8 * HOUR, 0, (8 * HOUR - minute, 8 * HOUR, day)),
            ("certificate first", Client, HOUR, 8 * HOUR, 0, (49 * minute, 50 * minute, HOUR)),
            ("the server after that", Server, HOUR, 8 * HOUR, 0, (54 * minute, 55 * minute, HOUR)),
            ("short", Client, 10 * second, HOUR, 0, (7 * second, 8 * second, 10 * second)),
            ("nearly over", Client, 1, HOUR, 999, (1, 1, 1)),
            ("over", Client, 0, HOUR, 500, (0, 0, 0)),
        ];
        for (name, role, left, age, draw, want) in cases {
            assert_eq!(of(role, left, age, draw), want, "{name}");
        }
    }

    #[test]
    fn a_client_drains_before_its_server_whatever_the_draws() {
        for left in [2_000, 60_000, HOUR, 24 * HOUR, 30 * 24 * HOUR] {
            for draws in [(0, 999), (0, 0), (999, 999), (500, 999)] {
                let (replace, client, end) = of(Role::Client, left, 6 * HOUR, draws.0);
                let (_, server, _) = of(Role::Server, left, 6 * HOUR, draws.1);
                assert!(replace < client, "{left} {draws:?}: a successor takes a moment");
                assert!(client < server && server < end, "{left} {draws:?}: {client} {server}");
            }
        }
    }

    #[test]
    fn a_clock_that_steps_is_looked_at_before_long() {
        for role in [Role::Client, Role::Server] {
            let life = Life::of(role, NOW, NOW.plus(24 * HOUR), Duration::from_secs(6 * 3600), 0);
            for hours in [0, 3, 6, 23] {
                let now = NOW.plus(hours * HOUR);
                assert_eq!(life.until_look(now), LINK_LOOK, "{role:?} after {hours} h");
            }
        }
    }

    #[test]
    fn stages_follow_each_other() {
        let life = Life::of(Role::Client, NOW, NOW.plus(10_000), Duration::from_secs(60), 0);
        let cases = [
            (0, Stage::Serving, 7_000),
            (6_999, Stage::Serving, 1),
            (7_000, Stage::Aging, 1_000),
            (8_000, Stage::Draining, 2_000),
            (9_999, Stage::Draining, 1),
            (10_000, Stage::Over, 0),
            (99_999, Stage::Over, 0),
        ];
        for (after, stage, next) in cases {
            let now = NOW.plus(after);
            assert_eq!(life.stage(now), stage, "after {after} ms");
            assert_eq!(life.until_look(now), Duration::from_millis(next), "after {after} ms");
        }
    }
}
