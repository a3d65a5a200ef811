//! The steps that an agent performs before it starts its first task.

use std::fs::File;
use std::net::IpAddr;
use std::path::Path;

use mesh_core::revision::Revision;
use mesh_core::snapshot::ProxySnapshot;
use mesh_core::trust::Bundle;
use mesh_net::listeners::Listeners;
use mesh_net::tls::roots_from_pem;

use crate::config::AgentSettings;
use crate::control::advertise::AddressDetector;
use crate::error::RunError;
use crate::hot_restart::Predecessor;
use crate::identity::{self, EnrolError, Enrolled, IdentityStore};

/// Returns the config of a host that has just joined, which only contains the trust bundle.
pub(super) fn first_snapshot(enrolled: &Enrolled) -> Result<ProxySnapshot, RunError> {
    let roots = roots_from_pem(&enrolled.roots_pem).map_err(RunError::Trust)?;
    let trust_domain = enrolled.host.trust_domain.clone();
    let bundle = Bundle { trust_domain, roots, revoked: Vec::new() };
    let snapshot = ProxySnapshot::empty(enrolled.host.clone(), bundle);
    debug_assert_eq!(snapshot.revision, Revision::ZERO);
    Ok(snapshot)
}

/// Locks the data directory, which only one process may write to at a time.
pub(super) fn lock(data_dir: &Path) -> Result<File, RunError> {
    let to_error = |source| RunError::DataDir { path: data_dir.to_owned(), source };
    identity::private_dir(data_dir).map_err(to_error)?;
    let file = File::create(data_dir.join("lock")).map_err(to_error)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(std::fs::TryLockError::WouldBlock) => {
            Err(RunError::InUse { path: data_dir.to_owned() })
        }
        Err(std::fs::TryLockError::Error(source)) => Err(to_error(source)),
    }
}

/// Shows the previous process `predecessor` that this one can take over, without writing anything. Then
/// takes the data directory once that process has stopped writing to it.
pub(super) async fn take_over(
    config: &AgentSettings, listeners: &Listeners, predecessor: &Predecessor,
) -> Result<File, RunError> {
    listeners.adopt(predecessor.sockets(config.old_processes_max()).await?);
    match lock(&config.data_dir) {
        // The previous process holds the lock, as expected.
        Err(RunError::InUse { .. }) => {}
        Err(error) => return Err(error),
        Ok(_) => return Err(RunError::OtherDataDir { path: config.data_dir.clone() }),
    }
    let enrolled = IdentityStore::open(&config.data_dir)?.enrolled()?;
    enrolled.ok_or(EnrolError::NoToken)?;
    Ok(predecessor.prepared().await?)
}

/// Returns the address that other agents should dial, as far as it can be determined at startup.
///
/// Only a host that has yet to join waits for DNS. Any other host serves from the state on disk
/// even if DNS is unavailable, and registration determines the address later.
pub(super) fn first_address(
    config: &AgentSettings, store: &IdentityStore,
) -> Result<Option<IpAddr>, RunError> {
    let detector = AddressDetector::new(config);
    if matches!(store.enrolled(), Ok(None)) || matches!(store.node_key(), Ok(None)) {
        return detector.find().map(Some).map_err(|tried| RunError::Address { tried });
    }
    Ok(detector.guess(detector.load_cached()))
}
