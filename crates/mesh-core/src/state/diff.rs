//! Computes the differences between two states, object by object, so that the state hash can be
//! updated incrementally.
//!
//! Maps that share structure are compared in time proportional to their difference.

use std::sync::Arc;

use imbl::ordmap::{DiffItem, OrdMap};
use imbl::ordset;
use serde::Serialize;

use super::{Addresses, MeshState, Policy, ReplacedFiles, ServiceInstances};
use crate::audit::{AuditEntry, AuditLog, AuditScope};
use crate::name::ServiceName;
use crate::revision::Revision;

/// Receives the differences between two states.
pub trait ChangeVisitor {
    /// Reports that the object `key` in `map` changed from `before` to `after`. A side is `None` if
    /// the object was added or removed.
    fn object<K: Serialize, V: Serialize>(
        &mut self, map: &'static str, key: K, before: Option<V>, after: Option<V>,
    );

    /// Like `object`, for an entry of the audit log `map`. Such an entry already has its own hash.
    fn audited(
        &mut self, map: &'static str, number: u64, before: Option<&AuditEntry>,
        after: Option<&AuditEntry>,
    ) {
        self.object(map, number, before, after);
    }
}

impl MeshState {
    /// Reports every object that differs from `before` to `visitor`. The remaining fields are in `husk`.
    pub fn changes(&self, before: &Self, visitor: &mut impl ChangeVisitor) {
        diff_single("mesh", before.mesh.as_ref(), self.mesh.as_ref(), visitor);
        diff_single("ca", before.ca.as_ref(), self.ca.as_ref(), visitor);
        diff_map("servers", &before.servers, &self.servers, visitor);
        diff_map("nodes", &before.nodes, &self.nodes, visitor);
        diff_map("tokens", &before.tokens, &self.tokens, visitor);
        for scope in AuditScope::ALL {
            let name = match scope {
                AuditScope::Admins => "audit",
                AuditScope::Operators => "audit_operators",
                AuditScope::Nodes => "audit_nodes",
            };
            let (old, new) = (entries(before.audit_log(scope)), entries(self.audit_log(scope)));
            for (number, old, new) in old.diff(&new).map(sides) {
                visitor.audited(name, *number, old.map(Arc::as_ref), new.map(Arc::as_ref));
            }
        }
        diff_map("files", &before.policy.files, &self.policy.files, visitor);
        diff_map("policies", &before.policy.services, &self.policy.services, visitor);
        diff_map("versions", &before.policy.versions, &self.policy.versions, visitor);
        diff_map("trial", &replaced_files(before), &replaced_files(self), visitor);
        diff_map("logins", &before.logins, &self.logins, visitor);
        diff_map("addresses", &before.addresses.by_service, &self.addresses.by_service, visitor);
        for item in before.revoked.diff(&self.revoked) {
            match item {
                ordset::DiffItem::Add(revocation) => {
                    visitor.object("revoked", revocation, None, Some(()))
                }
                ordset::DiffItem::Remove(revocation) => {
                    visitor.object("revoked", revocation, Some(()), None)
                }
            }
        }
        let empty = ServiceInstances::default();
        for item in before.services.diff(&self.services) {
            let (name, old, new) = match item {
                DiffItem::Add(name, new) => (name, None, Some(new)),
                DiffItem::Update { old: (name, old), new: (_, new) } => {
                    (name, Some(old), Some(new))
                }
                DiffItem::Remove(name, old) => (name, Some(old), None),
            };
            let modified = |entry: &ServiceInstances| entry.modified;
            visitor.object::<_, Revision>(
                "services",
                name,
                old.map(|entry| modified(entry)),
                new.map(|entry| modified(entry)),
            );
            let (old, new) = (old.map_or(&empty, |entry| entry), new.map_or(&empty, |entry| entry));
            diff_service(name, old, new, visitor);
        }
    }

