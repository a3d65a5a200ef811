//! The request asked about, as agents admit it: one host, a canonical path, and no header that they
//! drop.

use super::{WhyBackend, WhyHttp};
use crate::inspect::visible_path;
use crate::name::ServiceName;
use crate::policy::{HeaderMatch, OwnAnswer, Redirect, dropped, is_forwarding_header};
use crate::resource::{ServiceAccess, ServiceRoutes};
use crate::route::Found;
use crate::state::MeshState;
use crate::{compile, path};

/// The header by which routes and rules name the host.
pub(super) const HOST: &str = "host";

/// A request as it is admitted.
pub(super) struct Canonical<'a> {
    pub(super) method: &'a str,
    pub(super) before: &'a str,
    pub(super) path: String,
    pub(super) query: Option<&'a str>,
    /// The host is always among them.
    pub(super) headers: Vec<(String, Vec<u8>)>,
    /// Whether nobody said for which host the request is.
    is_host_assumed: bool,
}

impl<'a> Canonical<'a> {
    /// `http`, as a call of `service`; one that names no host is for the service's name.
    pub(super) fn of(http: &'a WhyHttp, service: &ServiceName, is_trusted_proxy: bool) -> Self {
        let (before, query) = match http.path.split_once('?') {
            Some((path, query)) => (path, Some(query)),
            None => (http.path.as_str(), None),
        };
        let given = http.headers.iter().map(|(name, value)| (name.to_lowercase(), value.as_str()));
        let (hosts, others): (Vec<_>, Vec<_>) = given.partition(|(name, _)| name == HOST);
        let host = hosts.first().map_or_else(|| service.to_string(), |(_, host)| canonical(host));
        let is_trusted = |name: &str| is_trusted_proxy && is_forwarding_header(name.as_bytes());
        let seen =
            others.into_iter().filter(|(name, _)| dropped(name).is_none() || is_trusted(name));
        let seen = seen.map(|(name, value)| (name, value.as_bytes().to_vec()));
        Self {
            method: &http.method,
            before,
            path: visible_path(before).into_owned(),
            query,
            headers: std::iter::once((HOST.to_owned(), host.into_bytes())).chain(seen).collect(),
            is_host_assumed: hosts.is_empty(),
        }
    }

    /// Says for which host the request was taken, if nobody said so and it makes a difference.
    pub(super) fn note(
        &self, state: &MeshState, routes: &ServiceRoutes, found: &Found<'_>, to: &[WhyBackend],
    ) -> Option<String> {
        let matters = self.is_host_assumed && host_matters(state, routes, found, to);
        matters.then(|| {
            let service = &routes.service;
            format!("no host is given, so it is taken to be {service}: add -H 'host: NAME' to ask about another")
        })
    }
}

/// The host as agents forward it: in lower case, with its port if it gives one.
fn canonical(host: &str) -> String {
    match path::host_and_port(host) {
        Ok((name, Some(port))) => format!("{name}:{port}"),
        Ok((name, None)) => name.into_owned(),
        // no agent lets it pass, so no rule is about it
        Err(_) => host.to_owned(),
    }
}

/// Whether a route of the service called, the answer that the caller's agent gives, or a rule or
/// limit of who is called in the end goes by the host.
fn host_matters(
    state: &MeshState, routes: &ServiceRoutes, found: &Found<'_>, to: &[WhyBackend],
) -> bool {
    let is_named = |headers: &[HeaderMatch]| headers.iter().any(|header| header.name == HOST);
    let decides = |access: ServiceAccess| {
        let limited = access.limits.iter().flat_map(|limit| &limit.http);
        let mut http = access.rules.iter().flat_map(|rule| &rule.http).chain(limited);
        http.any(|wanted| is_named(&wanted.headers))
    };
    let is_told = match found.steering().and_then(|steering| steering.answer.as_ref()) {
        Some(OwnAnswer::Redirect(Redirect { scheme, host, .. })) => {
            scheme.is_some() && host.is_none()
        }
        Some(OwnAnswer::Respond(_)) | None => false,
    };
    is_told
        || routes.routes.iter().any(|route| is_named(&route.matches.headers))
        || to.iter().filter_map(|to| compile::access(state, &to.service)).any(decides)
}
