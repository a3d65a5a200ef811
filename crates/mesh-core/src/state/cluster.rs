//! The whole replicated state: `MeshState`, whose fields are frozen, and its extensions.

use std::ops::Deref;
use std::sync::Arc;

use super::diff::diff_map;
use super::{ChangeVisitor, MeshState, StateExtensions};
use crate::command::{Command, CommandKind, Outcome};
use crate::secret::SecretStore;

/// The interval of the mesh's clock at which expired data is removed, in milliseconds.
const CLEAN_UP_EVERY_MS: u64 = 3_600_000;

/// The state that Raft replicates. Both parts are at the same revision, and it is cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterState {
    /// The catalog, policy and trust.
    pub core: Arc<MeshState>,
    /// Everything else.
    pub extensions: StateExtensions,
}

impl ClusterState {
    /// Returns the secrets, API keys and revoked users.
    pub fn secrets(&self) -> &SecretStore {
        &self.extensions.secrets
    }

    /// Like [`MeshState::apply`], but also handles the commands for the extensions.
    pub fn apply(&mut self, index: u64, command: &Command) -> Outcome {
        let clean_up_trigger =
            |state: &MeshState| (state.policy.version, state.clock.0 / CLEAN_UP_EVERY_MS);
        let before = clean_up_trigger(self);
        let outcome = match command.kind.asked().0 {
            CommandKind::ChangeSecrets1(change) => {
                self.change_secrets(index, command, change).unwrap_or_else(Outcome::Rejected)
            }
            CommandKind::ChangeGroup1(name, change) => {
                self.change_group(index, command, name, change).unwrap_or_else(Outcome::Rejected)
            }
            CommandKind::ChangeRollout1(change) => {
                self.change_rollout(index, command, change).unwrap_or_else(Outcome::Rejected)
            }
            CommandKind::ChangeScale1(service, change) => {
                self.change_scale(index, command, service, change).unwrap_or_else(Outcome::Rejected)
            }
            CommandKind::ChangeUsage1(change) => {
                self.change_usage(index, command, change).unwrap_or_else(Outcome::Rejected)
            }
            CommandKind::Restore1(_) => self.restore(index, command, &StateExtensions::default()),
            CommandKind::Restore2(restore) => self.restore(index, command, &restore.extensions),
            _ => self.core_mut().apply(index, command),
        };
        self.update_members(command, &outcome);
        self.sync_rollouts(before.0);
        if clean_up_trigger(self) != before {
            self.clean_up_secrets(command.at);
            self.clean_up_usage(command.at);
            self.clean_up_scale_overrides();
        }
        outcome
    }

    /// Reports every object of either part that differs from `before` to `visitor`.
    pub fn changes(&self, before: &Self, visitor: &mut impl ChangeVisitor) {
        self.core.changes(&before.core, visitor);
        let StateExtensions { usage, scale_overrides, rollouts, trial_gates, groups, secrets } =
            &self.extensions;
        diff_map("groups", &before.groups().0, &groups.0, visitor);
        diff_map("rollouts", before.rollouts(), rollouts, visitor);
        if before.trial_gates() != trial_gates.as_deref() {
            visitor.object("trial_gates", (), before.trial_gates(), trial_gates.as_deref());
        }
        diff_map("scale_overrides", &before.extensions.scale_overrides, scale_overrides, visitor);
        super::usage::diff_ledger(before.ledger(), usage, visitor);
        diff_map("secrets", &before.secrets().0, &secrets.0, visitor);
    }

    /// Returns `core` for modification, after copying it if it is shared.
    pub fn core_mut(&mut self) -> &mut MeshState {
        Arc::make_mut(&mut self.core)
    }

    fn restore(&mut self, index: u64, command: &Command, backup: &StateExtensions) -> Outcome {
        let before = Arc::clone(&self.core);
        let outcome = self.core_mut().apply(index, command);
        if !matches!(outcome, Outcome::Rejected(_)) {
            let StateExtensions { usage, scale_overrides, rollouts, trial_gates, groups, secrets } =
                backup;
            self.restore_groups(groups, before.is_same_mesh(self));
            self.extensions.rollouts = rollouts.clone();
            self.extensions.trial_gates = trial_gates.clone();
            self.extensions.scale_overrides = scale_overrides.clone();
            self.restore_usage(usage, before.is_same_mesh(self));
            self.restore_secrets(secrets, before.is_same_mesh(self));
        }
        outcome
    }
}

impl Deref for ClusterState {
    type Target = MeshState;

    fn deref(&self) -> &MeshState {
        &self.core
    }
}

impl From<MeshState> for ClusterState {
    fn from(core: MeshState) -> Self {
        Self { core: Arc::new(core), extensions: StateExtensions::default() }
    }
}
