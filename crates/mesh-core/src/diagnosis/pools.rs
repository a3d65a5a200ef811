//! Finds autoscaled services that cannot grow as far as their load needs.

use super::ProblemKind;
use crate::api::{ScaleStatus, TrafficProblem};
use crate::remedy;

/// The autoscaler itself ignores load up to this multiple of the capacity.
const OVERLOAD: f64 = 1.1;

/// Returns a problem for each of the autoscaler's groups that is overloaded at its maximum.
pub fn diagnose_pools(groups: &[ScaleStatus]) -> impl Iterator<Item = TrafficProblem> {
    groups.iter().filter(|group| !group.paused && group.slots > 0).filter_map(|group| {
        let ScaleStatus { service, max, slots, running, .. } = group;
        let load = group.metrics.iter().map(|one| one.value / one.target).fold(0.0, f64::max);
        if running < max.min(slots) || load <= f64::from(*running) * OVERLOAD {
            return None;
        }
        let (limit, fix) = match max <= slots {
            true => (format!("max is {max}"), remedy::raise_max(service)),
            false => (format!("its pools have {slots} slots"), remedy::add_slots(service)),
        };
        let subset =
            group.subset.as_ref().map(|name| format!(" (subset {name})")).unwrap_or_default();
        let problem = ProblemKind::PoolAtMax.problem(
            format!(
                "the load of service {service}{subset} needs {} instances, but {limit}",
                load.ceil()
            ),
            fix,
        );
        Some(TrafficProblem { service: Some(service.clone()), ..problem })
    })
}
