//! The whole replicated state: `MeshState`, whose fields are frozen, and the tables beside it.

use std::ops::Deref;
use std::sync::Arc;

use super::table::{AnyChange, Context, Finished, Response};
use super::{ChangeVisitor, MeshState, StateExtensions};
use crate::command::{Command, CommandKind, LogEntry, Outcome, Rejected, TableCommand, TableReply};
use crate::feature::Feature;
use crate::name::RequestId;
use crate::time::UnixMillis;
use crate::trust::Principal;

/// The interval of the mesh's clock at which expired data is removed, in milliseconds.
const CLEAN_UP_EVERY_MS: u64 = 3_600_000;

/// The state that Raft replicates. It is cheap to clone.
///
/// Only a log index identifies it, because private tables change without a new revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterState {
    /// The catalog, policy and trust.
    pub core: Arc<MeshState>,
    /// Everything else.
    pub extensions: StateExtensions,
}

impl ClusterState {
    /// Joins the two parts, and indexes the policy.
    pub fn new(core: Arc<MeshState>, extensions: StateExtensions) -> Self {
        let mut state = Self { core, extensions };
        state.update_index();
        state
    }

    /// Applies the log entry at `index`. The new state depends only on the old state and the entry.
    /// A rejected entry changes nothing.
    pub fn apply_entry(&mut self, index: u64, entry: &LogEntry) -> Outcome {
        self.apply_with_reply(index, entry).0
    }

    /// Like `apply_entry`, and also returns the reply of the entry's table, if that has one.
    pub fn apply_with_reply(
        &mut self, index: u64, entry: &LogEntry,
    ) -> (Outcome, Option<TableReply>) {
        match entry {
            LogEntry::Command(command) => (self.apply(index, command), None),
            LogEntry::Table(command) => self.apply_table_command(index, command),
        }
    }

    /// Like [`MeshState::apply`], but also handles the commands for the extensions.
    pub fn apply(&mut self, index: u64, command: &Command) -> Outcome {
        let (before, (kind, request)) = (self.clean_up_trigger(), command.kind.asked());
        let needs_earlier = !self.extensions.instance_attributes.is_empty()
            || matches!(kind, CommandKind::RemoveNode1(_));
        let (earlier, revision) = (needs_earlier.then(|| self.clone()), self.revision);
        let earlier_clock = self.clock;
        let author = (command.at, &command.by, request);
        let outcome = match self.check_admissible(command) {
            Ok(()) => self
                .change_table(index, AnyChange::Command(kind), author)
                .map_or_else(|| self.change_core(index, command), |(outcome, _)| outcome),
            Err(error) => Outcome::Rejected(error),
        };
        let accepted = (!matches!(outcome, Outcome::Rejected(_))).then_some(kind);
        let finished = Finished {
            accepted,
            accepted_change: None,
            by: &command.by,
            at: command.at,
            earlier_clock,
            has_changed_policy: self.policy.version != before.0,
            has_advanced: self.revision != revision,
            before: earlier.as_ref(),
        };
        self.finish(before, &finished);
        outcome
    }

    /// Reports every object of either part that differs from `before` to `visitor`.
    pub fn changes(&self, before: &Self, visitor: &mut impl ChangeVisitor) {
        self.revised_changes(before, visitor);
        self.private_changes(before, visitor);
    }

    /// Like `changes`, for the objects that cannot change while the revision stays the same.
    pub fn revised_changes(&self, before: &Self, visitor: &mut impl ChangeVisitor) {
        self.core.changes(&before.core, visitor);
        self.table_changes(before, false, visitor);
    }

    /// Like `changes`, for the other objects, such as those of the KV store.
    pub fn private_changes(&self, before: &Self, visitor: &mut impl ChangeVisitor) {
        self.table_changes(before, true, visitor);
    }

    /// Returns these tables with another `core`.
    pub fn with_core(&self, core: Arc<MeshState>) -> Self {
        Self::new(core, self.extensions.clone())
    }

    /// Returns `core` for modification, after copying it if it is shared.
    pub fn core_mut(&mut self) -> &mut MeshState {
        Arc::make_mut(&mut self.core)
    }

    fn apply_table_command(&mut self, index: u64, command: &TableCommand) -> Response {
        let (before, TableCommand { at, by, request, change }) = (self.clean_up_trigger(), command);
        let (revision, earlier_clock) = (self.revision, self.clock);
        let forbidden = || Rejected::Forbidden { by: by.to_string() };
        let permitted = if change.is_permitted(by) { Ok(()) } else { Err(forbidden()) };
        let response = match permitted.and_then(|()| self.check_level(change.feature().level())) {
            Ok(()) => self
                .change_table(index, AnyChange::Table(change), (*at, by, request.as_ref()))
                .unwrap_or_else(|| (Outcome::Rejected(forbidden()), None)),
            Err(error) => (Outcome::Rejected(error), None),
        };
        let finished = Finished {
            accepted: None,
            accepted_change: (!matches!(response.0, Outcome::Rejected(_))).then_some(change),
            by,
            at: *at,
            earlier_clock,
            has_changed_policy: self.policy.version != before.0,
            has_advanced: self.revision != revision,
            before: None,
        };
        self.finish(before, &finished);
        response
    }

    fn change_table(
        &mut self, index: u64, change: AnyChange<'_>,
        (at, by, request): (UnixMillis, &Principal, Option<&RequestId>),
    ) -> Option<Response> {
        let context = Context { at, by, request, revision: self.revision_at(index), before: self };
        Some(match self.apply_to_table(index, change, &context)? {
            Ok((next, response)) => {
                *self = next;
                response
            }
            Err(error) => (Outcome::Rejected(error), None),
        })
    }

    fn change_core(&mut self, index: u64, command: &Command) -> Outcome {
        let (owner, doubt) = (self.owner_behind(command), self.clock_doubt(command.at));
        let backup = match command.kind.asked().0 {
            CommandKind::Restore1(_) => &StateExtensions::default(),
            CommandKind::Restore2(restore) => &restore.extensions,
            _ => return self.core_mut().apply_admissible(index, command, owner.as_ref(), doubt),
        };
        let before = Arc::clone(&self.core);
        let outcome = self.core_mut().apply_admissible(index, command, owner.as_ref(), doubt);
        if !matches!(outcome, Outcome::Rejected(_)) {
            self.restore_tables(backup, before.is_same_mesh(self));
        }
        outcome
    }

    /// Returns the policy version and the hour. Tables are cleaned up when either changes.
    fn clean_up_trigger(&self) -> (u64, u64) {
        (self.policy.version, self.clock.0 / CLEAN_UP_EVERY_MS)
    }

    fn finish(&mut self, before: (u64, u64), command: &Finished<'_>) {
        self.update_index();
        self.notify_tables(command);
        if self.clean_up_trigger() != before {
            self.clean_up_tables(self.certain_time(command.at));
        }
    }
}

impl MeshState {
    /// Returns whether all servers support `feature`.
    pub fn supports(&self, feature: Feature) -> bool {
        feature.is_supported_at(self.feature_level)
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
        Self::new(Arc::new(core), StateExtensions::default())
    }
}
