//! Sends proxy options to agents, including older agents that do not support them.
//!
//! An older agent ignores most options safely, because they only let more through. There are two
//! exceptions. Without `proxy_protocol` a caller could write the header that the application
//! trusts, and without `trusted_proxies` a deny on a forwarding header would match nothing.
//!
//! An older agent also cannot enforce remote-only external hosts. It denies every caller of such a
//! service, unless the host is an address or TLS verifies its name.

use std::net::IpAddr;

use mesh_core::batch_plan::HeldRevisions;
use mesh_core::compile;
use mesh_core::inspect::Inspector;
use mesh_core::name::ServiceName;
use mesh_core::policy::{AccessMode, External, ProxyOptions, ServiceOptions};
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
        ResourceKey::Access(service) => denial(state, service),
        ResourceKey::Routes(service) => routes_without_remote_only(state, service),
        ResourceKey::Bundle | ResourceKey::Endpoints(_) => None,
    }
}

/// Returns routes that an older agent can read, if `service` has remote-only hosts.
fn routes_without_remote_only(state: &MeshState, service: &ServiceName) -> Option<Resource> {
    let External { hosts, tls, .. } = remote_only_external(state, service)?;
    let mut routes = compile::routes(state, service)?;
    let external = routes.outside.as_mut()?;
    external.hosts = hosts.iter().map(|host| host.with_remote_only(false)).collect();
    let verifies_name = tls.as_ref().is_some_and(|tls| tls.name.is_none());
    let mut remote_only = hosts.iter().filter(|host| host.is_remote_only());
    if !verifies_name && remote_only.any(|host| host.name().parse::<IpAddr>().is_err()) {
        external.access.mode = AccessMode::Enforce;
        external.access.rules.clear();
    }
    Some(Resource::Routes(Box::new(routes)))
}

fn remote_only_external<'a>(state: &'a MeshState, service: &ServiceName) -> Option<&'a External> {
    let (external, _) = state.policy.services.get(service)?.external.as_ref()?;
    external.has_remote_only_hosts().then_some(external)
}

/// Returns an access resource that denies every caller, if an older agent cannot enforce the
/// options of `service`.
fn denial(state: &MeshState, service: &ServiceName) -> Option<Resource> {
    let options = &state.options(service)?.options;
    let mut access = compile::access(state, service)?;
    if !options.proxy_protocol
        && !Inspector::new(Some(&access), None, options).restricts_by_forwarding_header()
    {
        return None;
    }
    access.mode = AccessMode::Enforce;
    access.rules.clear();
    Some(Resource::Access(access))
}

/// Makes a new stream resend the services that have options or remote-only hosts. The agent may have
/// been upgraded or downgraded since it received them, which their revision does not show.
pub(super) fn resend(state: &MeshState, held: &mut HeldRevisions) {
    for (key, revision) in held {
        if let ResourceKey::Routes(service) | ResourceKey::Access(service) = key
            && (state.options(service).is_some() || remote_only_external(state, service).is_some())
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
