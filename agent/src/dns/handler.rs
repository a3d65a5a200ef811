//! Turns a DNS query into a response, using the current config or waiting briefly for it.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::snapshot::ProxySnapshot;
use mesh_proxy::VirtualIpState;
use mesh_proxy::listener::virtual_ip::VirtualIpStates;
use mesh_proxy::state::config_store::ConfigStore;
use tokio::sync::{Semaphore, watch};

use super::consul;
use super::forward::Forwarder;
use super::mesh::{self, ServiceLookup};
use super::message::{Query, RECURSION_AVAILABLE, Reply, ResponseCode, Transport, read};
use super::names::NameTracker;
use crate::metrics::{ControlMetrics, OutcomeLabels};

/// The zone that a listener serves.
#[derive(Clone, Debug)]
pub(super) enum Zone {
    /// The mesh zone, as labels.
    Mesh(Vec<String>),
    /// The Consul zone.
    Consul,
}

/// Handles DNS queries.
#[derive(Debug)]
pub(super) struct QueryHandler {
    pub(super) live: Arc<ConfigStore>,
    pub(super) names: Arc<NameTracker>,
    /// The proxy's listeners for each name.
    pub(super) states: watch::Receiver<VirtualIpStates>,
    pub(super) metrics: ControlMetrics,
    /// A response counter that seeds the shuffle.
    pub(super) turn: AtomicU64,
    /// The timeout for the first lookup of a name.
    pub(super) first_use: Duration,
    /// Limits concurrent first lookups. The limit is below that for queries, so that lookups of
    /// unknown names cannot starve the others.
    pub(super) patience: Semaphore,
    pub(super) forwarder: Forwarder,
}

impl QueryHandler {
    /// Like [`Self::answer`], but forwards queries for other zones if the agent resolves for
    /// `client`.
    pub(super) async fn resolve(
        &self, zone: &Zone, bytes: &[u8], transport: Transport, client: IpAddr,
    ) -> Option<Vec<u8>> {
        let (Zone::Mesh(own), true) = (zone, self.forwarder.serves(client)) else {
            return self.answer(zone, bytes, transport).await;
        };
        let is_foreign =
            |query: &Query<'_>| !query.labels.ends_with(own) && !mesh::is_refused(query);
        let mut answer = match read(bytes).ok().filter(is_foreign) {
            Some(query) => match self.forwarder.forward(bytes, query.question, transport).await {
                Ok(response) => {
                    self.count("forwarded");
                    return Some(response);
                }
                Err(error) => self.encode(
                    &query,
                    &Reply::without(ResponseCode::Failed, error.to_string()),
                    transport,
                ),
            },
            None => self.answer(zone, bytes, transport).await?,
        };
        // Without this flag nslookup skips to the next server.
        *answer.get_mut(3)? |= RECURSION_AVAILABLE;
        Some(answer)
    }

    /// Returns the response to a message on `zone`'s listener, or `None` if the message is not a
    /// query.
    pub(super) async fn answer(
        &self, zone: &Zone, bytes: &[u8], transport: Transport,
    ) -> Option<Vec<u8>> {
        match read(bytes) {
            Ok(query) => Some(self.encode(&query, &self.reply(zone, &query).await, transport)),
            Err(unread) => {
                let (answer, code) = unread.answer()?;
                self.count(code.as_str());
                Some(answer)
            }
        }
    }

    /// Logs, counts and encodes one of the agent's own replies.
    fn encode(&self, query: &Query<'_>, reply: &Reply, transport: Transport) -> Vec<u8> {
        if let Some(why) = &reply.why {
            let (name, kind) = (query.name(), query.kind);
            tracing::debug!(name, kind, code = reply.code.as_str(), "not resolved: {why}");
        }
        self.count(reply.code.as_str());
        query.answer(reply, transport)
    }

    fn count(&self, outcome: &'static str) {
        self.metrics.dns_queries.get_or_create(&OutcomeLabels { outcome }).inc();
    }

