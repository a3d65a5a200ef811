//! Names of hosts outside of the mesh, and what they lead to: endpoints, which are chosen among and
//! watched as those of the mesh are.
//!
//! The system's resolver tells no TTL: what it said is good for a while, and longer only as long as it
//! says nothing else.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hashbrown::HashMap;
use mesh_core::name::{InstanceId, NodeName, ServiceName};
use mesh_core::resource::{Endpoint, EndpointState, OutsideHost, ServiceEndpoints};
use mesh_core::revision::Revision;
use mesh_core::snapshot::ProxySnapshot;
use tokio::sync::{Mutex as Gate, OwnedMutexGuard, Semaphore};
use tokio::time::timeout;

/// How long what a name leads to is believed.
const LOOK_UP_EVERY: Duration = Duration::from_secs(30);
const LOOK_UP_WITHIN: Duration = Duration::from_secs(2);

/// How long a call waits for somebody else's look-up if it is known where the name led last.
const LOOK_UP_SOON: Duration = Duration::from_millis(200);

/// How soon it is looked up again after that failed.
const LOOK_UP_AGAIN: Duration = Duration::from_secs(1);

/// Addresses of one name.
const ADDRESSES_MAX: usize = 32;

/// Names that are looked up at once: each takes a thread.
const LOOK_UPS_MAX: usize = 32;

/// Where the services outside are that this host calls. *Ephemeral*, shared by all workers.
#[derive(Debug, Default)]
pub(crate) struct Names {
    found: Mutex<HashMap<ServiceName, Found>>,
    looking: Mutex<HashMap<ServiceName, Looking>>,
}

/// The look-ups of one service's names: one at a time, so that a resolver which hangs does not take all
/// there are.
#[derive(Debug, Default)]
struct Looking {
    /// Held until the resolver has answered, also where nobody waits for it any more.
    gate: Arc<Gate<()>>,
    /// The last one, if it led nowhere: when, of which names, and why.
    failed: Option<(Instant, Vec<OutsideHost>, io::ErrorKind, String)>,
}

/// What the names of one service led to.
#[derive(Clone, Debug)]
struct Found {
    /// Those names.
    hosts: Vec<OutsideHost>,
    /// Until when that is believed.
    until: Instant,
    endpoints: Arc<ServiceEndpoints>,
    /// The host whose address each endpoint is.
    of: Vec<OutsideHost>,
}

/// How well it is known where a service is.
#[derive(Debug)]
pub(super) enum Known {
    /// There.
    Now(Arc<ServiceEndpoints>),
    /// It was there a moment ago: whoever is told so looks it up anew.
    Lately(Arc<ServiceEndpoints>),
    /// Not at all, or that was long ago.
    Not,
}

impl Names {
    /// What is known of where `service` is, at any of `hosts`.
    pub(super) fn known(&self, service: &ServiceName, hosts: &[OutsideHost]) -> Known {
        let now = Instant::now();
        let mut all = self.lock();
        match all.get_mut(service).filter(|found| found.hosts == hosts) {
            Some(found) if now < found.until => Known::Now(Arc::clone(&found.endpoints)),
            Some(found) if now < found.until + LOOK_UP_EVERY => {
                // one looks it up, the others go on
                found.until = now + LOOK_UP_WITHIN;
                Known::Lately(Arc::clone(&found.endpoints))
            }
            Some(_) | None => Known::Not,
        }
    }

    /// Looks up where `service` is, at any of `hosts`; calls of it leave from `node`.
    ///
    /// # Errors
    /// Why no name leads anywhere, and none did.
    pub(super) async fn look_up(
        &self, service: &ServiceName, hosts: &[OutsideHost], node: &NodeName,
    ) -> io::Result<Arc<ServiceEndpoints>> {
        let gate = Arc::clone(&lock(&self.looking).entry(service.clone()).or_default().gate);
        let held = match Arc::clone(&gate).try_lock_owned() {
            Ok(held) => held,
            Err(_) => {
                // where it was is good for the moment: nobody says that it is wrong now
                let last = self.last(service, hosts);
                let patience = if last.is_some() { LOOK_UP_SOON } else { LOOK_UP_WITHIN };
                let Ok(held) = timeout(patience, gate.lock_owned()).await else {
                    return last.ok_or_else(|| io::ErrorKind::TimedOut.into());
                };
                // somebody else looked
                if let Known::Now(found) = self.known(service, hosts) {
                    return Ok(found);
                }
                held
            }
        };
        if let Some(why) = self.failed_lately(service, hosts) {
            return Err(why);
        }
        let held = Arc::new(held);
        let look_up = hosts.iter().map(|host| {
            let (name, port) = (host.name().to_owned(), host.port());
            let held = Arc::clone(&held);
            async move {
                let looked = timeout(LOOK_UP_WITHIN, addresses(name, port, held)).await;
                looked.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            }
        });
        let looked = join_all(look_up).await;
        let settled = self.settle(service, hosts, node, looked);
        let failed = settled.as_ref().err();
        let failed =
            failed.map(|why| (Instant::now(), hosts.to_vec(), why.kind(), why.to_string()));
        lock(&self.looking).entry(service.clone()).or_default().failed = failed;
        settled
    }

