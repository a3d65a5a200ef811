//! The gauges for the certificates of sites.

use mesh_core::policy::SiteMode;
use mesh_core::state::ClusterState;
use mesh_core::time::UnixMillis;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// One series per site that terminates TLS.
#[derive(Clone, Debug, Default)]
pub(crate) struct SiteMetrics {
    not_before: Family<SiteLabels, Gauge>,
    not_after: Family<SiteLabels, Gauge>,
    acme_failing: Family<SiteLabels, Gauge>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SiteLabels {
    site: String,
    gateway: String,
}

impl SiteMetrics {
    pub(super) fn register(self, registry: &mut Registry) {
        registry.register(
            "meshd_site_certificate_start_timestamp_seconds",
            "Start of the validity of a site's certificate in Unix time; 0 if it has none",
            self.not_before,
        );
        registry.register(
            "meshd_site_certificate_expiry_timestamp_seconds",
            "Expiry of a site's certificate in Unix time; 0 if it has none",
            self.not_after,
        );
        registry.register(
            "meshd_site_acme_failing",
            "1 if a site's last ACME order failed",
            self.acme_failing,
        );
    }

    /// Replaces all series. The caller holds the registry's lock, so that no scrape sees a gap.
    pub(crate) fn update(&self, state: &ClusterState) {
        let store = state.secrets();
        let Self { not_before, not_after, acme_failing } = self;
        [not_before, not_after, acme_failing].into_iter().for_each(Family::clear);
        let seconds = |at: UnixMillis| i64::try_from(at.0 / 1000).unwrap_or(i64::MAX);
        for site in state.sites() {
            let labels =
                SiteLabels { site: site.name.to_string(), gateway: site.gateway.to_string() };
            if let SiteMode::Acme(_) | SiteMode::Secret(_) = site.mode {
                let leaf = store.certificate(site);
                not_before
                    .get_or_create(&labels)
                    .set(leaf.map_or(0, |leaf| seconds(leaf.not_before)));
                not_after
                    .get_or_create(&labels)
                    .set(leaf.map_or(0, |leaf| seconds(leaf.not_after)));
            }
            if let SiteMode::Acme(_) = site.mode {
                let has_failed = store.order(site).is_some_and(|order| order.last_error.is_some());
                acme_failing.get_or_create(&labels).set(i64::from(has_failed));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::command::{Command, SecretChange1};
    use mesh_core::secret::{CertificateSummary, SecretMeta};
    use mesh_core::trust::SealedKey;

    use super::*;
    use crate::testing::{SITE_POLICY, START, World, agent, name};

    #[test]
    fn gauges_follow_the_certificate_and_disappear_with_the_site() {
        let mut world = World::new();
        world.level(4);
        world.node("gw-1", &["edge"], 1);
        world.host("gw-1", "edge", "edge", &[]);
        world.policy("shop.toml", SITE_POLICY);
        let metrics = SiteMetrics::default();
        let values = |state: &ClusterState| {
            metrics.update(state);
            let labels = SiteLabels { site: "shop".to_owned(), gateway: "edge".to_owned() };
            [&metrics.not_before, &metrics.not_after, &metrics.acme_failing]
                .map(|family| family.get(&labels).map(|gauge| gauge.get()))
        };
        let mut state = ClusterState::from(world.state);
        assert_eq!(values(&state), [Some(0); 3]);

        let certificate = Some(CertificateSummary {
            names: Vec::new(),
            issuer: String::new(),
            serial: String::new(),
            not_before: UnixMillis(5000),
            not_after: UnixMillis(9000),
        });
        let issued = SecretMeta { certificate, ..SecretMeta::default() };
        let failed = SecretMeta { last_error: Some("refused".to_owned()), ..SecretMeta::default() };
        for (id, meta) in [("certificate/shop", issued), ("order/shop", failed)] {
            let put = SecretChange1::Put {
                service: name("edge"),
                id: name(id),
                expected_version: Some(0),
                sealed: SealedKey(Vec::new()),
                meta: Box::new(meta),
            };
            let command = Command { at: START, by: agent("gw-1"), kind: put.into() };
            state.apply(state.revision.index + 1, &command).revision().unwrap();
        }
        assert_eq!(values(&state), [Some(5), Some(9), Some(1)]);
        assert_eq!(values(&ClusterState::default()), [None; 3]);
    }
}
