//! Link metrics.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::choose::Crowded;

/// The reason a link was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Made {
    /// A request needed it.
    Call,
    /// It was opened in advance of expected requests.
    Ahead,
    /// It replaces a link that is about to expire.
    Successor,
    /// This worker's requests keep borrowing another worker's link.
    Shared,
    /// The existing link is saturated.
    Beside(Crowded),
}

/// The reason a link stopped accepting streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retired {
    /// It was idle.
    Idle,
    /// The pool needed its slot.
    Evicted,
    /// The link or its certificate is old, or its replacement is ready.
    Aged,
    /// No endpoint is at its address any more.
    Unwanted,
    /// The proxy is shutting down.
    Stopped,
    /// The peer or the network closed it.
    Peer,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Why {
    reason: &'static str,
}

/// Metrics of the links that this agent opens. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct LinkMetrics {
    open: Gauge,
    made: Family<Why, Counter>,
    retired: Family<Why, Counter>,
}

impl LinkMetrics {
    /// Creates the metrics and registers them in `registry`.
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let m = metrics.clone();
        registry.register("mesh_links_open", "Links made from here that are open", m.open);
        registry.register("mesh_links_made", "Links made, by why", m.made);
        registry.register("mesh_links_retired", "Links that take no new calls, by why", m.retired);
        metrics
    }

    /// Counts a new link, which counts as open until the returned guard is dropped.
    pub(super) fn made(&self, why: Made) -> OpenLink {
        let reason = match why {
            Made::Call => "call",
            Made::Ahead => "ahead",
            Made::Successor => "successor",
            Made::Shared => "shared",
            Made::Beside(Crowded::Full) => "full",
            Made::Beside(Crowded::Bulk) => "bulk",
        };
        self.made.get_or_create(&Why { reason }).inc();
        self.open.inc();
        OpenLink(self.open.clone())
    }

    pub(super) fn retired(&self, why: Retired) {
        let reason = match why {
            Retired::Idle => "idle",
            Retired::Evicted => "evicted",
            Retired::Aged => "aged",
            Retired::Unwanted => "unwanted",
            Retired::Stopped => "stopped",
            Retired::Peer => "peer",
        };
        self.retired.get_or_create(&Why { reason }).inc();
    }
}

/// Counts a link as open until dropped.
#[derive(Debug)]
pub(super) struct OpenLink(Gauge);

impl Drop for OpenLink {
    fn drop(&mut self) {
        self.0.dec();
    }
}
