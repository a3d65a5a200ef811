//! Remembers how a service did before its first canary had traffic. Otherwise the harm of a held
//! canary would be the measure for the next run, and excuse the same harm there.

use std::collections::BTreeMap;

use mesh_core::name::{ServiceName, SubsetName};
use mesh_core::rollout::{RolloutRecord, ServiceExchanges};

/// After this many milliseconds without a canary, the history no longer has one's traffic.
const KEPT_MS: u64 = 3_600_000;

/// By service and stable subset, the exchanges and when a canary last had traffic.
#[derive(Default)]
pub(super) struct Baselines(BTreeMap<(ServiceName, SubsetName), (ServiceExchanges, u64)>);

impl Baselines {
    /// Replaces `before` by that of an earlier run from the same stable subset, or else keeps it.
    pub(super) fn keep(&mut self, record: &RolloutRecord, before: &mut ServiceExchanges, now: u64) {
        self.0.retain(|_, (_, used_at)| now.saturating_sub(*used_at) < KEPT_MS);
        if record.step > 0 {
            let key = (record.spec.service.clone(), record.spec.from.clone());
            let (kept, used_at) = self.0.entry(key).or_insert_with(|| (before.clone(), now));
            (*before, *used_at) = (kept.clone(), now);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::state::ClusterState;
    use mesh_core::testing::{World, admin, file, files};

    use super::*;

    #[test]
    fn later_run_is_compared_with_the_time_before_the_first() {
        let mut world = World::new();
        world.level(4);
        let policy = "service.a.subset = { v1.meta.v = '1', v2.meta.v = '2' }\n\
                      rollout.a = { from = 'v1', to = 'v2' }";
        let mut state = ClusterState::from(world.state);
        let kind = files(vec![file("p", policy)], &[]);
        let command = mesh_core::command::Command { at: state.clock, by: admin(), kind };
        state.apply(state.revision.index + 1, &command).revision().unwrap();
        let record =
            RolloutRecord { step: 1, ..RolloutRecord::clone(state.rollouts().get("a").unwrap()) };
        let mut baselines = Baselines::default();
        let counts = [(1, 0), (2, 60_000), (3, 60_000 + KEPT_MS)].map(|(count, now)| {
            let mut before = ServiceExchanges::default();
            before.served.count = count;
            baselines.keep(&record, &mut before, now);
            before.served.count
        });
        assert_eq!(counts, [1, 1, 3]);
    }
}
