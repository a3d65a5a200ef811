//! Decides whether an intercepted connection goes to a host of an external service.
//!
//! The name that the client sends decides. Without one, the address that it has dialed does. No
//! timeout lets a client's bytes pass unexamined.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use mesh_core::name::ServiceName;
use mesh_core::policy::egress::{HostIndex, HostPattern};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::server_name::NameReader;
use crate::outbound::CallerIdentity;
use crate::worker::Worker;

/// After this silence, the client may be waiting for the server to speak first.
pub(super) const NAME_WAIT: Duration = Duration::from_secs(1);
/// Clients speak first there.
const HTTPS_PORT: u16 = 443;

pub(super) enum HostMatch {
    /// The connection goes to this host of this service.
    Found(ServiceName, HostPattern),
    /// It goes to no declared host.
    Unknown,
    /// The client has sent nothing yet, and its address is not that of a declared host.
    Silent,
    /// The client or the resolver was too slow to tell.
    Undecided,
}

pub(super) struct HostMatcher {
    pub(super) worker: Arc<Worker>,
    pub(super) index: Arc<HostIndex>,
    pub(super) source: Option<CallerIdentity>,
    pub(super) destination: SocketAddr,
    /// Whether a connection to no declared host goes ahead.
    pub(super) may_pass: bool,
    pub(super) reader: NameReader,
}

impl HostMatcher {
    pub(super) async fn decide(&mut self, client: &mut TcpStream) -> HostMatch {
        if let Ok(name) = timeout(NAME_WAIT, self.reader.read(client)).await {
            return self.match_name(name).await;
        }
        let Some(hosts) = self.hosts_at_address().await else { return HostMatch::Undecided };
        let needs_name = match &hosts[..] {
            _ if self.reader.has_begun() => true,
            [] => !self.may_pass,
            [(first, _), rest @ ..] => {
                self.destination.port() == HTTPS_PORT
                    || rest.iter().any(|(other, _)| other != first)
            }
        };
        let limit = self.worker.shared.limits.handshake;
        if needs_name && let Ok(name) = timeout(limit, self.reader.read(client)).await {
            return self.match_name(name).await;
        }
        match hosts.into_iter().next() {
            _ if self.reader.has_begun() => HostMatch::Undecided,
            Some((_, host)) => self.match_host(host).await,
            None if self.reader.sent.is_empty() && self.may_pass => HostMatch::Silent,
            None => HostMatch::Unknown,
        }
    }

    /// Connects `server` for a silent client, and decides once either of them speaks.
    pub(super) async fn decide_by_first_speaker(
        &mut self, client: &mut TcpStream, server: &mut Option<TcpStream>,
    ) -> HostMatch {
        let server_speaks = async {
            let Ok(connected) = super::connect(client, self.destination).await else {
                // A firewall may block all but the gateways, and the client may still name a host.
                sleep(self.worker.shared.limits.handshake).await;
                return HostMatch::Undecided;
            };
            drop(server.insert(connected).peek(&mut [0]).await);
            HostMatch::Unknown
        };
        let mut first_byte = [0];
        // Cancel safe: no branch consumes anything.
        tokio::select! {
            biased;
            _ = client.peek(&mut first_byte) => {}
            found = server_speaks => return found,
        }
        self.decide(client).await
    }

    async fn match_name(&self, name: Option<String>) -> HostMatch {
        let host = name.and_then(|name| HostPattern::host(&name, self.destination.port()).ok());
        if let Some(host) = host.filter(|host| !host.is_address()) {
            return self.match_host(host).await;
        }
        match self.hosts_at_address().await.map(|hosts| hosts.into_iter().next()) {
            Some(Some((_, host))) => self.match_host(host).await,
            Some(None) => HostMatch::Unknown,
            None => HostMatch::Undecided,
        }
    }

    async fn match_host(&self, host: HostPattern) -> HostMatch {
        let Self { worker, index, source, may_pass, .. } = self;
        let service = worker.service_of_host(index, source.as_ref(), &host, *may_pass).await;
        service.map_or(HostMatch::Unknown, |service| HostMatch::Found(service, host))
    }

    /// Returns the declared hosts that resolve to the dialed address, each after its service. The
    /// caller's upstreams come first. Returns `None` if the resolver has not answered in time.
    async fn hosts_at_address(&self) -> Option<Vec<(ServiceName, HostPattern)>> {
        let shared = &self.worker.shared;
        let declares = |service: &ServiceName| self.worker.declares(self.source.as_ref(), service);
        let mut lookups = Vec::new();
        for host in self.index.names_at_port(self.destination.port()) {
            let candidates = self.index.candidates(host, declares, self.may_pass);
            let Some(service) = candidates.first().map(|rule| rule.service.clone()) else {
                continue;
            };
            lookups.push(async move {
                let is_there = shared.resolver.names.resolves_to(host, self.destination).await;
                is_there.map(|is_there| is_there.then(|| (service, host.clone()))).ok_or(())
            });
        }
        let mut hosts = Vec::from_iter(try_join_all(lookups).await.ok()?.into_iter().flatten());
        hosts.sort_by_key(|(service, _)| !declares(service));
        Some(hosts)
    }
}
