//! Reports every cut connection in the log, in a metric and to `mesh status`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_core::time::UnixMillis;
use mesh_sys::sync::Unpoisoned;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::cut::Cut;

/// How long after the last cut of a kind it is still shown in status.
const SHOWN_FOR: Duration = Duration::from_secs(15 * 60);

/// Cuts of one kind are logged at most once in this time, with their total.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of kinds of cut that are remembered. The oldest makes room.
const KINDS_MAX: usize = 256;

/// A number of connections that were cut for one reason. An old process sends these to the main one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutCount {
    kind: CutKind,
    count: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct CutKind {
    dst: String,
    src: String,
    reason: String,
    side: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CutLabels {
    side: String,
    dst: String,
    reason: String,
}

#[derive(Debug)]
struct RecentCuts {
    count: u64,
    /// How many of them `take_counts` has returned.
    taken: u64,
    last: (Instant, UnixMillis),
    logged_at: Option<Instant>,
}

/// The cuts of one host. Clones share them. State kind: *ephemeral*.
#[derive(Clone, Debug, Default)]
pub(crate) struct CutLog {
    total: Family<CutLabels, Counter>,
    recent: Arc<Mutex<BTreeMap<CutKind, RecentCuts>>>,
}

impl CutLog {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let log = Self::default();
        let help = "Open connections and HTTP streams that the mesh cut, by reason";
        registry.register("mesh_connections_cut", help, log.total.clone());
        log
    }

    /// Records that `count` connections from `src` to `dst` were cut.
    #[cold]
    pub(crate) fn record(&self, side: &str, (src, dst): (&str, &str), cut: Cut, count: u64) {
        let reason = cut.as_str();
        let [side, src, dst] = [side, src, dst].map(str::to_owned);
        let kind = CutKind { dst, src, reason: reason.to_owned(), side };
        if let Some(total) = self.add(&CutCount { kind: kind.clone(), count }) {
            let CutKind { dst, src, side, .. } = kind;
            tracing::warn!(%src, %dst, %side, reason, total, "cut an open connection: {cut}");
        }
    }

    /// Counts `cuts`. Returns the recent total of their kind, if it is time to log it.
    pub(crate) fn add(&self, CutCount { kind, count }: &CutCount) -> Option<u64> {
        let CutKind { dst, reason, side, .. } = kind.clone();
        self.total.get_or_create(&CutLabels { side, dst, reason }).inc_by(*count);
        let (mut recent, last) = (self.recent(), (Instant::now(), mesh_net::clock::now()));
        if recent.len() >= KINDS_MAX && !recent.contains_key(kind) {
            let oldest =
                recent.iter().min_by_key(|(_, cuts)| cuts.last).map(|(kind, _)| kind.clone());
            recent.remove(&oldest?);
        }
        let new = RecentCuts { count: 0, taken: 0, last, logged_at: None };
        let cuts = recent.entry(kind.clone()).or_insert(new);
        (cuts.count, cuts.last) = (cuts.count.saturating_add(*count), last);
        cuts.logged_at.take_if(|at| last.0 - *at >= LOG_INTERVAL);
        cuts.logged_at.is_none().then(|| {
            cuts.logged_at = Some(last.0);
            cuts.count
        })
    }

    /// Returns up to `max` kinds of cuts that no earlier call has returned.
    pub(crate) fn take_counts(&self, max: usize) -> Vec<CutCount> {
        let mut recent = self.recent();
        let new = recent.iter_mut().filter(|(_, cuts)| cuts.count > cuts.taken).take(max);
        new.map(|(kind, cuts)| {
            let count = cuts.count - std::mem::replace(&mut cuts.taken, cuts.count);
            CutCount { kind: kind.clone(), count }
        })
        .collect()
    }

    /// Returns a notice for each recent kind of cut, the latest first.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let recent = self.recent();
        let mut all: Vec<_> = recent.iter().collect();
        all.sort_by_key(|(_, cuts)| std::cmp::Reverse(cuts.last));
        let notice = |(CutKind { dst, src, reason, .. }, cuts): (&CutKind, &RecentCuts)| {
            let (count, at) = (cuts.count, cuts.last.1);
            let subject = if count == 1 { "connection" } else { "connections" };
            let cut = Cut::ALL.iter().find(|cut| cut.as_str() == reason);
            let cause = cut.map_or_else(String::new, |cut| format!(": {cut}"));
            let fix = match cut {
                Some(Cut::AgentStopped) => "; that drops data in flight, and a reload does not",
                Some(Cut::LinkFailed | Cut::PeerTimeout) => "; that drops data in flight",
                _ => "",
            };
            let message = format!(
                "cut {count} {subject} from {src} to {dst}, last at {at}{cause} ({reason}){fix}"
            );
            Condition::notice("connections_cut", dst.parse().ok(), message)
        };
        all.into_iter().map(notice).collect()
    }

    fn recent(&self) -> MutexGuard<'_, BTreeMap<CutKind, RecentCuts>> {
        let mut recent = self.recent.lock().unpoisoned();
        recent.retain(|_, cuts| cuts.last.0.elapsed() < SHOWN_FOR);
        recent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn cuts_of_an_old_process_count_once_in_the_main_one_and_fade() {
        let (old, main) = (CutLog::default(), CutLog::default());
        for count in [2, 1] {
            old.record("inbound", ("web", "db"), Cut::Denied, count);
            for _ in 0..2 {
                old.take_counts(8).iter().for_each(|cuts| _ = main.add(cuts));
            }
        }
        let [notice] = &main.conditions()[..] else { panic!("{:?}", main.conditions()) };
        assert!(notice.message.starts_with("cut 3 connections from web to db"), "{notice:?}");
        assert!(
            notice.message.ends_with("policy no longer allows the caller (denied)"),
            "{notice:?}"
        );
        tokio::time::advance(SHOWN_FOR).await;
        assert_eq!(main.conditions(), []);
    }
}
