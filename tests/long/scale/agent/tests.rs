use mesh_core::resource::ServiceEndpoints;
use mesh_net::testing::TestCa;

use super::*;

fn agent() -> Arc<Agent> {
    let ca = TestCa::new("td");
    let node: NodeName = "n-1".parse().unwrap();
    let plan = Plan {
        node: node.clone(),
        service: "s-1".parse().unwrap(),
        others: Vec::new(),
        upstreams: Vec::new(),
        address: address([10, 0, 0, 1].into()),
        servers: vec!["ctl-1:7300".to_owned()],
    };
    let datacenter = "dc1".parse().unwrap();
    let host = HostIdentity { trust_domain: ca.trust_domain.clone(), datacenter, node };
    Agent::new(plan, host, ca.bundle(), ca.svid(&ca.node_id("n-1"))).unwrap()
}

fn batch(index: u64, service: &str, state: EndpointState) -> MeshBatch {
    let endpoint = Endpoint {
        instance: "i-1".parse().unwrap(),
        node: "n-2".parse().unwrap(),
        address: ([10, 0, 0, 2], 7443).into(),
        weight: 100,
        zone: None,
        subsets: Vec::new(),
        state,
        port: 8080,
    };
    let (service, revision) = (service.parse().unwrap(), Revision::new(1, index));
    let endpoints =
        ServiceEndpoints { service, revision, endpoints: vec![endpoint], address: None };
    let resources = vec![Resource::Endpoints(endpoints)];
    MeshBatch { revision, full: false, resources, deltas: Vec::new() }
}

#[test]
fn protocol_violations_are_recorded() {
    let agent = agent();
    let faults = |batch: &MeshBatch| {
        agent.inspect(batch);
        let refused = agent.live.publish_mesh(batch, &agent.wanted).is_err();
        (std::mem::take(&mut agent.seen().faults), refused)
    };
    let healthy = EndpointState::Healthy;
    assert_eq!(faults(&batch(5, "s-1", healthy)), (Vec::new(), false));
    assert_eq!(faults(&batch(5, "s-1", healthy)), (Vec::new(), false));
    let (other, _) = faults(&batch(6, "s-2", healthy));
    assert!(other[0].contains("not subscribed to"), "{other:?}");
    let mut late = batch(4, "s-1", healthy);
    late.revision = Revision::new(1, 7);
    let (fell, refused) = faults(&late);
    assert!(fell[0].contains("fell from 1.5 to 1.4") && !refused, "{fell:?}");
    let (_, refused) = faults(&batch(3, "s-1", healthy));
    assert!(refused, "an older batch was applied");
}

#[test]
fn gone_and_suspect_endpoints_are_counted() {
    let agent = agent();
    agent.inspect(&batch(1, "s-1", EndpointState::Critical));
    agent.inspect(&batch(2, "s-1", EndpointState::Suspect));
    let counts = |agent: &Agent| {
        let seen = agent.seen();
        (seen.gone, seen.suspect)
    };
    assert_eq!(counts(&agent), (0, 1));
    agent.inspect(&batch(3, "s-1", EndpointState::Gone));
    assert_eq!(counts(&agent), (1, 1));
}