    /// Why `hosts` led nowhere a moment ago.
    fn failed_lately(&self, service: &ServiceName, hosts: &[OutsideHost]) -> Option<io::Error> {
        let looking = lock(&self.looking);
        let (at, of, kind, why) = looking.get(service)?.failed.as_ref()?;
        let counts = of == hosts && at.elapsed() < LOOK_UP_AGAIN;
        counts.then(|| io::Error::new(*kind, why.clone()))
    }

    /// Puts in force what each of `hosts` led to.
    fn settle(
        &self, service: &ServiceName, hosts: &[OutsideHost], node: &NodeName,
        looked: Vec<io::Result<Vec<SocketAddr>>>,
    ) -> io::Result<Arc<ServiceEndpoints>> {
        let mut names = self.lock();
        let before = names.get(service).filter(|found| found.hosts == hosts);
        let (mut all, mut error) = (Vec::new(), None);
        for (host, looked) in hosts.iter().zip(looked) {
            let addresses = looked.unwrap_or_else(|why| {
                // nobody says that it is wrong now
                let last = before.map(|found| found.addresses_of(host)).unwrap_or_default();
                tracing::warn!(%service, %host, %why, known = last.len(), "name not looked up");
                error = Some(io::Error::new(why.kind(), format!("{host}: {why}")));
                last
            });
            all.extend(addresses.into_iter().map(|address| (address, host)));
        }
        let again = if error.is_some() { LOOK_UP_AGAIN } else { LOOK_UP_EVERY };
        if all.is_empty() {
            let none = || io::Error::new(io::ErrorKind::NotFound, "no host has an address");
            return Err(error.unwrap_or_else(none));
        }
        let (endpoints, of) = endpoints(service, node, all);
        // the same ones stay the same to whoever chooses among them
        let same = before.map(|found| &found.endpoints).filter(|last| ***last == endpoints);
        let endpoints = same.map_or_else(|| Arc::new(endpoints), Arc::clone);
        let (hosts, until) = (hosts.to_vec(), Instant::now() + again);
        let found = Found { hosts, until, endpoints: Arc::clone(&endpoints), of };
        names.insert(service.clone(), found);
        Ok(endpoints)
    }

    /// The address of an endpoint of `service`, and whose it is.
    pub(crate) fn address(
        &self, service: &ServiceName, instance: &str,
    ) -> Option<(SocketAddr, OutsideHost)> {
        let all = self.lock();
        let found = all.get(service)?;
        let mut endpoints = found.endpoints.endpoints.iter().zip(&found.of);
        let (endpoint, host) = endpoints.find(|(one, _)| one.instance.as_str() == instance)?;
        Some((endpoint.address, host.clone()))
    }

    /// The endpoints of `service`, if it was called.
    pub(crate) fn endpoints(&self, service: &ServiceName) -> Option<Arc<ServiceEndpoints>> {
        self.lock().get(service).map(|found| Arc::clone(&found.endpoints))
    }

    /// Those of all services that were called.
    pub(crate) fn all(&self) -> Vec<Arc<ServiceEndpoints>> {
        self.lock().values().map(|found| Arc::clone(&found.endpoints)).collect()
    }

    /// Where `service` was at any of `hosts`, however long ago.
    fn last(&self, service: &ServiceName, hosts: &[OutsideHost]) -> Option<Arc<ServiceEndpoints>> {
        let all = self.lock();
        let found = all.get(service).filter(|found| found.hosts == hosts)?;
        Some(Arc::clone(&found.endpoints))
    }