    /// Returns the services whose instances or policy differ from `before`, possibly with
    /// duplicates.
    pub(crate) fn services_changed_since<'a>(
        &'a self, before: &'a Self,
    ) -> impl Iterator<Item = &'a ServiceName> {
        let registered = before.services.diff(&self.services).map(|item| sides(item).0);
        let policy_diff = before.policy.services.diff(&self.policy.services);
        registered.chain(policy_diff.map(|item| sides(item).0))
    }

    /// Returns the small remainder of the state without the objects that `changes` reports.
    #[must_use]
    pub fn husk(&self) -> Self {
        Self {
            mesh: None,
            ca: None,
            servers: OrdMap::new(),
            nodes: OrdMap::new(),
            services: OrdMap::new(),
            policy: Policy {
                version: self.policy.version,
                trial: self.policy.trial.as_ref().map(|pending| Arc::new(pending.without_files())),
                ..Policy::default()
            },
            tokens: OrdMap::new(),
            logins: OrdMap::new(),
            addresses: Addresses { last: self.addresses.last, by_service: OrdMap::new() },
            revoked: ordset::OrdSet::new(),
            audit: self.audit.as_ref().map(without_entries),
            audit_nodes: self.audit_nodes.as_ref().map(without_entries),
            audit_operators: self.audit_operators.as_ref().map(without_entries),
            ..self.clone()
        }
    }
}

fn replaced_files(state: &MeshState) -> ReplacedFiles {
    state.policy.trial.as_ref().map_or_else(OrdMap::new, |pending| pending.replaced.clone())
}

fn entries(log: Option<&Arc<AuditLog>>) -> OrdMap<u64, Arc<AuditEntry>> {
    log.map_or_else(OrdMap::new, |log| log.entries.clone())
}

/// Returns `log` with only the two ends of its chain.
fn without_entries(log: &Arc<AuditLog>) -> Arc<AuditLog> {
    Arc::new(AuditLog { entries: OrdMap::new(), ..AuditLog::clone(log) })
}

/// Reports the changes of one service: one object per instance, and one per node because a node may
/// have no instances.
fn diff_service(
    name: &ServiceName, old: &ServiceInstances, new: &ServiceInstances,
    visitor: &mut impl ChangeVisitor,
) {
    let empty = OrdMap::new();
    for item in old.instances.diff(&new.instances) {
        let (node, old, new) = match item {
            DiffItem::Add(node, new) => (node, None, Some(new)),
            DiffItem::Update { old: (node, old), new: (_, new) } => (node, Some(old), Some(new)),
            DiffItem::Remove(node, old) => (node, Some(old), None),
        };
        visitor.object("hosts", (name, node), old.map(OrdMap::len), new.map(OrdMap::len));
        for item in old.unwrap_or(&empty).diff(new.unwrap_or(&empty)) {
            let (id, old, new) = sides(item);
            visitor.object("instances", (name, node, id), old, new);
        }
    }
}

/// Reports a change of a singleton object. Usually it is unchanged.
fn diff_single<V: PartialEq + Serialize>(
    name: &'static str, old: Option<&Arc<V>>, new: Option<&Arc<V>>,
    visitor: &mut impl ChangeVisitor,
) {
    let same = match (old, new) {
        (Some(old), Some(new)) => Arc::ptr_eq(old, new) || old == new,
        (None, None) => true,
        (Some(_), None) | (None, Some(_)) => false,
    };
    if !same {
        visitor.object(name, (), old, new);
    }
}

pub(super) fn diff_map<K: Ord + Serialize, V: PartialEq + Serialize>(
    name: &'static str, old: &OrdMap<K, V>, new: &OrdMap<K, V>, visitor: &mut impl ChangeVisitor,
) {
    for item in old.diff(new) {
        let (key, old, new) = sides(item);
        visitor.object(name, key, old, new);
    }
}

/// Splits a diff item into its key, old value and new value.
pub(super) fn sides<'a, K, V>(
    item: DiffItem<'a, 'a, K, V>,
) -> (&'a K, Option<&'a V>, Option<&'a V>) {
    match item {
        DiffItem::Add(key, new) => (key, None, Some(new)),
        DiffItem::Update { old: (key, old), new: (_, new) } => (key, Some(old), Some(new)),
        DiffItem::Remove(key, old) => (key, Some(old), None),
    }
}
