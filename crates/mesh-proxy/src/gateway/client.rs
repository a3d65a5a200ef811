//! A connected client, and the checks that end its long-lived streams.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_auth::Session;
use mesh_core::name::SiteName;
use mesh_net::clock;
use tokio::time::timeout;

use super::Gateway;
use super::client_limits::ConnectionPermit;
use crate::upstream::pool::remaining;

/// The client on one connection.
pub(super) struct GatewayClient {
    pub(super) gateway: Arc<Gateway>,
    /// The peer's address, or the one in its PROXY protocol header.
    pub(super) address: IpAddr,
    pub(super) permit: ConnectionPermit,
}

impl GatewayClient {
    /// Completes when `site` is removed, its rules reject this client, or `session` ends.
    pub(super) fn access_withdrawn(
        &self, site: SiteName, session: Option<Arc<Session>>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let (gateway, address) = (Arc::clone(&self.gateway), self.address);
        async move {
            let is_allowed = || {
                gateway.sites().by_name(&site).is_some_and(|site| {
                    let is_valid =
                        |session: &Session| session.still_valid(&site.edge, clock::now());
                    site.allows(address) && session.as_deref().is_none_or(is_valid)
                })
            };
            let mut changed = gateway.config.changed();
            while is_allowed() {
                // `gateway` keeps the sender alive, so waiting cannot fail.
                let change = changed.changed();
                match session.as_ref().map(|session| remaining(session.expires_at)) {
                    Some(Duration::ZERO) => return,
                    Some(left) => drop(timeout(left, change).await),
                    None => drop(change.await),
                }
            }
        }
    }
}
