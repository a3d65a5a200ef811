//! Keeps one record for each `[rollout.NAME]` table, and applies changes to rollouts and to the
//! gates of an unconfirmed policy version. A change raises the revision of the service's routes.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;

use super::apply::{at_most, not_found};
use super::audit_format::{entry_body, list};
use super::diff::diff_map;
use super::table::{Applied, Context, Finished, Table};
use super::{ChangeVisitor, ClusterState, MeshState, PendingVersion, StateExtensions};
use crate::audit::EntryBody;
use crate::command::{CommandKind, Rejected};
use crate::feature::Feature;
use crate::name::ServiceName;
use crate::policy::{Gate, GateSet, Percent, Rollout, RolloutOptions, TableScope};
use crate::rollout::history::RETURNED;
use crate::rollout::{
    Comparison, RolloutAction, RolloutChange1, RolloutPhase, RolloutRecord, TrialGates,
};
use crate::time::UnixMillis;
use crate::trust::Principal;

impl ClusterState {
    /// Returns the rollouts by service.
    pub fn rollouts(&self) -> &OrdMap<ServiceName, Arc<RolloutRecord>> {
        &self.extensions.rollouts
    }

    /// Returns the further keys of the rollout of `service`, if it sets any.
    pub(crate) fn rollout_keys(&self, service: &ServiceName) -> Option<RolloutOptions> {
        self.rollouts().get(service)?;
        self.view().companions(service).find_map(|table| table.options.rollout_keys)
    }

    /// Returns whether `record` was rolled back because its canary never became healthy.
    pub fn has_failed_to_start(&self, record: &RolloutRecord) -> bool {
        let history = self.releases().get(&record.spec.service);
        history.is_some_and(|history| history.has_failed(&record.canary_meta))
    }

    /// Returns the gates of the unconfirmed policy version, if it has any.
    pub fn trial_gates(&self) -> Option<&TrialGates> {
        self.extensions.trial_gates.as_deref()
    }
}

pub(super) struct Rollouts;

impl Table for Rollouts {
    type Change<'a> = &'a RolloutChange1;

    fn apply(
        state: &mut ClusterState, change: &RolloutChange1, context: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        let entry = match change {
            RolloutChange1::Act { service, action, expected, reason, counts } => {
                let old = context.before.rollouts().get(service);
                let old = old.ok_or_else(|| not_found("rollout", service))?;
                if expected.is_some_and(|expected| expected != old.modified) {
                    let text = format!("rollout.{service} has changed: it is {}", old.summary());
                    return Err(Rejected::Rollout(text));
                }
                let mut record = RolloutRecord::clone(old);
                record.counts = counts.as_deref().copied().unwrap_or(old.counts);
                let entry = state.act_on_rollout(record, *action, reason)?;
                // Before the first step, the leader has no other reason to roll back.
                if (*action, old.step) == (Some(RolloutAction::Abort), 0)
                    && matches!(context.by, Principal::Server(_))
                    && state.supports(Feature::CanaryStarts)
                {
                    let at = state.clock;
                    let history = state.extensions.releases.entry(service.clone()).or_default();
                    Arc::make_mut(history).fail(old, reason, at);
                }
                entry
            }
            RolloutChange1::GateTrial(gates) => state.gate_trial(context.by, gates)?,
            RolloutChange1::FailTrial { version, reason } => {
                let pending = state.pending_version(*version)?;
                let core = state.core_mut();
                core.policy.trial = None;
                core.roll_back(
                    &pending,
                    context.by,
                    &format!("v{version} failed a gate: {reason}"),
                );
                core.allocate_addresses(context.before);
                entry_body("fail_policy_gate", format!("v{version}"), String::new(), reason.clone())
            }
        };
        Ok(Some(entry).into())
    }

    /// The records belong to the policy of the backup. The history stays, and then settles them.
    fn restore(state: &mut ClusterState, backup: &StateExtensions, is_same_mesh: bool) {
        let current = std::mem::replace(&mut state.extensions.rollouts, backup.rollouts.clone());
        if is_same_mesh {
            state.keep_started_releases(&current);
        } else {
            state.extensions.releases = backup.releases.clone();
        }
        state.extensions.trial_gates = backup.trial_gates.clone();
    }

    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor) {
        diff_map("rollouts", before.rollouts(), after.rollouts(), visitor);
        diff_map("releases", before.releases(), after.releases(), visitor);
        if before.trial_gates() != after.trial_gates() {
            visitor.object("trial_gates", (), before.trial_gates(), after.trial_gates());
        }
    }

    fn after_command(state: &mut ClusterState, command: &Finished<'_>) {
        state.drop_ended_gates();
        if command.has_changed_policy {
            state.sync_rollouts();
        }
        let is_action = matches!(command.accepted, Some(CommandKind::ChangeRollout1(_)))
            && !command.has_changed_policy;
        // The history is also empty when the feature level has just been raised.
        if is_action
            || command.has_changed_policy
            || state.releases().is_empty() && !state.rollouts().is_empty()
        {
            state.record_releases(is_action);
        }
    }

    /// A release may have got its first instances since its rollout changed.
    fn clean_up(state: &mut ClusterState, _now: UnixMillis) {
        state.record_releases(false);
    }
}

