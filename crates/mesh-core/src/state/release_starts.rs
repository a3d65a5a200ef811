//! Starts the releases of services whose `[rollout.NAME]` table names no subsets.
//!
//! A start creates the two subsets in the policy's index, and a record like that of a declared
//! rollout. The files and the version of the policy stay as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;

use super::audit_format::{entry_body, list};
use super::table::{Applied, Context, Table};
use super::{ChangeVisitor, ClusterState, StateExtensions};
use crate::catalog::{Health, Liveness};
use crate::command::Rejected;
use crate::limits::META_BYTES_MAX;
use crate::name::{ServiceName, SubsetName};
use crate::policy::{Meta, Rollout, Subset};
use crate::rollout::history::selects;
use crate::rollout::{Comparison, ReleaseStart, RolloutPhase, RolloutRecord};
use crate::trust::may_write;

const KEYS_MAX: usize = 8;

pub(super) struct ReleaseStarts;

impl Table for ReleaseStarts {
    type Change<'a> = &'a ReleaseStart;

    fn apply(
        state: &mut ClusterState, start: &ReleaseStart, context: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        let (ReleaseStart { service, meta, message }, by) = (start, context.by);
        if !may_write(by, service) {
            return Err(Rejected::Forbidden {
                by: format!("{by} (starting a release of {service})"),
            });
        }
        check_meta(meta)?;
        let table = state.table_for_releases(service)?;
        let old = context.before.rollouts().get(service);
        // A pipeline that runs again finds its release as it is.
        if old.is_some_and(|old| old.canary_meta == *meta && old.phase != RolloutPhase::RolledBack)
        {
            return Ok(None.into());
        }
        let stable = state.serving_meta(service, meta)?;
        let spec = state.add_subsets(table, [&stable, meta])?;
        let fresh = state.record_for(&spec);
        let record = RolloutRecord {
            run: old.map_or(0, |old| old.run.saturating_add(1)).max(state.clock.0),
            phase: RolloutPhase::Progressing,
            step: 0,
            is_stalled: false,
            reason: message.clone(),
            counts: Comparison::default(),
            changed_at: state.clock,
            modified: state.revision,
            ..fresh
        };
        let mut after = format!("{} after {}", spec.to, spec.from);
        after.extend((!message.is_empty()).then(|| format!(" ({message})")));
        state.extensions.rollouts.insert(service.clone(), Arc::new(record));
        state.drop_past_subsets(service);
        state.core_mut().mark_routes_to(&BTreeSet::from([service]));
        state.record_releases(true);
        let before = old.map(|old| old.summary()).unwrap_or_default();
        Ok(Some(entry_body("start_rollout", service, before, after)).into())
    }

    fn restore(_: &mut ClusterState, _: &StateExtensions, _: bool) {}

    fn changes(_: &ClusterState, _: &ClusterState, _: &mut impl ChangeVisitor) {}
}

impl ClusterState {
    /// Puts the `current` releases back after a restore. They are no part of the policy, and the
    /// builds of a backup may be long gone.
    pub(super) fn keep_started_releases(
        &mut self, current: &OrdMap<ServiceName, Arc<RolloutRecord>>,
    ) {
        for service in self.services_with_releases() {
            let Some(record) = current.get(&service) else { continue };
            let Some(history) = self.releases().get(&service).cloned() else { continue };
            let stable = history.iter().find(|release| release.subset == record.spec.from);
            let Some(stable) = stable else { continue };
            let sides = [(&record.spec.from, &stable.meta), (&record.spec.to, &record.canary_meta)];
            let subsets = sides.map(|(name, meta)| (name.clone(), Subset { meta: meta.clone() }));
            self.core_mut().set_release_subsets(&service, subsets.into());
            self.extensions.rollouts.insert(service, Arc::clone(record));
        }
    }

    fn table_for_releases(&self, service: &ServiceName) -> Result<Rollout, Rejected> {
        match self.tables_of::<Rollout>(service).next() {
            Some(table) if !table.names_subsets() => Ok(table.clone()),
            Some(table) => Err(Rejected::Rollout(format!(
                "[rollout.{service}] in {} names its subsets: remove `from` and `to` to start \
                 releases by command",
                table.origin.file
            ))),
            None => Err(Rejected::Rollout(format!(
                "{service} has no rollout: add the line [rollout.{service}] to its policy, and \
                 apply that once"
            ))),
        }
    }

    /// Returns the metadata of the release that serves, from which `new` must differ.
    fn serving_meta(&self, service: &ServiceName, new: &Meta) -> Result<Meta, Rejected> {
        let refuse = |text: String| Err(Rejected::Rollout(text));
        let serving = match self.rollouts().get(service) {
            Some(record) => self.carrying_meta(record, new)?,
            None => self.first_serving_meta(service, new)?,
        };
        if serving == *new {
            return refuse(format!(
                "{} serves already: `mesh rollout abort {service}` ends a later release",
                describe(new)
            ));
        }
        // Otherwise a rollback could leave traffic on the canary's instances.
        if !serving.iter().any(|(key, value)| new.get(key).is_some_and(|own| own != value)) {
            return refuse(format!(
                "{} serves, and an instance could have both that and {}: name the new build by \
                 another value of the same key",
                describe(&serving),
                describe(new)
            ));
        }
        Ok(serving)
    }

