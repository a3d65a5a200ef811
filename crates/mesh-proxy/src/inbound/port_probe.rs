//! Tells a caller's agent whether an instance is healthy, or listens on a port.

use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::snapshot::Health;
use mesh_link::Target;
use tokio::time::{Instant, sleep};

use super::dialer::DialTarget;
use super::target::dialed_instance;
use crate::connection::peer::VerifiedPeer;
use crate::container_sockets::NeighborPath;
use crate::worker::Worker;

/// How long the response to a waiting probe is held back while the port is closed. Only agents of
/// 0.1.2 send those.
const PROBE_WAIT: Duration = Duration::from_secs(5);
const PROBE_PAUSE: Duration = Duration::from_millis(100);

impl Worker {
    /// Returns whether `target` passes its checks and is in service, or is a pool that starts on demand.
    pub(crate) fn is_serving(&self, service: &ServiceName, target: &Target) -> bool {
        let snapshot = self.load();
        let instance = self.shared.config.instance_named(&snapshot, &target.instance);
        let instance = instance.filter(|one| one.service == *service);
        let can_wake = |id| self.shared.config.pools().get(id).is_some_and(|gate| gate.can_wake());
        instance.is_some_and(|one| {
            one.health == Health::Passing || one.address.port() == 0 && can_wake(&one.id)
        }) || self.replacement(&snapshot, service).is_some()
    }

    /// Returns whether a connection of `peer` to `target` would find its port open. With `waits`,
    /// returns `false` only after `PROBE_WAIT`, so that the caller learns of a restart at once.
    pub(crate) async fn is_member_listening(
        &self, peer: Option<&VerifiedPeer>,
        (service, target, neighbor): (&ServiceName, &Target, Option<NeighborPath>), waits: bool,
    ) -> bool {
        let deadline = Instant::now() + PROBE_WAIT;
        loop {
            let config = self.shared.config.current();
            let settings = config.service(service);
            let store = &self.shared.config;
            let Some(instance) = dialed_instance(store, &config.snapshot, service, target) else {
                return !settings.pins_addresses()
                    && self.replacement(&config.snapshot, service).is_some();
            };
            // The slot of a pool starts on demand, and other services' ports are not disclosed.
            let listeners = store.app_listeners();
            let is_container = listeners.get(&instance.id).is_some_and(|of| of.network().is_some());
            if !settings.pins_addresses() && !is_container
                || store.pools().get(&instance.id).is_some()
            {
                return true;
            }
            let dialed = DialTarget { instance, address: instance.address, port: target.port };
            let Ok(mut dialer) = self.app_dialer(dialed, peer, settings) else { return false };
            dialer.neighbor = neighbor;
            let is_open = dialer.is_open(&self.shared.callers).await;
            if is_open || !waits || Instant::now() >= deadline || self.shared.closing.is_cancelled()
            {
                return is_open;
            }
            sleep(PROBE_PAUSE).await;
        }
    }
}
