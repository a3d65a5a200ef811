//! The parts of the config that decide which addresses this host redirects.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::ServiceName;
use tokio::time::{sleep, timeout};

use super::ConfigStore;
use crate::state::destinations::LocalDestinations;

/// How long the firewall helper gets to remove the redirects.
const REMOVAL_WAIT: Duration = Duration::from_secs(3);
/// The time for the handshakes that were redirected last.
const HANDSHAKE_WAIT: Duration = Duration::from_millis(500);

impl ConfigStore {
    /// Lets calls to transparent services go directly, and then runs `leave`. They would otherwise
    /// fail once this host has no identity. If `leave` fails, they are redirected again.
    ///
    /// # Errors
    /// Returns the error of `leave`.
    pub async fn suspend_redirects<T, E>(
        &self, leave: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut changed = self.changed();
        self.update_destinations(|local| local.is_suspended = true);
        if self.destinations().is_redirecting {
            let removed = changed.wait_for(|_| !self.destinations().is_redirecting);
            let _is_late = timeout(REMOVAL_WAIT, removed).await.is_err();
            sleep(HANDSHAKE_WAIT).await;
        }
        leave.await.inspect_err(|_| self.update_destinations(|local| local.is_suspended = false))
    }

    /// Returns what the agent must store of its destinations.
    pub fn destinations(&self) -> Arc<LocalDestinations> {
        Arc::clone(&self.active.load().local)
    }

    /// Replaces the destinations with those that the agent has stored.
    pub fn set_destinations(&self, stored: &LocalDestinations) {
        self.update_destinations(|local| local.clone_from(stored));
    }

    /// Publishes the transparent services that have a rule for this node.
    pub fn set_node_callees(&self, callees: &BTreeSet<ServiceName>) {
        if self.destinations().node_callees != *callees {
            self.update_destinations(|local| local.node_callees.clone_from(callees));
            self.wanted_changed.send_modify(|count| *count += 1);
        }
    }

    /// Returns the transparent services whose rules allow this node or one of its services.
    pub fn callees(&self) -> BTreeSet<ServiceName> {
        let config = self.current();
        let hosted = config.snapshot.hosted.values().map(|instance| &instance.service);
        let of_services = hosted.flat_map(|service| &config.service(service).callees);
        of_services.chain(&config.local.node_callees).cloned().collect()
    }

    /// Returns the callees, and the upstreams that this host's services declare.
    pub(crate) fn called_services(&self) -> BTreeSet<ServiceName> {
        &self.called_by(|_| true) | &self.destinations().node_callees
    }

    /// Like `called_services`, without those that only withdrawn services call.
    pub(crate) fn redirected_services(&self) -> BTreeSet<ServiceName> {
        let local = self.destinations();
        if local.is_leaving() {
            return BTreeSet::new();
        }
        let called = &self.called_by(|caller| !local.is_withdrawn(caller)) | &local.node_callees;
        &called - &local.paused
    }

    /// Returns the callees and the declared upstreams of some local services.
    pub(crate) fn called_by(
        &self, is_caller: impl Fn(&ServiceName) -> bool,
    ) -> BTreeSet<ServiceName> {
        let (config, declared) = (self.current(), self.declared_upstreams.load());
        let hosted = config.snapshot.hosted.values().map(|instance| &instance.service);
        let callers = hosted.filter(|caller| is_caller(caller));
        let upstreams = declared.iter().filter(|(caller, _)| is_caller(caller));
        let callees = callers.flat_map(|caller| &config.service(caller).callees);
        callees.chain(upstreams.map(|(_, upstream)| upstream)).cloned().collect()
    }

    /// Lets services behave as their policy says, once their former redirects must have ended.
    pub(crate) fn end_former_transparency(&self) {
        if self.current().services().any(|(_, service)| service.has_outlived_transparency()) {
            self.active.rcu(|current| current.converted_again());
            self.generation.send_modify(|generation| *generation += 1);
        }
    }

    pub(crate) fn update_destinations(&self, change: impl Fn(&mut LocalDestinations)) {
        let changed = |before: &LocalDestinations| {
            let mut local = before.clone();
            change(&mut local);
            local
        };
        let before = self.destinations();
        if changed(&before) != *before {
            self.active.rcu(|current| current.with_local(changed(&current.local)));
            self.generation.send_modify(|generation| *generation += 1);
        }
    }
}
