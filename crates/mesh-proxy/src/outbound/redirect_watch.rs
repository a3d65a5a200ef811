//! Asks an HTTP client to reconnect once the address that it has dialed leaves the mesh.
//!
//! The client's connection ends at this agent, so it would outlive the instance's registration, and
//! every further request on it would fail although the application still listens.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::resource::Endpoint;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::connection::close_signal::IDLE_CLOSE_GRACE;
use crate::container_sockets::NeighborPath;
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
    /// Set if the client is a container that has dialed another.
    pub(super) neighbor: Option<NeighborPath>,
}

/// The time for the firewall to drop the redirect, so that the next connection goes directly.
const FIREWALL_WAIT: Duration = Duration::from_millis(300);

impl RedirectWatch {
    /// Watches a connection of `caller` to `target` at the address `dialed`. Returns `None` if that
    /// address is not redirected for a transparent service.
    pub(super) fn start(
        worker: &Worker, caller: Option<ServiceName>, target: &Arc<InstanceTarget>, dialed: IpAddr,
    ) -> Option<Box<Self>> {
        let target = Arc::clone(target);
        if !worker.shared.config.read(|config| is_redirected(config, &target, dialed)) {
            return None;
        }
        let is_carried = move |config: &ProxyConfig| {
            is_redirected(config, &target, dialed)
                && !config.local.is_leaving()
                && !config.local.paused.contains(&target.service)
                && !caller.as_ref().is_some_and(|caller| config.local.is_withdrawn(caller))
        };
        Some(Self::until(worker, is_carried))
    }

    /// Watches a container's connection to the address of the container `target`.
    pub(super) fn of_neighbor(
        worker: &Worker, target: &Arc<InstanceTarget>, path: NeighborPath,
    ) -> Box<Self> {
        let target = Arc::clone(target);
        let mut watch = Self::until(worker, move |config| {
            is_usable(config, &target) || target.is_last_resort(config)
        });
        watch.neighbor = Some(path);
        watch
    }

    fn until(
        worker: &Worker, is_carried: impl Fn(&ProxyConfig) -> bool + Send + Sync + 'static,
    ) -> Box<Self> {
        let store = Arc::clone(&worker.shared.config);
        let mut changed = store.changed();
        let closing = worker.shared.closing.child_token();
        let close_idle = worker.shared.close_idle.child_token();
        let watch = Box::new(Self {
            closing: closing.clone(),
            close_idle: close_idle.clone(),
            neighbor: None,
        });
        let follow = close_idle.clone().run_until_cancelled_owned(async move {
            while store.read(&is_carried) && changed.changed().await.is_ok() {}
            sleep(FIREWALL_WAIT).await;
            closing.cancel();
            sleep(IDLE_CLOSE_GRACE).await;
            close_idle.cancel();
        });
        worker.spawn(async move { _ = follow.await });
        watch
    }
}

impl Drop for RedirectWatch {
    fn drop(&mut self) {
        self.close_idle.cancel();
    }
}

/// Returns whether `target` takes new requests.
pub(super) fn is_usable(config: &ProxyConfig, target: &InstanceTarget) -> bool {
    endpoint(config, target).is_some_and(|endpoint| endpoint.state.usable())
}

fn is_redirected(config: &ProxyConfig, target: &InstanceTarget, dialed: IpAddr) -> bool {
    // A replaced process no longer updates the confirmed addresses.
    endpoint(config, target).is_some()
        && config.service(&target.service).is_redirected()
        && config.local.confirmed.get(&target.service).is_some_and(|all| all.contains(&dialed))
}

fn endpoint<'a>(config: &'a ProxyConfig, target: &InstanceTarget) -> Option<&'a Endpoint> {
    let all = &config.snapshot.endpoints.get(&target.service)?.endpoints;
    let key = (&target.node, &target.instance);
    all.get(all.binary_search_by_key(&key, |endpoint| (&endpoint.node, &endpoint.instance)).ok()?)
}
