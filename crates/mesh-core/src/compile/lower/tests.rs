//! Examples of lowering. Its properties are tested with the parts.

use super::*;
use crate::name::ServiceName;
use crate::resource::ServiceAccess;
use crate::testing::{World, name};

fn rules(config: &AgentConfig) -> Option<&ServiceAccess> {
    match &config.resource {
        Resource::Access(access) => Some(access),
        Resource::Routes(routes) => routes.outside.as_ref().map(|external| &external.access),
        _ => None,
    }
}

#[test]
fn every_step_applies_to_the_same_resource() {
    let mut world = World::new();
    world.level(4);
    let mut state = ClusterState::from(world.state);
    let policy = "[external.a]\nhosts = ['a.example:80']\n[[allow.a]]\nfrom = ['*']\n\
        [[quota.a]]\nname = 'q'\nrequests = '9/day'\n\
        [service.a]\nprotocol = 'http'\n[[service.a.route]]\nto = [{ service = 'b' }]\n\
        [service.b]\nprotocol = 'http'\nsubset = { v1.meta.v = '1', v2.meta.v = '2' }\n\
        [rollout.b]\nfrom = 'v1'\nto = 'v2'\n";
    let kind = crate::testing::files(vec![crate::testing::file("a.toml", policy)], &[]);
    let (at, by) = (crate::testing::START, crate::testing::admin());
    state.apply(9, &crate::command::Command { at, by, kind }).revision().unwrap();
    let config = state.agent_config(&ResourceKey::Routes(name("a")), 3, &|_, _, _| None).unwrap();
    let Resource::Routes(routes) = &config.resource else { panic!("{config:?}") };
    assert_eq!(rules(&config).unwrap().rules, []);
    let weighted = crate::compile::routes(&state.with_rollout_weights([&name("a")]), &name("a"));
    assert_eq!(routes.routes, weighted.unwrap().routes);
    assert_ne!(routes.routes, state.routes(&name("a")).unwrap().routes);
}

/// Returns what an agent at `level` gets for the service `a`.
fn sent(
    state: &crate::state::MeshState, key: fn(ServiceName) -> ResourceKey, level: u32,
) -> AgentConfig {
    ClusterState::from(state.clone()).agent_config(&key(name("a")), level, &|_, _, _| None).unwrap()
}

#[test]
fn older_agent_responds_with_503_instead_of_sending_a_secret() {
    let mut world = World::new();
    world.level(4);
    world.policy(
        "a.toml",
        "[service.a]\nprotocol = 'http'\n[[service.a.route]]\nto = [{}]\n\
         headers.request.set.authorization = { secret = 'key' }",
    );
    let sent = sent(&world.state, ResourceKey::Routes, 0);
    let Resource::Routes(routes) = sent.resource else { panic!("{sent:?}") };
    let actions = &routes.routes[0].steering;
    assert!(actions.answer.is_some() && actions.headers.request.is_empty(), "{actions:?}");
    let shown = crate::compile::routes(&world.state, &name("a")).unwrap().for_display();
    assert_eq!(shown.for_older_agent(), None);
}

#[test]
fn older_agent_denies_remote_only_names_unless_tls_verifies_them() {
    use crate::testing::{admin, file, files};
    let cases = [
        ("hosts = ['a.example:1']", true),
        ("hosts = ['a.example:1']\ntls = { name = 'b.example' }", true),
        ("hosts = ['a.example:1']\ntls = true", false),
        ("hosts = ['192.0.2.7:1']", false),
    ];
    for (keys, is_denied) in cases {
        let mut policy =
            file("a.toml", &format!("[external.a]\n{keys}\n[[allow.a]]\nfrom = ['*']"));
        let crate::policy::PolicyObject::External(external) = &mut policy.objects[0] else {
            panic!("{keys}")
        };
        external.hosts[0] = external.hosts[0].with_remote_only(true);
        let mut world = World::new();
        world.level(4);
        world.apply_ok(&admin(), files(vec![policy], &[]));
        for (level, expected) in [(4, (true, false)), (0, (false, is_denied))] {
            let Resource::Routes(routes) = sent(&world.state, ResourceKey::Routes, level).resource
            else {
                panic!("{keys}")
            };
            let external = routes.outside.unwrap();
            let found = (external.hosts[0].is_remote_only(), external.access.rules.is_empty());
            assert_eq!(found, expected, "{keys} at level {level}");
        }
    }
}

#[test]
fn older_agent_gets_no_options_and_denies_unenforceable_access() {
    let by_address = "[[deny.a]]\nfrom = ['*']\nhttp = [{ header = { x-real-ip = '10.0.0.9' } }]\n";
    let cases = [
        ("protocol = 'tcp'\nproxy_protocol = true", "", true),
        ("protocol = 'http'\ntrusted_proxies = ['nginx']", by_address, true),
        ("protocol = 'http'\ntrusted_proxies = ['nginx']", "", false),
        ("protocol = 'http'\nusers.api = { keys = 'api' }", "", true),
        (
            "protocol = 'http'\nauthorize = { service = 'b', by = 'forward', path = '/' }",
            "[service.b]\nprotocol = 'http'",
            true,
        ),
    ];
    for (settings, more, is_denied) in cases {
        let mut world = World::new();
        world.level(4);
        let policy = format!("[service.a]\n{settings}\n[[allow.a]]\nfrom = ['*']\n{more}");
        world.policy("a.toml", &policy);
        for (level, expected) in [(4, (false, true)), (0, (is_denied, false))] {
            let denies =
                rules(&sent(&world.state, ResourceKey::Access, level)).unwrap().rules.is_empty();
            let has_options = sent(&world.state, ResourceKey::Routes, level).options.is_some();
            assert_eq!((denies, has_options), expected, "{policy} at level {level}");
        }
    }
}
