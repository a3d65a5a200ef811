//! Sends proxy options to agents, including older agents that do not support them.
//!
//! `for_older_agent` in mesh-core decides what an older agent gets in place of a resource that it
//! cannot read or enforce.

use mesh_core::batch_plan::HeldRevisions;
use mesh_core::compile;
use mesh_core::name::ServiceName;
use mesh_core::policy::{ProxyOptions, ServiceOptions};
use mesh_core::resource::{Resource, ResourceKey};
use mesh_core::revision::Revision;
use mesh_core::state::MeshState;

/// Returns the options to send with the resource `key` to an agent at feature level `level`.
pub(super) fn to_send<'a>(
    state: &'a MeshState, key: &ResourceKey, level: u32,
) -> Option<&'a ServiceOptions> {
    match key {
        ResourceKey::Routes(service) if level >= ProxyOptions::LEVEL => state.options(service),
        _ => None,
    }
}

/// Returns the resource to send instead of `key`, if an agent at `level` cannot read the usual one
/// or serve it safely.
pub(super) fn substitute(state: &MeshState, key: &ResourceKey, level: u32) -> Option<Resource> {
    match key {
        _ if level >= ProxyOptions::LEVEL => None,
        ResourceKey::Access(service) if has_newer_policy(state, service) => {
            let options = state.options(service).map(|table| table.options.clone());
            let access = compile::access(state, service)?;
            access.for_older_agent(&options.unwrap_or_default()).map(Resource::Access)
        }
        ResourceKey::Routes(service) if has_newer_policy(state, service) => {
            compile::routes(state, service)?.for_older_agent().map(Box::new).map(Resource::Routes)
        }
        ResourceKey::Access(_)
        | ResourceKey::Routes(_)
        | ResourceKey::Bundle
        | ResourceKey::Endpoints(_) => None,
    }
}

/// Returns whether the routes or access rules of `service` can depend on the agent's level.
fn has_newer_policy(state: &MeshState, service: &ServiceName) -> bool {
    state.options(service).is_some()
        || state.policy.services.get(service).is_some_and(|entry| entry.needs_downgrade())
        || !state.pattern_rules(service).is_empty()
}

/// Makes a new stream resend the services whose resources depend on the agent's level. It may have
/// been upgraded or downgraded since it received them, which their revision does not show.
pub(super) fn resend(state: &MeshState, held: &mut HeldRevisions) {
    for (key, revision) in held {
        if let ResourceKey::Routes(service) | ResourceKey::Access(service) = key
            && has_newer_policy(state, service)
        {
            *revision = Revision::ZERO;
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::policy::PolicyObject;

    use super::*;
    use crate::testing::{World, admin, file, files, name};

    #[test]
    fn older_agent_responds_with_503_instead_of_sending_a_secret() {
        let mut world = World::new();
        world.level(ProxyOptions::LEVEL);
        world.policy(
            "a.toml",
            "[service.a]\nprotocol = 'http'\n[[service.a.route]]\nto = [{}]\n\
             headers.request.set.authorization = { secret = 'key' }",
        );
        let sent = substitute(&world.state, &ResourceKey::Routes(name("a")), 0);
        let Some(Resource::Routes(routes)) = sent else { panic!("{sent:?}") };
        let actions = &routes.routes[0].steering;
        assert!(actions.answer.is_some() && actions.headers.request.is_empty(), "{actions:?}");
        let shown = compile::routes(&world.state, &name("a")).unwrap().for_display();
        assert_eq!(shown.for_older_agent(), None);
    }

    #[test]
    fn older_agent_denies_remote_only_names_unless_tls_verifies_them() {
        let cases = [
            ("hosts = ['a.example:1']", true),
            ("hosts = ['a.example:1']\ntls = { name = 'b.example' }", true),
            ("hosts = ['a.example:1']\ntls = true", false),
            ("hosts = ['192.0.2.7:1']", false),
        ];
        for (keys, is_denied) in cases {
            let mut policy =
                file("a.toml", &format!("[external.a]\n{keys}\n[[allow.a]]\nfrom = ['*']"));
            let PolicyObject::External(external) = &mut policy.objects[0] else { panic!("{keys}") };
            external.hosts[0] = external.hosts[0].with_remote_only(true);
            let mut world = World::new();
            world.level(ProxyOptions::LEVEL);
            world.apply_ok(&admin(), files(vec![policy], &[]));
            let key = ResourceKey::Routes(name("a"));
            assert!(substitute(&world.state, &key, ProxyOptions::LEVEL).is_none());
            let Some(Resource::Routes(routes)) = substitute(&world.state, &key, 0) else {
                panic!("{keys}")
            };
            let external = routes.outside.unwrap();
            assert!(!external.hosts[0].is_remote_only(), "{keys}");
            assert_eq!(external.access.rules.is_empty(), is_denied, "{keys}");
        }
    }

    #[test]
    fn older_agent_gets_no_options_and_denies_unenforceable_access() {
        let by_address =
            "[[deny.a]]\nfrom = ['*']\nhttp = [{ header = { x-real-ip = '10.0.0.9' } }]\n";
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
        let (routes, access) = (ResourceKey::Routes(name("a")), ResourceKey::Access(name("a")));
        let (new, old) = (ProxyOptions::LEVEL, 0);
        for (settings, rules, is_denied) in cases {
            let mut world = World::new();
            world.level(new);
            world.policy(
                "a.toml",
                &format!("[service.a]\n{settings}\n[[allow.a]]\nfrom = ['*']\n{rules}"),
            );
            let state = &world.state;
            let denies = matches!(substitute(state, &access, old), Some(Resource::Access(to)) if to.rules.is_empty());
            assert_eq!(denies, is_denied, "{settings} {rules}");
            assert!(substitute(state, &access, new).is_none());
            assert!(
                to_send(state, &routes, new).is_some() && to_send(state, &routes, old).is_none()
            );
        }
    }
}
