//! A connected client, and the checks that end its long-lived streams.

use std::net::IpAddr;
use std::sync::Arc;

use mesh_auth::{PasswordEntry, Session};
use mesh_core::name::SiteName;
use mesh_core::policy::RouteMatch;
use mesh_core::time::UnixMillis;
use mesh_net::clock;
use tokio::time::timeout;

use super::Gateway;
use super::client_certificate::ClientChain;
use super::client_limits::ConnectionPermit;
use super::sites::ServedSite;
use crate::connection::expiry;
use crate::upstream::pool::remaining;

/// The peer of one connection.
pub(super) struct GatewayClient {
    pub(super) gateway: Arc<Gateway>,
    /// The peer's address, or the one in its PROXY protocol header.
    pub(super) address: IpAddr,
    /// Whether that header says that the load balancer has ended TLS.
    pub(super) is_tls_at_proxy: bool,
    pub(super) chain: Option<Arc<ClientChain>>,
    pub(super) permit: ConnectionPermit,
}

impl GatewayClient {
    /// Completes when `site` is removed, it rejects the client at `address`, or the session or
    /// the password ends. A session comes with the start of its response, if that is a stream.
    pub(super) fn access_withdrawn(
        &self, site: SiteName, route: Option<RouteMatch>, address: IpAddr,
        session: Option<(Arc<Session>, Option<UnixMillis>)>, password: Option<Arc<PasswordEntry>>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let (gateway, chain) = (Arc::clone(&self.gateway), self.chain.clone());
        async move {
            let is_allowed = || {
                gateway.sites().by_name(&site).is_some_and(|site| {
                    let is_valid = |(session, stream_since): &(Arc<Session>, _)| {
                        let at =
                            expiry::check_time(session.expires_at, *stream_since, clock::now());
                        site.accepts_session(session, at)
                    };
                    let is_listed = |entry: &Arc<PasswordEntry>| {
                        site.basic_auth.is_none()
                            || site.passwords.as_ref().is_some_and(|file| file.contains(entry))
                    };
                    site.allows(address)
                        && route
                            .as_ref()
                            .is_none_or(|route| site.routes.keeps_client(route, address))
                        && password.as_ref().is_none_or(is_listed)
                        && accepts_chain(site, chain.as_deref())
                        && session.as_ref().is_none_or(is_valid)
                })
            };
            let deadline = session
                .as_ref()
                .map(|(session, since)| expiry::deadline(session.expires_at, *since));
            let mut changed = gateway.config.changed();
            while is_allowed() {
                // `gateway` keeps the sender alive, so waiting cannot fail.
                let change = changed.changed();
                match deadline.map(remaining) {
                    Some(left) if left.is_zero() => return,
                    Some(left) => drop(timeout(left, change).await),
                    None => drop(change.await),
                }
            }
        }
    }
}

/// Returns whether the `client_certificates` of `site` admit a client with `chain`.
pub(super) fn accepts_chain(site: &ServedSite, chain: Option<&ClientChain>) -> bool {
    let Some(settings) = &site.client_certificates else { return true };
    match chain {
        Some(chain) => {
            site.verifier.as_ref().is_some_and(|verifier| chain.is_accepted_by(verifier))
        }
        None => settings.optional,
    }
}
