//! Applies commands to the state. `apply` is deterministic, handles every command and has no side
//! effects.

use std::sync::Arc;

use super::trust::check_token_lifetime;
use super::{Mesh, MeshState, PolicyVersion};
use crate::command::{
    Command, CommandKind, InitMesh1, Outcome, Rejected, Restore1, SetServerLevel1, may_propose,
};
use crate::feature::Feature;
use crate::limits::SERVER_IDS_SKIPPED;
use crate::revision::Revision;
use crate::sso::CredentialOwner;
use crate::time::{ClockDoubt, UnixMillis};
use crate::trust::Principal;

impl MeshState {
    /// Applies the log entry at `index`. The new state depends only on the old state and the entry.
    /// A rejected command changes nothing.
    pub fn apply(&mut self, index: u64, command: &Command) -> Outcome {
        match self.check_admissible(command) {
            Ok(()) => self.apply_admissible(index, command, None, ClockDoubt::default()),
            Err(error) => Outcome::Rejected(error),
        }
    }

    /// Applies a command that has passed `check_admissible`. `owner` names its author.
    pub(super) fn apply_admissible(
        &mut self, index: u64, command: &Command, owner: Option<&CredentialOwner>,
        doubt: ClockDoubt,
    ) -> Outcome {
        let revision = self.revision_at(index);
        if let (CommandKind::SyncInstances1(sync), _) = command.kind.asked()
            && self.can_sync_in_place(sync)
        {
            self.advance_to(revision, command.at);
            self.sync_in_place(sync, command);
            return Outcome::Done(revision);
        }
        self.apply_to_copy(revision, command, owner, doubt)
    }

    /// Applies an authorized command to a copy of the state, because it may fail partway through.
    pub(super) fn apply_to_copy(
        &mut self, revision: Revision, command: &Command, owner: Option<&CredentialOwner>,
        doubt: ClockDoubt,
    ) -> Outcome {
        let mut next = self.clone();
        next.advance_to(revision, command.at);
        match next.apply_command(command, doubt) {
            Ok(outcome) => {
                next.allocate_addresses(self);
                let before = std::mem::replace(self, next);
                self.name_author(&before, &command.by, owner);
                self.record_audit(before, command, owner);
                outcome
            }
            Err(error) => Outcome::Rejected(error),
        }
    }

    /// Names the person in the policy versions that were added since `before`.
    fn name_author(&mut self, before: &Self, by: &Principal, owner: Option<&CredentialOwner>) {
        let Some(owner) = owner else { return };
        let token = by.to_string();
        for (number, version) in self.policy.versions.clone().range(before.policy.version + 1..) {
            if version.by == token {
                let named = PolicyVersion {
                    by: format!("{owner} ({token})"),
                    ..PolicyVersion::clone(version)
                };
                self.policy.versions.insert(*number, Arc::new(named));
            }
        }
    }

    pub(super) fn revision_at(&self, index: u64) -> Revision {
        Revision::new(self.revision.epoch.max(1), index)
    }

    pub(super) fn advance_to(&mut self, revision: Revision, at: UnixMillis) {
        (self.revision, self.clock) = (revision, self.clock.max(at));
    }

    /// Checks that the principal may propose the command, and that the mesh is initialized and at a
    /// sufficient feature level.
    pub(super) fn check_admissible(
        &self, Command { by, kind, .. }: &Command,
    ) -> Result<(), Rejected> {
        if !may_propose(by, kind) {
            return Err(Rejected::Forbidden { by: by.to_string() });
        }
        if let CommandKind::InitMesh1(_) = kind {
            return Ok(());
        }
        self.check_level(kind.level())
    }

    /// Checks that the mesh is initialized, and at feature level `found` or higher.
    pub(super) fn check_level(&self, found: u32) -> Result<(), Rejected> {
        if self.mesh.is_none() {
            return Err(Rejected::NotInitialised);
        }
        let now = self.feature_level;
        if found > now { Err(Rejected::FeatureLevel { now, found }) } else { Ok(()) }
    }

