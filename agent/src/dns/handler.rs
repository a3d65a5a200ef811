//! Turns a DNS query into a response, using the current config or waiting briefly for it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::snapshot::ProxySnapshot;
use mesh_proxy::VirtualIpState;
use mesh_proxy::listener::virtual_ip::VirtualIpStates;
use mesh_proxy::state::config_store::ConfigStore;
use tokio::sync::{Semaphore, watch};

use super::aliases::Aliases;
use super::consul;
use super::forward::Forwarder;
use super::mesh::{self, ServiceLookup};
use super::message::{Query, RECURSION_AVAILABLE, Reply, ResponseCode, Transport, kind, read};
use super::names::NameTracker;
use crate::metrics::{ControlMetrics, OutcomeLabels};

/// The zone that a listener serves.
#[derive(Clone, Debug)]
pub(super) enum Zone {
    /// The mesh zone, as labels.
    Mesh(Vec<String>),
    /// The Consul zone.
    Consul,
    /// Both, inside a container.
    Container(Vec<String>),
}

/// Handles DNS queries.
#[derive(Debug)]
pub(super) struct QueryHandler {
    pub(super) config_store: Arc<ConfigStore>,
    pub(super) names: Arc<NameTracker>,
    /// The proxy's listeners for each name.
    pub(super) states: watch::Receiver<VirtualIpStates>,
    pub(super) aliases: Option<Arc<Aliases>>,
    pub(super) consul_api: Option<SocketAddr>,
    pub(super) metrics: ControlMetrics,
    /// A response counter that seeds the shuffle.
    pub(super) shuffle_counter: AtomicU64,
    /// The timeout for the first lookup of a name.
    pub(super) first_use_timeout: Duration,
    /// Limits concurrent first lookups. The limit is below that for queries, so that lookups of
    /// unknown names cannot starve the others.
    pub(super) first_use_permits: Semaphore,
    pub(super) forwarder: Forwarder,
}

