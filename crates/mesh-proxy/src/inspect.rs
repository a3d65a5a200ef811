//! Reports the proxy's current state to operators of the host.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_core::api::{Condition, EndpointStatus, NameStatus, ProxyView, RetryBudgetStatus};
use mesh_core::evidence::{ExchangeReport, LinkReadings};
use mesh_core::flow::{EndpointCounts1, Flows, Traffic};
use mesh_core::limits::SLOW_CALLS_MAX;
use mesh_core::name::ServiceName;
use mesh_core::name::{Datacenter, NodeName};
use mesh_core::policy::AccessMode;
use mesh_core::query::{SlowCall, SlowFilter, slowest};
use mesh_core::recording::PolicyWatch;
use mesh_core::remedy;
use mesh_core::resource::{Balance, Endpoint, ServiceRoutes};
use mesh_core::rollout::{OutcomeReport, SliceRow};
use mesh_telemetry::kind_table::KindTable;
use mesh_traffic::retry_budget::SAVED_RETRIES_MAX;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::connection::cut_log::CutCount;
use crate::exchanges;
use crate::listener::transparent::addresses::AddressIndex;
use crate::listener::virtual_ip::VirtualIpStates;
use crate::runtime::ProxyHandle;
use crate::state::config_store::ConfigStore;
use crate::state::model::ProxyConfig;
use crate::telemetry::tap::Taps;
use crate::upstream::endpoints::{EndpointKey, balance_of};
use crate::upstream::pool::UnreachableAgent;
use crate::worker::Worker;

/// A handle for inspecting a running proxy.
#[derive(Clone, Debug)]
pub struct Viewer(Arc<[Arc<Worker>]>, watch::Receiver<VirtualIpStates>);

impl ProxyHandle {
    /// Returns a handle for inspecting the proxy from other tasks.
    pub fn viewer(&self) -> Viewer {
        Viewer(Arc::clone(&self.workers), self.names())
    }
}

/// Returns the service that a redirected connection to `address` goes to.
pub fn service_at(config: &ConfigStore, address: std::net::SocketAddr) -> Option<ServiceName> {
    AddressIndex::default().find(&config.current(), address).map(|found| found.service)
}

/// Returns whether `config` has the remedy of `condition`, which reports something that has
/// happened.
fn is_remedied(config: &ProxyConfig, condition: &Condition) -> bool {
    let Some(name) = &condition.service else { return false };
    let (service, caller) = (config.service(name), condition.subject.as_deref());
    match condition.kind.as_str() {
        "not_transparent" => service.transparent.is_some() || service.clustered,
        "data_dropped" => {
            service.pins_addresses() && condition.fix == remedy::make_transparent(name).to_string()
        }
        "firewall_conflict" => !service.is_transparent(),
        "removed_host" => caller.is_some_and(|node| !service.removed_hosts.contains_key(node)),
        "call_denied" if service.rules().is_none() => true,
        "call_denied" => caller.zip(service.rules()).is_some_and(|(caller, rules)| {
            let mut sources = rules.rules.iter().flat_map(|rule| &rule.from);
            rules.mode == AccessMode::Audit || sources.any(|source| source.to_string() == caller)
        }),
        _ => false,
    }
}

impl Viewer {
    /// Returns whether every worker runs a task `within` that time. A stuck worker serves no
    /// requests, and only a restart helps.
    pub async fn workers_respond(self, within: Duration) -> bool {
        let tasks = self.0.iter().map(|worker| worker.runtime.spawn(async {}));
        timeout(within, join_all(tasks)).await.is_ok()
    }

    /// Tries again to reach the agents to which the last link failed, and returns a few of those
    /// that are still unreachable. Takes up to two seconds.
    pub async fn probe_unreachable_agents(&self) -> Vec<UnreachableAgent> {
        let snapshot = self.0[0].load();
        self.0[0].links.probe_suspects(&snapshot).await
    }

    /// Sends full-size packets over a link to each agent that this host calls, up to a few dozen.
    /// Returns the error for each that does not respond. Takes up to six seconds.
    pub async fn test_links(&self) -> BTreeMap<NodeName, String> {
        self.0[0].links.test_agents(&self.0[0].load()).await
    }

    /// Returns what this host cannot do for clustered services, the ports that its callers dial and
    /// names lack, and the recently cut connections.
    pub fn conditions(&self) -> Vec<Condition> {
        let (worker, config) = (&self.0[0], self.0[0].shared.config.current());
        let ports = worker.shared.name_ports.conditions(|service| config.name_ports(service));
        worker.shared.members.withdraw(|condition| is_remedied(&config, condition));
        let store = &worker.shared.config;
        let sites = crate::gateway::unserved_sites(&store.gateway_instances(), &config);
        let issuers = worker.shared.auth.conditions(mesh_net::clock::now());
        [
            worker.shared.members.conditions(),
            worker.shared.shares.conditions(),
            worker.shared.config.failover.conditions(),
            ports,
            sites,
            issuers,
            worker.connections.cuts.conditions(),
        ]
        .concat()
    }

