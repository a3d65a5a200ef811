//! Determines which parts of a request a service's policy inspects, and how that affects
//! forwarding.
//!
//! The proxy forwards a request as it arrived, except where a different spelling could bypass a
//! rule, a limit or a route. A part that no policy inspects is neither changed nor rejected.

use std::borrow::Cow;
use std::fmt::Write as _;

use crate::access::names_caller;
use crate::access::{
    AccessRequest, RequestContext, could_match, counts, decide_with_options, is_caller,
};
use crate::identity::SpiffeId;
use crate::path::{self, Escapes, PATH_LEN_MAX, PathError};
pub use crate::policy::is_under_any;
use crate::policy::{
    DirectResponse, HashKey, HttpMatch, HttpRequest, LimitKey, Mode, OptionsByRoute, PathMatch,
    ProxyOptions, RouteMatch, RuleKind, is_forwarding_header, is_http_upgrade,
};
use crate::resource::{CompiledRoute, ServiceAccess, ServiceRoutes};
use crate::route::{NO_ROUTE_KEYS, RouteRequest, RouteSelection, find_in_site};

/// One agent's view of one service's policy. The caller's agent has no `access`.
#[derive(Clone, Copy, Debug)]
pub struct Inspector<'a> {
    access: Option<&'a ServiceAccess>,
    routes: Option<&'a ServiceRoutes>,
    options: &'a ProxyOptions,
    /// The service that a site's route has chosen.
    destination: Option<(&'a ServiceRoutes, &'a ProxyOptions)>,
    /// The further keys of `routes`, if those belong to a site.
    site_keys: &'a OptionsByRoute,
    is_site: bool,
}

/// Which spelling of a path is forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forward {
    /// The one that the client sent.
    Original,
    /// The canonical one.
    Canonical,
}

/// Returns the path of `target` as policy, logs and metrics see it. This is the canonical form if
/// there is one, and otherwise the original with non-ASCII characters escaped, truncated to
/// `PATH_LEN_MAX`. `OPTIONS *` counts as a request for the root.
pub fn visible_path(target: &str) -> Cow<'_, str> {
    let original = if target == "*" { "/" } else { path_of(target) };
    path::canonical_with(original, &Escapes::ALL).unwrap_or_else(|_| {
        let mut escaped = String::with_capacity(original.len().min(PATH_LEN_MAX));
        for letter in original.chars() {
            if escaped.len() + 3 > PATH_LEN_MAX {
                break;
            } else if letter.is_ascii_graphic() {
                escaped.push(letter);
            } else {
                // Writing to a string cannot fail.
                let _ = write!(escaped, "%{:02X}", u32::from(letter));
            }
        }
        Cow::Owned(escaped)
    })
}

/// `target` without its query.
pub fn path_of(target: &str) -> &str {
    target.bytes().position(|byte| byte == b'?').and_then(|at| target.get(..at)).unwrap_or(target)
}

impl<'a> Inspector<'a> {
    /// Creates an inspector for the service with these resources.
    pub fn new(
        access: Option<&'a ServiceAccess>, routes: Option<&'a ServiceRoutes>,
        options: &'a ProxyOptions,
    ) -> Self {
        Self {
            access,
            routes,
            options,
            destination: None,
            site_keys: NO_ROUTE_KEYS,
            is_site: false,
        }
    }

    /// Takes the routes for those of a site, which have the further `keys`.
    #[must_use]
    pub fn for_site(self, keys: &'a OptionsByRoute) -> Self {
        Self { site_keys: keys, is_site: true, ..self }
    }

    /// Also allows what `path_allows` of the service with these `routes` and `options` does.
    #[must_use]
    pub fn for_destination(self, routes: &'a ServiceRoutes, options: &'a ProxyOptions) -> Self {
        Self { destination: Some((routes, options)), ..self }
    }

    /// Whether a rule, limit or route matches on paths, a route rewrites them, or an
    /// authorization hook receives them.
    pub fn inspects_paths(&self) -> bool {
        let rewrites = |route: &CompiledRoute| {
            route.steering.rewrite.as_ref().is_some_and(|to| to.path_prefix.is_some())
        };
        self.options.authorize.is_some()
            || self.matches().any(|matcher| matcher.path != PathMatch::Any)
            || self.route_matches().any(|matcher| matcher.path != PathMatch::Any)
            || self.routes().any(rewrites)
    }

    /// Whether a rule, limit or route matches on methods, or an authorization hook receives them.
    pub fn inspects_methods(&self) -> bool {
        self.options.authorize.is_some()
            || self.matches().any(|matcher| !matcher.methods.is_empty())
            || self.route_matches().any(|matcher| !matcher.methods.is_empty())
    }

