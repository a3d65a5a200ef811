//! Asks an HTTP client to reconnect once the address that it has dialed leaves the mesh.
//!
//! The client's connection ends at this agent, so it would outlive the instance's registration, and
//! every further request on it would fail although the application still listens.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::ServiceName;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::connection::close_signal::IDLE_CLOSE_GRACE;
use crate::state::members::InstanceTarget;
use crate::state::model::ProxyConfig;
use crate::worker::Worker;

/// The signals that end one connection gracefully. They also fire when the agent stops.
#[derive(Debug)]
pub(super) struct RedirectWatch {
    /// Responses ask the client to close the connection, and HTTP/2 sends GOAWAY.
    pub(super) closing: CancellationToken,
    /// An idle HTTP/1.1 connection is closed.
    pub(super) close_idle: CancellationToken,
}

/// The time for the firewall to drop the redirect, so that the next connection goes directly.
const FIREWALL_WAIT: Duration = Duration::from_millis(300);

impl RedirectWatch {
    /// Watches a connection of `caller` to `target` at the address `dialed`. Returns `None` if that
    /// address is not redirected for a transparent service.
    pub(super) fn start(
        worker: &Worker, caller: Option<ServiceName>, target: &Arc<InstanceTarget>, dialed: IpAddr,
    ) -> Option<Box<Self>> {
        let (store, target) = (Arc::clone(&worker.shared.config), Arc::clone(target));
        let mut changed = store.changed();
        if !store.read(|config| is_redirected(config, &target, dialed)) {
            return None;
        }
        let closing = worker.shared.closing.child_token();
        let close_idle = worker.shared.close_idle.child_token();
        let watch = Box::new(Self { closing: closing.clone(), close_idle: close_idle.clone() });
        let is_carried = move |config: &ProxyConfig| {
            is_redirected(config, &target, dialed)
                && !config.local.is_leaving()
                && !config.local.paused.contains(&target.service)
                && !caller.as_ref().is_some_and(|caller| config.local.is_withdrawn(caller))
        };
        let follow = close_idle.clone().run_until_cancelled_owned(async move {
            while store.read(&is_carried) && changed.changed().await.is_ok() {}
            sleep(FIREWALL_WAIT).await;
            closing.cancel();
            sleep(IDLE_CLOSE_GRACE).await;
            close_idle.cancel();
        });
        worker.spawn(async move { _ = follow.await });
        Some(watch)
    }
}

impl Drop for RedirectWatch {
    fn drop(&mut self) {
        self.close_idle.cancel();
    }
}

fn is_redirected(config: &ProxyConfig, target: &InstanceTarget, dialed: IpAddr) -> bool {
    let InstanceTarget { service, node, instance } = target;
    // A replaced process no longer updates the confirmed addresses.
    let is_registered = config.snapshot.endpoints.get(service).is_some_and(|all| {
        let found = all.endpoints.binary_search_by_key(&(node, instance), |endpoint| {
            (&endpoint.node, &endpoint.instance)
        });
        found.is_ok()
    });
    is_registered
        && config.service(service).is_redirected()
        && config.local.confirmed.get(service).is_some_and(|all| all.contains(&dialed))
}
