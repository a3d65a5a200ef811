//! The mesh-wide access mode, which applies to services that do not set their own.

use std::sync::Arc;

use super::{ClusterState, MeshState};
use crate::command::Rejected;
use crate::name::ServiceName;
use crate::policy::{AccessMode, Mode, Rule, RuleKind};

impl MeshState {
    pub(super) fn set_access(&mut self, mode: AccessMode) -> Result<(), Rejected> {
        let mesh = self.mesh.as_mut().ok_or(Rejected::NotInitialised)?;
        if mesh.access != mode {
            Arc::make_mut(mesh).access = mode;
            self.access_modified = Some(self.revision);
        }
        Ok(())
    }

    /// Preserves the current mode (from `current`) when restoring a backup of the same mesh. A backup
    /// from before enforcement must not reopen access.
    pub(super) fn preserve_access_mode(&mut self, current: &Self) {
        if !self.is_same_mesh(current) {
            return;
        }
        if let (Some(current_mesh), Some(restored_mesh)) = (&current.mesh, &mut self.mesh) {
            // The modes differ only after a change, which servers below feature level 3 never see.
            Arc::make_mut(restored_mesh).access = current_mesh.access;
            self.access_modified = self.access_modified.max(current.access_modified);
        }
    }

    /// Returns the services that have neither their own `access` nor an enforced allow rule, sorted
    /// by name. All requests to them are denied while the mesh is in `enforce` mode.
    pub fn services_without_allow(&self) -> Vec<ServiceName> {
        let grants = |rule: &Rule| rule.id.kind == RuleKind::Allow && rule.mode == Mode::Enforce;
        let (mut names, indexed) = (self.service_names(), ClusterState::from(self.clone()));
        names.retain(|name| {
            let sets_access =
                self.service_policy(name).is_some_and(|policy| policy.access.is_some());
            !sets_access && !indexed.effective_rules(name).iter().any(|(rule, _)| grants(rule))
        });
        names
    }
}
