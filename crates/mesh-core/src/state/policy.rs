//! Applies policy files as new versions, and indexes them by service.

mod delta;
mod edge;
mod shared;
mod teams;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use delta::PolicyDelta;
pub(crate) use view::PolicyView;

use super::apply::{at_most, not_found};
use super::{ActiveFile, MeshState, PolicyOfService};
use crate::command::{ApplyPolicy1, Outcome, Rejected};
use crate::feature::Feature;
use crate::limits;
use crate::name::{NodeName, ServiceName, SubsetName};
use crate::policy::egress::EgressOptions;
use crate::policy::text::{self, CheckError, CheckMode, Diagnostic};
use crate::policy::{
    Origin, PolicyFile, PolicyObject, Rollout, ServiceOptions, ServicePolicy, Subset,
};
use crate::replicated::policy_index::Files;
use crate::time::UnixMillis;
use crate::trust::{Principal, may_write_object};

/// New entries for the per-service index.
pub(super) type IndexEntries = BTreeMap<ServiceName, PolicyOfService>;

impl MeshState {
    /// Applies policy files. `text::check` runs here on the resulting set, because two applies can
    /// each be valid and still conflict. Changing what it rejects requires a new feature level.
    pub(super) fn apply_policy(
        &mut self, by: &Principal, apply: &ApplyPolicy1, at: UnixMillis,
    ) -> Result<Outcome, Rejected> {
        let current_version = self.policy.version;
        if let Some(expected) = apply.expected.filter(|expected| *expected != current_version) {
            return Err(Rejected::Conflict { now: current_version, expected });
        }
        self.reject_if_pending(by, apply)?;
        if let Some(name) = duplicate_file_name(&apply.files) {
            return Err(Rejected::Policy(vec![format!("file {name:?} is given twice")]));
        }
        let mut files = self.policy.files.clone();
        let replaced = apply.files.iter().map(|file| &file.name).chain(&apply.remove);
        let objects = replaced.filter_map(|name| files.get(name)).flat_map(|f| &f.file.objects);
        if let Some(object) = objects.into_iter().find(|o| !may_write_object(by, o)) {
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
        at_most("number of policy files", files.len(), self.policy_files_max())?;
        let revision = self.revision;
        if files == self.policy.files {
            return Ok(Outcome::Policy { revision, version: current_version });
        }
        let entries = self.check_and_index(&files)?;
        self.check_without_pending(&files)?;
        let before = std::mem::replace(&mut self.policy.files, files);
        self.policy.version = current_version + 1;
        self.store_index(entries);
        self.mark_edge_dependents(&before);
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

    /// Validates `files`, which are to replace the active ones, and returns their index entries.
    pub(super) fn check_and_index(&self, files: &Files) -> Result<IndexEntries, Rejected> {
        // Below this feature, every server must reject exactly what older servers reject.
        let (problems, entries) = if self.supports(Feature::IncrementalPolicy) {
            let delta = PolicyDelta::new(&self.policy, files);
            (delta.check(false, self.feature_level), delta.index())
        } else {
            let mode = CheckMode { level: self.feature_level, ..CheckMode::whole(false) };
            (check_all(files, mode), self.index_all(files))
        };
        if problems.is_empty() {
            return Ok(entries);
        }
        Err(Rejected::Policy(problems.iter().map(|it| it.diagnostic.to_string()).collect()))
    }

    /// Runs `text::check_proposed` for the policy that results from applying `files` and removing
    /// the files `remove`. Only the services that the change can affect are validated.
    pub fn check_policy_change(&self, files: &[PolicyFile], remove: &[String]) -> Vec<Diagnostic> {
        CheckError::diagnostics(self.policy_change_errors(files, remove))
    }

    /// Like `check_policy_change`, but also returns the kind of each error.
    pub fn policy_change_errors(&self, files: &[PolicyFile], remove: &[String]) -> Vec<CheckError> {
        let mut after = self.policy.files.clone();
        for name in remove {
            after.remove(name);
        }
        for file in files {
            if after.get(&file.name).is_none_or(|active_file| active_file.file != *file) {
                let active_file =
                    ActiveFile { file: file.clone(), version: self.policy.version + 1 };
                after.insert(file.name.clone(), Arc::new(active_file));
            }
        }
        let mut errors = PolicyDelta::new(&self.policy, &after).check(true, self.feature_level);
        errors.extend(self.removed_user_sources(&after));
        errors
    }

    /// Returns the maximum number of policy files at the mesh's feature level.
    pub fn policy_files_max(&self) -> usize {
        if self.supports(Feature::IncrementalPolicy) {
            limits::POLICY_FILES_MAX
        } else {
            LEVEL_3_FILES_MAX
        }
    }

    /// Returns the active `[service.NAME]` table of `service`, if it has one.
    pub fn service_policy(&self, service: &ServiceName) -> Option<&ServicePolicy> {
        self.policy.services.get(service)?.service.as_ref()
    }

    /// Returns the proxy options of `service`, if it sets any. They change only when the file with
    /// the service's table does.
    pub fn options(&self, service: &ServiceName) -> Option<&ServiceOptions> {
        let mut objects = self.objects_at(&self.service_policy(service)?.origin);
        objects.find_map(|object| object.service_options().filter(|one| one.service == *service))
    }

    /// Returns the further keys of `[external.NAME]` for `service`, if it sets any.
    pub fn egress(&self, service: &ServiceName) -> Option<&EgressOptions> {
        let (external, _) = self.policy.services.get(service)?.external.as_ref()?;
        self.objects_at(&external.origin).find_map(|object| match object {
            PolicyObject::Options(one) if one.service == *service => one.options.egress.as_deref(),
            _ => None,
        })
    }

    /// Returns the service that `via` names for the external `service`.
    pub fn egress_gateway(&self, service: &ServiceName) -> Option<&ServiceName> {
        self.egress(service)?.via.as_ref()
    }

    /// Returns whether `node` may be an egress gateway of `service`, and so report about its callers.
    pub fn may_relay(&self, node: &NodeName, service: &ServiceName) -> bool {
        let both = self.egress_gateway(service).zip(self.nodes.get(node));
        both.is_some_and(|(gateway, node)| node.policy.allows(gateway))
    }

    fn objects_at<'a>(
        &'a self, origin: &Origin,
    ) -> impl Iterator<Item = &'a PolicyObject> + use<'a> {
        let objects = self.policy.files.get(&origin.file).map_or(&[][..], |it| &it.file.objects);
        // Objects are sorted by line, and one file can have thousands, so use a binary search.
        let line = origin.line;
        let from = objects.partition_point(|one| !one.is_shared() && one.origin().line < line);
        objects.iter().skip(from).take_while(move |one| one.origin().line == line)
    }

    /// Rebuilds the per-service policy index, and marks the services whose policy changed.
    pub(super) fn index_policy(&mut self) {
        let entries = self.index_all(&self.policy.files);
        self.store_index(entries);
    }

    /// Returns an entry for every service that is in `files` or in the index.
    fn index_all(&self, files: &Files) -> IndexEntries {
        let empty = |name: &ServiceName| (name.clone(), PolicyOfService::default());
        let mut entries: IndexEntries = self.policy.services.keys().map(empty).collect();
        for active_file in files.values() {
            for object in active_file.file.objects.iter().filter(|one| edge::is_indexed(one)) {
                entries
                    .entry(object.service().clone())
                    .or_default()
                    .add(object, active_file.version);
            }
        }
        entries
    }

    /// Writes `entries` to the index, and marks the services whose policy changed.
    fn store_index(&mut self, entries: IndexEntries) {
        let mut started_by_command = None;
        for (name, mut entry) in entries {
            entry.rules.sort_by(|(a, _), (b, _)| a.id.cmp(&b.id));
            entry.limits.sort_by(|(a, _), (b, _)| a.id.cmp(&b.id));
            let existing = self.policy.services.get(&name);
            if let Some(existing) = existing {
                entry.keep_discovered(existing);
                // The index has the only copy of the subsets that `mesh rollout start` has made.
                if let Some((new, old)) = entry.service.as_mut().zip(existing.service.as_ref())
                    && old.subsets.keys().any(|subset| !new.subsets.contains_key(subset))
                    && started_by_command
                        .get_or_insert_with(|| self.services_with_releases())
                        .contains(&name)
                {
                    let declared = std::mem::replace(&mut new.subsets, old.subsets.clone());
                    new.subsets.extend(declared);
                }
            }
            entry.modified = existing.map_or(self.revision, |existing| existing.modified);
            if existing.is_none_or(|existing| **existing != entry) {
                entry.modified = self.revision;
                self.policy.services.insert(name, Arc::new(entry));
            }
        }
        if self.supports(Feature::PolicyEviction) {
            self.evict_services_without_policy();
        }
    }

    /// Returns the services whose rollouts are started by a command.
    pub(super) fn services_with_releases(&self) -> BTreeSet<ServiceName> {
        let tables = self.tables::<Rollout>().filter(|table| !table.names_subsets());
        tables.map(|table| table.service.clone()).collect()
    }

    /// Returns whether the `indexed` table has subsets that `mesh rollout start` has made.
    pub(crate) fn has_release_subsets(&self, indexed: &ServicePolicy) -> bool {
        !indexed.subsets.is_empty()
            && self
                .as_declared(indexed)
                .is_some_and(|own| own.subsets.len() < indexed.subsets.len())
    }

    /// Returns the `indexed` table as its file has it.
    fn as_declared(&self, indexed: &ServicePolicy) -> Option<&ServicePolicy> {
        self.objects_at(&indexed.origin).find_map(|object| match object {
            PolicyObject::Service(own) if own.service == indexed.service => Some(own),
            _ => None,
        })
    }

    /// Gives `service` the subsets that its file declares, and also those of its `releases`.
    pub(super) fn set_release_subsets(
        &mut self, service: &ServiceName, mut releases: BTreeMap<SubsetName, Subset>,
    ) {
        let Some(indexed) = self.service_policy(service) else { return };
        releases.extend(self.as_declared(indexed).into_iter().flat_map(|own| own.subsets.clone()));
        if indexed.subsets != releases
            && let Some(entry) = self.policy.services.get_mut(service).map(Arc::make_mut)
            && let Some(policy) = &mut entry.service
        {
            (policy.subsets, entry.modified) = (releases, self.revision);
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

impl PolicyOfService {
    /// Returns the names of the files that configure the service, possibly with duplicates.
    pub fn file_names(&self) -> impl Iterator<Item = &str> {
        let service = self.service.iter().map(|policy| &policy.origin);
        let external = self.external.iter().map(|(external, _)| &external.origin);
        let rules = self.rules.iter().map(|(rule, _)| &rule.origin);
        let limits = self.limits.iter().map(|(limit, _)| &limit.origin);
        service.chain(external).chain(rules).chain(limits).map(|origin| origin.file.as_str())
    }

    /// Adds `object`, whose file has `version`.
    fn add(&mut self, object: &PolicyObject, version: u64) {
        match object {
            PolicyObject::Service(policy) => {
                self.service = Some(policy.clone());
                self.service_version = version;
            }
            // Options are looked up in the service's file. See `MeshState::options`.
            PolicyObject::Options(_) => {}
            // See `PolicyView`.
            PolicyObject::Site(_)
            | PolicyObject::Issuer(_)
            | PolicyObject::Acme(_)
            | PolicyObject::Extension(_) => {}
            PolicyObject::Rule(rule) => self.rules.push((rule.clone(), version)),
            PolicyObject::External(external) => self.external = Some((external.clone(), version)),
            PolicyObject::Limit(limit) => self.limits.push((limit.clone(), version)),
        }
    }
}

/// Validates every service in `files`.
fn check_all(files: &Files, mode: CheckMode<'_>) -> Vec<CheckError> {
    let parsed: Vec<_> = files.values().map(|active_file| &active_file.file).collect();
    text::run_checks(&parsed, None, mode)
}

/// Returns the first duplicate file name.
fn duplicate_file_name(files: &[PolicyFile]) -> Option<&str> {
    let mut seen = BTreeSet::new();
    files.iter().map(|file| file.name.as_str()).find(|name| !seen.insert(*name))
}

/// The maximum number of policy files without `Feature::IncrementalPolicy`.
const LEVEL_3_FILES_MAX: usize = 4096;
