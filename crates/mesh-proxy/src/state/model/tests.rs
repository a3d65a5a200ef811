//! Tests of the conversion, with policy that the servers' own code has compiled.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use mesh_core::command::FEATURE_LEVEL;
use mesh_core::resource::{Resource, ResourceKey};
use mesh_core::revision::Revision;
use mesh_core::state::ClusterState;
use mesh_core::testing::{World, name};

use super::*;
use crate::state::config_store::MeshBatch;
use crate::testing::{empty, endpoints};

const POLICY: &str = r#"
service.a.protocol = "http"
service.b.protocol = "http"

[service.web]
protocol = "http"
max_header_size = "128KiB"

[[service.web.route]]
match = { path_prefix = "/plain" }
to = [{ weight = 1 }]

[[service.web.route]]
to = [{ weight = 1 }]
max_body_size = "1KiB"
mirror = [{ service = "a" }, { service = "b" }]

[site.shop]
gateway = "edge"
hosts = ["shop.test"]
tls = false
to = "web"
default = true

[[site.shop.route]]
match = { path_prefix = "/cart" }
to = "web"
forwarded_prefix = "/cart"

[external.mail]
hosts = ["mail.test:25"]
via = "egress"
"#;

fn wanted() -> BTreeSet<ResourceKey> {
    let routes = ["web", "mail"].map(|service| ResourceKey::Routes(name(service)));
    let others = [ResourceKey::Access(name("edge")), ResourceKey::Endpoints(name("web"))];
    routes.into_iter().chain(others).collect()
}

fn publish(store: &ConfigStore, revision: Revision, resources: Vec<Resource>) {
    let batch = MeshBatch { revision, full: false, resources, deltas: Vec::new() };
    store.publish_mesh(&batch, &wanted()).unwrap();
}

fn store() -> Arc<ConfigStore> {
    let mut world = World::new();
    world.level(FEATURE_LEVEL);
    world.policy("a.toml", POLICY);
    let (state, store) = (ClusterState::from(world.state), ConfigStore::new(empty()));
    let resources = wanted().into_iter().flat_map(|key| {
        let config = state.agent_config(&key, FEATURE_LEVEL, &|_, _, _| None).unwrap();
        let options = config.options.map(Resource::Options);
        [config.resource].into_iter().chain(options).chain(config.edge.map(Resource::Edge))
    });
    publish(&store, state.revision, resources.collect());
    store
}

#[test]
fn each_value_has_the_keys_of_all_releases() {
    let config = store().current();
    let routes = config.service(&name("web")).routes.as_ref().unwrap();
    let [plain, limited] = [0, 1].map(|index| routes.route(index).unwrap());
    assert!(!plain.has_actions && limited.has_actions);
    let mirrors = limited.mirrors.iter().map(|mirror| mirror.service.clone().unwrap());
    assert_eq!(Vec::from_iter(mirrors), [name::<ServiceName>("a"), name("b")]);
    assert_eq!(limited.max_body_bytes, Some(1024));
    assert_eq!(config.highest_limits.max_header_bytes, 128 << 10);

    let [site] = &config.service(&name("edge")).sites[..] else { panic!("{config:?}") };
    assert!(site.is_default && site.hosts == ["shop.test"]);
    assert_eq!(site.routes.route(0).unwrap().forwarded_prefix.as_deref(), Some("/cart"));

    let mail = config.service(&name("mail")).external.as_ref().unwrap();
    assert_eq!((mail.hosts.len(), &mail.via), (1, &Some(name("egress"))));
}

#[test]
fn unknown_service_has_no_rules_and_the_default_limits() {
    let config = store().current();
    let unknown = config.service(&name("other"));
    assert!(unknown.rules().is_none() && unknown.routes.is_none());
    assert_eq!(unknown.http_limits().max_header_bytes, 64 << 10);
}

#[test]
fn change_of_endpoints_converts_no_service_again() {
    let store = store();
    let (before, revision) = (store.current(), store.load().revision);
    publish(&store, revision, vec![endpoints("web", revision)]);
    let after = store.current();
    assert!(!Arc::ptr_eq(&before, &after) && after.services.len() == 3);
    for service in after.services.keys() {
        assert!(Arc::ptr_eq(before.service(service), after.service(service)), "{service}");
    }
}
