//! Decides which slots of the host's pools are instances. Pure.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::catalog::{SCALING_DOWN, WAKE_KEY};
use mesh_core::hostfile::{InstanceDefinition, InstanceFile};
use mesh_core::name::InstanceId;
use mesh_core::policy::Meta;
use serde::{Deserialize, Serialize};

use super::files::problem;
use super::{DeclaredInstance, Exec, HostProblem};

/// The state of the pools, as the loader needs it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SlotView {
    /// The slots that have passed their checks and have not finished draining.
    pub(crate) running: BTreeSet<String>,
    pub(crate) draining: BTreeSet<String>,
    /// The pools that start an instance for a request.
    pub(crate) waking: BTreeSet<InstanceId>,
    /// By pool, why a recent start failed.
    pub(crate) errors: BTreeMap<InstanceId, String>,
    /// What each slot was started with.
    pub(crate) origins: BTreeMap<String, SlotOrigin>,
}

/// The settings that describe a slot's process, and so cannot change while it runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SlotOrigin {
    unit: Option<String>,
    meta: Meta,
}

impl SlotOrigin {
    pub(crate) fn of(slot: &InstanceFile) -> Self {
        Self { unit: slot.unit.clone(), meta: slot.meta.clone() }
    }
}

impl SlotView {
    /// Gives a slot's `file` the settings that it was started with. Says so if those differ.
    pub(super) fn keep_origin(&self, file: &mut InstanceFile) -> Option<String> {
        let origin = self
            .origins
            .get(file.id.as_str())
            .filter(|it| file.is_slot() && **it != SlotOrigin::of(file))?;
        let message = format!(
            "pool.{}: instances still run with the earlier unit or meta: run `mesh scale restart {}`",
            file.pool_name()?,
            file.service
        );
        (file.unit, file.meta) = (origin.unit.clone(), origin.meta.clone());
        Some(message)
    }

    /// Returns whether `definition` is a slot that does not run.
    pub(super) fn is_stopped(&self, definition: &InstanceDefinition) -> bool {
        definition.options.slot_of.is_some() && !self.running.contains(definition.file.id.as_str())
    }

    /// Returns the obstacle if `new` is the running slot `old` in a pool of another name, which
    /// would stop the unit before it starts it again.
    pub(super) fn find_rename(
        &self, old: &InstanceDefinition, new: &InstanceDefinition,
    ) -> Option<String> {
        let (pool, service) = (old.options.slot_of.as_ref()?, &old.file.service);
        let is_renamed = new.options.slot_of.as_ref()? != pool
            && (&new.file.service, &new.file.unit) == (service, &old.file.unit);
        (is_renamed && !self.is_stopped(old)).then(|| {
            format!(
                "renaming pool.{pool} would stop its instances: add the new pool with other ports first, or run `mesh scale set {service} 0`"
            )
        })
    }

    /// Adds the state of a pool or slot to `declared`, and returns the pool's problem.
    pub(super) fn apply(
        &self, definition: &InstanceDefinition, declared: &mut DeclaredInstance,
    ) -> Option<HostProblem> {
        let id = &definition.file.id;
        if definition.options.slot_of.is_some() && self.draining.contains(id.as_str()) {
            declared.out.drained = Some(SCALING_DOWN.to_owned());
        }
        definition.options.pool.as_ref()?;
        if self.waking.contains(id) {
            declared.file.meta.insert(WAKE_KEY.to_owned(), "true".to_owned());
        }
        let error = match declared.exec {
            Exec::Allowed => self.errors.get(id)?.as_str(),
            Exec::Refused => {
                "units are started only from files that are owned and writable by root alone"
            }
        };
        Some(problem(&declared.source, format!("pool.{id}: {error}")))
    }
}