    /// The request headers that policy matches on, counts by, balances by or changes, and those
    /// that an authorization hook lists.
    pub fn header_names(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let matched = self.matches().flat_map(|matcher| &matcher.headers);
        let matched = matched.chain(self.route_matches().flat_map(|matcher| &matcher.headers));
        let limits = self.access.into_iter().flat_map(|access| &access.limits);
        let counted = limits.flat_map(|limit| &limit.key).filter_map(|key| match key {
            LimitKey::Header(name) => Some(name.as_str()),
            LimitKey::Identity
            | LimitKey::Route
            | LimitKey::User
            | LimitKey::Claim(_)
            | LimitKey::Client => None,
        });
        let balanced = self.routes.and_then(|routes| match routes.balance.by.key()? {
            HashKey::Header(name) => Some(name.as_str()),
            HashKey::Cookie { .. } => Some("cookie"),
            HashKey::Caller => None,
        });
        let changed = self.routes().flat_map(|route| {
            let changes = &route.steering.headers.request;
            let removed = changes.remove.iter().map(|name| name.as_str());
            removed.chain(changes.fields().map(|field| field.name()))
        });
        let of_hook = self.options.authorize.iter().flat_map(|hook| {
            let set = hook.set_headers.iter().map(|name| name.as_str());
            hook.send_headers.iter().map(String::as_str).chain(set)
        });
        let of_user = self.options.claim_headers.keys().chain(&self.options.forwarded_by_hook);
        let of_hook = of_hook.chain(of_user.map(String::as_str));
        let matched = matched.map(|header| header.name.as_str());
        let metered = self.options.metering.iter().flat_map(|metering| metering.header_names());
        matched.chain(counted).chain(metered).chain(balanced).chain(changed).chain(of_hook)
    }

    /// Returns whether `header_names` contains `name`.
    pub fn inspects_header(&self, name: &[u8]) -> bool {
        self.header_names().any(|named| named.as_bytes() == name)
    }

    /// Whether the forwarding headers of `caller` may reach the application.
    pub fn trusts_proxy(&self, caller: &SpiffeId) -> bool {
        let trusted = &self.options.trusted_proxies;
        match self.access {
            _ if trusted.is_empty() => false,
            Some(access) => {
                trusted.iter().any(|source| names_caller(&access.id, source, caller, false))
            }
            None => self
                .routes
                .is_some_and(|routes| is_caller(trusted, &routes.id.trust_domain, caller)),
        }
    }

    /// Whether a deny or a limit matches on a forwarding header of a trusted proxy. It cannot be
    /// enforced through an agent that drops those headers.
    pub fn restricts_by_forwarding_header(&self) -> bool {
        let Some(access) = self.access.filter(|_| !self.options.trusted_proxies.is_empty()) else {
            return false;
        };
        let denies = access
            .rules
            .iter()
            .filter(|rule| rule.id.kind == RuleKind::Deny && rule.mode == Mode::Enforce);
        let matches = denies
            .flat_map(|rule| &rule.http)
            .chain(access.limits.iter().flat_map(|limit| &limit.http));
        matches
            .flat_map(|matcher| &matcher.headers)
            .any(|header| is_forwarding_header(header.name.as_bytes()))
    }

    /// Whether a request may upgrade to `protocol`, after which no rule sees what the caller sends.
    pub fn allows_upgrade(&self, protocol: &str) -> bool {
        let is_protocol = |name: &str| name.eq_ignore_ascii_case(protocol);
        let mut rules = self.access.into_iter().flat_map(|access| &access.rules);
        !is_http_upgrade(protocol)
            && (is_protocol("websocket")
                || self.options.upgrades.iter().any(|listed| is_protocol(listed))
                || self.options.authorize.is_none()
                    && !rules.any(|rule| rule.mode == Mode::Enforce && !rule.http.is_empty()))
    }

    /// Decides which spelling of the path in `target` to forward. `request` must hold the
    /// `visible_path`.
    ///
    /// If policy inspects paths, the original is forwarded only if it has no dot or empty segment
    /// and gets the same decision, limits and route however an application decodes it. That is
    /// unknown for an authorization hook, so the hook and the application get the canonical path.
    ///
    /// A site only routes. Its clients' paths need no canonical form, unless their readings lead to
    /// different routes, or the route builds a new path.
    ///
    /// # Errors
    /// Returns `PathError` if policy inspects paths and this path has no canonical form.
    pub fn forward(&self, target: &str, request: &RouteRequest<'_>) -> Result<Forward, PathError> {
        if target == "*" || !self.inspects_paths() {
            return Ok(Forward::Original);
        }
        // Some applications cut a fragment off and some do not (CVE-2021-39156).
        if let Some(at) = target.find('#') {
            return Err(PathError::Byte { found: b'#', at });
        }
        let (original, allowed) = (path_of(target), self.escapes());
        if self.is_site && self.has_one_route(request, original)
            || path::canonical_with(original, &allowed)? == original
        {
            return Ok(Forward::Original);
        }
        if self.options.authorize.is_some() || path::has_dot_or_empty_segment(original) {
            return Ok(Forward::Canonical);
        }
        let with_spaces = original.replace('+', "%20");
        let as_form = path::canonical_with(&with_spaces, &allowed);
        let is_safe = self.treats_alike(request, original)
            && as_form.is_ok_and(|as_form| self.treats_alike(request, &as_form));
        Ok(if is_safe { Forward::Original } else { Forward::Canonical })
    }

