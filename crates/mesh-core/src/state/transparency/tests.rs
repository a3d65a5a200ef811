use super::*;
use crate::command::FEATURE_LEVEL;
use crate::testing::{random_log, seeds};

/// The table is kept up to date one change at a time. It must have what a full scan finds, and
/// lose no caller of a service that stays transparent.
#[test]
fn table_has_all_present_and_former_callers() {
    let (mut callers, mut former) = (0, 0);
    for seed in 0..12 {
        let mut before = ClusterState::default().extensions.transparent_callers;
        for step in random_log(FEATURE_LEVEL, seeds(seed, 300)) {
            let (state, entry) = (&step.after, &step.entry);
            let mut expected = Vec::from_iter(state.service_names());
            expected.retain(|service| state.transparency(service) == Some(true));
            let stored = &state.extensions.transparent_callers;
            assert_eq!(Vec::from_iter(stored.keys().cloned()), expected, "after {entry:?}");
            for (service, all) in stored {
                let allowed = state.allowed_callers(service);
                assert!(all.is_superset(&allowed), "after {entry:?}");
                if !format!("{entry:?}").contains("Restore") {
                    let kept = before.get(service).cloned().unwrap_or_default();
                    assert_eq!(**all, &*kept | &allowed, "after {entry:?}");
                }
                (callers, former) = (callers + allowed.len(), former + all.len() - allowed.len());
            }
            before = stored.clone();
        }
    }
    assert!(former > 0, "the logs removed no rule");
    assert!(callers > 100, "the logs had only {callers} callers of transparent services");
}
