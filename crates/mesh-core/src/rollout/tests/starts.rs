//! Compares random sequences of started releases, actions and edits with a simple model.

use std::collections::BTreeMap;

use super::*;
use crate::command::{FEATURE_LEVEL, TableChange};
use crate::state::ChangeOrigin;

const TABLE: &str = "[service.orders]\nprotocol = 'http'\n[rollout.orders]\n";

fn mesh(policy: &str, instances: &[&[(&str, &str)]]) -> ClusterState {
    let mut world = World::new();
    world.level(FEATURE_LEVEL);
    world.node("a", &["*"], 1);
    for (number, meta) in instances.iter().enumerate() {
        world.host("a", &format!("i{number}"), "orders", meta);
    }
    let mut state = ClusterState::from(world.state);
    write(&mut state, policy);
    state
}

/// Returns the error, if the release of `meta` is refused.
fn start(state: &mut ClusterState, by: Principal, (key, value): (&str, &str)) -> Option<String> {
    let meta = [(key.to_owned(), value.to_owned())].into();
    let start = ReleaseStart::new(name("orders"), meta, String::new());
    let mut entry = TableChange::StartRelease(start).proposed_by(by, None);
    entry.set_time(state.clock);
    let outcome = state.apply_entry(state.revision.index + 1, &entry);
    outcome.revision().err().map(|error| error.to_string())
}

#[test]
fn stable_is_whatever_serves_and_the_policy_stays() {
    for seed in 1..=40 {
        let (mut state, rng) = (mesh(TABLE, &[&[("build", "0")]]), &mut TestRng(seed));
        // No build is healthy, so none stands in for another.
        let failed = crate::testing::set_health("a", &[("i0", crate::catalog::Health::Critical)]);
        assert!(apply(&mut state, agent("a"), failed));
        let (mut serving, mut canary, mut past) = (0, None, BTreeMap::new());
        let mut backup = state.clone();
        for step in 0..40 {
            let (build, version) = (rng.below(5), state.policy.version);
            match (rng.below(8), canary) {
                (6, _) => backup = state.clone(),
                (7, _) => {
                    let (before, epoch) = (state.clone(), state.revision.epoch + 1);
                    assert!(apply(&mut state, admin(), restore_cluster(epoch, &backup)));
                    assert_eq!(before.release_conflicts(&state, ChangeOrigin::Derived), [""; 0]);
                }
                (0, Some(new)) => {
                    act(&mut state, PromoteFull);
                    past.insert(serving, ReleaseState::Retired);
                    (serving, canary) = (new, None);
                }
                (1, Some(new)) => {
                    act(&mut state, Abort);
                    past.insert(new, ReleaseState::Rejected);
                    canary = None;
                }
                (2, _) => write(&mut state, &format!("{TABLE}every = '{}s'", step + 1)),
                _ => {
                    let error = start(&mut state, admin(), ("build", &build.to_string()));
                    assert_eq!(state.policy.version, version);
                    if build != serving {
                        assert_eq!(error, None, "{seed}");
                        past.extend(canary.map(|old| (old, ReleaseState::Superseded)));
                        canary = Some(build);
                    }
                }
            }
            let Some(record) = state.rollouts().get("orders") else { continue };
            let mut expected = past.clone();
            expected.insert(serving, ReleaseState::Serving);
            expected.extend(canary.map(|build| (build, ReleaseState::Canary)));
            let releases = state.describe_releases().into_iter();
            let found = releases.map(|it| (it.meta["build"].parse::<u64>().unwrap(), it.state));
            assert_eq!(BTreeMap::from_iter(found), expected, "{seed} at {step}");
            let spec = &record.spec;
            let side = if record.phase == Promoted { &spec.to } else { &spec.from };
            assert_eq!(side.as_str(), format!("build-{serving}"), "{seed} at {step}");
            let subsets = &state.service_policy(&spec.service).unwrap().subsets;
            assert!(subsets.len() == 2 && subsets[side].meta["build"] == serving.to_string());
        }
        write(&mut state, "service.orders.protocol = 'http'");
        assert!(state.service_policy(&name("orders")).unwrap().subsets.is_empty());
    }
}