impl QueryHandler {
    /// Like [`Self::answer`], but forwards queries for other zones if the agent resolves for
    /// `client`.
    pub(super) async fn resolve(
        &self, zone: &Zone, bytes: &[u8], transport: Transport, client: IpAddr,
    ) -> Option<Vec<u8>> {
        if let Zone::Container(_) = zone {
            // The response seems to come from the container's own name server.
            let mut answer = self.answer(zone, bytes, transport).await?;
            *answer.get_mut(3)? |= RECURSION_AVAILABLE;
            return Some(answer);
        }
        let (Zone::Mesh(own_zone), true) = (zone, self.forwarder.serves(client)) else {
            return self.answer(zone, bytes, transport).await;
        };
        let is_foreign =
            |query: &Query<'_>| !query.labels.ends_with(own_zone) && !mesh::is_refused(query);
        let mut answer = match read(bytes).ok().filter(is_foreign) {
            Some(query) => match self.forwarder.forward(bytes, query.question, transport).await {
                Ok(response) => {
                    self.count("forwarded");
                    return Some(response);
                }
                Err(error) => self.encode(
                    &query,
                    &Reply::without(ResponseCode::ServFail, error.to_string()),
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
            Err(error) => {
                let (response, code) = error.answer()?;
                self.count(code.as_str());
                Some(response)
            }
        }
    }

    /// Logs, counts and encodes one of the agent's own replies.
    fn encode(&self, query: &Query<'_>, reply: &Reply, transport: Transport) -> Vec<u8> {
        if let Some(reason) = &reply.extended_error {
            let (name, kind) = (query.name(), query.kind);
            tracing::debug!(name, kind, code = reply.code.as_str(), "not resolved: {reason}");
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
        let in_container = matches!(zone, Zone::Container(_));
        let labels = match zone {
            Zone::Mesh(labels) => labels,
            Zone::Container(labels) if query.labels.ends_with(labels) => labels,
            Zone::Container(_) | Zone::Consul => {
                return self.consul_reply(query, in_container).await;
            }
        };
        let name = mesh::parse_name(&query.labels, labels);
        let found = match &name {
            mesh::MeshName::Service(service)
            | mesh::MeshName::Ports(service)
            | mesh::MeshName::EmptyNonTerminal(service) => self.find(service, in_container).await,
            mesh::MeshName::Zone | mesh::MeshName::Invalid | mesh::MeshName::OutOfZone => {
                ServiceLookup::NotFound
            }
        };
        let serial = self.config_store.load().revision.index as u32;
        if query.kind == kind::AAAA && !in_container && crate::host_addresses::lacks_ipv4() {
            let query = Query { kind: kind::A, ..query.clone() };
            return mesh::mapped(mesh::reply(&query, &name, found, (labels, serial)));
        }
        mesh::reply(query, &name, found, (labels, serial))
    }

    async fn consul_reply(&self, query: &Query<'_>, in_container: bool) -> Reply {
        let name =
            consul::parse_name(&query.labels, self.config_store.load().host.datacenter.as_str());
        let mut local = consul::LocalAddresses { api: self.consul_api, virtual_ip: None };
        let mut sites = Vec::new();
        let mut agentless = Ok(Vec::new());
        if let consul::ConsulName::Service(wanted) = &name {
            for candidate in wanted.candidates() {
                if let Err(error) = self.wait_for_service(&candidate).await {
                    return Reply::without(ResponseCode::ServFail, error);
                }
                let config = self.config_store.current();
                if !wanted.is(&candidate, &config) {
                    continue;
                }
                let settings = config.service(&candidate);
                if !settings.agentless.is_empty() {
                    let problem = || format!("cannot resolve the host of {candidate}");
                    agentless = self.wait(consul::agentless(settings, wanted), problem).await;
                }
                if wanted.may_fail_over() {
                    sites = self.config_store.failover_order(&candidate);
                }
                for standby in sites.iter().filter(|site| **site != candidate) {
                    // One that cannot be loaded has no instance to offer.
                    let _ = self.wait_for_service(standby).await;
                }
                if settings.all_attributes().any(|of| of.unix_socket)
                    && let ServiceLookup::Found(address, _) =
                        self.find(&candidate, in_container).await
                {
                    local.virtual_ip = Some(address);
                }
                break;
            }
        }
        let seed = self.shuffle_counter.fetch_add(1, Ordering::Relaxed);
        let problem = agentless.as_ref().err().cloned();
        let config = self.config_store.current_as_probed(&sites);
        let reply = consul::reply(
            query,
            &name,
            &config,
            local,
            &sites,
            agentless.unwrap_or_default(),
            seed,
        );
        match problem.filter(|_| reply.answers.is_empty()) {
            Some(problem) => Reply::without(ResponseCode::ServFail, problem),
            None => reply,
        }
    }

    /// Returns where `service` is reachable on this host. The first lookup subscribes to the
    /// service and opens its listeners, and waits for both, because a client connects as soon as it
    /// has the address.
    async fn find(&self, service: &ServiceName, in_container: bool) -> ServiceLookup {
        let mut states = self.states.clone();
        let snapshot = match self.wait_for_service(service).await {
            Ok(snapshot) => snapshot,
            Err(error) => return ServiceLookup::Unavailable(error),
        };
        let exists = |name: &ServiceName| address(&snapshot, name).is_some();
        let Some(virtual_ip) = address(&snapshot, service) else { return ServiceLookup::NotFound };
        if !self.names.record_lookup(service, exists) {
            return ServiceLookup::Unavailable(
                "too many service names have been looked up on this host".to_owned(),
            );
        }
        // Subscribe even if the host already has the service for another reason, which may go away.
        self.config_store.want(service);
        if in_container {
            let ports = self.config_store.current().name_ports(service);
            return ServiceLookup::Found(virtual_ip, ports.unwrap_or_default());
        }
        if let Some(state) = states.borrow().get(service) {
            return self.lookup_result(state);
        }
        let listening = async {
            let states = states.wait_for(|states| states.contains_key(service)).await;
            states.ok()?.get(service).map(|state| self.lookup_result(state))
        };
        let timeout_message = || format!("no listener for {service} yet");
        self.wait(listening, timeout_message).await.unwrap_or_else(ServiceLookup::Unavailable)
    }

    /// Returns the address only while the service has a listener on it. Otherwise a local process that
    /// listens on all addresses could be mistaken for the service.
    fn lookup_result(&self, state: &VirtualIpState) -> ServiceLookup {
        if state.ports.is_empty() {
            let none = || "no instance of the service has a port".to_owned();
            return ServiceLookup::Unavailable(state.problem.clone().unwrap_or_else(none));
        }
        let apply = |aliases: &Arc<Aliases>| {
            aliases.apply(state.address, !self.config_store.bridges().is_empty())
        };
        ServiceLookup::Found(
            self.aliases.as_ref().map_or(state.address, apply),
            state.ports.clone(),
        )
    }

    /// Waits for `ready` during a first lookup, subject to the concurrency limit and timeout.
    async fn wait<T>(
        &self, ready: impl Future<Output = Option<T>>, timeout_message: impl FnOnce() -> String,
    ) -> Result<T, String> {
        let Ok(_permit) = self.first_use_permits.try_acquire() else {
            return Err("too many concurrent first-time lookups".to_owned());
        };
        let result = tokio::time::timeout(self.first_use_timeout, ready).await;
        result.ok().flatten().ok_or_else(timeout_message)
    }

    /// Returns the current snapshot once it contains the servers' result for `service`, even if
    /// that is that no such service exists.
    async fn wait_for_service(&self, service: &ServiceName) -> Result<Arc<ProxySnapshot>, String> {
        let mut changed = self.config_store.changed();
        let snapshot = self.config_store.load();
        if snapshot.endpoints.contains_key(service) {
            return Ok(snapshot);
        }
        if !self.config_store.want(service) {
            return Err("too many services have been requested on this host".to_owned());
        }
        let ready = async {
            while changed.changed().await.is_ok() {
                let snapshot = self.config_store.load();
                if snapshot.endpoints.contains_key(service) {
                    return Some(snapshot);
                }
            }
            None
        };
        self.wait(ready, || {
            format!("timed out waiting for a server to send the config of {service}")
        })
        .await
    }
}

fn address(snapshot: &ProxySnapshot, service: &ServiceName) -> Option<std::net::Ipv4Addr> {
    snapshot.endpoints.get(service)?.address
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
