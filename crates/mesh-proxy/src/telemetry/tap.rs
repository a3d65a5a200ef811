//! Taps, which stream finished requests to `mesh traffic tap` clients. They cost nothing while none is
//! open.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, RwLock};

use mesh_core::limits::{TAPPED_CALLS_MAX, TAPPED_PATH_BYTES_MAX};
use mesh_core::query::{TapCandidate, TapFilter, TappedCall, TappedCalls};
use mesh_net::clock;
use mesh_sys::sync::Unpoisoned;
use mesh_telemetry::access_log::AccessRecord;

use super::metrics::Side;

/// All open taps on this host. The state is ephemeral and shared by all workers.
#[derive(Debug, Default)]
pub struct Taps {
    /// Whether any tap is open. While none is, this is all that a request checks.
    open: AtomicBool,
    subscribers: RwLock<Vec<Arc<Tap>>>,
}

#[derive(Debug)]
struct Tap {
    filter: TapFilter,
    captured: Mutex<TappedCalls>,
}

/// One open tap, which closes when dropped.
#[derive(Debug)]
pub struct TapSubscription {
    taps: Arc<Taps>,
    tap: Arc<Tap>,
}

impl Taps {
    /// Starts capturing the requests that match `filter`.
    pub fn open(self: &Arc<Self>, filter: TapFilter) -> TapSubscription {
        let tap = Arc::new(Tap { filter, captured: Mutex::default() });
        let mut subscribers = self.subscribers.write().unpoisoned();
        subscribers.push(Arc::clone(&tap));
        self.open.store(true, Ordering::Relaxed);
        TapSubscription { taps: Arc::clone(self), tap }
    }

    /// Returns whether any tap is open.
    pub(crate) fn is_open(&self) -> bool {
        self.open.load(Ordering::Relaxed)
    }

    /// Offers a finished request to all taps.
    pub(crate) fn offer(&self, record: &AccessRecord<'_>) {
        if self.is_open() {
            self.capture(record);
        }
    }

    #[cold]
    fn capture(&self, record: &AccessRecord<'_>) {
        let AccessRecord { side, src, dst, request, code, .. } = *record;
        let inbound = side == Side::Inbound.as_str();
        let call = TapCandidate { inbound, src, dst, request, code };
        let subscribers = self.subscribers.read().unpoisoned();
        for tap in subscribers.iter().filter(|tap| tap.filter.matches(&call)) {
            // Filter before counting, because only a few of many requests may match.
            if tap.filter.when.as_ref().is_some_and(|when| !when.matches(record)) {
                continue;
            }
            let mut captured = tap.captured.lock().unpoisoned();
            if captured.calls.len() < TAPPED_CALLS_MAX {
                captured.calls.push(to_tapped_call(record));
            } else {
                captured.left_out += 1;
            }
        }
    }
}

impl TapSubscription {
    /// Returns the requests captured since the last call, up to `TAPPED_CALLS_MAX`, and how many
    /// more were dropped.
    pub fn take(&self) -> TappedCalls {
        std::mem::take(&mut *self.tap.captured.lock().unpoisoned())
    }
}

impl Drop for TapSubscription {
    fn drop(&mut self) {
        let mut subscribers = self.taps.subscribers.write().unpoisoned();
        subscribers.retain(|tap| !Arc::ptr_eq(tap, &self.tap));
        self.taps.open.store(!subscribers.is_empty(), Ordering::Relaxed);
    }
}

fn to_tapped_call(record: &AccessRecord<'_>) -> TappedCall {
    let text = |text: &str| truncate_text(text).to_owned();
    TappedCall {
        at: clock::now(),
        side: record.side.to_owned(),
        src: record.src.to_owned(),
        dst: record.dst.to_owned(),
        method: record.request.map(|(method, _)| text(method)),
        path: record.request.map(|(_, path)| text(path)),
        template: record.template.map(display_truncated),
        route: record.route.map(display_truncated),
        code: record.code.to_owned(),
        grpc: record.grpc.map(text),
        upstream: record.upstream.map(|upstream| display_truncated(&upstream)),
        rule: record.rule.map(|rule| display_truncated(&rule)),
        flags: record.flags.map(text),
        why: record.reason.map(display_truncated),
        trace: record.trace.map(|trace| trace.to_string()),
        marks: record.marks.map(display_truncated),
        took_us: u64::try_from(record.duration.as_micros()).unwrap_or(u64::MAX),
        sent: record.sizes.sent,
        received: record.sizes.received,
    }
}

fn display_truncated(text: &dyn fmt::Display) -> String {
    truncate_text(&text.to_string()).to_owned()
}

/// Truncates `text` to the size limit for tapped strings.
pub(crate) fn truncate_text(text: &str) -> &str {
    let mut ends = (0..=text.len().min(TAPPED_PATH_BYTES_MAX)).rev();
    ends.find_map(|end| text.get(..end)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::time::Duration;

    use super::*;

    fn record<'a>(dst: &'a str, path: &'a str) -> AccessRecord<'a> {
        AccessRecord {
            dst,
            rule: Some(&"allow.orders/all"),
            ..mesh_telemetry::access_log::testing::sample_record(path)
        }
    }

    #[test]
    fn tap_captures_up_to_limit_and_counts_dropped_requests() {
        let taps = Arc::<Taps>::default();
        let service = "orders".parse().unwrap();
        let filter = TapFilter::of(service);
        taps.offer(&record("orders", "/before"));
        let looking = taps.open(filter.clone());
        let second = taps.open(filter.clone());
        let long = "/é".repeat(TAPPED_PATH_BYTES_MAX);
        taps.offer(&record("orders", &long));
        taps.offer(&record("other", "/"));
        let captured = looking.take();
        assert_eq!((captured.calls.len(), captured.left_out), (1, 0));
        let call = &captured.calls[0];
        assert_eq!((call.took_us, call.rule.as_deref()), (1_500, Some("allow.orders/all")));
        let path = call.path.as_deref().unwrap();
        assert!(path.len() <= TAPPED_PATH_BYTES_MAX && long.starts_with(path), "{path}");
        for _ in 0..TAPPED_CALLS_MAX + 7 {
            taps.offer(&record("orders", "/"));
        }
        let captured = looking.take();
        assert_eq!((captured.calls.len(), captured.left_out), (TAPPED_CALLS_MAX, 7));
        assert_eq!(looking.take(), TappedCalls::default());
        drop(looking);
        taps.offer(&record("orders", "/"));
        assert_eq!(second.take().left_out, 9, "the other tap is still open");
        drop(second);
        let mut slow = record("orders", "/slow");
        slow.duration = Duration::from_millis(300);
        let picky = taps.open(TapFilter { when: Some("took > 250ms".parse().unwrap()), ..filter });
        for _ in 0..10 * TAPPED_CALLS_MAX {
            taps.offer(&record("orders", "/"));
        }
        taps.offer(&slow);
        let captured = picky.take();
        assert_eq!((captured.calls.len(), captured.left_out), (1, 0), "one among many");
        drop(picky);
        assert!(!taps.open.load(Ordering::Relaxed), "requests cost nothing again");
    }
}