    /// Whether every reading of `original` gets the route of `request`, which keeps the path.
    fn has_one_route(&self, request: &RouteRequest<'_>, original: &str) -> bool {
        let Some(routes) = self.routes else { return false };
        let chosen = find_in_site(routes, self.site_keys, Some(request));
        let agrees = |path: &String| {
            let other = RouteRequest { http: HttpRequest { path, ..request.http }, ..*request };
            find_in_site(routes, self.site_keys, Some(&other)) == chosen
        };
        !matches!(chosen, RouteSelection::Route(route) if self.builds_path(route))
            && path::readings(original).is_some_and(|all| all.iter().all(agrees))
    }

    /// Whether `route` rewrites the path, or puts it into a query or a redirect.
    fn builds_path(&self, route: &CompiledRoute) -> bool {
        let keys = self.site_keys.get(&route.index);
        matches!(route.steering.answer, Some(DirectResponse::Redirect(_)))
            || route.steering.rewrite.as_ref().is_some_and(|to| to.path_prefix.is_some())
            || keys.is_some_and(|keys| keys.rewrite_path.is_some() || keys.rewrite_query.is_some())
    }

    /// Whether an ordinary path without a canonical form can be rejected.
    pub(crate) fn needs_canonical_paths(&self) -> bool {
        self.inspects_paths()
            && (!self.is_site || self.routes().any(|route| self.builds_path(route)))
    }

    fn escapes(&self) -> Escapes {
        let of_routes = self.routes.map(|routes| routes.path_allows);
        let spellings = self.access.map(|access| access.path_allows).or(of_routes);
        let further = self.destination.map(|(routes, _)| routes.path_allows).unwrap_or_default();
        let all = self.destination.map(|(_, options)| options).into_iter().chain([self.options]);
        Escapes::from(spellings.unwrap_or_default().and(further))
            .with(all.flat_map(|options| options.path_escapes.iter().copied()))
    }

    /// Whether `request` would get the same decision, limits and route with `path`.
    fn treats_alike(&self, request: &RouteRequest<'_>, path: &str) -> bool {
        let other = RouteRequest { http: HttpRequest { path, ..request.http }, ..*request };
        let same_access = |access: &ServiceAccess| {
            let one = AccessRequest { caller: request.caller, http: Some(request.http) };
            let two = AccessRequest { http: Some(other.http), ..one };
            // Which rule decides can depend on the user, so then each rule must match both or neither.
            let same_decision =
                if access.has_conditions() || request.caller.peer_of(&access.id).is_some() {
                    access.rules.iter().all(|rule| {
                        could_match(access, rule, &one) == could_match(access, rule, &two)
                    })
                } else {
                    // Without conditions or a peer, no option matters.
                    let decide = |request| {
                        decide_with_options(
                            access,
                            &ProxyOptions::DEFAULT,
                            request,
                            RequestContext::default(),
                        )
                    };
                    decide(&one) == decide(&two)
                };
            let counted =
                |limit| counts(limit, Some(&request.http)) == counts(limit, Some(&other.http));
            same_decision && access.limits.iter().all(counted)
        };
        self.access.is_none_or(same_access)
            && self.routes.is_none_or(|routes| {
                find_in_site(routes, self.site_keys, Some(request))
                    == find_in_site(routes, self.site_keys, Some(&other))
            })
    }

    fn matches(&self) -> impl Iterator<Item = &'a HttpMatch> + use<'a> {
        self.access.into_iter().flat_map(|access| {
            let limits = access.limits.iter().flat_map(|limit| &limit.http);
            access.rules.iter().flat_map(|rule| &rule.http).chain(limits)
        })
    }

    fn route_matches(&self) -> impl Iterator<Item = &'a RouteMatch> + use<'a> {
        let skipped = self.site_keys.values().flat_map(|keys| &keys.unless);
        self.routes().map(|route| &route.matches).chain(skipped)
    }

    fn routes(&self) -> impl Iterator<Item = &'a CompiledRoute> + use<'a> {
        self.routes.into_iter().flat_map(|routes| &routes.routes)
    }
}

#[cfg(test)]
mod tests;
