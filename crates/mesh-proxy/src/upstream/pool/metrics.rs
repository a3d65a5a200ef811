//! What is counted of links.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::choose::Crowded;

/// Why a link was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Made {
    /// A call needed it.
    Call,
    /// A call may need it.
    Ahead,
    /// Another one nears its end.
    Successor,
    /// Calls of this worker keep using another worker's.
    Shared,
    /// One is not enough.
    Beside(Crowded),
}

/// Why a link takes no new streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retired {
    /// Nobody used it.
    Idle,
    /// Others need its place.
    Evicted,
    /// Its certificate, or itself, is old; or its successor is there.
    Aged,
    /// No endpoint is there any more.
    Unwanted,
    /// The proxy stops.
    Stopped,
    /// Its peer or the network ended it.
    Peer,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Why {
    reason: &'static str,
}

/// Counters of links, from this side. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct LinkMetrics {
    open: Gauge,
    made: Family<Why, Counter>,
    retired: Family<Why, Counter>,
}

impl LinkMetrics {
    /// Counters, entered in `registry`.
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let m = metrics.clone();
        registry.register("mesh_links_open", "Links made from here that are open", m.open);
        registry.register("mesh_links_made", "Links made, by why", m.made);
        registry.register("mesh_links_retired", "Links that take no new calls, by why", m.retired);
        metrics
    }

    /// Counts a link that was made, as open until dropped.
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