    /// Forgets services that are not outside any more.
    pub(crate) fn reconcile(&self, snapshot: &ProxySnapshot) {
        self.lock().retain(|service, _| snapshot.outside(service).is_some());
        lock(&self.looking).retain(|service, _| snapshot.outside(service).is_some());
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<ServiceName, Found>> {
        lock(&self.found)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Found {
    fn addresses_of(&self, host: &OutsideHost) -> Vec<SocketAddr> {
        let endpoints = self.endpoints.endpoints.iter().zip(&self.of);
        endpoints.filter(|(_, of)| *of == host).map(|(one, _)| one.address).collect()
    }
}

type Held = OwnedMutexGuard<()>;

/// Where `name` leads. The system's resolver cannot be interrupted, and takes a thread for as long as it
/// waits: so whoever is not waited for any more keeps its place.
async fn addresses(name: String, port: u16, held: Arc<Held>) -> io::Result<Vec<SocketAddr>> {
    static PLACES: Semaphore = Semaphore::const_new(LOOK_UPS_MAX);
    let place = PLACES.acquire().await;
    let looking = tokio::task::spawn_blocking(move || {
        let found = (name.as_str(), port).to_socket_addrs();
        let found = found.map(|all| {
            let mut found = reached(all.collect(), has_route);
            found.truncate(ADDRESSES_MAX);
            found
        });
        drop((place, held));
        found
    });
    looking.await.unwrap_or_else(|why| Err(io::Error::other(why)))
}

/// Those of `all` that this host `reaches`, or all where it reaches none: that may change before they
/// are looked up anew.
fn reached(all: Vec<SocketAddr>, reaches: impl Fn(&SocketAddr) -> bool) -> Vec<SocketAddr> {
    let some: Vec<SocketAddr> = all.iter().copied().filter(reaches).collect();
    if some.is_empty() { all } else { some }
}

/// Whether this host has a route to `address`: many have none by IPv6.
fn has_route(address: &SocketAddr) -> bool {
    let any: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // this sends nothing
    UdpSocket::bind((any, 0)).and_then(|socket| socket.connect(address)).is_ok()
}

/// An endpoint for each address, in their order, and whose it is. They are reached from `node`, by
/// no other agent.
fn endpoints(
    service: &ServiceName, node: &NodeName, mut all: Vec<(SocketAddr, &OutsideHost)>,
) -> (ServiceEndpoints, Vec<OutsideHost>) {
    // resolvers give them in another order each time; one of two hosts is the first's
    all.sort_by_key(|(address, _)| *address);
    all.dedup_by_key(|(address, _)| *address);
    let endpoint = |(address, host): (SocketAddr, &OutsideHost)| {
        let endpoint = Endpoint {
            instance: instance(address)?,
            node: node.clone(),
            address,
            port: address.port(),
            weight: 1,
            zone: None,
            subsets: Vec::new(),
            state: EndpointState::Healthy,
        };
        Some((endpoint, host.clone()))
    };
    let (endpoints, of) = all.into_iter().filter_map(endpoint).unzip();
    let (service, revision) = (service.clone(), Revision::ZERO);
    (ServiceEndpoints { service, revision, endpoints, address: None }, of)
}

/// The name of the endpoint at `address`, such as `192-0-2-7-443`. There always is one.
fn instance(address: SocketAddr) -> Option<InstanceId> {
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

    fn hosts(names: &[&str]) -> Vec<OutsideHost> {
        names.iter().map(|name| name.parse().unwrap()).collect()
    }

    fn addresses(endpoints: &ServiceEndpoints) -> Vec<String> {
        endpoints.endpoints.iter().map(|one| format!("{} {}", one.instance, one.address)).collect()
    }

    #[test]
    fn each_address_is_an_endpoint_however_a_resolver_orders_them() {
        let (service, node) = ("mail".parse().unwrap(), "n1".parse().unwrap());
        let hosts = hosts(&["a.example:443", "b.example:443"]);
        let all = ["[2001:db8::1]:443", "192.0.2.9:443", "192.0.2.7:443"];
        let mut all: Vec<_> = all.iter().map(|one| (one.parse().unwrap(), &hosts[0])).collect();
        all.push(("192.0.2.7:443".parse().unwrap(), &hosts[1]));
        let (found, of) = endpoints(&service, &node, all.clone());
        let want = [
            "192-0-2-7-443 192.0.2.7:443",
            "192-0-2-9-443 192.0.2.9:443",
            "2001-db8-0-0-0-0-0-1-443 [2001:db8::1]:443",
        ];
        assert_eq!(addresses(&found), want);
        assert_eq!(of.len(), 3);
        all.swap(0, 2);
        assert_eq!(endpoints(&service, &node, all).0, found);
        let long = SocketAddr::new([0xffff_u16; 8].into(), 65_535);
        assert!(instance(long).is_some(), "the longest address has a name");
    }

    #[test]
    fn addresses_without_a_route_are_left_out_as_long_as_there_are_others() {
        let all = ["[2001:db8::1]:443", "192.0.2.9:443", "[2001:db8::2]:443"];
        let all = all.map(|one| one.parse::<SocketAddr>().unwrap()).to_vec();
        assert_eq!(reached(all.clone(), SocketAddr::is_ipv4), all[1..2]);
        assert_eq!(reached(all.clone(), |_| false), all);
        assert_eq!(reached(all.clone(), |_| true), all);
        assert!(has_route(&"127.0.0.1:443".parse().unwrap()));
    }

    #[tokio::test]
    async fn what_is_known_is_used_while_one_looks_it_up_anew() {
        let names = Names::default();
        let (service, node) = ("mail".parse().unwrap(), "n1".parse().unwrap());
        let here = hosts(&["127.0.0.1:25"]);
        assert!(matches!(names.known(&service, &here), Known::Not));
        let found = names.look_up(&service, &here, &node).await.unwrap();
        assert_eq!(addresses(&found), ["127-0-0-1-25 127.0.0.1:25"]);
        assert!(matches!(names.known(&service, &here), Known::Now(_)));
        assert!(matches!(names.known(&service, &hosts(&["127.0.0.1:26"])), Known::Not));
        let age = |by: Duration| {
            names.lock().values_mut().for_each(|found| found.until = Instant::now() - by);
        };
        age(Duration::from_secs(1));
        assert!(matches!(names.known(&service, &here), Known::Lately(_)));
        assert!(matches!(names.known(&service, &here), Known::Now(_)), "another does");
        age(LOOK_UP_EVERY * 2);
        assert!(matches!(names.known(&service, &here), Known::Not));
        let again = names.look_up(&service, &here, &node).await.unwrap();
        assert!(Arc::ptr_eq(&found, &again), "nothing changed");
        let (address, host) = names.address(&service, "127-0-0-1-25").unwrap();
        assert_eq!((address.port(), host.to_string().as_str()), (25, "127.0.0.1:25"));
    }

    #[tokio::test(start_paused = true)]
    async fn names_are_looked_up_by_one_call_at_a_time() {
        let names = Names::default();
        let (service, node): (ServiceName, _) = ("mail".parse().unwrap(), "n1".parse().unwrap());
        let here = hosts(&["127.0.0.1:25"]);
        // as a resolver has it that hangs
        let gate = Arc::clone(&lock(&names.looking).entry(service.clone()).or_default().gate);
        let held = gate.lock_owned().await;
        let why = names.look_up(&service, &here, &node).await.unwrap_err();
        assert_eq!(why.kind(), io::ErrorKind::TimedOut);
        let both = join_all([(); 2].map(|()| names.look_up(&service, &here, &node)));
        let release = async {
            tokio::task::yield_now().await;
            drop(held);
        };
        let (found, ()) = tokio::join!(both, release);
        let [first, second] = [0, 1].map(|at| found[at].as_ref().unwrap());
        assert!(Arc::ptr_eq(first, second), "the second has what the first found");
    }

    #[tokio::test]
    async fn why_a_name_leads_nowhere_is_known_for_a_moment() {
        let names = Names::default();
        let (service, node): (ServiceName, _) = ("mail".parse().unwrap(), "n1".parse().unwrap());
        let nowhere = hosts(&["nowhere.invalid:25"]);
        let why = names.look_up(&service, &nowhere, &node).await.unwrap_err().to_string();
        let known = names.failed_lately(&service, &nowhere).unwrap().to_string();
        assert_eq!(known, why);
        assert!(names.failed_lately(&service, &hosts(&["a.invalid:25"])).is_none());
        let moved = names.look_up(&service, &hosts(&["127.0.0.1:25"]), &node).await;
        assert!(moved.is_ok() && names.failed_lately(&service, &nowhere).is_none());
    }

    #[test]
    fn a_name_that_leads_nowhere_goes_by_what_it_led_to() {
        let names = Names::default();
        let (service, node): (ServiceName, _) = ("mail".parse().unwrap(), "n1".parse().unwrap());
        let (gone, fails) = (hosts(&["mail.example:25"]), || Err(io::ErrorKind::NotFound.into()));
        let error = names.settle(&service, &gone, &node, vec![fails()]).unwrap_err();
        assert!(error.to_string().starts_with("mail.example:25: "), "{error}");
        let address = Ok(vec!["192.0.2.7:25".parse().unwrap()]);
        names.settle(&service, &gone, &node, vec![address]).unwrap();
        let found = names.settle(&service, &gone, &node, vec![fails()]).unwrap();
        assert_eq!(addresses(&found), ["192-0-2-7-25 192.0.2.7:25"]);
        let moved = Ok(vec!["192.0.2.8:25".parse().unwrap()]);
        names.settle(&service, &gone, &node, vec![moved]).unwrap();
        let Known::Now(now) = names.known(&service, &gone) else { panic!("it was just looked up") };
        assert_eq!(addresses(&now), ["192-0-2-8-25 192.0.2.8:25"], "where it leads now counts");
    }
}
