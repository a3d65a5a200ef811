//! Remembers how a service did before its first canary had traffic. Otherwise the harm of a held
//! canary would be the measure for the next run, and excuse the same harm there.

use std::collections::BTreeMap;

use mesh_core::evidence::{AttemptOutcome, Sample};
use mesh_core::name::{ServiceName, SubsetName};
use mesh_core::rollout::{RolloutRecord, ServiceExchanges, ServiceSignals};

/// After this many milliseconds without a canary, the history no longer has one's traffic.
const KEPT_MS: u64 = 3_600_000;

/// What flows call a destination that is no service.
pub(super) const UNKNOWN: &str = "unknown";

/// By service and stable subset, the exchanges and when a canary last had traffic.
#[derive(Default)]
pub(super) struct Baselines(BTreeMap<(ServiceName, SubsetName), (ServiceExchanges, u64)>);

impl Baselines {
    /// Replaces `signals.before` by that of an earlier run from the same stable subset, or else
    /// keeps it. The last argument counts the calls to names that are no service: before the run,
    /// and recently.
    pub(super) fn keep(
        &mut self, record: &RolloutRecord, signals: &mut ServiceSignals, now: u64,
        (strays_before, strays): (impl FnOnce() -> u64, u64),
    ) {
        self.0.retain(|_, (_, used_at)| now.saturating_sub(*used_at) < KEPT_MS);
        if record.step == 0 {
            return;
        }
        let key = |subset: &SubsetName| (record.spec.service.clone(), subset.clone());
        let (kept, used_at) = self.0.entry(key(&record.spec.from)).or_insert_with(|| {
            add_strays(&mut signals.before, strays_before());
            (signals.before.clone(), now)
        });
        (signals.before, *used_at) = (kept.clone(), now);
        add_strays(&mut signals.recent, strays);
        // If this canary is promoted, the hour before the next run may still have a rejected one's
        // traffic. The end of this run is the measure then.
        self.0.insert(key(&record.spec.to), (signals.recent.clone(), now));
    }
}

fn add_strays(exchanges: &mut ServiceExchanges, count: u64) {
    if let (Ok(name), 1..) = (UNKNOWN.parse(), count) {
        let sample: &mut Sample = exchanges.calls.entry(name).or_default();
        sample.record((AttemptOutcome::NoEndpoint, 0), count);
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
        let mut next = record.clone();
        std::mem::swap(&mut next.spec.from, &mut next.spec.to);
        let late = 60_000 + KEPT_MS;
        let runs = [(&record, 1, 0), (&record, 2, 60_000), (&record, 3, late), (&next, 4, late)];
        let counts = runs.map(|(record, count, now)| {
            let mut signals = ServiceSignals::default();
            (signals.before.served.count, signals.recent.served.count) = (count, 10 * count);
            baselines.keep(record, &mut signals, now, (|| 0, 7));
            (signals.before.served.count, signals.before.calls.len())
        });
        assert_eq!(counts, [(1, 0), (1, 0), (3, 0), (30, 1)]);
    }
}
