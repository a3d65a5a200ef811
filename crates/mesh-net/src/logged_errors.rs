//! Turns the errors that this process logs into conditions, so that no fault lives only in a log.
//!
//! An error is a notice for an hour, and a warning while it keeps recurring. One with a `fix` field
//! lasts until the process ends, and is a warning that long. One with `reported = true` has a
//! condition of its own, and is skipped. Like logging itself, the table is global to the process.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::sync::{Mutex, MutexGuard};

use mesh_core::api::Condition;
use mesh_core::redact::redact;
use mesh_core::remedy;
use mesh_core::time::UnixMillis;
use mesh_sys::sync::Unpoisoned;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use crate::clock;

/// How long an error is shown after it last occurred, in milliseconds.
const SHOWN_MS: u64 = 3_600_000;
/// An error recurs once it has been logged for this long, in milliseconds, without such a pause.
const RECURRING_MS: u64 = 90_000;
/// A recurring error has ended after twice its longest pause, but after at least this long.
const ENDED_MS_MIN: u64 = 10_000;
/// The number of errors that are shown, the latest first.
const SHOWN_MAX: usize = 4;

/// The latest error of each statement that has logged one, by file and line.
static ERRORS: Mutex<BTreeMap<(&str, u32), LoggedError>> = Mutex::new(BTreeMap::new());

/// Returns the conditions of this process, which is the systemd unit `unit`.
pub fn conditions(unit: &str) -> Vec<Condition> {
    let (mut errors, now) = (Vec::from_iter(lock().values().cloned()), clock::now());
    errors.sort_by_key(|error| (error.fix.is_none(), std::cmp::Reverse(error.last)));
    errors.iter().filter_map(|error| error.condition(unit, now)).take(SHOWN_MAX).collect()
}

#[derive(Clone, Debug, Default)]
struct LoggedError {
    /// When it was first logged after the last pause.
    first: UnixMillis,
    last: UnixMillis,
    /// The longest time between two occurrences since `first`, in milliseconds.
    longest_pause: u64,
    message: String,
    /// The other fields.
    details: String,
    fix: Option<String>,
    is_reported: bool,
}

impl LoggedError {
    /// Counts this as a repetition of `earlier`, from the same statement, unless that was long ago.
    fn continue_from(&mut self, earlier: &Self) {
        let pause = self.last.0.abs_diff(earlier.last.0);
        if pause < RECURRING_MS {
            self.first = earlier.first;
            self.longest_pause = earlier.longest_pause.max(pause);
        }
    }

    fn condition(&self, unit: &str, now: UnixMillis) -> Option<Condition> {
        const KIND: &str = "logged_error";
        // The clock may have been set back since.
        let (age, since) = (now.0.abs_diff(self.last.0), self.first);
        if self.fix.is_none() && age >= SHOWN_MS {
            return None;
        }
        let ended_after = (2 * self.longest_pause).clamp(ENDED_MS_MIN, RECURRING_MS);
        let text = redact(&format!("{}{}", self.message, self.details)).into_owned();
        Some(match &self.fix {
            Some(fix) => Condition::warning(KIND, None, format!("{unit}: {text}"), fix.clone()),
            None if age < ended_after && self.last.since(since) >= RECURRING_MS => {
                let message = format!("{unit} has kept logging an error since {since}: {text}");
                Condition::warning(KIND, None, message, remedy::read_errors(unit).into())
            }
            None => {
                Condition::notice(KIND, None, format!("{unit} logged an error at {since}: {text}"))
            }
        })
    }
}

impl Visit for LoggedError {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => self.message = format!("{value:?}"),
            "fix" => self.fix = Some(format!("{value:?}")),
            "reported" => self.is_reported = true,
            // Writing to a string cannot fail.
            name => _ = write!(self.details, ", {name}: {value:?}"),
        }
    }
}

/// Records the errors of the mesh's own crates.
pub(crate) struct ErrorRecorder;

impl<S: Subscriber> Layer<S> for ErrorRecorder {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        if *metadata.level() != Level::ERROR || !metadata.target().starts_with("mesh") {
            return;
        }
        let now = clock::now();
        let mut error = LoggedError { first: now, last: now, ..LoggedError::default() };
        event.record(&mut error);
        if error.is_reported {
            return;
        }
        let place = (metadata.file().unwrap_or_default(), metadata.line().unwrap_or_default());
        let mut errors = lock();
        if let Some(earlier) = errors.get(&place) {
            error.continue_from(earlier);
        }
        errors.insert(place, error);
    }
}

fn lock() -> MutexGuard<'static, BTreeMap<(&'static str, u32), LoggedError>> {
    ERRORS.lock().unpoisoned()
}

#[cfg(test)]
mod tests {
    use mesh_core::api::Severity;
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn errors_become_conditions_unless_they_have_their_own() {
        tracing::subscriber::with_default(
            tracing_subscriber::registry().with(ErrorRecorder),
            || {
                tracing::warn!("probe: a warning");
                tracing::error!(reported = true, "probe: reported elsewhere");
                tracing::error!(why = "disk full", "probe: once");
                tracing::error!(fix = "restart it", "probe: lasting");
            },
        );
        let mut found = conditions("meshd");
        found.retain(|one| one.message.contains("probe: "));
        let [lasting, once] = &found[..] else { panic!("{found:?}") };
        assert_eq!(
            (lasting.severity, &*lasting.message, &*lasting.fix),
            (Severity::Warning, "meshd: probe: lasting", "restart it")
        );
        assert!(
            once.severity == Severity::Notice && once.message.ends_with("once, why: disk full"),
            "{once:?}"
        );
    }

    /// Returns the severity at second `now` of an error that was logged every `step` seconds until `last`.
    fn severity(step: usize, last: u64, now: u64) -> Option<Severity> {
        let at = |second: u64| UnixMillis(second * 1000);
        let logged =
            |second| LoggedError { first: at(second), last: at(second), ..LoggedError::default() };
        let latest = (0..=last).step_by(step).map(logged).reduce(|earlier, mut error| {
            error.continue_from(&earlier);
            error
        });
        latest?.condition("meshd", at(now)).map(|condition| condition.severity)
    }

    #[test]
    fn recurring_error_is_a_warning_until_it_ends() {
        let (notice, warning) = (Some(Severity::Notice), Some(Severity::Warning));
        let cases = [
            (1, 89, 89, notice),
            (1, 90, 99, warning),
            (1, 90, 100, notice),
            (15, 300, 329, warning),
            (15, 300, 330, notice),
            (60, 300, 389, warning),
            (60, 300, 390, notice),
            (90, 900, 900, notice),
            (1, 0, 3600, None),
        ];
        for (step, last, now, expected) in cases {
            assert_eq!(
                severity(step, last, now),
                expected,
                "every {step} s until {last}, at {now}"
            );
        }
        let lasting = LoggedError { fix: Some("restart it".to_owned()), ..LoggedError::default() };
        assert_eq!(lasting.condition("meshd", UnixMillis(SHOWN_MS)).map(|it| it.severity), warning);
    }
}
