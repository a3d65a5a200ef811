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
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::OutsideAddress;
use super::server_name::NameReader;
use crate::outbound::CallerIdentity;
use crate::worker::Worker;

/// After this silence, the client may be waiting for the server to speak first.
const NAME_WAIT: Duration = Duration::from_secs(1);
/// Clients speak first there.
const HTTPS_PORT: u16 = 443;
/// Most changes concern only endpoints, and every open connection looks at them.
const RECHECK_PAUSE: Duration = Duration::from_secs(5);

pub(super) enum HostMatch {
    /// The connection goes to this host of this service.
    Found(ServiceName, HostPattern),
    /// It goes to no declared host.
    Unknown,
    /// It goes to a host that the caller may reach only by the name of its service.
    OnlyByName,
    /// It goes to where such a host was recently. Something else may be there now.
    FormerAddress,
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

/// Completes once policy forbids an open connection that was passed through to `destination`.
pub(super) async fn until_forbidden(
    worker: Arc<Worker>, source: Option<CallerIdentity>, destination: SocketAddr,
    name: Option<String>, mut changes: watch::Receiver<u64>,
) {
    let host = name.and_then(|name| HostPattern::host(&name, destination.port()).ok());
    let host = host.filter(|host| !host.is_address());
    while changes.changed().await.is_ok() {
        let Some(index) = worker.shared.config.current().host_index() else { continue };
        let check = async {
            let (worker, source, reader) = (Arc::clone(&worker), source.clone(), NameReader::new());
            HostMatcher { worker, index, source, destination, may_pass: true, reader }
                .forbids(host.as_ref())
                .await
        };
        if Box::pin(check).await {
            return;
        }
        sleep(RECHECK_PAUSE).await;
    }
    std::future::pending().await
}

impl HostMatcher {
    pub(super) async fn decide(&mut self, client: &mut TcpStream) -> HostMatch {
        let Some(address) = self.index.in_network(self.destination) else {
            return self.decide_by_name(client).await;
        };
        if self.index.has_names_at(self.destination.port())
            && let found @ (HostMatch::Found(..) | HostMatch::OnlyByName | HostMatch::Undecided) =
                self.decide_by_name(client).await
        {
            return found;
        }
        self.match_host(address).await
    }

    async fn decide_by_name(&mut self, client: &mut TcpStream) -> HostMatch {
        if let Ok(name) = timeout(NAME_WAIT, self.reader.read(client)).await {
            return self.match_name(name).await;
        }
        let Some(hosts) = self.hosts_at_address().await else { return HostMatch::Undecided };
        // On the way to a declared host, a hello that is completed later is still checked.
        let has_begun =
            |it: &NameReader| it.has_begun() && (hosts.is_empty() || !it.may_be_binary());
        let needs_name = match &hosts[..] {
            _ if has_begun(&self.reader) => true,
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
        if has_begun(&self.reader) {
            return HostMatch::Undecided;
        }
        match hosts.into_iter().next() {
            Some((_, host)) => self.match_host(host).await,
            None if self.is_former_address().await => HostMatch::FormerAddress,
            None if self.reader.sent.is_empty() && self.may_pass => HostMatch::Silent,
            None => HostMatch::Unknown,
        }
    }

    /// Connects `server` for a silent client, and decides once either of them speaks.
    pub(super) async fn decide_by_first_speaker(
        &mut self, client: &mut TcpStream, outside: &OutsideAddress, server: &mut Option<TcpStream>,
    ) -> HostMatch {
        let server_speaks = async {
            let Ok(connected) = super::connect(client, outside).await else {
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
            Some(None) if self.is_former_address().await => HostMatch::FormerAddress,
            Some(None) => HostMatch::Unknown,
            None => HostMatch::Undecided,
        }
    }

    async fn match_host(&self, host: HostPattern) -> HostMatch {
        let Self { worker, index, source, may_pass, .. } = self;
        let service = worker.service_of_host(index, source.as_ref(), &host, *may_pass).await;
        match (service, self.originating(&host).filter(|_| *may_pass)) {
            (Some(service), _) => HostMatch::Found(service, host),
            (None, Some(service)) if !self.may_bypass(service).await => HostMatch::OnlyByName,
            (None, _) => HostMatch::Unknown,
        }
    }

    /// Returns whether the caller may not connect directly to `host`, or else to the dialed address.
    async fn forbids(&self, host: Option<&HostPattern>) -> bool {
        let literal = self.destination.to_string().parse::<HostPattern>().ok();
        let hosts = match host {
            Some(host) => Vec::from_iter(
                [host.clone()].into_iter().chain(self.index.in_network(self.destination)),
            ),
            None => Vec::from_iter(
                self.hosts_at_address()
                    .await
                    .into_iter()
                    .flatten()
                    .map(|(_, host)| host)
                    .chain(literal),
            ),
        };
        let mut is_bound = false;
        for host in &hosts {
            let declares =
                |service: &ServiceName| self.worker.declares(self.source.as_ref(), service);
            let rules = self.index.candidates(host, declares, true);
            let services = Vec::from_iter(
                rules.iter().map(|rule| &rule.service).chain(self.originating(host)),
            );
            for service in services {
                if self.may_bypass(service).await {
                    return false;
                }
                is_bound = true;
            }
        }
        is_bound
    }

    async fn is_former_address(&self) -> bool {
        for host in Vec::from_iter(self.index.names_at_port(self.destination.port())) {
            if self.worker.shared.resolver.names.had_address(host, self.destination)
                && self.forbids(Some(host)).await
            {
                return true;
            }
        }
        false
    }

    /// Returns a service that binds the caller, and for which the mesh speaks HTTP or TLS to `host`.
    fn originating(&self, host: &HostPattern) -> Option<&ServiceName> {
        self.index
            .binding_origin(host, |service| self.worker.declares(self.source.as_ref(), service))
    }

    /// Returns whether `service` has no gateway, and its rules allow the caller every request.
    async fn may_bypass(&self, service: &ServiceName) -> bool {
        let Ok((_, routes)) = self.worker.wait_for_routes(service).await else { return false };
        let allows = |source: &CallerIdentity| routes.allow_connection(&source.id);
        routes.gateway().is_none() && self.source.as_ref().is_some_and(allows)
    }

    /// Returns the declared hosts that resolve to the dialed address, each after its service. The
    /// caller's upstreams come first. Returns `None` if the resolver has not answered in time.
    async fn hosts_at_address(&self) -> Option<Vec<(ServiceName, HostPattern)>> {
        let shared = &self.worker.shared;
        let declares = |service: &ServiceName| self.worker.declares(self.source.as_ref(), service);
        let mut lookups = Vec::new();
        for host in self.index.names_at_port(self.destination.port()) {
            let candidates = self.index.candidates(host, declares, self.may_pass);
            let first = candidates.first().map(|rule| &rule.service);
            let Some(service) = first.or_else(|| self.originating(host)).cloned() else { continue };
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
