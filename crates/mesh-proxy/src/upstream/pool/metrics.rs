//! Link metrics.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::choose::SaturationReason;

/// The reason a link was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenReason {
    /// A request needed it.
    Request,
    /// It was opened in advance of expected requests.
    Prewarm,
    /// It replaces a link that is about to expire.
    Replacement,
    /// This worker's requests keep borrowing another worker's link.
    Shared,
    /// The existing link is saturated.
    Saturated(SaturationReason),
}

/// The reason a link stopped accepting streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetireReason {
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
struct LinkReasonLabels {
    reason: &'static str,
}

/// Metrics of the links that this agent opens. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct LinkMetrics {
    open: Gauge,
    opened: Family<LinkReasonLabels, Counter>,
    retired: Family<LinkReasonLabels, Counter>,
}

impl LinkMetrics {
    /// Creates the metrics and registers them in `registry`.
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let m = metrics.clone();
        registry.register("mesh_links_open", "Open links that this agent initiated", m.open);
        registry.register("mesh_links_made", "Links opened, by reason", m.opened);
        registry.register(
            "mesh_links_retired",
            "Links that stopped accepting new requests, by reason",
            m.retired,
        );
        metrics
    }

    /// Counts a new link, which counts as open until the returned guard is dropped.
    pub(super) fn opened(&self, cause: OpenReason) -> OpenLink {
        let reason = match cause {
            OpenReason::Request => "call",
            OpenReason::Prewarm => "ahead",
            OpenReason::Replacement => "successor",
            OpenReason::Shared => "shared",
            OpenReason::Saturated(SaturationReason::Full) => "full",
            OpenReason::Saturated(SaturationReason::Bulk) => "bulk",
        };
        self.opened.get_or_create(&LinkReasonLabels { reason }).inc();
        self.open.inc();
        OpenLink(self.open.clone())
    }

    pub(super) fn retired(&self, cause: RetireReason) {
        let reason = match cause {
            RetireReason::Idle => "idle",
            RetireReason::Evicted => "evicted",
            RetireReason::Aged => "aged",
            RetireReason::Unwanted => "unwanted",
            RetireReason::Stopped => "stopped",
            RetireReason::Peer => "peer",
        };
        self.retired.get_or_create(&LinkReasonLabels { reason }).inc();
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
