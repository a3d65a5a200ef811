//! The contract of a replicated table, and the one place that calls every table.
//!
//! A table is a field of `StateExtensions`. It does not check permissions or levels, advance the
//! revision, write the audit log or undo a failed change: [`ClusterState::change`] does that.

use super::{ChangeVisitor, ClusterState, StateExtensions};
use crate::audit::{AuditScope, EntryBody};
use crate::command::{CommandKind, Outcome, Rejected, TableChange, TableReply};
use crate::name::RequestId;
use crate::revision::Revision;
use crate::time::UnixMillis;
use crate::trust::Principal;

/// A replicated table. Every function must depend only on its arguments.
pub(super) trait Table {
    /// The payload of the table's commands. Its permission and feature are declared with it.
    type Change<'a>;

    /// Whether nothing is compiled from the table. Only its audited changes then advance the
    /// revision, so that frequent ones wake no agent and no blocking query.
    const IS_PRIVATE: bool = false;

    /// Applies `change` to `state`, a copy that is at the command's revision and is discarded after
    /// an error.
    fn apply(
        state: &mut ClusterState, change: Self::Change<'_>, context: &Context<'_>,
    ) -> Result<Applied, Rejected>;

    /// Decides what remains of the table after a restore, which has already replaced `state.core`.
    /// A backup of the same mesh must not bring back access that has since been taken away.
    fn restore(state: &mut ClusterState, backup: &StateExtensions, is_same_mesh: bool);

    /// Follows the recovery of a single server, which may have lost any later entries of the log.
    fn after_recovery(_state: &mut ClusterState, _now: UnixMillis) {}

    /// Reports every object that differs. Whatever this omits is missing from the state hash.
    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor);

    /// Follows any command, so that the table can keep in step with the rest of the state.
    fn after_command(_state: &mut ClusterState, _command: &Finished<'_>) {}

    /// Removes what is unused or has expired at `now`. It runs after each policy change, and in
    /// each hour of the mesh's clock that has a command. `now` counts no recent leap of the clock.
    fn clean_up(_state: &mut ClusterState, _now: UnixMillis) {}
}

/// Who asked for a change, and when.
pub(super) struct Context<'a> {
    pub(super) at: UnixMillis,
    pub(super) by: &'a Principal,
    pub(super) request: Option<&'a RequestId>,
    /// The revision of the command.
    pub(super) revision: Revision,
    /// The state before the command.
    pub(super) before: &'a ClusterState,
}

/// The result of an accepted change.
#[derive(Default)]
pub(super) struct Applied {
    pub(super) audit: Option<EntryBody>,
    /// The audit log, if it is not that of the principal.
    pub(super) audit_scope: Option<AuditScope>,
    /// The outcome, if it is not `Outcome::Done`.
    pub(super) outcome: Option<Outcome>,
    pub(super) reply: Option<TableReply>,
}

/// The outcome of a command, and the reply of its table.
pub(super) type Response = (Outcome, Option<TableReply>);

impl From<Option<EntryBody>> for Applied {
    fn from(audit: Option<EntryBody>) -> Self {
        Self { audit, ..Self::default() }
    }
}

/// A command that has been applied or rejected.
pub(super) struct Finished<'a> {
    /// The command, if it was accepted and is one of `CommandKind`.
    pub(super) accepted: Option<&'a CommandKind>,
    /// The change, if it was accepted and is one of `TableChange`.
    pub(super) accepted_change: Option<&'a TableChange>,
    pub(super) by: &'a Principal,
    /// The time of the command, and the mesh's clock before it.
    pub(super) at: UnixMillis,
    pub(super) earlier_clock: UnixMillis,
    pub(super) has_changed_policy: bool,
    /// Whether the command has raised the revision.
    pub(super) has_advanced: bool,
    /// The state before a command of `CommandKind`, if an instance had attributes or the command
    /// removes a node. Otherwise it is not kept, because that makes the command copy what it
    /// changes.
    pub(super) before: Option<&'a ClusterState>,
}

