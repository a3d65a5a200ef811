//! Holds the client for the servers' API and rebuilds it when the node certificate is renewed.

use std::sync::Arc;

use arc_swap::ArcSwap;
use mesh_net::client::{ADDRESSES_MAX, Client, ClientBuilder, ClientError, Trust};
use mesh_net::tls::{SvidSource, TrustStore};
use tokio::sync::watch;

/// The current API client. A connection stays bound to the certificate that it was opened with,
/// even after that expires, so a renewed certificate needs new connections.
#[derive(Debug)]
pub(crate) struct ApiClients {
    current: ArcSwap<Client>,
    identity: Arc<SvidSource>,
    trust: Arc<TrustStore>,
    /// The addresses from the settings. They are always retained, so that an operator can recover
    /// from a wrong list sent by the servers.
    configured: Vec<String>,
    addresses: watch::Sender<Vec<String>>,
    renewed: watch::Sender<u64>,
    /// Notified when a server accepts the node's certificate only for its renewal.
    pub(crate) renewal_demanded: tokio::sync::Notify,
}

impl ApiClients {
    /// Creates a client for the `configured` servers plus the previously discovered ones in `discovered`.
    pub(crate) fn new(
        identity: Arc<SvidSource>, trust: Arc<TrustStore>, configured: Vec<String>,
        discovered: &[String],
    ) -> Result<Self, ClientError> {
        let addresses = merged(&configured, discovered);
        let client = build(&addresses, &identity, &trust)?;
        Ok(Self {
            current: ArcSwap::from_pointee(client),
            identity,
            trust,
            configured,
            addresses: watch::Sender::new(addresses),
            renewed: watch::Sender::new(0),
            renewal_demanded: tokio::sync::Notify::new(),
        })
    }

    /// Returns the current client. Do not hold it across a long wait.
    pub(crate) fn current(&self) -> Arc<Client> {
        self.current.load_full()
    }

    /// Builds a client that has its own connections.
    pub(crate) fn fresh(&self) -> Result<Client, ClientError> {
        build(&self.addresses(), &self.identity, &self.trust)
    }

    /// Replaces the current client after the node certificate was renewed.
    pub(crate) fn renew(&self) {
        match self.fresh() {
            Ok(client) => {
                self.current.store(Arc::new(client));
                self.renewed.send_modify(|count| *count += 1);
            }
            Err(error) => {
                tracing::error!("cannot rebuild the API client after certificate renewal: {error}")
            }
        }
    }

    /// Returns a receiver that is notified when `current` returns a new client.
    pub(crate) fn renewed(&self) -> watch::Receiver<u64> {
        self.renewed.subscribe()
    }

    /// Returns the server addresses in use.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.addresses.borrow().clone()
    }

    /// Completes once the addresses in use differ from `known`. Cancel safe.
    pub(crate) async fn addresses_differ_from(&self, known: &[String]) {
        drop(self.addresses.subscribe().wait_for(|addresses| addresses != known).await);
    }

    /// Adopts the server list that a server advertised.
    pub(crate) fn set_discovered(&self, servers: &[String]) {
        let next = merged(&self.configured, servers);
        if next == self.addresses() {
            return;
        }
        match self.current().set_addresses(next.clone()) {
            Ok(()) => drop(self.addresses.send_replace(next)),
            Err(error) => tracing::warn!("ignoring the advertised server list: {error}"),
        }
    }
}

/// Returns whether `error` means that the servers no longer accept this node's key. A lagging
/// follower also responds `unauthenticated` to a new node, but does not blame its certificate.
pub(crate) fn is_node_removed(error: &ClientError) -> bool {
    error.has_code("unauthenticated")
        && error.api().is_some_and(|api| api.field.as_deref() == Some("certificate"))
}

fn build(
    addresses: &[String], identity: &Arc<SvidSource>, trust: &Arc<TrustStore>,
) -> Result<Client, ClientError> {
    let client = ClientBuilder::new(addresses.iter().cloned())
        .trust(Trust::Store(trust.clone()))
        .identity(identity.clone())
        .build()?;
    // Start at a random server, so that agents that boot together do not all pick the same one.
    let skip = crate::backoff::random_permille() as usize % addresses.len().max(1);
    (0..skip).for_each(|_| client.prefer_next());
    Ok(client)
}

fn merged(configured: &[String], discovered: &[String]) -> Vec<String> {
    let mut all = configured.to_vec();
    all.extend(discovered.iter().filter(|server| !configured.contains(server)).cloned());
    all.truncate(ADDRESSES_MAX);
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_servers_are_retained() {
        let list = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        let configured = list(&["a:1", "b:1"]);
        assert_eq!(merged(&configured, &list(&["b:1", "c:1"])), list(&["a:1", "b:1", "c:1"]));
        assert_eq!(merged(&configured, &[]), configured);
        let many: Vec<String> = (0..100).map(|n| format!("s{n}:1")).collect();
        assert_eq!(merged(&configured, &many).len(), ADDRESSES_MAX);
    }
}
