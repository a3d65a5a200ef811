//! Lets an old process use the certificates that the main process renews, so that its connections
//! outlive the certificates that it had.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::snapshot::HostIdentity;
use mesh_net::telemetry::Chain;
use mesh_net::tls::Svid;
use mesh_proxy::state::identities::Identities;

use super::store::StoredSvid;
use super::{IdentityStore, StoreError, check_identity};
use crate::api_clients::ApiClients;

const READ_INTERVAL: Duration = Duration::from_secs(2);

/// Reads the certificates on disk, and never writes.
pub(crate) struct CertFollower {
    store: IdentityStore,
    host: HostIdentity,
    identities: Arc<Identities>,
    clients: Arc<ApiClients>,
    /// The services that had a certificate when this process was replaced, and `None` for the node.
    owners: Vec<Option<ServiceName>>,
    /// The chain that was last read for each of them.
    seen: BTreeMap<Option<ServiceName>, String>,
}

impl CertFollower {
    pub(crate) fn new(
        store: IdentityStore, host: HostIdentity, identities: Arc<Identities>,
        clients: Arc<ApiClients>,
    ) -> Self {
        let owners = identities.services().into_iter().map(Some).chain([None]).collect();
        Self { store, host, identities, clients, owners, seen: BTreeMap::new() }
    }

    /// Follows the certificates until the future is dropped.
    pub(crate) async fn run(mut self) {
        loop {
            let reading = tokio::task::spawn_blocking(move || {
                for owner in self.owners.clone() {
                    if let Err(error) = self.follow(owner) {
                        tracing::warn!("cannot use a renewed certificate: {}", Chain(&*error));
                    }
                }
                self
            });
            // A panic has already been logged.
            let Ok(follower) = reading.await else { return std::future::pending().await };
            self = follower;
            tokio::time::sleep(READ_INTERVAL).await;
        }
    }

    fn follow(&mut self, owner: Option<ServiceName>) -> Result<(), Box<dyn std::error::Error>> {
        let Some(StoredSvid { chain_pem, key_der }) = self.read(owner.as_ref())? else {
            // A certificate that was never on disk, because that was full, has not been removed.
            if let (Some(_), Some(service)) = (self.seen.remove(&owner), &owner) {
                self.identities.remove(service);
            }
            return Ok(());
        };
        if self.seen.insert(owner.clone(), chain_pem.clone()).as_ref() == Some(&chain_pem) {
            return Ok(());
        }
        let (id, source) = match &owner {
            Some(service) => (self.host.service_id(service), self.identities.service(service)),
            None => (self.host.node_id(), Some(self.identities.node())),
        };
        let svid = check_identity(Svid::from_kept(&chain_pem, &key_der)?, &id)?;
        let is_renewed = |held: Arc<Svid>| {
            let is_from_future = mesh_net::clock::now() < held.not_before;
            svid.serial != held.serial && (svid.not_before >= held.not_before || is_from_future)
        };
        if !source.is_none_or(|source| is_renewed(source.current())) {
            return Ok(());
        }
        match &owner {
            Some(service) => self.identities.put(service, svid),
            None => {
                self.identities.node().swap(svid);
                self.clients.renew();
            }
        }
        Ok(())
    }

    fn read(&self, owner: Option<&ServiceName>) -> Result<Option<StoredSvid>, StoreError> {
        if let Some(service) = owner {
            return self.store.svid(service);
        }
        let found = self.store.enrolled()?.zip(self.store.node_key()?);
        Ok(found.map(|(enrolled, key_der)| StoredSvid { chain_pem: enrolled.chain_pem, key_der }))
    }
}