    fn apply_command(&mut self, command: &Command, doubt: ClockDoubt) -> Result<Outcome, Rejected> {
        // Lifetimes use the command's own timestamp rather than the state's clock. Otherwise one
        // leader whose clock was ahead would expire the credentials that later leaders issue.
        let (Command { by, kind, .. }, at) = (command, command.at);
        match kind.asked().0 {
            CommandKind::InitMesh1(init) => return self.init(init, at),
            CommandKind::CreateToken1(token) => self.create_token(token, at, doubt)?,
            CommandKind::DeleteToken1(id) => self.delete_token(id)?,
            CommandKind::EnrolNode1(enrol) => self.enrol_node(enrol, at)?,
            CommandKind::EnrolServer1(enrol) => return self.enrol_server(enrol, at),
            CommandKind::ReplaceServer1(replace) => return self.replace_server(replace, at),
            CommandKind::RemoveServer1(name) => self.remove_server(name)?,
            CommandKind::SetNodeAddress1(set) => self.set_node_address(set)?,
            CommandKind::SetNodePolicy1 { node, policy } => self.set_node_policy(node, policy)?,
            CommandKind::RemoveNode1(node) | CommandKind::LeaveNode1(node) => {
                self.remove_node(node)?;
            }
            CommandKind::DrainNode1(drain) => self.drain_node(drain)?,
            CommandKind::AcceptLoss1(accept) => self.accept_loss(accept),
            CommandKind::ForgetNodes1(forget) => self.forget_nodes(forget),
            CommandKind::SyncInstances1(sync) => self.sync_instances(sync)?,
            CommandKind::SyncSources1(sync) => self.sync_sources(sync, at)?,
            CommandKind::SetHealth1(set) => self.set_health(set)?,
            CommandKind::SetLiveness1(set) => self.set_liveness(set),
            CommandKind::ApplyPolicy1(apply) => return self.apply_policy(by, apply, at),
            CommandKind::SetAccess1 { mode } => self.set_access(*mode)?,
            CommandKind::Revoke1(revocation) => self.revoke(revocation)?,
            CommandKind::Restore1(restore) => self.restore(by, restore)?,
            CommandKind::Restore2(restore) => self.restore(by, &restore.core)?,
            CommandKind::SetFeatureLevel1(level) => self.set_feature_level(*level)?,
            CommandKind::SetServerLevel1(set) => self.set_server_level(set)?,
            CommandKind::StageCa1(stage) => self.stage_ca(by, stage)?,
            CommandKind::StepCa1(step) => self.step_ca(step)?,
            CommandKind::RequestAnchor1(request) => self.request_anchor(request)?,
            CommandKind::LogIn1(login) => self.log_in(login, at)?,
            CommandKind::EndTrial1(end) => return self.finish_pending(by, end, at),
            // These only add an audit entry.
            CommandKind::Tap1(_)
            | CommandKind::TapDenied1(_)
            | CommandKind::WatchPolicy1 { .. }
            | CommandKind::RequestMaintenance1 { .. } => {}
            // Nested wrappers are rejected before this point, and only `ClusterState` has tables.
            CommandKind::Asked1(_)
            | CommandKind::ChangeRollout1(_)
            | CommandKind::ChangeSecrets1(_)
            | CommandKind::ChangeUsage1(_)
            | CommandKind::ChangeGroup1(..)
            | CommandKind::ChangeScale1(..) => {
                return Err(Rejected::Forbidden { by: by.to_string() });
            }
        }
        Ok(Outcome::Done(self.revision))
    }

    fn init(&mut self, init: &InitMesh1, at: UnixMillis) -> Result<Outcome, Rejected> {
        if let Some(mesh) = &self.mesh {
            return Err(Rejected::Initialised(mesh.trust_domain.clone()));
        }
        self.mesh = Some(Arc::new(Mesh {
            trust_domain: init.trust_domain.clone(),
            datacenter: init.datacenter.clone(),
            access: init.access,
            ca: init.ca.clone(),
            created_at: self.clock,
        }));
        check_token_lifetime(&init.token, at)?;
        self.feature_level = init.server.feature_level;
        self.server_id_last = init.server.id;
        self.servers.insert(init.server.name.clone(), Arc::new(init.server.clone()));
        self.tokens.insert(init.token.id.clone(), Arc::new(init.token.clone()));
        self.trust_modified = self.revision;
        Ok(Outcome::Done(self.revision))
    }

