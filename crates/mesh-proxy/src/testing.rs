//! Config snapshots for tests.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use mesh_core::resource::{Resource, ServiceEndpoints};
use mesh_core::revision::Revision;
use mesh_core::snapshot::{HostIdentity, ProxySnapshot};
use mesh_core::trust::{Bundle, CertDer};

pub fn empty() -> ProxySnapshot {
    let trust_domain: mesh_core::identity::TrustDomain = "td".parse().unwrap();
    let host = HostIdentity {
        trust_domain: trust_domain.clone(),
        datacenter: "dc1".parse().unwrap(),
        node: "web-7".parse().unwrap(),
    };
    let bundle = Bundle { trust_domain, roots: vec![CertDer(vec![1])], revoked: vec![] };
    ProxySnapshot::empty(host, bundle)
}

pub fn endpoints(service: &str, revision: Revision) -> Resource {
    let service = service.parse().unwrap();
    Resource::Endpoints(ServiceEndpoints { service, revision, endpoints: vec![], address: None })
}