impl ClusterState {
    fn drop_ended_gates(&mut self) {
        let pending = self.policy.trial.as_ref().map(|pending| pending.version);
        let gates = &mut self.extensions.trial_gates;
        if let Some(ended) = gates.take_if(|trial| Some(trial.gates.id) != pending) {
            ended.services.iter().for_each(|name| self.core_mut().mark_policy_modified(name));
        }
    }

    /// Brings the records in line with the policy.
    fn sync_rollouts(&mut self) {
        let mut records = OrdMap::new();
        for spec in self.tables::<Rollout>().filter_map(|table| self.with_subsets(table)) {
            let (service, mut record) = (&spec.service, self.record_for(&spec));
            // A service whose table was deleted starts afresh, because it may use its labels again.
            if let Some(history) =
                self.releases().get(service).filter(|_| self.rollouts().contains_key(service))
            {
                history.settle(&mut record, &self.meta_of(service, &spec.from));
            }
            records.insert(service.clone(), Arc::new(record));
        }
        let old = std::mem::replace(&mut self.extensions.rollouts, records.clone());
        if self.supports(Feature::Releases) {
            let tables = Vec::from_iter(self.tables::<Rollout>().map(|it| it.service.clone()));
            tables.iter().chain(old.keys()).for_each(|service| self.drop_past_subsets(service));
        }
        let names = old.keys().chain(records.keys());
        let changed: BTreeSet<_> =
            names.filter(|name| old.get(*name) != records.get(*name)).collect();
        if !changed.is_empty() {
            self.core_mut().mark_routes_to(&changed);
        }
    }

    /// Returns `table` with the subsets of its current release, if it names none itself.
    fn with_subsets(&self, table: &Rollout) -> Option<Rollout> {
        let current = match table.names_subsets() {
            true => table,
            false => &self.rollouts().get(&table.service)?.spec,
        };
        Some(Rollout { from: current.from.clone(), to: current.to.clone(), ..table.clone() })
    }

    /// Removes the subsets of `service` that neither its file declares nor its rollout uses.
    pub(super) fn drop_past_subsets(&mut self, service: &ServiceName) {
        let Some(policy) = self.service_policy(service) else { return };
        let (mut kept, record) = (policy.subsets.clone(), self.rollouts().get(service));
        kept.retain(|name, _| {
            record.is_some_and(|it| [&it.spec.from, &it.spec.to].contains(&name))
        });
        if kept.len() < policy.subsets.len() {
            self.core_mut().set_release_subsets(service, kept);
        }
    }

    /// Returns the record for `spec`. A changed table starts over, except that a promoted release
    /// stays promoted, because its stable instances may be gone. That includes the previous
    /// release, when the table is reverted to it.
    pub(super) fn record_for(&self, spec: &Rollout) -> RolloutRecord {
        let old = self.rollouts().get(&spec.service);
        let canary_meta = self.meta_of(&spec.service, &spec.to);
        let mut record = RolloutRecord {
            spec: spec.clone(),
            canary_meta,
            promoted_meta: old.and_then(|old| old.promoted_meta.clone()),
            run: old.map_or(0, |old| old.run.saturating_add(1)).max(self.clock.0),
            phase: RolloutPhase::Progressing,
            step: 0,
            is_stalled: false,
            reason: String::new(),
            counts: Comparison::default(),
            changed_at: self.clock,
            modified: self.revision,
        };
        let Some(old) = old else { return record };
        if old.canary_meta != record.canary_meta {
            if old.share() == Percent::ALL {
                let is_promoted = old.phase == RolloutPhase::Promoted;
                record.promoted_meta = is_promoted.then(|| old.canary_meta.clone());
            } else if record.promoted_meta.take_if(|meta| *meta == record.canary_meta).is_some() {
                (record.phase, record.step) = (RolloutPhase::Promoted, spec.steps.len());
                RETURNED.clone_into(&mut record.reason);
            }
            return record;
        }
        if *spec == (Rollout { origin: spec.origin.clone(), ..old.spec.clone() }) {
            return RolloutRecord { spec: record.spec, ..RolloutRecord::clone(old) };
        }
        match old.phase {
            RolloutPhase::Promoted => {
                (record.phase, record.step) = (old.phase, spec.steps.len());
                record.reason.clone_from(&old.reason);
            }
            RolloutPhase::Paused => record.phase = old.phase,
            RolloutPhase::Progressing | RolloutPhase::RolledBack => {}
        }
        record
    }