    /// Adds a `loss` of an earlier process to the conditions of this one.
    pub fn report_loss(&self, loss: Condition) {
        self.0[0].shared.members.report_loss(&loss.message.clone(), loss);
    }

    /// Returns up to `max` kinds of cuts that no earlier call has returned.
    pub fn take_cuts(&self, max: usize) -> Vec<CutCount> {
        self.0[0].connections.cuts.take_counts(max)
    }

    /// Adds the cuts of an old process to the metrics and conditions of this one.
    pub fn add_cuts(&self, cuts: &CutCount) {
        self.0[0].connections.cuts.add(cuts);
    }

    /// Returns the number of open connections and inbound requests, without links.
    pub fn open_connections(&self) -> u64 {
        self.0.iter().map(|worker| worker.connections.open_without_links() as u64).sum()
    }

    /// Makes a draining proxy close the HTTP connections that have no request.
    pub fn close_idle_connections(&self) {
        self.0[0].shared.close_idle.cancel();
    }

    /// Returns the proxy's taps.
    pub fn taps(&self) -> &Arc<Taps> {
        &self.0[0].recorder.taps
    }

    /// Returns the proxy's current state.
    pub fn view(&self) -> ProxyView {
        let snapshot = self.0[0].load();
        let external = self.0[0].shared.resolver.all();
        let endpoints = snapshot.endpoints.values().chain(&external);
        let endpoints = endpoints
            .flat_map(|of| {
                let balance = balance_of(snapshot.routes.get(&of.service).map(|routes| &**routes));
                let routes =
                    snapshot.routes.get(&of.service).filter(|_| snapshot.is_import(&of.service));
                let peer = routes.and_then(|routes| routes.id.datacenter());
                of.endpoints.iter().map(move |one| {
                    let mut status = self.endpoint_status(&of.service, one, balance);
                    if let Some(node) = peer.and_then(|peer| node_of_peer(peer, &one.node)) {
                        status.endpoint.node = node;
                    }
                    status
                })
            })
            .collect();
        let limits = snapshot.all_rules().flat_map(|access| &access.limits);
        let limiter = &self.0[0].shared.limiter;
        let names = self.1.borrow().clone();
        let names = names.iter().map(|(service, state)| NameStatus {
            service: service.clone(),
            address: state.address,
            ports: state.ports.clone(),
            problem: state.problem.clone(),
        });
        ProxyView {
            node: snapshot.host.node.clone(),
            revision: snapshot.revision,
            workers: self.0.len() as u64,
            open: self.0.iter().map(|worker| worker.connections.open() as u64).sum(),
            routes: snapshot.service_routes().map(|routes| routes.for_display()).collect(),
            endpoints,
            limits: limits.map(|limit| limiter.limit_status(limit)).collect(),
            names: names.collect(),
            retries: snapshot.routes.values().filter_map(|routes| self.retries(routes)).collect(),
            circuits: snapshot
                .routes
                .values()
                .filter_map(|routes| self.0[0].shared.resilience.circuit(routes))
                .collect(),
        }
    }

    /// Returns the remaining retry budget, if the service has a retry or hedging policy.
    fn retries(&self, routes: &ServiceRoutes) -> Option<RetryBudgetStatus> {
        let route_policies = routes.routes.iter().map(|route| &route.resilience);
        let mut policies = route_policies.chain([&routes.resilience]);
        if !policies.any(|policy| policy.retry.is_some() || policy.hedge.is_some()) {
            return None;
        }
        let service = routes.service.clone();
        let left = self.0[0].shared.resilience.retries_left(&service).unwrap_or(SAVED_RETRIES_MAX);
        Some(RetryBudgetStatus { service, left, most: SAVED_RETRIES_MAX })
    }

    /// Returns the request kinds that each worker has counted since the last call. Until the next
    /// call, they also record the conditions of `watches`.
    pub fn take_request_kinds(&self, watches: &Arc<[PolicyWatch]>) -> Vec<KindTable> {
        self.0.iter().map(|worker| worker.recorder.kinds().take(Arc::clone(watches))).collect()
    }

    /// Returns the flows that each worker has counted since the last call.
    pub fn take_flows(&self) -> Vec<Flows> {
        self.0.iter().map(|worker| worker.recorder.cache.take_flows()).collect()
    }

    /// Returns the exchanges since the last call, and adds them to the metrics.
    pub fn take_exchanges(&self) -> Vec<ExchangeReport> {
        let taken = self.0.iter().flat_map(|worker| worker.recorder.exchanges.take());
        let reports = exchanges::report(&Vec::from_iter(taken), &self.0[0].load());
        self.0[0].recorder.metrics.exchanges.add(&reports);
        reports
    }

    /// Returns what the outbound links have sent since the last call, for as many nodes as fit into
    /// a report, those with the most loss first. Each link is read every five seconds.
    pub fn take_link_readings(&self) -> Vec<LinkReadings> {
        self.0[0].links.pool.segments.take()
    }

