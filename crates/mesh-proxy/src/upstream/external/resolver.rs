//! DNS resolution of external hosts. The resulting addresses become endpoints, which are balanced
//! and monitored like those in the mesh.
//!
//! The system resolver reports no TTL. A result is therefore valid for a fixed time, and is only
//! used for longer while no newer result is available.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hashbrown::HashMap;
use mesh_core::name::{InstanceId, NodeName, ServiceName};
use mesh_core::resource::{
    DiscoveredEndpoint, Endpoint, EndpointState, ExternalHost, ServiceEndpoints,
};
use mesh_core::revision::Revision;
use mesh_core::snapshot::ProxySnapshot;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::{Mutex as Gate, OwnedMutexGuard, Semaphore};
use tokio::time::timeout;

/// How long a resolved name is cached.
pub(super) const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
pub(super) const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a request waits for a lookup in progress when a previous result is available.
const RESOLVE_STALE_WAIT: Duration = Duration::from_millis(200);

/// The delay before retrying a failed lookup.
pub(super) const RESOLVE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of addresses per name.
const ADDRESSES_MAX: usize = 32;

/// Maximum concurrent lookups. Each takes a thread.
const LOOK_UPS_MAX: usize = 32;

/// The resolved addresses of the external services that this host calls. The state is ephemeral and
/// shared by all workers.
#[derive(Debug, Default)]
pub(crate) struct ExternalResolver {
    cache: Mutex<HashMap<ServiceName, Resolution>>,
    lookups: Mutex<HashMap<ServiceName, LookupState>>,
    /// See `outbound::relays`.
    relays: Mutex<HashMap<ServiceName, Arc<ServiceEndpoints>>>,
    pub(crate) names: super::name_cache::NameCache,
}

/// The lookup state of one service. Only one lookup runs at a time, so that a hanging resolver
/// cannot use up all lookup slots.
#[derive(Debug, Default)]
struct LookupState {
    /// Held until the resolver returns, even if no request is waiting for it any more.
    gate: Arc<Gate<()>>,
    /// The last lookup, if it failed: its time, hosts and error.
    last_failure: Option<(Instant, Vec<ExternalHost>, io::ErrorKind, String)>,
}

/// The resolved addresses of one service.
#[derive(Clone, Debug)]
struct Resolution {
    /// The hosts that were resolved.
    hosts: Vec<ExternalHost>,
    /// When the result expires.
    expires_at: Instant,
    endpoints: Arc<ServiceEndpoints>,
    targets: Targets,
    /// The targets before the last change, for requests that have already picked an endpoint.
    replaced: Targets,
}

/// The address of each endpoint, and the host that it belongs to.
type Targets = HashMap<InstanceId, (SocketAddr, ExternalHost)>;

/// The result of a cache lookup.
#[derive(Debug)]
pub(crate) enum CacheLookup {
    /// The cached addresses are fresh.
    Fresh(Arc<ServiceEndpoints>),
    /// The cached addresses have just expired. The caller may use them and must start a refresh.
    Stale(Arc<ServiceEndpoints>),
    /// Nothing is cached, or it expired long ago.
    Miss,
}

impl ExternalResolver {
    /// Returns the cached addresses of `service` for `hosts`.
    pub(crate) fn cached(&self, service: &ServiceName, hosts: &[ExternalHost]) -> CacheLookup {
        let now = Instant::now();
        let mut all = self.lock();
        match all.get_mut(service).filter(|found| found.hosts == hosts) {
            Some(found) if now < found.expires_at => {
                CacheLookup::Fresh(Arc::clone(&found.endpoints))
            }
            Some(found) if now < found.expires_at + RESOLVE_INTERVAL => {
                // Extend the entry, so that one caller refreshes it while the others keep using it.
                found.expires_at = now + RESOLVE_TIMEOUT;
                CacheLookup::Stale(Arc::clone(&found.endpoints))
            }
            Some(_) | None => CacheLookup::Miss,
        }
    }