    fn act_on_rollout(
        &mut self, mut record: RolloutRecord, action: Option<RolloutAction>, reason: &str,
    ) -> Result<EntryBody, Rejected> {
        let (service, before) = (record.spec.service.clone(), record.summary());
        record.is_stalled = action.is_none();
        if let Some(action) = action {
            record.act(action, self.clock).map_err(Rejected::Rollout)?;
            (record.reason, record.modified) = (reason.to_owned(), self.revision);
            self.core_mut().mark_routes_to(&BTreeSet::from([&service]));
        }
        let what = match action {
            None => "rollout_stalled",
            Some(RolloutAction::Pause) => "pause_rollout",
            Some(RolloutAction::Resume) => "resume_rollout",
            Some(RolloutAction::Promote | RolloutAction::PromoteFull) => "promote_rollout",
            Some(RolloutAction::Abort) => "abort_rollout",
            Some(RolloutAction::Retry) => "retry_rollout",
        };
        let entry = entry_body(what, &service, before, format!("{} ({reason})", record.summary()));
        self.extensions.rollouts.insert(service, Arc::new(record));
        Ok(entry)
    }

    fn gate_trial(&mut self, by: &Principal, gates: &GateSet) -> Result<EntryBody, Rejected> {
        let (pending, version) = (self.pending_version(gates.id)?, format!("v{}", gates.id));
        self.check_may_finish(by, &pending)?;
        at_most("number of gates", gates.gates.len(), Gate::COUNT_MAX)?;
        if self.trial_gates().is_some_and(|existing| existing.gates != *gates) {
            return Err(Rejected::Exists { what: "a gate of policy".to_owned(), name: version });
        }
        let changed = self.services_on_trial(&pending);
        // Agents count a request for the service that it is routed to.
        let mut services = changed.clone();
        for policy in changed.iter().filter_map(|name| self.service_policy(name)) {
            services.extend(policy.destinations().cloned());
        }
        for site in self.sites().filter(|site| pending.replaced.contains_key(&site.origin.file)) {
            services.extend(site.destinations().cloned());
        }
        services.iter().for_each(|name| self.core_mut().mark_policy_modified(name));
        self.extensions.trial_gates = Some(Arc::new(TrialGates { gates: gates.clone(), services }));
        Ok(entry_body("gate_policy", version, String::new(), list(&gates.gates)))
    }
}

impl MeshState {
    /// Returns the state that would result if `by` rolled back the unconfirmed policy version.
    pub fn without_pending_version(&self, by: &Principal) -> Self {
        let mut state = self.clone();
        if let Some(pending) = state.policy.trial.take() {
            state.roll_back(&pending, by, "");
        }
        state
    }

    /// Returns the services that the old or new text of the files of `pending` applies to.
    fn services_on_trial(&self, pending: &PendingVersion) -> BTreeSet<ServiceName> {
        let current = pending.replaced.keys().filter_map(|name| self.policy.files.get(name));
        let files = current.chain(pending.replaced.values().flatten());
        let (all, mut services) = (self.service_names(), BTreeSet::new());
        for object in files.flat_map(|active| &active.file.objects) {
            match object.scope() {
                TableScope::Service(name) => services.extend([name.clone()]),
                TableScope::Pattern(pattern) => {
                    services.extend(all.iter().filter(|name| pattern.matches(name)).cloned());
                }
                TableScope::Mesh => return all.into_iter().collect(),
            }
        }
        services
    }

    fn pending_version(&self, version: u64) -> Result<Arc<PendingVersion>, Rejected> {
        let pending = self.policy.trial.clone().filter(|pending| pending.version == version);
        pending.ok_or_else(|| not_found("pending policy version", format!("v{version}")))
    }

    /// Raises the revision of `services` and of those that route to them, whose routes contain the
    /// split for older agents.
    pub(super) fn mark_routes_to(&mut self, services: &BTreeSet<&ServiceName>) {
        let policies = self.policy.services.values().filter_map(|entry| entry.service.as_ref());
        let routing = policies.filter(|of| of.destinations().any(|to| services.contains(to)));
        let routing: Vec<_> = routing.map(|policy| policy.service.clone()).collect();
        for service in routing.iter().chain(services.iter().copied()) {
            self.mark_policy_modified(service);
        }
    }
}
