//! The gauges for quotas and for the size of the usage ledger.

use std::sync::atomic::AtomicU64;

use mesh_core::policy::UsageQuota;
use mesh_core::state::ClusterState;
use mesh_core::time::UnixMillis;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

type Gauges = Family<Vec<(&'static str, String)>, Gauge<f64, AtomicU64>>;

/// One series per quota, or per service that has usage.
#[derive(Clone, Debug, Default)]
pub(crate) struct UsageMetrics {
    quota_used: Gauges,
    exhausted_keys: Gauges,
    ledger_bytes: Gauges,
    share_used: Gauges,
}

impl UsageMetrics {
    pub(super) fn register(self, registry: &mut Registry) {
        let help = "The used part of a quota's fullest allowance in this period";
        registry.register("meshd_quota_used_ratio", help, self.quota_used);
        let help = "Allowances of a quota that are used up in this period";
        registry.register("meshd_quota_exhausted_keys", help, self.exhausted_keys);
        let help = "The size of a service's usage in the ledger";
        registry.register("meshd_usage_ledger_bytes", help, self.ledger_bytes);
        let help = "The used part of a service's share of the ledger";
        registry.register("meshd_usage_ledger_share_ratio", help, self.share_used);
    }

    /// Replaces all series. The caller holds the registry's lock, so that no scrape sees a gap.
    pub(crate) fn update(&self, state: &ClusterState, now: UnixMillis) {
        let Self { quota_used, exhausted_keys, ledger_bytes, share_used } = self;
        [quota_used, exhausted_keys, ledger_bytes, share_used].into_iter().for_each(Family::clear);
        for quota in state.tables::<UsageQuota>() {
            let labels =
                vec![("service", quota.service.to_string()), ("quota", quota.name.to_string())];
            let parts = Vec::from_iter(state.used_parts(quota, now));
            quota_used.get_or_create(&labels).set(parts.iter().copied().fold(0.0, f64::max));
            exhausted_keys
                .get_or_create(&labels)
                .set(parts.iter().filter(|it| **it >= 1.0).count() as f64);
        }
        for (service, (bytes, part)) in state.ledger().shares() {
            let labels = vec![("service", service.to_string())];
            ledger_bytes.get_or_create(&labels).set(bytes as f64);
            share_used.get_or_create(&labels).set(part);
        }
    }
}
