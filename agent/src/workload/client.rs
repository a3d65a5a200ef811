//! Finds the service of a client of the Workload API.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_proxy::attest::{Caller, UnixClient};
use mesh_proxy::container_sockets::network_cookie;
use tokio::time::{Instant, timeout};

use super::api::{Status, WorkloadApi};

/// How often clients of unknown networks make the agent ask for those of the containers.
const REFRESH_PAUSE: Duration = Duration::from_secs(1);
const HELPER_TIMEOUT: Duration = Duration::from_secs(2);

/// The keys of the attached containers' networks, by cookie. A cookie is never reused.
#[derive(Default)]
pub(super) struct ContainerNetworks {
    keys: BTreeMap<u64, String>,
    refreshed_at: Option<Instant>,
}

/// An identified client.
pub(super) struct Workload {
    pub(super) service: ServiceName,
    /// The key of its container's network.
    pub(super) network: Option<String>,
}

impl WorkloadApi {
    /// Returns what `client` is now. A container is its network, and any other process its unit and user.
    pub(super) async fn identify(&self, client: &UnixClient) -> Result<Workload, Status> {
        if let Some(network) = self.container_network(client).await {
            let host = self.host.borrow().clone();
            let inside =
                host.instances.values().filter(|instance| instance.network() == Some(&network));
            let services = inside.map(|instance| instance.service.clone());
            let mut services = BTreeSet::from_iter(services);
            if let (Some(service), true) = (services.pop_first(), services.is_empty()) {
                return Ok(Workload { service, network: Some(network) });
            }
        }
        match self.callers.identify_unix(client) {
            Caller::Service(service) => Ok(Workload { service, network: None }),
            Caller::Other { uid } => Err(Status::denied(format!(
                "the process of user {uid} belongs to no service: give its unit and user in a service file"
            ))),
            Caller::Unknown { reason } => Err(Status::denied(format!(
                "the process cannot be identified ({})",
                reason.as_str()
            ))),
        }
    }

    async fn container_network(&self, client: &UnixClient) -> Option<String> {
        let cookie = client.foreign_network?;
        let mut networks = self.networks.lock().await;
        if !networks.keys.contains_key(&cookie)
            && networks.refreshed_at.is_none_or(|at| at.elapsed() >= REFRESH_PAUSE)
        {
            let host = self.host.borrow().clone();
            let attached = BTreeSet::from_iter(
                host.instances.values().filter_map(|instance| instance.network()),
            );
            networks.keys.retain(|_, key| attached.contains(key.as_str()));
            let asking = async {
                for key in attached {
                    networks
                        .keys
                        .extend(network_cookie(key).await.map(|cookie| (cookie, key.to_owned())));
                }
            };
            let _late = timeout(HELPER_TIMEOUT, asking).await;
            networks.refreshed_at = Some(Instant::now());
        }
        networks.keys.get(&cookie).cloned()
    }
}
