//! Commit-confirm for policy: a version is rolled back unless it is confirmed in time.
//!
//! The current leader proposes the rollback as a command, so a leader change in between has no
//! effect.

use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::{ActiveFile, MeshState, PendingVersion};
use crate::command::{ApplyPolicy1, CommandKind, EndTrial1, Outcome, Rejected};
use crate::feature::Feature;
use crate::replicated::policy_index::Files;
use crate::time::UnixMillis;
use crate::trust::{Principal, may_write_object};

impl PendingVersion {
    /// Returns a copy without the files, which are compared separately.
    pub(super) fn without_files(&self) -> Self {
        Self { replaced: OrdMap::new(), ..self.clone() }
    }

    fn rejection(&self) -> Rejected {
        Rejected::OnTrial { version: self.version, until: self.until }
    }

    /// Returns `files` with those that this version has replaced, which become `version`.
    fn undone(&self, files: &Files, version: u64) -> Files {
        let mut files = files.clone();
        for (name, before) in &self.replaced {
            match before {
                Some(before) => {
                    let file = ActiveFile { file: before.file.clone(), version };
                    files.insert(name.clone(), Arc::new(file))
                }
                None => files.remove(name),
            };
        }
        files
    }
}

impl MeshState {
    /// Returns the rollback command if the pending version is overdue at `now`.
    pub fn overdue(&self, now: UnixMillis) -> Option<CommandKind> {
        let pending = self.policy.trial.as_ref().filter(|pending| pending.until <= now)?;
        Some(CommandKind::EndTrial1(EndTrial1 { version: pending.version, keep: false }))
    }

    /// Rejects policy changes while a version is pending, because its rollback would undo them. A
    /// team may change other files than those of another team's pending version.
    pub(super) fn reject_if_pending(
        &self, by: &Principal, apply: &ApplyPolicy1,
    ) -> Result<(), Rejected> {
        let Some(pending) = &self.policy.trial else { return Ok(()) };
        let mut names = apply.files.iter().map(|file| &file.name).chain(&apply.remove);
        // An admin's version may lift a mandatory rule, against which the change is not checked.
        let is_operators =
            self.policy.versions.get(&pending.version).is_some_and(|it| it.operators);
        let is_independent = self.supports(Feature::Releases)
            && is_operators
            && apply.confirm_ms.is_none()
            && self.check_may_finish(by, pending).is_err()
            && !names.any(|name| pending.replaced.contains_key(name));
        if is_independent { Ok(()) } else { Err(pending.rejection()) }
    }

    /// Rejects the new `files` if they would be invalid after a rollback of the pending version.
    pub(super) fn check_without_pending(&self, files: &Files) -> Result<(), Rejected> {
        let Some(pending) = &self.policy.trial else { return Ok(()) };
        let undone = pending.undone(files, self.policy.version);
        self.check_and_index(&undone).map(drop).map_err(|_| pending.rejection())
    }

    /// Marks the active version as pending until `until`. `before` holds the files from before that
    /// version.
    pub(super) fn begin_pending(
        &mut self, before: &OrdMap<String, Arc<ActiveFile>>, until: UnixMillis,
    ) {
        let replaced = before.diff(&self.policy.files).map(|item| match item {
            DiffItem::Add(name, _) => (name.clone(), None),
            DiffItem::Update { old: (name, old), .. } | DiffItem::Remove(name, old) => {
                (name.clone(), Some(Arc::clone(old)))
            }
        });
        let replaced = replaced.collect();
        let version = self.policy.version;
        self.policy.trial = Some(Arc::new(PendingVersion { version, until, replaced }));
    }

    /// Confirms or rolls back the pending version. A user can do either at any time, but a server
    /// can only roll back an overdue version.
    pub(super) fn finish_pending(
        &mut self, by: &Principal, end: &EndTrial1, at: UnixMillis,
    ) -> Result<Outcome, Rejected> {
        let pending = self.policy.trial.take().filter(|pending| pending.version == end.version);
        let pending = pending.ok_or_else(|| Rejected::NotFound {
            what: "pending policy version".to_owned(),
            name: format!("v{}", end.version),
        })?;
        match by {
            Principal::Server(_) if end.keep || at < pending.until => {
                return Err(Rejected::Forbidden { by: by.to_string() });
            }
            Principal::Server(_) => {}
            _ => self.check_may_finish(by, &pending)?,
        }
        if !end.keep {
            let reason = match by {
                Principal::Server(_) => format!("v{} was not confirmed in time", end.version),
                _ => format!("v{} was taken back", end.version),
            };
            self.roll_back(&pending, by, &reason);
        }
        let version = if end.keep { end.version } else { self.policy.version };
        Ok(Outcome::Policy { revision: self.revision, version })
    }

    /// Checks that `by` may write every service that the pending version changed.
    pub(super) fn check_may_finish(
        &self, by: &Principal, pending: &PendingVersion,
    ) -> Result<(), Rejected> {
        let current = pending.replaced.keys().filter_map(|name| self.policy.files.get(name));
        let before = pending.replaced.values().flatten();
        let mut objects = current.chain(before).flat_map(|active_file| &active_file.file.objects);
        match objects.find(|object| !may_write_object(by, object)) {
            Some(object) => {
                Err(Rejected::Forbidden { by: format!("{by} (writing {})", object.id()) })
            }
            None => Ok(()),
        }
    }

    /// Rolls back a pending version. The resulting files need no check, because they were checked
    /// when first applied, and with each change since.
    pub(super) fn roll_back(&mut self, pending: &PendingVersion, by: &Principal, reason: &str) {
        let files = self.policy.files.clone();
        self.policy.version += 1;
        self.policy.files = pending.undone(&files, self.policy.version);
        self.record_version(&files, by, reason);
        self.index_policy();
        self.mark_edge_dependents(&files);
    }
}