    /// Returns the metadata of the serving side of `record`, unless that is down and the retired
    /// side gets its traffic. A build outside the next release gets none, so the release of `new`
    /// is refused if that would cut off an unproven build before `new` can take over.
    fn carrying_meta(&self, record: &RolloutRecord, new: &Meta) -> Result<Meta, Rejected> {
        let Rollout { service, from, to, .. } = &record.spec;
        let (serving, serving_meta) = self.serving_side(record);
        let other = if serving == to { from } else { to };
        let other_meta = self.meta_of(service, other);
        let is_up = |meta: &Meta| self.has_healthy_instance(service, meta);
        let is_replaced = !is_up(&serving_meta) && is_up(&other_meta) && other_meta != *new;
        if is_replaced && record.phase == RolloutPhase::Promoted {
            return Ok(other_meta);
        }
        if is_replaced && !is_up(new) {
            return Err(Rejected::Rollout(format!(
                "{other} gets all traffic of {service}, because {serving} has no healthy instance, \
                 and a new release would cut it off: first start {serving} or the new build, or \
                 stop {other}"
            )));
        }
        Ok(serving_meta)
    }

    fn has_healthy_instance(&self, service: &ServiceName, meta: &Meta) -> bool {
        self.instances(service).any(|instance| {
            let (spec, host) = (&instance.spec, self.nodes.get(&instance.node));
            selects(meta, spec)
                && (!spec.is_client_only() || spec.wakes_on_request())
                && spec.health == Health::Passing
                && host.is_some_and(|host| host.liveness != Liveness::Gone)
        })
    }

    /// Returns the values that all instances other than those of `new` have for its keys.
    fn first_serving_meta(&self, service: &ServiceName, new: &Meta) -> Result<Meta, Rejected> {
        let refuse = |text: String| Err(Rejected::Rollout(text));
        let mut found = BTreeSet::new();
        for instance in self.instances(service) {
            let (spec, node) = (&instance.spec, &instance.node);
            if selects(new, spec) || spec.is_client_only() && !spec.is_pool() {
                continue;
            }
            if let Some(key) = new.keys().find(|key| !spec.meta.contains_key(*key)) {
                return refuse(format!(
                    "instance {node}/{} has no meta key {key:?}, so it would lose its traffic: \
                     label the running instances with their build first",
                    spec.id
                ));
            }
            let own = spec.meta.iter().filter(|(key, _)| new.contains_key(*key));
            found.insert(Meta::from_iter(own.map(|(key, value)| (key.clone(), value.clone()))));
        }
        match &*Vec::from_iter(found) {
            [only] => Ok(only.clone()),
            [] => refuse(format!(
                "no build of {service} other than {} is registered, so there is nothing to compare \
                 with: deploy the first build without a rollout",
                describe(new)
            )),
            [first, second, ..] => refuse(format!(
                "both {} and {} serve {service}: stop all builds but one before the first release",
                describe(first),
                describe(second)
            )),
        }
    }

    /// Returns `table` from and to the subsets that select `metas`, and creates those.
    fn add_subsets(&mut self, table: Rollout, metas: [&Meta; 2]) -> Result<Rollout, Rejected> {
        let policy = self.service_policy(&table.service);
        let mut subsets: BTreeMap<SubsetName, Subset> =
            policy.map(|policy| policy.subsets.clone()).unwrap_or_default();
        let [from, to] = metas.map(|meta| {
            let known = subsets.iter().find(|(_, subset)| subset.meta == *meta);
            let name = known
                .map(|(name, _)| name.clone())
                .or_else(|| ReleaseStart::subset_name(meta, |name| !subsets.contains_key(name)))?;
            subsets.insert(name.clone(), Subset { meta: meta.clone() });
            Some(name)
        });
        let no_name = || Rejected::Rollout("no name is left for the release's subset".to_owned());
        let (from, to) = from.zip(to).ok_or_else(no_name)?;
        self.core_mut().set_release_subsets(&table.service, subsets);
        Ok(Rollout { from, to, ..table })
    }
}

fn check_meta(meta: &Meta) -> Result<(), Rejected> {
    let is_valid = |text: &String| {
        (1..=META_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control)
    };
    if (1..=KEYS_MAX).contains(&meta.len()) && meta.keys().chain(meta.values()).all(is_valid) {
        return Ok(());
    }
    Err(Rejected::Rollout(format!(
        "a release needs 1 to {KEYS_MAX} meta pairs such as build=43, whose keys and values have 1 \
         to {META_BYTES_MAX} bytes"
    )))
}

fn describe(meta: &Meta) -> String {
    list(meta.iter().map(|(key, value)| format!("{key}={}", value.escape_debug())))
}