/// Registers each table with its field of `StateExtensions`, and with the commands that change it.
/// Tables are called in this order, which replicas of all releases must agree on.
macro_rules! tables {
    ($($table:ty { $($field:ident),* } $(for $source:ident: $pattern:pat => $change:expr)?;)*) => {
        impl ClusterState {
            /// Applies `command`, which is admissible, if it belongs to a table.
            pub(super) fn apply_to_table(
                &self, index: u64, command: AnyChange<'_>, context: &Context<'_>,
            ) -> Option<Result<(Self, Response), Rejected>> {
                match command {
                    $($(AnyChange::$source($pattern) => {
                        Some(self.change::<$table>(index, $change, context))
                    })?)*
                    AnyChange::Command(_) => None,
                }
            }

            pub(super) fn restore_tables(&mut self, backup: &StateExtensions, is_same_mesh: bool) {
                // A field that belongs to no table does not compile.
                let StateExtensions { $($($field: _,)*)* policy_index: _ } = backup;
                $(<$table>::restore(self, backup, is_same_mesh);)*
            }

            /// Lets each table react to the recovery of a single server at `now`.
            pub fn recover_tables(&mut self, now: UnixMillis) {
                $(<$table>::after_recovery(self, now);)*
            }

            /// Reports the changes of the tables that are private, or of those that are not.
            pub(super) fn table_changes(
                &self, before: &Self, are_private: bool, visitor: &mut impl ChangeVisitor,
            ) {
                $(if <$table>::IS_PRIVATE == are_private {
                    <$table>::changes(before, self, visitor);
                })*
            }

            pub(super) fn notify_tables(&mut self, command: &Finished<'_>) {
                $(<$table>::after_command(self, command);)*
            }

            pub(super) fn clean_up_tables(&mut self, now: UnixMillis) {
                $(<$table>::clean_up(self, now);)*
            }
        }
    };
}

/// The payload of either kind of log entry.
#[derive(Clone, Copy)]
pub(super) enum AnyChange<'a> {
    Command(&'a CommandKind),
    Table(&'a TableChange),
}

tables! {
    super::secrets::Secrets { secrets } for Command: CommandKind::ChangeSecrets1(change) => change;
    super::usage::Usage { usage } for Command: CommandKind::ChangeUsage1(change) => change;
    super::scale::ScaleOverrides { scale_overrides }
        for Command: CommandKind::ChangeScale1(service, change) => (service, change);
    super::groups::Groups { groups }
        for Command: CommandKind::ChangeGroup1(name, change) => (name, change);
    super::rollouts::Rollouts { rollouts, trial_gates, releases }
        for Command: CommandKind::ChangeRollout1(change) => change;
    super::attributes::Attributes { instance_attributes }
        for Table: TableChange::SyncInstances(sync) => sync;
    super::withdrawn_keys::WithdrawnKeys { withdrawn_keys };
    super::secrets::LoginKeyRotation {} for Table: TableChange::RotateLoginKeys(site) => site;
    super::secrets::Resealing {} for Table: TableChange::Reseal(change) => change;
    super::secrets::Logouts {} for Table: TableChange::LogOut(logout) => logout;
    super::usage::Purging {} for Table: TableChange::PurgeUsage(purge) => purge;
    super::kv::Kv { kv } for Table: TableChange::Kv(command) => command;
    super::upstream_ca::UpstreamChains { upstream_chains }
        for Table: TableChange::SetUpstreamChain(chain) => chain;
    super::sso::Sso { sso } for Table: TableChange::Sso(change) => change;
    super::peers::Peers { peers } for Table: TableChange::Peer(name, change) => (name, change);
    super::peer_usage::PeerUsage { peer_usage }
        for Table: TableChange::PeerUsage(name, balances) => (name, balances);
    super::agentless::AgentlessNodes { agentless, agentless_modified }
        for Table: TableChange::Agentless(change) => change;
    super::jwt_keys::JwtKeys { jwt_keys } for Table: TableChange::JwtKeys(change) => change;
    super::host_addresses::ClaimedAddresses { host_addresses, removed_hosts }
        for Table: TableChange::Addresses(change) => change;
    super::adoptions::Adoptions { adoptions } for Table: TableChange::Adoption(change) => change;
    super::transparency::TransparentCallers { transparent_callers };
    super::clock_steps::ClockSteps { clock_doubt };
    super::release_starts::ReleaseStarts {} for Table: TableChange::StartRelease(start) => start;
}

impl ClusterState {
    /// Returns the state after `change`, and the outcome.
    fn change<T: Table>(
        &self, index: u64, change: T::Change<'_>, context: &Context<'_>,
    ) -> Result<(Self, Response), Rejected> {
        let (mut next, revision) = (self.clone(), self.revision_at(index));
        if !T::IS_PRIVATE {
            next.core_mut().advance_to(revision, context.at);
        }
        let Applied { audit, audit_scope, outcome, reply } = T::apply(&mut next, change, context)?;
        if let Some(body) = audit {
            next.core_mut().advance_to(revision, context.at);
            let author = (context.by, self.owner_of(context.by));
            next.core_mut().append_audit_by(author, context.request, audit_scope, body);
        }
        let outcome = outcome.unwrap_or(Outcome::Done(next.revision));
        Ok((next, (outcome, reply)))
    }
}