    /// Resolves the `hosts` of `service`. Requests to it leave from `node`.
    ///
    /// # Errors
    /// Fails if no host resolves and there is no earlier result.
    pub(crate) async fn look_up(
        &self, service: &ServiceName, hosts: &[ExternalHost], node: &NodeName,
    ) -> io::Result<Arc<ServiceEndpoints>> {
        let gate =
            Arc::clone(&self.lookups.lock().unpoisoned().entry(service.clone()).or_default().gate);
        let guard = match Arc::clone(&gate).try_lock_owned() {
            Ok(guard) => guard,
            Err(_) => {
                // The previous result will do for now, because nothing indicates that it is wrong.
                let last = self.last_result(service, hosts);
                let max_wait = if last.is_some() { RESOLVE_STALE_WAIT } else { RESOLVE_TIMEOUT };
                let Ok(guard) = timeout(max_wait, gate.lock_owned()).await else {
                    return last.ok_or_else(|| io::ErrorKind::TimedOut.into());
                };
                // Another task has completed the lookup in the meantime.
                if let CacheLookup::Fresh(found) = self.cached(service, hosts) {
                    return Ok(found);
                }
                guard
            }
        };
        if let Some(reason) = self.recent_failure(service, hosts) {
            return Err(reason);
        }
        let guard = Arc::new(guard);
        let look_up = ExternalHost::expand(hosts).into_iter().map(|host| {
            let (name, port) = (host.name().to_owned(), host.port());
            let guard = Arc::clone(&guard);
            async move {
                let results = timeout(RESOLVE_TIMEOUT, resolve_host(name, port, Some(guard))).await;
                results.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            }
        });
        let results = join_all(look_up).await;
        let result = self.store_results(service, hosts, node, results);
        let failed = result.as_ref().err();
        let failed = failed
            .map(|reason| (Instant::now(), hosts.to_vec(), reason.kind(), reason.to_string()));
        self.lookups.lock().unpoisoned().entry(service.clone()).or_default().last_failure = failed;
        result
    }

    /// Returns the error of a very recent failed lookup of `hosts`.
    fn recent_failure(&self, service: &ServiceName, hosts: &[ExternalHost]) -> Option<io::Error> {
        let lookups = self.lookups.lock().unpoisoned();
        let (at, failed_hosts, kind, reason) = lookups.get(service)?.last_failure.as_ref()?;
        let is_recent = failed_hosts == hosts && at.elapsed() < RESOLVE_RETRY_DELAY;
        is_recent.then(|| io::Error::new(*kind, reason.clone()))
    }

    /// Stores the lookup result of each of `hosts`.
    fn store_results(
        &self, service: &ServiceName, hosts: &[ExternalHost], node: &NodeName,
        results: Vec<io::Result<Vec<SocketAddr>>>,
    ) -> io::Result<Arc<ServiceEndpoints>> {
        let mut names = self.lock();
        let previous = names.get(service).filter(|found| found.has_same_definition(hosts));
        let listed = ExternalHost::endpoints(hosts);
        let (mut all, mut error) = (Vec::new(), None);
        for (listed, results) in listed.iter().zip(results) {
            let host = &listed.host;
            let addresses = results.unwrap_or_else(|cause| {
                // Keep the previous addresses, because nothing indicates that they are wrong.
                let last = previous.map(|found| found.addresses_of(host)).unwrap_or_default();
                tracing::warn!(%service, %host, why = %cause, known = last.len(), "cannot resolve an external host");
                error = Some(io::Error::new(cause.kind(), format!("{host}: {cause}")));
                last
            });
            all.extend(addresses.into_iter().map(|address| (address, listed)));
        }
        let ttl = if error.is_some() { RESOLVE_RETRY_DELAY } else { RESOLVE_INTERVAL };
        // A registry may list no endpoint at all, which is not a failure to resolve.
        if all.is_empty() && !listed.is_empty() {
            let none = || io::Error::new(io::ErrorKind::NotFound, "no host has an address");
            return Err(error.unwrap_or_else(none));
        }
        let (endpoints, targets) = build_endpoints(service, node, all);
        let replaced = previous.filter(|found| found.hosts != hosts);
        let replaced = replaced.map(|found| found.targets.clone()).unwrap_or_default();
        // Keep the same `Arc` if nothing changed, so that load balancers keep their state.
        let same = previous.map(|found| &found.endpoints).filter(|last| ***last == endpoints);
        let endpoints = same.map_or_else(|| Arc::new(endpoints), Arc::clone);
        let (hosts, expires_at) = (hosts.to_vec(), Instant::now() + ttl);
        let found =
            Resolution { hosts, expires_at, endpoints: Arc::clone(&endpoints), targets, replaced };
        names.insert(service.clone(), found);
        Ok(endpoints)
    }

