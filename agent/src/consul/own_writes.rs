//! Lets a service read its own writes, which reach the catalog by way of the servers.
//!
//! The next read waits, and not the write, so that a registrar's many writes still share log entries.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mesh_core::catalog::InstanceSpec;
use mesh_core::name::{InstanceId, ServiceName};
use mesh_sys::sync::Unpoisoned;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use super::checks::service_checks;
use super::listed::Listed;
use super::{ConsulDeps, local};
use crate::health::NODE_CHECK_PREFIX;

/// After this, the servers have probably refused the change.
pub(super) const CATCH_UP_MAX: Duration = Duration::from_secs(5);

type InstanceKey = (ServiceName, InstanceId);

/// By client, the instances that it has just changed, and until when its reads wait for each.
type PendingWrites = BTreeMap<ServiceName, BTreeMap<InstanceKey, Instant>>;

/// State kind: *ephemeral*.
#[derive(Default)]
pub(super) struct OwnWrites(Mutex<PendingWrites>);

impl OwnWrites {
    /// Runs `write`, and remembers what it has changed.
    pub(super) async fn track<T>(
        &self, deps: &ConsulDeps, caller: &ServiceName, write: impl Future<Output = T>,
    ) -> T {
        let before = local_specs(deps);
        let result = write.await;
        let after = local_specs(deps);
        let changed =
            before.keys().chain(after.keys()).filter(|key| before.get(key) != after.get(key));
        let deadline = Instant::now() + CATCH_UP_MAX;
        self.pending()
            .entry(caller.clone())
            .or_default()
            .extend(changed.map(|key| (key.clone(), deadline)));
        result
    }

    /// Waits until the catalog has what `caller` has written, unless the servers are away.
    pub(super) async fn catch_up(&self, deps: &ConsulDeps, caller: &ServiceName) {
        let Some(written) = self.pending().get(caller).cloned() else { return };
        let Some(deadline) = written.values().max() else { return };
        let mut changes = deps.catalog.clone();
        while deps.is_connected() {
            let Some(catalog) = changes.borrow_and_update().clone() else { return };
            let local = local_specs(deps);
            let is_listed_right = |key @ (service, id): &InstanceKey| {
                let mut all =
                    catalog.services.get(service).into_iter().flat_map(|listed| &listed.instances);
                let own =
                    all.find(|(_, it)| it.node.name == deps.identity.node && it.spec.id == *id);
                own.map(|(_, listed)| shown(&listed.spec)) == local.get(key).map(shown)
            };
            if written.keys().all(is_listed_right)
                || !matches!(timeout_at(*deadline, changes.changed()).await, Ok(Ok(())))
            {
                return;
            }
        }
    }

    fn pending(&self) -> MutexGuard<'_, PendingWrites> {
        let mut pending = self.0.lock().unpoisoned();
        let now = Instant::now();
        pending.retain(|_, written| {
            written.retain(|_, deadline| now < *deadline);
            !written.is_empty()
        });
        pending
    }
}

fn local_specs(deps: &ConsulDeps) -> BTreeMap<InstanceKey, InstanceSpec> {
    let listed = local::instances(deps).into_iter().filter(local::LocalInstance::is_listed);
    listed.map(|own| ((own.spec.service.clone(), own.spec.id.clone()), own.spec)).collect()
}

/// Leaves out the output of checks, which agents do not send for its own sake.
fn shown(spec: &InstanceSpec) -> Value {
    let checks = service_checks(Listed::new(spec, None));
    let statuses = Vec::from_iter(checks.iter().map(|check| (&check.label.id, check.status)));
    let of_node = spec.checks.iter().filter(|(name, _)| name.starts_with(NODE_CHECK_PREFIX));
    let of_node = Vec::from_iter(of_node.map(|(name, check)| (name, check.passing)));
    json!([spec.port, spec.weight, spec.meta, statuses, of_node])
}
