//! Tracks `[defaults]`, `[sameness_group]` and the rules for patterns, which the per-service index does not store.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Files;
use super::delta::changed_objects;
use crate::name::ServiceName;
use crate::policy::{ExtensionKind, PatternRule, PeerPolicy, PolicyFile};
use crate::state::{ActiveFile, MeshState};

impl MeshState {
    /// Creates a state that has only the policy in `files`.
    pub(crate) fn with_policy(files: &[PolicyFile]) -> Self {
        let mut state = Self::default();
        for file in files {
            let active = ActiveFile { file: file.clone(), version: 0 };
            state.policy.files.insert(file.name.clone(), Arc::new(active));
        }
        state.index_policy();
        state.mark_shared_dependents(&Files::new());
        state
    }

    /// A change to shared policy always sets `services_forgotten`, so a mesh in which that is unset
    /// has none.
    pub(super) fn may_have_shared_policy(&self) -> bool {
        self.services_forgotten.is_some()
    }

    /// Raises the revision of every service that a changed `[peer.NAME]` exports or has exported.
    pub(super) fn mark_exported(&mut self, before: &Files) {
        let after = self.policy.files.clone();
        let changed: Vec<_> = changed_objects(before, &after).filter_map(PeerPolicy::of).collect();
        if changed.is_empty() {
            return;
        }
        self.services_forgotten = Some(self.revision);
        for name in self.policy.services.clone().keys() {
            if changed.iter().any(|table| table.trust_users || table.exports(name)) {
                self.mark_policy_modified(name);
            }
        }
    }

    /// Raises the revision of every service whose shared policy may differ from what it was with
    /// the files `before`.
    pub(super) fn mark_shared_dependents(&mut self, before: &Files) {
        let after = self.policy.files.clone();
        let changed: BTreeSet<&str> = changed_objects(before, &after)
            .filter(|object| object.is_shared())
            .map(|object| PatternRule::of(object).map_or("", |rule| rule.services.prefix()))
            .collect();
        if changed.is_empty() {
            return;
        }
        // This is the revision of every service that has no entry.
        self.services_forgotten = Some(self.revision);
        let is_matched = |name: &&ServiceName| prefixes(name).any(|one| changed.contains(one));
        let matched: Vec<_> = self.policy.services.keys().filter(is_matched).cloned().collect();
        for name in matched {
            if let Some(entry) = self.policy.services.get_mut(&name) {
                Arc::make_mut(entry).modified = self.revision;
            }
        }
    }
}

/// Returns every prefix of `name`, from the empty one to the whole name.
pub(super) fn prefixes(name: &ServiceName) -> impl Iterator<Item = &str> {
    let name = name.as_str();
    (0..=name.len()).filter_map(|end| name.get(..end))
}

#[cfg(test)]
mod tests;