#[test]
fn only_the_builds_of_the_current_release_are_usable() {
    let mut state = mesh(TABLE, &[&[("build", "1")], &[("build", "2")]]);
    let usable = |state: &ClusterState| {
        let endpoints = compile::endpoints(state, &name("orders")).endpoints;
        Vec::from_iter(endpoints.iter().map(|endpoint| endpoint.state.usable()))
    };
    assert_eq!(start(&mut state, admin(), ("build", "2")), None);
    assert_eq!(usable(&state), [true, true]);
    assert_eq!(start(&mut state, admin(), ("build", "3")), None);
    assert_eq!(usable(&state), [true, false]);
}

#[test]
fn start_never_cuts_off_the_build_that_gets_the_traffic() {
    // Build 2 is down, and build 1 stands in for it.
    let mut state = mesh(TABLE, &[&[("build", "1")]]);
    assert_eq!(start(&mut state, admin(), ("build", "2")), None);
    act(&mut state, PromoteFull);
    assert_eq!(start(&mut state, admin(), ("build", "3")), None);
    assert_eq!(record(&state).spec.from.as_str(), "build-1");

    // Build 1 is down, and the rejected build 2 stands in for it.
    let mut state = mesh(TABLE, &[&[("build", "1")], &[("build", "2")]]);
    assert_eq!(start(&mut state, admin(), ("build", "2")), None);
    act(&mut state, Abort);
    let gone = crate::testing::sync("a", Vec::new(), &["i0"]);
    assert!(apply(&mut state, agent("a"), gone));
    let error = start(&mut state, admin(), ("build", "3")).unwrap();
    assert!(error.contains("build-2 gets all traffic of orders"), "{error}");
    assert_eq!(start(&mut state, admin(), ("build", "2")), None);
}

#[test]
fn start_that_would_strand_or_mix_instances_is_refused() {
    let (one, two) = (&[("build", "1")][..], &[("build", "2")][..]);
    for (policy, instances, by, expected) in [
        ("[service.orders]", &[one][..], admin(), "add the line [rollout.orders]"),
        (POLICY, &[one], admin(), "remove `from` and `to`"),
        (TABLE, &[one, &[]], admin(), "a/i1 has no meta key"),
        (TABLE, &[one, two], admin(), "both build=1 and build=2 serve"),
        (TABLE, &[], admin(), "deploy the first build without a rollout"),
        (TABLE, &[one], operator(&["web"]), "starting a release of orders"),
    ] {
        let error = start(&mut mesh(policy, instances), by, ("build", "3")).unwrap();
        assert!(error.contains(expected), "{error}");
    }
    let mut state = mesh(TABLE, &[one]);
    assert_eq!(start(&mut state, operator(&["orders"]), ("build", "1.0+Ü")), None);
    assert_eq!(record(&state).spec.to.as_str(), "build-1-0");
    assert!(start(&mut state, admin(), ("track", "new")).unwrap().contains("could have both"));
}

#[test]
fn declared_rollout_becomes_one_by_command_without_moving_traffic() {
    let mut state = mesh(POLICY, &[&[("version", "1")], &[("version", "2")]]);
    act(&mut state, PromoteFull);
    let before = state.clone();
    write(&mut state, &text::print(&file("p", TABLE).objects));
    assert!(before.release_conflicts(&state, ChangeOrigin::Written).is_empty());
    assert_eq!(record(&state).split(), record(&before).split());
    assert_eq!(start(&mut state, admin(), ("version", "3")), None);
    assert_eq!((record(&state).spec.from.as_str(), record(&state).step), ("v2", 0));
    assert!(apply(&mut state, admin(), restore_cluster(2, &before)));
    assert_eq!(record(&state).phase, Promoted);
}
