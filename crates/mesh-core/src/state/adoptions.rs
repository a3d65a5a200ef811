//! The table of the plans of adopted hosts. A node may host the services of its plan.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::apply::at_most;
use super::audit_format::{entry_body, list};
use super::diff::diff_map;
use super::table::{Applied, Context, Finished, Table};
use super::{ChangeVisitor, ClusterState, StateExtensions};
use crate::adoption::{AdoptionChange, FleetProposal, HostAdoption, HostPlan};
use crate::catalog::ServiceGlob;
use crate::command::{CommandKind, Rejected};
use crate::limits::INSTANCES_PER_NODE_MAX;
use crate::name::{NodeName, ServiceName};
use crate::time::UnixMillis;
use crate::trust::Principal;

impl ClusterState {
    /// Returns the plan of `node`, which is empty unless it is adopted.
    pub fn adoption_of(&self, node: &NodeName) -> HostAdoption {
        self.extensions.adoptions.get(node).map(|found| (**found).clone()).unwrap_or_default()
    }

    /// Marks the calls in `proposal` that would gain access to an adopted service.
    pub fn mark_new_rules(&self, proposal: &mut FleetProposal) {
        for rule in &mut proposal.rules {
            if proposal.services.get(&rule.to).is_some_and(|to| to.is_adopted) {
                rule.is_new = !self.has_allow_rule(&rule.from, &rule.to);
            }
        }
    }

    fn put_adoption(&mut self, node: &NodeName, new: &HostAdoption) -> Result<(), Rejected> {
        let old = self.adoption_of(node);
        if new.revision != old.revision {
            // A client repeats a change whose outcome it did not learn.
            let is_repeated = new.plan == old.plan && new.fallback == old.fallback;
            let (what, name) = ("a newer adoption plan of node".to_owned(), node.to_string());
            return if is_repeated { Ok(()) } else { Err(Rejected::Exists { what, name }) };
        }
        at_most("number of a host's adopted services", planned(new).len(), INSTANCES_PER_NODE_MAX)?;
        let (revision, changed_at) = (Some(self.revision), Some(self.clock));
        let granted = old.granted;
        self.store_adoption(node, HostAdoption { revision, changed_at, granted, ..new.clone() })
    }

    /// Stores `adoption`, and lets `node` host its services. A former service stays granted until
    /// the agent has deregistered it.
    fn store_adoption(
        &mut self, node: &NodeName, mut adoption: HostAdoption,
    ) -> Result<(), Rejected> {
        let glob = |service: &ServiceName| service.as_str().parse::<ServiceGlob>().ok();
        let former = BTreeSet::from_iter(adoption.granted.iter().filter_map(glob));
        let mut policy = self.node(node)?.policy.clone();
        policy.services.retain(|pattern| !former.contains(pattern));
        let registered = self.instances_on(node).map(|instance| &instance.spec.service);
        let needed = planned(&adoption).into_iter().chain(registered);
        adoption.granted = needed.filter(|service| !policy.allows(service)).cloned().collect();
        policy.services.extend(adoption.granted.iter().filter_map(glob));
        // This also tells the node's agent to fetch its plan.
        self.core_mut().set_node_policy(node, &policy)?;
        let is_empty = adoption.plan == HostPlan::default() && adoption.fallback.is_none();
        match is_empty && adoption.granted.is_empty() {
            true => self.extensions.adoptions.remove(node),
            false => self.extensions.adoptions.insert(node.clone(), Arc::new(adoption)),
        };
        Ok(())
    }

    /// Ends the grants that `node` no longer needs, and renews those that a rejoin has ended.
    fn update_grants(&mut self, node: &NodeName) {
        let Some(adoption) = self.extensions.adoptions.get(node).cloned() else { return };
        let mut needed = planned(&adoption);
        needed.extend(self.instances_on(node).map(|instance| &instance.spec.service));
        let is_barred = |service| self.node(node).is_ok_and(|host| !host.policy.allows(service));
        if needed.iter().copied().any(is_barred)
            || adoption.granted.iter().any(|service| !needed.contains(service))
        {
            let _has_left = self.store_adoption(node, HostAdoption::clone(&adoption));
        }
    }

    /// Describes the plans of some hosts for the audit log.
    fn describe_plans(&self, change: &AdoptionChange) -> String {
        let plans = Vec::from_iter(change.hosts.keys().map(|node| self.adoption_of(node).plan));
        let sum = |count: fn(&HostPlan) -> usize| plans.iter().map(count).sum::<usize>();
        format!(
            "instances {}, paused {}, closed {}",
            sum(|plan| plan.instances.len()),
            sum(|plan| plan.paused.len()),
            sum(|plan| plan.closed.len())
        )
    }
}

fn planned(adoption: &HostAdoption) -> BTreeSet<&ServiceName> {
    adoption.plan.instances.keys().chain(adoption.confirmed_plan().instances.keys()).collect()
}

pub(super) struct Adoptions;

impl Table for Adoptions {
    type Change<'a> = &'a AdoptionChange;

    fn apply(
        state: &mut ClusterState, change: &AdoptionChange, _: &Context<'_>,
    ) -> Result<Applied, Rejected> {
        let before = state.describe_plans(change);
        change.hosts.iter().try_for_each(|(node, new)| state.put_adoption(node, new))?;
        let nodes = list(change.hosts.keys());
        Ok(Some(entry_body("adopt", nodes, before, state.describe_plans(change))).into())
    }

    /// The plans return with the policy that they belong to. With a later plan, ports would stay
    /// closed to callers that the restored rules no longer redirect.
    fn restore(state: &mut ClusterState, backup: &StateExtensions, _is_same_mesh: bool) {
        state.extensions.adoptions = backup.adoptions.clone();
    }

    fn changes(before: &ClusterState, after: &ClusterState, visitor: &mut impl ChangeVisitor) {
        diff_map("adoptions", &before.extensions.adoptions, &after.extensions.adoptions, visitor);
    }

    fn after_command(state: &mut ClusterState, command: &Finished<'_>) {
        if let (Principal::Node(node), true) = (command.by, command.has_advanced) {
            state.update_grants(node);
        }
        // A host that joins under a former name must not inherit its plan.
        use CommandKind::{SetHealth1, SetLiveness1, SyncInstances1};
        let is_frequent =
            matches!(command.accepted, Some(SetHealth1(_) | SetLiveness1(_) | SyncInstances1(_)));
        if command.has_advanced && command.accepted.is_some() && !is_frequent {
            Self::clean_up(state, state.clock);
        }
    }

    fn clean_up(state: &mut ClusterState, _now: UnixMillis) {
        for node in state.extensions.adoptions.clone().keys() {
            if !state.nodes.contains_key(node) {
                state.extensions.adoptions.remove(node);
            }
        }
    }
}