    async fn reply(&self, zone: &Zone, query: &Query<'_>) -> Reply {
        if mesh::is_refused(query) {
            return Reply::without(
                ResponseCode::Refused,
                "only class IN queries for individual records are supported",
            );
        }
        match zone {
            Zone::Mesh(zone) => {
                let asked = mesh::parse_name(&query.labels, zone);
                let found = match &asked {
                    mesh::MeshName::Service(service)
                    | mesh::MeshName::Ports(service)
                    | mesh::MeshName::EmptyNonTerminal(service) => self.find(service).await,
                    mesh::MeshName::Zone | mesh::MeshName::Nothing | mesh::MeshName::Elsewhere => {
                        ServiceLookup::Nobody
                    }
                };
                let serial = self.live.load().revision.index as u32;
                mesh::reply(query, &asked, found, (zone, serial))
            }
            Zone::Consul => {
                let asked =
                    consul::parse_name(&query.labels, self.live.load().host.datacenter.as_str());
                if let consul::ConsulName::Service(service, _) = &asked
                    && let Err(why) = self.wait_for_service(service).await
                {
                    return Reply::without(ResponseCode::Failed, why);
                }
                let draw = self.turn.fetch_add(1, Ordering::Relaxed);
                consul::reply(query, &asked, &self.live.load(), draw)
            }
        }
    }

    /// Returns where `service` is reachable on this host. The first lookup subscribes to the
    /// service and opens its listeners, and waits for both, because a client connects as soon as it
    /// has the address.
    async fn find(&self, service: &ServiceName) -> ServiceLookup {
        let mut states = self.states.clone();
        let snapshot = match self.wait_for_service(service).await {
            Ok(snapshot) => snapshot,
            Err(why) => return ServiceLookup::Unsure(why),
        };
        let is_there = |name: &ServiceName| address(&snapshot, name).is_some();
        if !is_there(service) {
            return ServiceLookup::Nobody;
        }
        if !self.names.record_lookup(service, is_there) {
            return ServiceLookup::Unsure(
                "too many service names have been looked up on this host".to_owned(),
            );
        }
        // Subscribe even if the host already has the service for another reason, which may go away.
        self.live.want(service);
        if let Some(state) = states.borrow().get(service) {
            return lookup_result(state);
        }
        let listens = async {
            let states = states.wait_for(|states| states.contains_key(service)).await;
            states.ok()?.get(service).map(lookup_result)
        };
        let late = || format!("no listener for {service} yet");
        self.wait(listens, late).await.unwrap_or_else(ServiceLookup::Unsure)
    }

    /// Waits for `arrives` during a first lookup, subject to the concurrency limit and timeout.
    async fn wait<T>(
        &self, arrives: impl Future<Output = Option<T>>, late: impl FnOnce() -> String,
    ) -> Result<T, String> {
        let Ok(_place) = self.patience.try_acquire() else {
            return Err("too many concurrent first-time lookups".to_owned());
        };
        let arrived = tokio::time::timeout(self.first_use, arrives).await;
        arrived.ok().flatten().ok_or_else(late)
    }

    /// Returns the current snapshot once it contains the servers' result for `service`, even if
    /// that is that no such service exists.
    async fn wait_for_service(&self, service: &ServiceName) -> Result<Arc<ProxySnapshot>, String> {
        let mut changed = self.live.changed();
        let snapshot = self.live.load();
        if snapshot.endpoints.contains_key(service) {
            return Ok(snapshot);
        }
        if !self.live.want(service) {
            return Err("too many services have been requested on this host".to_owned());
        }
        let arrives = async {
            while changed.changed().await.is_ok() {
                let snapshot = self.live.load();
                if snapshot.endpoints.contains_key(service) {
                    return Some(snapshot);
                }
            }
            None
        };
        self.wait(arrives, || {
            format!("timed out waiting for a server to send the config of {service}")
        })
        .await
    }
}

fn address(snapshot: &ProxySnapshot, service: &ServiceName) -> Option<std::net::Ipv4Addr> {
    snapshot.endpoints.get(service)?.address
}

/// Returns the address only while the service has a listener on it. Otherwise a local process that
/// listens on all addresses could be mistaken for the service.
fn lookup_result(state: &VirtualIpState) -> ServiceLookup {
    if state.ports.is_empty() {
        let why = state
            .problem
            .clone()
            .unwrap_or_else(|| "no instance of the service has a port".to_owned());
        return ServiceLookup::Unsure(why);
    }
    ServiceLookup::At(state.address, state.ports.clone())
}

#[cfg(feature = "fuzzing")]
impl crate::fuzzing::Fuzzing {
    /// Returns the response to `bytes` from a handler that knows three services, in the mesh zone
    /// or the Consul zone.
    pub async fn dns(bytes: &[u8], is_tcp: bool, is_consul: bool) -> Option<Vec<u8>> {
        static DESK: std::sync::LazyLock<QueryHandler> =
            std::sync::LazyLock::new(super::sample::handler);
        let zone = if is_consul { Zone::Consul } else { super::sample::zone() };
        let transport = if is_tcp { Transport::Tcp } else { Transport::Udp };
        DESK.answer(&zone, bytes, transport).await
    }
}
