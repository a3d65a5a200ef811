//! Socket requests that change or query instance state: TTL updates, maintenance and drain.

use std::time::Duration;

use mesh_core::name::InstanceId;
use serde::Serialize;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::SocketService;
use crate::health::{HealthUpdate, ProbeResult};
use crate::registry::{HostCommand, OutOfServiceChange};

/// The timeout for one drain confirmation request.
const DRAINED_WAIT: Duration = Duration::from_secs(4);

/// The response to `ServiceDrained`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct DrainStatus {
    /// Whether the agent is connected to a server that can notify the callers.
    connected: bool,
    /// Whether all callers know about the drain.
    known: bool,
    /// The number of requests still in flight.
    open: u64,
}

impl SocketService {
    /// Passes a TTL update for `name` to the health checker.
    pub(super) async fn update_ttl(
        &self, name: &InstanceId, good: bool, output: String,
    ) -> Result<serde_json::Value, String> {
        let instances = self.host.borrow().to_state().meant(name)?;
        let (reply, reply_rx) = oneshot::channel();
        let update = HealthUpdate {
            instances: instances.clone(),
            tried: ProbeResult { good, output },
            reply,
        };
        let stopping = || "the agent is stopping".to_owned();
        self.health_updates.send(update).await.map_err(|_| stopping())?;
        reply_rx.await.map_err(|_| stopping())??;
        json(&instances)
    }

    /// Takes `name` out of service, or returns it to service.
    pub(super) async fn change(
        &self, name: InstanceId, change: OutOfServiceChange,
    ) -> Result<serde_json::Value, String> {
        let (reply, reply_rx) = oneshot::channel();
        json(&self.run_command(HostCommand::Change { name, change, reply }, reply_rx).await?)
    }

    /// Reports the progress of draining `name`.
    pub(super) async fn drained(&self, name: &InstanceId) -> Result<serde_json::Value, String> {
        let host = self.host.borrow().clone();
        let matched = host.to_state().meant(name)?;
        let in_service = |id: &&InstanceId| {
            host.instances.get(*id).is_some_and(|instance| instance.out.is_none())
        };
        if let Some(id) = matched.iter().find(in_service) {
            return Err(format!("{id} is in service, expected it to be drained first"));
        }
        let is_stopping = |id| {
            let container = host.instances.get(id).and_then(|instance| instance.container.as_ref());
            container.is_some_and(|container| container.is_stopping)
        };
        // It stops within seconds, whether or not the callers know.
        for id in matched.iter().filter(|id| is_stopping(*id)) {
            self.config_store.drain_fences().close_soon(id);
        }
        let connected = self.status_registry.status().server.is_some();
        let known = connected
            && timeout(DRAINED_WAIT, self.drains.wait_for_confirmation()).await.unwrap_or(false);
        let matched = matched.iter().filter_map(|id| host.instances.get(id));
        let mut open: u64 = 0;
        for instance in matched {
            if known {
                self.config_store.drain_fences().close_soon(&instance.id);
            }
            let port = instance.counted_port(instance.port);
            let calls = self.in_flight.calls(&instance.service, port).await;
            open = open.saturating_add(calls);
        }
        json(&DrainStatus { connected, known, open })
    }
}

pub(super) fn json(value: &impl Serialize) -> Result<serde_json::Value, String> {
    serde_json::to_value(value).map_err(|error| error.to_string())
}
