//! Keeps an operator's issuers and ACME providers away from the agents' own hosts.
//!
//! Agents fetch these URLs, with access to loopback and link-local addresses that no other host has.
//! A name that merely resolves to such an address gets no request, because TLS verifies the name.

use mesh_core::policy::{PolicyFile, PolicyObject, is_host_local};
use mesh_core::state::MeshState;
use mesh_core::trust::Principal;
use mesh_core::url::UrlParts;

use super::ownership::{forbidden, is_admin};
use crate::api::error::Failure;

/// Rejects an operator's local URLs, unless the same object already has them.
pub(super) fn check(
    state: &MeshState, files: &[PolicyFile], principal: &Principal,
) -> Result<(), Failure> {
    if is_admin(principal) {
        return Ok(());
    }
    for object in files.iter().flat_map(|file| &file.objects) {
        for url in urls(object).filter(|url| !is_remote(url)) {
            let (id, origin) = (object.id(), object.origin());
            if !state.policy_objects().any(|old| urls(old).any(|old| old == url) && old.id() == id)
            {
                return Err(forbidden(format!(
                    "{origin}: {id} has the URL {url}, which is local to each agent's host: only an admin may apply that"
                )));
            }
        }
    }
    Ok(())
}

fn urls(object: &PolicyObject) -> impl Iterator<Item = &String> {
    let urls = match object {
        PolicyObject::Issuer(issuer) => [Some(&issuer.url), issuer.jwks_url.as_ref()],
        PolicyObject::Acme(provider) => [Some(&provider.directory), None],
        PolicyObject::Service(_)
        | PolicyObject::Rule(_)
        | PolicyObject::Limit(_)
        | PolicyObject::External(_)
        | PolicyObject::Options(_)
        | PolicyObject::Extension(_)
        | PolicyObject::Site(_) => [None, None],
    };
    urls.into_iter().flatten()
}

/// Returns whether `url` uses HTTPS and unambiguously names another host.
fn is_remote(url: &str) -> bool {
    let url = UrlParts::split(url).filter(|url| url.scheme == "https");
    let Some(Ok((host, _))) = url.map(|url| url.host_and_port()) else { return false };
    host.rsplit('.').next() != Some("localhost")
        && !host.trim_matches(['[', ']']).parse().is_ok_and(is_host_local)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_local_host_is_recognized() {
        for host in [
            "LOCALHOST.",
            "a.localhost",
            "127.0.0.2:1",
            "127.1",
            "[::1]",
            "[::ffff:127.0.0.1]",
            "[fe80::1]",
            "0.0.0.0",
            "a.example@127.0.0.1",
        ] {
            assert!(!is_remote(&format!("https://{host}/x")), "{host}");
        }
        for host in ["a.example", "localhost.example:8443", "192.0.2.1", "[2001:db8::1]"] {
            assert!(is_remote(&format!("https://{host}/x")), "{host}");
        }
    }
}
