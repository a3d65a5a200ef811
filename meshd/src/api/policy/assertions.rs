//! Runs the stored `[[test.NAME]]` assertions that a change can affect.
//!
//! A change is rejected if it breaks one of the caller's own tests. Anyone else's test, and one that
//! already failed, gives a warning, so that no team can block another team or an admin.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mesh_core::compile;
use mesh_core::limits::DIAGNOSTICS_MAX;
use mesh_core::name::ServiceName;
use mesh_core::policy::{PolicyTable, PolicyTest};
use mesh_core::resource::ResourceKey;
use mesh_core::state::MeshState;
use mesh_core::trust::{Principal, may_write};
use mesh_core::why::TestRunner;

use super::ownership::is_admin;
use super::{ChangeKind, PolicyChange};
use crate::api::error::{Failure, FailureKind};

/// The time limits for the caller's own tests, and for those of others.
const OWN_TIME_MAX: Duration = Duration::from_secs(10);
const OTHERS_TIME_MAX: Duration = Duration::from_secs(2);

/// Runs the tests of `next`, which is `state` after `change`. Returns the warnings.
pub(super) fn check(
    state: &MeshState, next: &MeshState, change: &PolicyChange, principal: &Principal,
) -> Result<Vec<String>, Failure> {
    let tests = affected_tests(state, next);
    if tests.is_empty() {
        return Ok(Vec::new());
    }
    let stored: BTreeMap<_, _> = state.tables::<PolicyTest>().map(|one| (one.id(), one)).collect();
    let unchanged = |test: &PolicyTest| {
        let old = stored.get(&test.id()).copied()?;
        (*old == PolicyTest { origin: old.origin.clone(), ..test.clone() }).then_some(old)
    };
    let is_own = |test: &&PolicyTest| match (change.kind, unchanged(test)) {
        _ if !is_admin(principal) => may_write(principal, &test.service),
        (ChangeKind::Apply { force: true }, _) | (ChangeKind::Rewrite, None) => false,
        (ChangeKind::Apply { .. }, None) => true,
        (_, Some(old)) => is_written_by_admin(state, &old.origin.file)
            .unwrap_or_else(|| change.files.iter().any(|file| file.name == test.origin.file)),
    };
    let (own, others): (Vec<_>, Vec<_>) = tests.into_iter().partition(is_own);
    let (before, after) = (TestRunner::new(state), TestRunner::new(next));
    let (mut errors, mut warnings) = (Vec::new(), Vec::new());
    for (tests, blocks, limit) in [(own, true, OWN_TIME_MAX), (others, false, OTHERS_TIME_MAX)] {
        let start = Instant::now();
        for test in tests {
            let label = format!("{}: {}", test.origin, test.id());
            let problems = if blocks { &mut errors } else { &mut warnings };
            if start.elapsed() > limit {
                problems.push(format!(
                    "{label} and the tests after it did not run within {limit:?}: use fewer tests"
                ));
                break;
            }
            let Err(reason) = after.run(test) else { continue };
            if unchanged(test).is_some() && before.run(test).is_err() {
                warnings.push(format!("{label} already failed before this change: {reason}"));
            } else {
                problems.push(format!("{label} fails: {reason}"));
            }
        }
    }
    if errors.is_empty() {
        return Ok(warnings);
    }
    errors.truncate(DIAGNOSTICS_MAX);
    errors.push("  hint: if this is intended, change the test in the same apply".to_owned());
    Err(Failure::new(FailureKind::Invalid, "policy_test_failed", errors.join("\n")))
}

/// Returns the tests of the services that changed, or that route to one that did.
fn affected_tests<'a>(state: &MeshState, next: &'a MeshState) -> Vec<&'a PolicyTest> {
    let has_changed = |service: &ServiceName| {
        let key = ResourceKey::Access(service.clone());
        compile::modified(state, &key) != compile::modified(next, &key)
    };
    let mut affected = BTreeMap::new();
    let is_affected = |test: &&PolicyTest| {
        *affected.entry(test.service.clone()).or_insert_with(|| {
            let policy = next.service_policy(&test.service);
            has_changed(&test.service)
                || policy.is_some_and(|policy| policy.destinations().any(has_changed))
        })
    };
    next.tables::<PolicyTest>().filter(is_affected).collect()
}

/// Returns whether an admin wrote the active file `name`, unless the history no longer tells.
fn is_written_by_admin(state: &MeshState, name: &str) -> Option<bool> {
    let version = state.policy.files.get(name)?.version;
    let (_, entry) = state.policy.versions.range(version..).next()?;
    (entry.since < version).then_some(!entry.operators)
}