    /// Returns what rollouts compare of the exchanges since the last call, if there were any.
    pub fn take_outcomes(&self) -> Option<OutcomeReport> {
        let canaries = self.0[0].shared.config.canaries();
        let (rollouts, snapshot) = (canaries.judged(), self.0[0].load());
        let rows = self
            .0
            .iter()
            .flat_map(|worker| worker.recorder.exchanges.take_judged(&rollouts, &snapshot));
        let mut report = canaries.take_outcomes().unwrap_or_default();
        report.slices = SliceRow::merge(rows.collect());
        (report != OutcomeReport::default()).then_some(report)
    }

    /// Returns the attempts on each instance in the mesh since the last call.
    pub fn take_endpoint_counts(&self) -> Vec<EndpointCounts1> {
        let snapshot = self.0[0].load();
        let mut all: BTreeMap<EndpointKey, Traffic> = BTreeMap::new();
        for (key, traffic) in self.0.iter().flat_map(|worker| worker.balancer.take_attempts()) {
            if snapshot.outside(&key.0).is_none() {
                all.entry(key).or_default().add(&traffic);
            }
        }
        all.into_iter()
            .map(|((service, node, instance), Traffic { calls, failed, denied, latency, .. })| {
                EndpointCounts1 { service, node, instance, calls, failed, denied, latency }
            })
            .collect()
    }

    /// Returns the slowest recent requests that match `filter`, slowest first.
    pub fn slow(&self, filter: &SlowFilter) -> Vec<SlowCall> {
        let wanted = |call: &SlowCall| filter.matches(call);
        // Read the current window first. In the other order, a request that moves to the past
        // window in between would be missed; this way it is at worst found twice.
        let current =
            self.0.iter().flat_map(|worker| worker.recorder.slow_requests.matching(wanted));
        let mut calls: Vec<SlowCall> = current.collect();
        calls.extend(self.0[0].recorder.slow_requests.past().matching(wanted));
        slowest(calls, SLOW_CALLS_MAX)
    }

    /// Returns the number of requests in flight to the local instance of `service` on `port`.
    pub fn serving(&self, service: &ServiceName, port: u16) -> u64 {
        let config = self.0[0].shared.config.current();
        let count = |service, port| -> u64 {
            let settings = config.service(service);
            let with_dialed = settings.clustered || !settings.is_transparent();
            let trackers = self.0.iter().map(|worker| &worker.connections);
            trackers.map(|tracker| tracker.in_flight_to(service, port, with_dialed) as u64).sum()
        };
        let index = config.host_index().unwrap_or_default();
        count(service, port)
            + index.relayed_by(service).map(|external| count(external, 0)).sum::<u64>()
    }

    /// Counts the redirected connections of transparent services that would be reset if the local
    /// `service` left the mesh, or else this host. A key describes both ends.
    pub fn redirected_connections(&self, service: Option<&ServiceName>) -> BTreeMap<String, u64> {
        let (config, mut counts) = (self.0[0].shared.config.current(), BTreeMap::new());
        let all = self.0.iter().flat_map(|worker| worker.connections.by_address(service));
        for (caller, callee) in all.filter(|(_, callee)| config.service(callee).is_transparent()) {
            *counts.entry(format!("from {caller} to {callee}")).or_default() += 1;
        }
        counts
    }

    fn endpoint_status(
        &self, service: &ServiceName, endpoint: &Endpoint, balance: &Balance,
    ) -> EndpointStatus {
        let stats =
            self.0.iter().filter_map(|worker| worker.balancer.load_stats(service, endpoint));
        let (mut in_flight, mut latency_us) = (0, None);
        for (outstanding, latency_ns) in stats {
            in_flight += u64::from(outstanding);
            latency_us = latency_us.max(Some((latency_ns / 1000.0) as u64));
        }
        let (mut ejected_ms, fault) =
            self.0[0].shared.resilience.ejection(service, endpoint).unzip();
        let mut ejected_for = fault.flatten().map(|fault| fault.to_string());
        if ejected_ms.is_none() {
            let backoff_ms =
                |worker: &Arc<Worker>| worker.balancer.backoff_remaining_ms(service, endpoint);
            ejected_ms = self.0.iter().filter_map(backoff_ms).max();
            ejected_for = ejected_ms.map(|_| "Retry-After, or out of reach".to_owned());
        }
        let factors = self
            .0
            .iter()
            .map(|worker| worker.balancer.slow_start_factor(service, endpoint, balance));
        // Round up, because an endpoint that gets requests has a non-zero weight.
        let weight_now = (f64::from(endpoint.weight) * factors.fold(1.0, f64::min)).ceil() as u32;
        EndpointStatus {
            service: service.clone(),
            endpoint: endpoint.clone(),
            weight_now: Some(weight_now),
            in_flight,
            latency_us,
            ejected_ms,
            ejected_for,
        }
    }
}

/// Returns the name under which the view shows `node` of `peer`, since this mesh may have an equal one.
fn node_of_peer(peer: &Datacenter, node: &NodeName) -> Option<NodeName> {
    let name: String = format!("{peer}--{node}").chars().take(63).collect();
    name.trim_end_matches('-').parse().ok()
}
