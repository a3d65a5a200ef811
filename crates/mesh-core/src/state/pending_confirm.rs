//! A version of policy on trial: taken back unless somebody confirms it in time.
//!
//! Whoever leads takes it back, by a command; that a leader is lost in between changes nothing.

use std::sync::Arc;

use imbl::OrdMap;

use super::{FileInForce, MeshState, Trial};
use crate::command::{CommandKind, EndTrial1, Outcome, Rejected};
use crate::time::UnixMillis;
use crate::trust::{Principal, may_write};

impl Trial {
    /// The trial without the files, which are compared by themselves.
    pub(super) fn husk(&self) -> Self {
        Self { replaced: OrdMap::new(), ..self.clone() }
    }
}

impl MeshState {
    /// What a leader has to propose at `now` about the version on trial, if anything.
    pub fn overdue(&self, now: UnixMillis) -> Option<CommandKind> {
        let trial = self.policy.trial.as_ref().filter(|trial| trial.until <= now)?;
        Some(CommandKind::EndTrial1(EndTrial1 { version: trial.version, keep: false }))
    }

    /// Refuses changes of policy while a version is on trial: taking that back would undo them.
    pub(super) fn refuse_on_trial(&self) -> Result<(), Rejected> {
        self.policy.trial.as_ref().map_or(Ok(()), |trial| {
            let (version, until) = (trial.version, trial.until);
            Err(Rejected::OnTrial { version, until })
        })
    }

    /// Puts the version in force on trial `until` then; it replaced some of the files `before`.
    pub(super) fn try_version(
        &mut self, before: &OrdMap<String, Arc<FileInForce>>, until: UnixMillis,
    ) {
        let after = &self.policy.files;
        let names = before.keys().chain(after.keys());
        let changed = names.filter(|name| before.get(*name) != after.get(*name));
        let replaced = changed.map(|name| (name.clone(), before.get(name).cloned())).collect();
        let version = self.policy.version;
        self.policy.trial = Some(Arc::new(Trial { version, until, replaced }));
    }

    /// An operator may end a trial at any time, a server only by taking back what is overdue.
    pub(super) fn end_trial(
        &mut self, by: &Principal, end: &EndTrial1, at: UnixMillis,
    ) -> Result<Outcome, Rejected> {
        let trial = self.policy.trial.take().filter(|trial| trial.version == end.version);
        let trial = trial.ok_or_else(|| Rejected::NotFound {
            what: "policy on trial".to_owned(),
            name: format!("v{}", end.version),
        })?;
        match by {
            Principal::Server(_) if end.keep || at < trial.until => {
                return Err(Rejected::Forbidden { by: by.to_string() });
            }
            Principal::Server(_) => {}
            _ => self.check_trial(by, &trial)?,
        }
        if !end.keep {
            let why = match by {
                Principal::Server(_) => format!("v{} was not confirmed in time", end.version),
                _ => format!("v{} was taken back", end.version),
            };
            self.take_back(&trial, by, &why);
        }
        Ok(Outcome::Policy { revision: self.revision, version: self.policy.version })
    }

    /// Whether `by` may write all that the trial is about.
    fn check_trial(&self, by: &Principal, trial: &Trial) -> Result<(), Rejected> {
        let now = trial.replaced.keys().filter_map(|name| self.policy.files.get(name));
        let before = trial.replaced.values().flatten();
        let mut objects = now.chain(before).flat_map(|in_force| &in_force.file.objects);
        match objects.find(|object| !may_write(by, object.service())) {
            Some(object) => {
                Err(Rejected::Forbidden { by: format!("{by} (writing {})", object.id()) })
            }
            None => Ok(()),
        }
    }

    /// The set is the one that was checked when it came into force: nothing else changed since.
    pub(super) fn take_back(&mut self, trial: &Trial, by: &Principal, why: &str) {
        let files = self.policy.files.clone();
        self.policy.version += 1;
        let version = self.policy.version;
        for (name, before) in &trial.replaced {
            match before {
                Some(before) => {
                    let file = FileInForce { file: before.file.clone(), version };
                    self.policy.files.insert(name.clone(), Arc::new(file));
                }
                None => {
                    self.policy.files.remove(name);
                }
            }
        }
        self.record_version(&files, by, why);
        self.index_policy();
    }
}
