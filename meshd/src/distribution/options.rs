//! Sends proxy options to agents, including older agents that do not support them.
//!
//! An older agent ignores most options safely, because they only let more through. There are two
//! exceptions. Without `proxy_protocol` a caller could write the header that the application
//! trusts, and without `trusted_proxies` a deny on a forwarding header would match nothing.

use mesh_core::batch_plan::HeldRevisions;
use mesh_core::compile;
use mesh_core::inspect::Inspector;
use mesh_core::policy::{AccessMode, ProxyOptions, ServiceOptions};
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

/// Returns an access resource that denies every caller, if an agent at `level` cannot serve `key`
/// safely.
pub(super) fn denial(state: &MeshState, key: &ResourceKey, level: u32) -> Option<Resource> {
    let ResourceKey::Access(service) = key else { return None };
    let options = &state.options(service).filter(|_| level < ProxyOptions::LEVEL)?.options;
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

/// Makes a new stream resend the services that have options. The agent may have been upgraded or
/// downgraded since it received them, which their revision does not show.
pub(super) fn resend(state: &MeshState, held: &mut HeldRevisions) {
    for (key, revision) in held {
        if let ResourceKey::Routes(service) | ResourceKey::Access(service) = key
            && state.options(service).is_some()
        {
            *revision = Revision::ZERO;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, name};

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
            let denies = matches!(denial(state, &access, old), Some(Resource::Access(to)) if to.rules.is_empty());
            assert_eq!(denies, is_denied, "{settings} {rules}");
            assert!(denial(state, &access, new).is_none());
            assert!(
                to_send(state, &routes, new).is_some() && to_send(state, &routes, old).is_none()
            );
        }
    }
}
