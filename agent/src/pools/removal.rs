//! Stops a slot that no file declares any more. It gets no new requests, but would keep its port.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::hostfile::Pool;
use mesh_core::name::InstanceId;
use tokio::time::{sleep, timeout};

use super::jobs::{STOP_RETRY, is_listening, wait_until_idle};
use super::manager::ManagerDeps;
use crate::starter::{self, Action};

/// A deployment may delete a file and write it again.
const GRACE: Duration = Duration::from_secs(5);

/// Stops the slot at `port` of the pool `name`, which `last` declared.
pub(super) async fn stop_slot(
    deps: ManagerDeps, name: InstanceId, port: u16, last: Option<Arc<Pool>>,
) -> Result<(), String> {
    sleep(GRACE).await;
    if let Some(pool) = &last {
        let idle = wait_until_idle(&deps, &pool.template.file.service, port);
        let _timed_out = timeout(Duration::from_millis(pool.drain_timeout_ms), idle).await;
    }
    let ip = last.map_or(Ipv4Addr::LOCALHOST.into(), |pool| pool.template.file.address);
    let address = SocketAddr::new(ip, port);
    // The same unit may now be declared as a plain instance.
    let is_adopted =
        || deps.host.borrow().instances.values().any(|other| other.listen_address() == address);
    while !is_adopted()
        && let Err(error) =
            starter::request(&starter::socket_path(), Action::Stop, name.as_str(), port).await
        && is_listening(address).await
    {
        tracing::error!(
            "the unit on port {port} of the removed pool {name} still runs, so stop it with systemctl: {error}"
        );
        sleep(STOP_RETRY).await;
    }
    Ok(())
}
