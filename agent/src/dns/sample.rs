//! A sample query handler with three services, for tests and `tests/fuzz`.
#![allow(clippy::unwrap_used, reason = "an invalid sample fails its tests")]

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::resource::{Endpoint, EndpointState, ServiceEndpoints};
use mesh_core::revision::Revision;
use mesh_core::snapshot::{HostIdentity, ProxySnapshot};
use mesh_core::trust::Bundle;
use mesh_proxy::VirtualIpState;
use mesh_proxy::listener::virtual_ip::VirtualIpStates;
use mesh_proxy::state::config_store::ConfigStore;
use tokio::sync::{Semaphore, watch};

use super::handler::{QueryHandler, Zone};
use super::limits::FIRST_USES_MAX;
use super::names::NameTracker;

/// Returns a handler that never waits. `orders` has listeners, `db` has none, and `ghost` does not
/// exist.
pub(super) fn handler() -> QueryHandler {
    let states = VirtualIpStates::new(BTreeMap::from([
        state("orders", 1, &[80, 8080], None),
        state("db", 2, &[], Some("port 5432 is left to pg-1")),
    ]));
    QueryHandler {
        config_store: ConfigStore::new(snapshot()),
        names: Arc::new(NameTracker::open(Path::new("/nowhere"))),
        states: watch::Sender::new(states).subscribe(),
        aliases: None,
        consul_api: None,
        metrics: Default::default(),
        shuffle_counter: AtomicU64::new(0),
        first_use_timeout: Duration::ZERO,
        first_use_permits: Semaphore::new(FIRST_USES_MAX),
        forwarder: Default::default(),
    }
}

/// The zone `mesh`.
pub(super) fn zone() -> Zone {
    Zone::Mesh(vec!["mesh".to_owned()])
}

fn state(
    service: &str, last_octet: u8, ports: &[u16], problem: Option<&str>,
) -> (ServiceName, VirtualIpState) {
    let (address, ports) = ([127, 64, 0, last_octet].into(), ports.to_vec());
    (
        service.parse().unwrap(),
        VirtualIpState { address, ports, problem: problem.map(str::to_owned) },
    )
}

fn snapshot() -> ProxySnapshot {
    let host = HostIdentity {
        trust_domain: "td.mesh.internal".parse().unwrap(),
        datacenter: "dc1".parse().unwrap(),
        node: "web-7".parse().unwrap(),
    };
    let trust_domain = host.trust_domain.clone();
    let bundle = Bundle { trust_domain, roots: Vec::new(), revoked: Vec::new() };
    let mut snapshot = ProxySnapshot::empty(host, bundle);
    snapshot.revision = Revision::new(1, 42);
    let orders = vec![
        endpoint("orders-1", 1, 8080, "v1", EndpointState::Healthy),
        endpoint("orders-2", 2, 8080, "v2", EndpointState::Healthy),
        endpoint("orders-3", 3, 8080, "v2", EndpointState::Critical),
    ];
    let db = vec![endpoint("pg-1", 1, 5432, "v1", EndpointState::Suspect)];
    for (name, last_octet, endpoints) in
        [("orders", 1, orders), ("db", 2, db), ("ghost", 0, vec![])]
    {
        let service: ServiceName = name.parse().unwrap();
        let address = (last_octet > 0).then(|| [127, 64, 0, last_octet].into());
        let entry = ServiceEndpoints {
            service: service.clone(),
            revision: snapshot.revision,
            endpoints,
            address,
        };
        snapshot.endpoints.insert(service, Arc::new(entry));
    }
    snapshot
}

fn endpoint(instance: &str, host: u8, port: u16, subset: &str, state: EndpointState) -> Endpoint {
    Endpoint {
        instance: instance.parse().unwrap(),
        node: format!("n-{host}").parse().unwrap(),
        address: ([10, 88, 0, host], 7443).into(),
        weight: 100 * u32::from(host),
        zone: None,
        subsets: vec![subset.parse().unwrap()],
        state,
        port,
    }
}
