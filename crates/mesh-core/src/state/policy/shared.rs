//! Resolves `[defaults]` and the rules for patterns, which the per-service index does not store.
//!
//! A change to shared policy always sets `services_forgotten`, so a mesh in which that is unset has
//! none and skips the lookup.

mod index;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use self::index::SharedIndex;
use super::Files;
use super::delta::changed_objects;
use crate::name::ServiceName;
use crate::policy::{Defaults, ExtensionKind, PatternRule, PolicyFile, Rule, ServicePolicy};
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

    fn shared_index(&self) -> Option<Arc<SharedIndex>> {
        self.services_forgotten.map(|_| SharedIndex::of(&self.policy.files))
    }

    /// Returns the active `[defaults]`.
    pub fn defaults(&self) -> Option<&Defaults> {
        let active = self.policy.files.get(self.shared_index()?.defaults.as_ref()?)?;
        active.file.shared_objects().find_map(Defaults::of)
    }

    /// Returns the settings of `service`, including those that it inherits from `[defaults]`.
    pub fn effective_policy(&self, service: &ServiceName) -> Option<Cow<'_, ServicePolicy>> {
        let own = self.service_policy(service);
        match self.defaults() {
            Some(defaults) => Some(Cow::Owned(defaults.apply(service, own))),
            None => own.map(Cow::Borrowed),
        }
    }

    /// Returns the rules whose pattern matches `service`, each with the version of its file.
    pub fn pattern_rules(&self, service: &ServiceName) -> Vec<(&PatternRule, u64)> {
        let Some(index) = self.shared_index() else { return Vec::new() };
        let names = index.files_matching(service).into_iter();
        let rules = names.filter_map(|name| self.policy.files.get(name)).flat_map(|active| {
            active
                .file
                .shared_objects()
                .filter_map(PatternRule::of)
                .map(|rule| (rule, active.version))
        });
        rules.filter(|(rule, _)| rule.services.matches(service)).collect()
    }

    /// Returns the rules of `service`, including those from patterns, sorted by ID. Each has the
    /// version of its file.
    pub fn effective_rules(&self, service: &ServiceName) -> Cow<'_, [(Rule, u64)]> {
        let own = self.policy.services.get(service).map_or(&[][..], |entry| &entry.rules);
        let inherited = self.pattern_rules(service);
        if inherited.is_empty() {
            return Cow::Borrowed(own);
        }
        let mut rules = own.to_vec();
        rules.extend(inherited.iter().map(|(rule, version)| (rule.for_service(service), *version)));
        rules.sort_by(|(a, _), (b, _)| a.id.cmp(&b.id));
        Cow::Owned(rules)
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
fn prefixes(name: &ServiceName) -> impl Iterator<Item = &str> {
    let name = name.as_str();
    (0..=name.len()).filter_map(|end| name.get(..end))
}

#[cfg(test)]
mod tests;