    /// Returns the address of an endpoint of `service`, and the host that it belongs to.
    pub(crate) fn address(
        &self, service: &ServiceName, instance: &str,
    ) -> Option<(SocketAddr, ExternalHost)> {
        let all = self.lock();
        let found = all.get(service)?;
        found.targets.get(instance).or_else(|| found.replaced.get(instance)).cloned()
    }

    /// Returns the endpoints of `service`, if it has been resolved.
    pub(crate) fn endpoints(&self, service: &ServiceName) -> Option<Arc<ServiceEndpoints>> {
        let resolved = self.lock().get(service).map(|found| Arc::clone(&found.endpoints));
        resolved.or_else(|| self.relays.lock().unpoisoned().get(service).cloned())
    }

    /// Returns `endpoints`, in the same `Arc` while they stay the same, so that load balancers keep
    /// their state.
    pub(crate) fn keep_relays(&self, endpoints: ServiceEndpoints) -> Arc<ServiceEndpoints> {
        let mut all = self.relays.lock().unpoisoned();
        if let Some(same) = all.get(&endpoints.service).filter(|last| ***last == endpoints) {
            return Arc::clone(same);
        }
        let endpoints = Arc::new(endpoints);
        all.insert(endpoints.service.clone(), Arc::clone(&endpoints));
        endpoints
    }

    /// Returns the endpoints of all resolved services.
    pub(crate) fn all(&self) -> Vec<Arc<ServiceEndpoints>> {
        self.lock().values().map(|found| Arc::clone(&found.endpoints)).collect()
    }

    /// Returns the last result for `service` and `hosts`, however old.
    fn last_result(
        &self, service: &ServiceName, hosts: &[ExternalHost],
    ) -> Option<Arc<ServiceEndpoints>> {
        let all = self.lock();
        let found = all.get(service).filter(|found| found.has_same_definition(hosts))?;
        Some(Arc::clone(&found.endpoints))
    }

    /// Forgets services that are no longer external.
    pub(crate) fn reconcile(&self, snapshot: &ProxySnapshot) {
        self.lock().retain(|service, _| {
            snapshot
                .routes
                .get(service)
                .is_some_and(|it| it.outside.is_some() && it.gateway().is_none())
        });
        self.relays.lock().unpoisoned().retain(|service, _| snapshot.outside(service).is_some());
        self.names.prune();
        self.lookups.lock().unpoisoned().retain(|service, _| snapshot.outside(service).is_some());
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<ServiceName, Resolution>> {
        self.cache.lock().unpoisoned()
    }
}

impl Resolution {
    fn addresses_of(&self, host: &ExternalHost) -> Vec<SocketAddr> {
        let own = self.targets.values().filter(|(_, target)| target == host);
        own.map(|(address, _)| *address).collect()
    }

