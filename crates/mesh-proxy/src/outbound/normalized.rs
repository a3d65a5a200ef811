//! The head of an outbound request, as it is forwarded and as routes see it.

use mesh_core::access::HttpRequest;
use mesh_core::inspect::{Forward, Inspector, path_of};
use mesh_core::resource::{Protocol, ServiceRoutes, is_forwarding_header};
use mesh_core::route::RouteRequest;
use mesh_http::message::name;
use mesh_link::RequestHead;

use super::CallerIdentity;
use crate::body::ProxyBody;
use crate::error::RequestError;
use crate::http::normalize::{self, Canonical};

/// An outbound request after normalization.
#[derive(Debug)]
pub(super) struct NormalizedRequest {
    pub(super) head: RequestHead,
    pub(super) canonical: Canonical,
}

impl NormalizedRequest {
    /// Returns the path and query as they are forwarded.
    pub(super) fn target(&self) -> &str {
        self.head.path.as_deref().unwrap_or_default()
    }

    /// The canonical path, without the query.
    pub(super) fn path(&self) -> &str {
        self.canonical.path(self.target())
    }

    /// Returns the query including its `?`, or an empty string.
    pub(super) fn query_suffix(&self) -> &str {
        self.target().get(path_of(self.target()).len()..).unwrap_or_default()
    }

    /// The canonical host, and the port if one was given.
    pub(super) fn authority(&self) -> &str {
        self.canonical.authority().or(self.head.authority.as_deref()).unwrap_or_default()
    }

    /// Returns the headers that routes match on. They include the host, and include forwarding
    /// headers only if the caller `is_trusted`.
    pub(super) fn headers(&self, is_trusted: impl Fn() -> bool) -> Vec<(&str, &[u8])> {
        let is_visible =
            |(name, _): &(&str, &[u8])| !is_forwarding_header(name.as_bytes()) || is_trusted();
        let host = (name::HOST, self.authority().as_bytes());
        [host].into_iter().chain(self.head.fields.pairs().filter(is_visible)).collect()
    }

    /// The request as routes see it.
    pub(super) fn request<'a>(
        &'a self, source: &'a CallerIdentity, headers: &'a [(&'a str, &'a [u8])],
    ) -> RouteRequest<'a> {
        let http = HttpRequest { method: self.head.method.as_str(), path: self.path(), headers };
        RouteRequest { caller: &source.id, http, query: self.query_suffix().strip_prefix('?') }
    }

    /// Rewrites or rejects anything that could make the application see something other than what
    /// `routes` matched on. The routes of a site always see the forwarding headers.
    pub(super) fn prepare(
        &mut self, source: &CallerIdentity, (routes, inspector): (&ServiceRoutes, Inspector<'_>),
        is_site: bool, body: &mut ProxyBody,
    ) -> Result<(), RequestError> {
        if normalize::needs_spelling_check(&self.head.method, &self.canonical) {
            let headers = self.headers(|| is_site || inspector.trusts_proxy(&source.id));
            let request = self.request(source, &headers);
            if normalize::check_spelling(&inspector, self.target(), &request)? == Forward::Canonical
            {
                self.head.path = Some(self.canonical.target(self.target()));
            }
        }
        if self.canonical.authority().is_some() && inspector.inspects_header(b"host") {
            self.head.authority = Some(self.authority().to_owned());
        }
        crate::inbound::drop_policy_aliases(
            &mut self.head.fields,
            body,
            &inspector,
            routes.protocol == Some(Protocol::Grpc),
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use http::Method;
    use mesh_link::Target;

    use super::*;

    #[test]
    fn routes_see_the_host_and_no_untrusted_forwarding_header() {
        let head = RequestHead {
            target: Target::default(),
            method: Method::GET,
            path: Some("/".to_owned()),
            authority: Some("shop:80".to_owned()),
            upgrade: String::new(),
            fields: [("accept", "*/*"), ("x-real-ip", "10.0.0.1")].into_iter().collect(),
        };
        let want: [(&str, &[u8]); 2] = [("host", b"shop:80"), ("accept", b"*/*")];
        assert_eq!(
            NormalizedRequest { head, canonical: Canonical::default() }.headers(|| false),
            want
        );
    }
}
