//! Applies policy files as new versions, and indexes them by service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::apply::{at_most, not_found};
use super::{ActiveFile, MeshState, PolicyOfService};
use crate::command::{ApplyPolicy1, Outcome, Rejected};
use crate::limits;
use crate::name::ServiceName;
use crate::policy::{PolicyFile, PolicyObject, ServiceOptions, text};
use crate::time::UnixMillis;
use crate::trust::{Principal, may_write};

impl MeshState {
    /// Applies policy files. `text::check` runs here on the whole set, because two applies can each
    /// be valid and still conflict. Changing what it rejects requires a new feature level.
    pub(super) fn apply_policy(
        &mut self, by: &Principal, apply: &ApplyPolicy1, at: UnixMillis,
    ) -> Result<Outcome, Rejected> {
        let current_version = self.policy.version;
        if let Some(expected) = apply.expected.filter(|expected| *expected != current_version) {
            return Err(Rejected::Conflict { now: current_version, expected });
        }
        self.reject_if_pending()?;
        if let Some(name) = duplicate_file_name(&apply.files) {
            return Err(Rejected::Policy(vec![format!("file {name:?} is given twice")]));
        }
        let mut files = self.policy.files.clone();
        let replaced = apply.files.iter().map(|file| &file.name).chain(&apply.remove);
        let objects = replaced.filter_map(|name| files.get(name)).flat_map(|f| &f.file.objects);
        if let Some(object) = objects.into_iter().find(|o| !may_write(by, o.service())) {
            return Err(Rejected::Forbidden { by: format!("{by} (writing {})", object.id()) });
        }
        for name in &apply.remove {
            files.remove(name).ok_or_else(|| not_found("policy file", name))?;
        }
        for file in &apply.files {
            let same = files.get(&file.name).is_some_and(|existing| existing.file == *file);
            if !same {
                let active_file = ActiveFile { file: file.clone(), version: current_version + 1 };
                files.insert(file.name.clone(), Arc::new(active_file));
            }
        }
        at_most("number of policy files", files.len(), limits::POLICY_FILES_MAX)?;
        let revision = self.revision;
        if files == self.policy.files {
            return Ok(Outcome::Policy { revision, version: current_version });
        }
        let parsed: Vec<_> = files.values().map(|active_file| &active_file.file).cloned().collect();
        let problems = text::check(&parsed);
        if !problems.is_empty() {
            return Err(Rejected::Policy(problems.iter().map(ToString::to_string).collect()));
        }
        let before = std::mem::replace(&mut self.policy.files, files);
        self.policy.version = current_version + 1;
        self.index_policy();
        let found = self.policy.services.len();
        at_most("number of services in policy", found, limits::SERVICES_MAX)?;
        self.record_version(&before, by, &apply.message);
        if let Some(confirm_ms) = apply.confirm_ms {
            let found = usize::try_from(confirm_ms).unwrap_or(usize::MAX);
            at_most("time to confirm, in milliseconds,", found, limits::CONFIRM_MS_MAX as usize)?;
            self.begin_pending(&before, at.plus(confirm_ms));
        }
        Ok(Outcome::Policy { revision, version: current_version + 1 })
    }

    /// Returns the proxy options of `service`, if it sets any. They change only when the file with
    /// the service's table does.
    pub fn options(&self, service: &ServiceName) -> Option<&ServiceOptions> {
        let table = self.policy.services.get(service)?.service.as_ref()?;
        let objects = &self.policy.files.get(&table.origin.file)?.file.objects;
        // Objects are sorted by line, and one file can have thousands, so use a binary search.
        let line = table.origin.line;
        let from = objects.partition_point(|object| object.origin().line < line);
        let mut on_line = objects.iter().skip(from).take_while(|one| one.origin().line == line);
        on_line.find_map(|object| match object {
            PolicyObject::Options(options) if options.service == *service => Some(options),
            _ => None,
        })
    }

    /// Rebuilds the per-service policy index, and marks the services whose policy changed.
    pub(super) fn index_policy(&mut self) {
        let mut next: BTreeMap<ServiceName, PolicyOfService> = BTreeMap::new();
        for active_file in self.policy.files.values() {
            for object in &active_file.file.objects {
                let entry = next.entry(object.service().clone()).or_default();
                match object {
                    PolicyObject::Service(policy) => {
                        entry.service = Some(policy.clone());
                        entry.service_version = active_file.version;
                    }
                    // Options are looked up in the service's file. See `MeshState::options`.
                    PolicyObject::Options(_) => {}
                    PolicyObject::Rule(rule) => {
                        entry.rules.push((rule.clone(), active_file.version))
                    }
                    PolicyObject::External(external) => {
                        entry.external = Some((external.clone(), active_file.version));
                    }
                    PolicyObject::Limit(limit) => {
                        entry.limits.push((limit.clone(), active_file.version));
                    }
                }
            }
        }
        let existing: BTreeSet<_> = self.policy.services.keys().cloned().collect();
        for name in existing {
            next.entry(name).or_default();
        }
        for (name, mut entry) in next {
            entry.rules.sort_by(|(a, _), (b, _)| a.id.cmp(&b.id));
            entry.limits.sort_by(|(a, _), (b, _)| a.id.cmp(&b.id));
            let existing = self.policy.services.get(&name);
            entry.modified = existing.map_or(self.revision, |existing| existing.modified);
            if existing.is_none_or(|existing| **existing != entry) {
                entry.modified = self.revision;
                self.policy.services.insert(name, Arc::new(entry));
            }
        }
        if self.feature_level >= EVICTION_LEVEL {
            self.evict_services_without_policy();
        }
    }

    /// If there are too many services, evicts the oldest of those that no longer have policy. It
    /// evicts extra entries, because each run scans all of them.
    fn evict_services_without_policy(&mut self) {
        const SPARE: usize = limits::SERVICES_MAX / 16;
        let excess = self.policy.services.len().saturating_sub(limits::SERVICES_MAX);
        if excess == 0 {
            return;
        }
        let without_policy = self.policy.services.iter().filter(|(_, entry)| !entry.has_policy());
        let mut without_policy: Vec<_> =
            without_policy.map(|(name, e)| (e.modified, name.clone())).collect();
        without_policy.sort();
        for (modified, name) in without_policy.into_iter().take(excess + SPARE) {
            self.policy.services.remove(&name);
            self.services_forgotten = self.services_forgotten.max(Some(modified));
        }
    }
}

/// Returns the first duplicate file name.
fn duplicate_file_name(files: &[PolicyFile]) -> Option<&str> {
    let mut seen = BTreeSet::new();
    files.iter().map(|file| file.name.as_str()).find(|name| !seen.insert(*name))
}

/// The feature level from which services that no longer have policy are evicted.
const EVICTION_LEVEL: u32 = 3;