    /// Returns whether `hosts` differ from the resolved ones at most in discovered endpoints.
    fn has_same_definition(&self, hosts: &[ExternalHost]) -> bool {
        super::is_same_definition(&self.hosts, hosts)
    }
}

type LookupGuard = OwnedMutexGuard<()>;

/// Resolves `name`. The system resolver cannot be interrupted and blocks a thread while it waits,
/// so a lookup keeps its permit even after it has been abandoned.
pub(super) async fn resolve_host(
    name: String, port: u16, guard: Option<Arc<LookupGuard>>,
) -> io::Result<Vec<SocketAddr>> {
    static LOOKUP_PERMITS: Semaphore = Semaphore::const_new(LOOK_UPS_MAX);
    if let Ok(address) = name.parse() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let permit = LOOKUP_PERMITS.acquire().await;
    let task = tokio::task::spawn_blocking(move || {
        let found = (name.as_str(), port).to_socket_addrs();
        let found = found.map(|all| {
            let mut found = prefer_reachable(all.collect(), has_route);
            found.truncate(ADDRESSES_MAX);
            found
        });
        drop((permit, guard));
        found
    });
    task.await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

/// Returns the addresses in `all` that this host `reaches`. If it reaches none, returns all of
/// them, because that may change before the next lookup.
fn prefer_reachable(
    all: Vec<SocketAddr>, reaches: impl Fn(&SocketAddr) -> bool,
) -> Vec<SocketAddr> {
    let reachable: Vec<SocketAddr> = all.iter().copied().filter(reaches).collect();
    if reachable.is_empty() { all } else { reachable }
}

/// Returns whether this host has a route to `address`. Many hosts have none for IPv6.
fn has_route(address: &SocketAddr) -> bool {
    let any: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // Connecting a UDP socket sends nothing.
    UdpSocket::bind((any, 0)).and_then(|socket| socket.connect(address)).is_ok()
}

/// Builds one endpoint per address, sorted, together with the host that each belongs to. They are
/// reached directly from `node`, not through another agent.
fn build_endpoints(
    service: &ServiceName, node: &NodeName, mut all: Vec<(SocketAddr, &DiscoveredEndpoint)>,
) -> (ServiceEndpoints, Targets) {
    // Resolvers vary the order. An address shared by two hosts is assigned to the first.
    all.sort_by_key(|(address, _)| *address);
    all.dedup_by_key(|(address, _)| *address);
    let endpoint = |(address, listed): (SocketAddr, &DiscoveredEndpoint)| {
        let endpoint = Endpoint {
            instance: instance_id(address)?,
            node: node.clone(),
            address,
            port: address.port(),
            weight: listed.weight,
            zone: listed.zone.clone(),
            subsets: Vec::new(),
            state: if listed.backup { EndpointState::Suspect } else { EndpointState::Healthy },
        };
        let target = (endpoint.instance.clone(), (address, listed.host.clone()));
        Some((endpoint, target))
    };
    let (endpoints, targets) = all.into_iter().filter_map(endpoint).unzip();
    let (service, revision) = (service.clone(), Revision::ZERO);
    (ServiceEndpoints { service, revision, endpoints, address: None }, targets)
}

/// Returns the instance id for `address`, such as `192-0-2-7-443`. This always succeeds.
fn instance_id(address: SocketAddr) -> Option<InstanceId> {
    let port = address.port();
    let name = match address.ip() {
        IpAddr::V4(ip) => ip.octets().map(|part| part.to_string()).join("-"),
        IpAddr::V6(ip) => ip.segments().map(|part| format!("{part:x}")).join("-"),
    };
    format!("{name}-{port}").parse().ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use std::time::Duration;

    use super::*;

    fn hosts(names: &[&str]) -> Vec<ExternalHost> {
        names.iter().map(|name| name.parse().unwrap()).collect()
    }

    fn addresses(endpoints: &ServiceEndpoints) -> Vec<String> {
        endpoints
            .endpoints
            .iter()
            .map(|endpoint| format!("{} {}", endpoint.instance, endpoint.address))
            .collect()
    }

    #[test]
    fn endpoints_are_independent_of_resolver_order() {
        let (service, node) = ("mail".parse().unwrap(), "n1".parse().unwrap());
        let hosts = hosts(&["a.example:443", "b.example:443"]);
        let hosts = ExternalHost::endpoints(&hosts);
        let all = ["[2001:db8::1]:443", "192.0.2.9:443", "192.0.2.7:443"];
        let mut all: Vec<_> =
            all.iter().map(|endpoint| (endpoint.parse().unwrap(), &hosts[0])).collect();
        all.push(("192.0.2.7:443".parse().unwrap(), &hosts[1]));
        let (found, endpoint_hosts) = build_endpoints(&service, &node, all.clone());
        let want = [
            "192-0-2-7-443 192.0.2.7:443",
            "192-0-2-9-443 192.0.2.9:443",
            "2001-db8-0-0-0-0-0-1-443 [2001:db8::1]:443",
        ];
        assert_eq!(addresses(&found), want);
        assert_eq!(endpoint_hosts.len(), 3);
        all.swap(0, 2);
        assert_eq!(build_endpoints(&service, &node, all).0, found);
        let long = SocketAddr::new([0xffff_u16; 8].into(), 65_535);
        assert!(instance_id(long).is_some(), "the longest address has a name");
    }

    #[test]
    fn unroutable_addresses_are_omitted_if_others_remain() {
        let all = ["[2001:db8::1]:443", "192.0.2.9:443", "[2001:db8::2]:443"];
        let all = all.map(|endpoint| endpoint.parse::<SocketAddr>().unwrap()).to_vec();
        assert_eq!(prefer_reachable(all.clone(), SocketAddr::is_ipv4), all[1..2]);
        assert_eq!(prefer_reachable(all.clone(), |_| false), all);
        assert_eq!(prefer_reachable(all.clone(), |_| true), all);
        assert!(has_route(&"127.0.0.1:443".parse().unwrap()));
    }

    #[tokio::test]
    async fn stale_result_is_served_during_refresh() {
        let names = ExternalResolver::default();
        let (service, node) = ("mail".parse().unwrap(), "n1".parse().unwrap());
        let here = hosts(&["127.0.0.1:25"]);
        assert!(matches!(names.cached(&service, &here), CacheLookup::Miss));
        let found = names.look_up(&service, &here, &node).await.unwrap();
        assert_eq!(addresses(&found), ["127-0-0-1-25 127.0.0.1:25"]);
        assert!(matches!(names.cached(&service, &here), CacheLookup::Fresh(_)));
        assert!(matches!(names.cached(&service, &hosts(&["127.0.0.1:26"])), CacheLookup::Miss));
        let age = |by: Duration| {
            names.lock().values_mut().for_each(|found| found.expires_at = Instant::now() - by);
        };
        age(Duration::from_secs(1));
        assert!(matches!(names.cached(&service, &here), CacheLookup::Stale(_)));
        assert!(
            matches!(names.cached(&service, &here), CacheLookup::Fresh(_)),
            "another caller is refreshing it"
        );
        age(RESOLVE_INTERVAL * 2);
        assert!(matches!(names.cached(&service, &here), CacheLookup::Miss));
        let again = names.look_up(&service, &here, &node).await.unwrap();
        assert!(Arc::ptr_eq(&found, &again), "nothing changed");
        let (address, host) = names.address(&service, "127-0-0-1-25").unwrap();
        assert_eq!((address.port(), host.to_string().as_str()), (25, "127.0.0.1:25"));
    }

    #[tokio::test(start_paused = true)]
    async fn lookups_of_one_service_are_serialized() {
        let names = ExternalResolver::default();
        let (service, node): (ServiceName, _) = ("mail".parse().unwrap(), "n1".parse().unwrap());
        let here = hosts(&["127.0.0.1:25"]);
        // Simulate a hanging resolver.
        let gate =
            Arc::clone(&names.lookups.lock().unpoisoned().entry(service.clone()).or_default().gate);
        let guard = gate.lock_owned().await;
        let reason = names.look_up(&service, &here, &node).await.unwrap_err();
        assert_eq!(reason.kind(), io::ErrorKind::TimedOut);
        let both = join_all([(); 2].map(|()| names.look_up(&service, &here, &node)));
        let release = async {
            tokio::task::yield_now().await;
            drop(guard);
        };
        let (found, ()) = tokio::join!(both, release);
        let [first, second] = [0, 1].map(|at| found[at].as_ref().unwrap());
        assert!(Arc::ptr_eq(first, second), "the second has what the first found");
    }

    #[tokio::test]
    async fn failed_lookup_is_cached_briefly() {
        let names = ExternalResolver::default();
        let (service, node): (ServiceName, _) = ("mail".parse().unwrap(), "n1".parse().unwrap());
        let nowhere = hosts(&["nowhere.invalid:25"]);
        let reason = names.look_up(&service, &nowhere, &node).await.unwrap_err().to_string();
        let known = names.recent_failure(&service, &nowhere).unwrap().to_string();
        assert_eq!(known, reason);
        assert!(names.recent_failure(&service, &hosts(&["a.invalid:25"])).is_none());
        let moved = names.look_up(&service, &hosts(&["127.0.0.1:25"]), &node).await;
        assert!(moved.is_ok() && names.recent_failure(&service, &nowhere).is_none());
    }

    #[test]
    fn failed_lookup_keeps_previous_addresses() {
        let names = ExternalResolver::default();
        let (service, node): (ServiceName, _) = ("mail".parse().unwrap(), "n1".parse().unwrap());
        let (gone, fails) = (hosts(&["mail.example:25"]), || Err(io::ErrorKind::NotFound.into()));
        let error = names.store_results(&service, &gone, &node, vec![fails()]).unwrap_err();
        assert!(error.to_string().starts_with("mail.example:25: "), "{error}");
        let address = Ok(vec!["192.0.2.7:25".parse().unwrap()]);
        names.store_results(&service, &gone, &node, vec![address]).unwrap();
        let found = names.store_results(&service, &gone, &node, vec![fails()]).unwrap();
        assert_eq!(addresses(&found), ["192-0-2-7-25 192.0.2.7:25"]);
        let moved = Ok(vec!["192.0.2.8:25".parse().unwrap()]);
        names.store_results(&service, &gone, &node, vec![moved]).unwrap();
        let CacheLookup::Fresh(now) = names.cached(&service, &gone) else {
            panic!("it was just looked up")
        };
        assert_eq!(
            addresses(&now),
            ["192-0-2-8-25 192.0.2.8:25"],
            "the new address replaces the old one"
        );
    }
}