    /// Restores a backup. The current servers and their used IDs are kept.
    fn restore(&mut self, by: &Principal, restore: &Restore1) -> Result<(), Rejected> {
        let current_mesh = self.mesh.as_ref().ok_or(Rejected::NotInitialised)?;
        let reject = |reason: String| Err(Rejected::Restore(reason));
        let Some(backup_mesh) = &restore.state.mesh else {
            return reject("it contains no initialised mesh".to_owned());
        };
        if current_mesh.trust_domain != backup_mesh.trust_domain {
            let (found, expected) = (&backup_mesh.trust_domain, &current_mesh.trust_domain);
            return reject(format!("its trust domain is {found}, expected {expected}"));
        }
        let max_epoch = self.revision.epoch.max(restore.state.revision.epoch);
        if restore.epoch <= max_epoch {
            return reject(format!("epoch {} is not above {max_epoch}", restore.epoch));
        }
        // Reject values from which a counter could overflow.
        let counters = counters(&restore.state).into_iter().chain([restore.epoch]);
        if let Some(found) = counters.into_iter().find(|found| *found > COUNTER_MAX) {
            return reject(format!("it has a counter of {found}, expected at most {COUNTER_MAX}"));
        }
        let mut next = (*restore.state).clone();
        next.revision = Revision::new(restore.epoch, self.revision.index);
        next.clock = self.clock.max(next.clock);
        next.feature_level = self.feature_level;
        next.servers = self.servers.clone();
        let skipped_ids = if self.is_same_mesh(&next) { 0 } else { SERVER_IDS_SKIPPED };
        next.server_id_last = self.server_id_last.max(next.server_id_last + skipped_ids);
        next.policy.version = next.policy.version.max(self.policy.version) + 1;
        next.tokens = self.tokens_after_restore(&next);
        // Keep the current revocations, because a backup must not restore access.
        next.revoked = next.revoked.union(self.revoked.clone());
        next.preserve_ca(self);
        next.preserve_access_mode(self);
        next.preserve_audit(self);
        // A login in the backup may have been ended since.
        next.logins = self.logins.clone();
        next.preserve_addresses(self);
        next.preserve_versions(self, by);
        next.index_policy();
        if let Some(pending) = next.policy.trial.take() {
            // The version was never confirmed, so roll it back.
            next.roll_back(
                &pending,
                by,
                &format!("v{} of the backup was on trial", pending.version),
            );
        }
        next.preserve_node_policies(self)?;
        next.touch_all();
        *self = next;
        Ok(())
    }

    /// Returns whether `other` is a state of this same mesh, rather than of a mesh recreated with
    /// the same trust domain.
    pub(super) fn is_same_mesh(&self, other: &Self) -> bool {
        let created_at = |state: &Self| state.mesh.as_ref().map(|mesh| mesh.created_at);
        created_at(self) == created_at(other)
    }

    /// Marks everything as changed at this revision, so that no agent keeps a resource from another
    /// epoch.
    pub(super) fn touch_all(&mut self) {
        let revision = self.revision;
        self.trust_modified = revision;
        self.services = std::mem::take(&mut self.services)
            .into_iter()
            .map(|(name, mut entry)| {
                Arc::make_mut(&mut entry).modified = revision;
                (name, entry)
            })
            .collect();
        self.policy.services = std::mem::take(&mut self.policy.services)
            .into_iter()
            .map(|(name, mut entry)| {
                Arc::make_mut(&mut entry).modified = revision;
                (name, entry)
            })
            .collect();
    }

    /// Raises the feature level. It can only increase, and only to a level that every server
    /// supports.
    fn set_feature_level(&mut self, level: u32) -> Result<(), Rejected> {
        if level <= self.feature_level {
            return Err(Rejected::FeatureLevel { now: self.feature_level, found: level });
        }
        if let Some(behind) = self.servers.values().find(|server| server.feature_level < level) {
            let (server, speaks) = (behind.name.clone(), behind.feature_level);
            return Err(Rejected::ServerBehind { server, speaks, level });
        }
        let compared_standbys = self.supports(Feature::StandbyRules);
        self.feature_level = level;
        if self.supports(Feature::StandbyRules) && !compared_standbys {
            for service in self.policy.services.clone().keys() {
                if !self.standbys(service).is_empty() {
                    self.mark_policy_modified(service);
                }
            }
        }
        Ok(())
    }

    /// Records a server's feature level. A server can be downgraded, but not below the active
    /// level.
    fn set_server_level(&mut self, set: &SetServerLevel1) -> Result<(), Rejected> {
        if set.level < self.feature_level {
            return Err(Rejected::FeatureLevel { now: self.feature_level, found: set.level });
        }
        let record = self.servers.get_mut(&set.server);
        let record = record.ok_or_else(|| not_found("server", &set.server))?;
        Arc::make_mut(record).feature_level = set.level;
        Ok(())
    }
}

/// A value that no counter reaches by incrementing.
const COUNTER_MAX: u64 = u64::MAX / 2;

/// Returns all incrementing counters in `state`.
fn counters(state: &MeshState) -> Vec<u64> {
    let rotations = state.ca.as_ref().map_or(0, |history| history.rotations);
    let ends = state.audit_logs().flat_map(|log| [log.head.number, log.dropped.number]);
    ends.chain([state.policy.version, state.server_id_last, rotations]).collect()
}

/// Creates a `Rejected::NotFound` error.
pub(super) fn not_found(what: &str, name: impl ToString) -> Rejected {
    Rejected::NotFound { what: what.to_owned(), name: name.to_string() }
}

/// Returns `Rejected::TooMany` if `found` exceeds `max`.
pub(super) fn at_most(what: &str, found: usize, max: usize) -> Result<(), Rejected> {
    if found <= max {
        return Ok(());
    }
    Err(Rejected::TooMany { what: what.to_owned(), found: found as u64, max: max as u64 })
}
