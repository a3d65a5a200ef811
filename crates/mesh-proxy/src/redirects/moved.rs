//! Reports the floating addresses that have moved to a host without their service. Calls to those
//! go directly, and the port of the new holder is open to everyone.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_core::diagnosis::NOT_REDIRECTED;
use mesh_core::intercept::Destinations;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::remedy;
use mesh_sys::sync::Unpoisoned;
use tokio::time::sleep;

use super::confirm::handshake;
use crate::state::config_store::ConfigStore;
use crate::worker::Worker;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const ADDRESSES_MAX: usize = 64;

/// Remembers that `holder` no longer has `ip`, if this host has called its `service` there.
pub(super) fn note(store: &ConfigStore, service: &ServiceName, ip: IpAddr, holder: &NodeName) {
    let config = store.current();
    let endpoints = config.endpoints_of(service).filter(|endpoint| endpoint.node == *holder);
    for (first, last) in endpoints.flat_map(|endpoint| config.host_ports(service, endpoint)) {
        let is_service = |at: &SocketAddr| at.ip() == ip && (first..=last).contains(&at.port());
        let dialed =
            store.used_paths.lock().unpoisoned().iter().map(|path| path.0).find(is_service);
        if let Some(address) = dialed.filter(|_| config.local.moved.len() < ADDRESSES_MAX) {
            let former = || (service.clone(), holder.clone());
            store.update_destinations(|local| _ = local.moved.insert(address, former()));
        }
    }
}

/// Forgets the addresses that are `redirected` again or excepted, and those whose service has left
/// its former holder.
pub(super) fn forget_settled(
    store: &ConfigStore, redirected: &BTreeSet<(IpAddr, u16, u16)>, exceptions: &Destinations,
) {
    let (config, called) = (store.current(), store.called_services());
    store.update_destinations(|local| {
        local.moved.retain(|address, (service, holder)| {
            let is_there = config.endpoints_of(service).any(|endpoint| endpoint.node == *holder);
            called.contains(service)
                && (is_there || !config.snapshot.endpoints.contains_key(service))
                && !super::covers(redirected, *address)
                && !exceptions.except.iter().any(|net| net.contains(address.ip()))
        });
    });
}

/// Checks the addresses for as long as the proxy runs. One that nobody answers is out of use, and
/// one with the service's certificate has not moved.
pub(crate) async fn report_moved_addresses(worker: Arc<Worker>) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let (worker, local) = (&worker, worker.shared.config.destinations());
        let checks = local.moved.iter().map(|(address, (service, holder))| async move {
            let config = worker.shared.config.current();
            let port = config.endpoints_of(service).next()?.address.port();
            drop(config);
            let error = handshake(worker, service, (address.ip(), port).into()).await.err()?;
            let unanswered =
                [ErrorKind::TimedOut, ErrorKind::HostUnreachable, ErrorKind::NetworkUnreachable];
            (!unanswered.contains(&error.kind())).then_some((address, service, holder))
        });
        for (address, service, holder) in
            futures_util::future::join_all(checks).await.into_iter().flatten()
        {
            let message = format!(
                "calls to {service} at {address} go directly, without the mesh, because that \
                 address has moved from {holder} to a host that lacks the service"
            );
            let fix = remedy::register_standby(service, address.ip()).into();
            let condition = Condition::warning(NOT_REDIRECTED, Some(service.clone()), message, fix);
            let subject = format!("moved {address}");
            worker.shared.members.report(&subject, 2 * CHECK_INTERVAL, condition);
        }
    }
}
