//! Normalizes the request to explain as agents would: one host, a canonical path, and no stripped
//! headers.

use super::{WhyBackend, WhyHttp};
use crate::inspect::visible_path;
use crate::name::ServiceName;
use crate::path;
use crate::policy::{DirectResponse, HeaderMatch, Redirect, is_forwarding_header, strip_reason};
use crate::resource::{ServiceAccess, ServiceRoutes};
use crate::route::RouteSelection;
use crate::state::ClusterState;

/// The header by which routes and rules match the host.
pub(super) const HOST: &str = "host";

/// A request after normalization.
pub(super) struct NormalizedRequest<'a> {
    pub(super) method: &'a str,
    pub(super) raw_path: &'a str,
    pub(super) path: String,
    pub(super) query: Option<&'a str>,
    /// The headers, which always include the host.
    pub(super) headers: Vec<(String, Vec<u8>)>,
    /// Whether the query gave no host, so that the service's name was assumed.
    is_host_assumed: bool,
}

impl<'a> NormalizedRequest<'a> {
    /// Normalizes `http` as a request to `service`. The host defaults to the service's name.
    pub(super) fn of(http: &'a WhyHttp, service: &ServiceName, is_trusted_proxy: bool) -> Self {
        let (raw_path, query) = match http.path.split_once('?') {
            Some((path, query)) => (path, Some(query)),
            None => (http.path.as_str(), None),
        };
        let given = http.headers.iter().map(|(name, value)| (name.to_lowercase(), value.as_str()));
        let (hosts, others): (Vec<_>, Vec<_>) = given.partition(|(name, _)| name == HOST);
        let host = hosts.first().map_or_else(|| service.to_string(), |(_, host)| canonical(host));
        let is_trusted = |name: &str| is_trusted_proxy && is_forwarding_header(name.as_bytes());
        let forwarded_headers =
            others.into_iter().filter(|(name, _)| strip_reason(name).is_none() || is_trusted(name));
        let forwarded_headers =
            forwarded_headers.map(|(name, value)| (name, value.as_bytes().to_vec()));
        Self {
            method: &http.method,
            raw_path,
            path: visible_path(raw_path).into_owned(),
            query,
            headers: std::iter::once((HOST.to_owned(), host.into_bytes()))
                .chain(forwarded_headers)
                .collect(),
            is_host_assumed: hosts.is_empty(),
        }
    }

    /// Returns a note about the assumed host, if none was given and the host affects the result.
    pub(super) fn note(
        &self, state: &ClusterState, routes: &ServiceRoutes, selection: &RouteSelection<'_>,
        backends: &[WhyBackend],
    ) -> Option<String> {
        let matters = self.is_host_assumed && host_matters(state, routes, selection, backends);
        matters.then(|| {
            let service = &routes.service;
            format!(
                "no host is given, so {service} is assumed: add -H 'host: NAME' to check another"
            )
        })
    }
}

/// Returns the host as agents forward it: lowercase, with its port if it has one.
fn canonical(host: &str) -> String {
    match path::host_and_port(host) {
        Ok((name, Some(port))) => format!("{name}:{port}"),
        Ok((name, None)) => name.into_owned(),
        // Agents reject such a host, so no rule can match it.
        Err(_) => host.to_owned(),
    }
}

/// Returns whether the host affects a route of the destination service, a redirect, or a rule or
/// limit of a backend.
fn host_matters(
    state: &ClusterState, routes: &ServiceRoutes, selection: &RouteSelection<'_>,
    backends: &[WhyBackend],
) -> bool {
    let matches_host = |headers: &[HeaderMatch]| headers.iter().any(|header| header.name == HOST);
    let uses_host = |access: ServiceAccess| {
        let limit_matches = access.limits.iter().flat_map(|limit| &limit.http);
        let mut http = access.rules.iter().flat_map(|rule| &rule.http).chain(limit_matches);
        http.any(|matcher| matches_host(&matcher.headers))
    };
    let redirect_uses_host = match selection.steering().and_then(|actions| actions.answer.as_ref())
    {
        Some(DirectResponse::Redirect(Redirect { scheme, host, .. })) => {
            scheme.is_some() && host.is_none()
        }
        Some(DirectResponse::Respond(_)) | None => false,
    };
    redirect_uses_host
        || routes.routes.iter().any(|route| matches_host(&route.matches.headers))
        || backends.iter().filter_map(|backends| state.access(&backends.service)).any(uses_host)
}
