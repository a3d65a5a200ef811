//! The routes of a service or a site.

use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;

use mesh_core::access::{AccessRequest, RequestContext, decide_with_options};
use mesh_core::identity::SpiffeId;
use mesh_core::inspect::Inspector;
use mesh_core::name::{ServiceName, SiteName};
use mesh_core::policy::{HeaderChanges, Mirror, PathMatch, ProxyOptions, RouteMatch, RouteOptions};
use mesh_core::recording::Matchers;
use mesh_core::resource::{
    CompiledRoute, CompiledSite, Cors, DirectResponse, Rewrite, RouteActions, ServiceRoutes,
};
use mesh_core::route::{RouteRequest, RouteSelection, find, find_in_site};

/// The routes of a service or a site, with the timeouts and the balancing of the service.
#[derive(Debug)]
pub(crate) struct RouteTable {
    pub(super) compiled: Arc<ServiceRoutes>,
    whole_routes: Vec<Route>,
    /// The site that the routes belong to. `options` are then those of its gateway.
    site: Option<SiteName>,
    options: Arc<ProxyOptions>,
}

impl Deref for RouteTable {
    type Target = ServiceRoutes;

    fn deref(&self) -> &ServiceRoutes {
        &self.compiled
    }
}

impl RouteTable {
    pub(super) fn of_service(compiled: &Arc<ServiceRoutes>, options: &Arc<ProxyOptions>) -> Self {
        let convert =
            |route: &CompiledRoute| Route::new(route, options.routes.get(&route.index), None);
        Self {
            whole_routes: compiled.routes.iter().map(convert).collect(),
            compiled: Arc::clone(compiled),
            site: None,
            options: Arc::clone(options),
        }
    }

    pub(super) fn of_site(compiled: &CompiledSite, options: &Arc<ProxyOptions>) -> Self {
        let CompiledSite { site, routes } = compiled;
        let keys = &options.site(&site.name).routes;
        let convert =
            |route: &CompiledRoute| Route::new(route, keys.get(&route.index), site.to.as_ref());
        Self {
            whole_routes: routes.routes.iter().map(convert).collect(),
            compiled: Arc::clone(routes),
            site: Some(site.name.clone()),
            options: Arc::clone(options),
        }
    }

    pub(crate) fn is_of_site(&self) -> bool {
        self.site.is_some()
    }

    /// Returns the first route that matches `request`.
    pub(crate) fn select(&self, request: &RouteRequest<'_>) -> RouteSelection<'_> {
        match &self.site {
            Some(site) => find_in_site(self, &self.options.site(site).routes, Some(request)),
            None => find(self, Some(request)),
        }
    }

    /// Returns the route at the position `index`.
    pub(crate) fn route(&self, index: usize) -> Option<&Route> {
        self.whole_routes.get(index)
    }

    /// Returns whether `client` may go on with a request that a route with `matched` has taken.
    pub(crate) fn keeps_client(&self, matched: &RouteMatch, client: IpAddr) -> bool {
        let all = self.compiled.routes.iter().zip(&self.whole_routes);
        let mut same = all.filter(|(route, _)| route.matches == *matched).peekable();
        same.peek().is_none() || same.any(|(_, keys)| keys.allows_client(client))
    }

    /// Returns what the routes look at in a request.
    pub(crate) fn inspector(&self) -> Inspector<'_> {
        let inspector = Inspector::new(None, Some(self), &self.options);
        match &self.site {
            Some(site) => inspector.for_site(&self.options.site(site).routes),
            None => inspector,
        }
    }

    /// Like `inspector`, for a request that a site passes on to the routes of `destination`.
    pub(crate) fn inspector_for<'a>(&'a self, destination: &'a Self) -> Inspector<'a> {
        self.inspector().for_destination(destination, &destination.options)
    }

    /// Returns what is recorded of a request for `mesh plan`.
    pub(crate) fn matchers(&self) -> Matchers {
        match &self.site {
            Some(site) => Matchers::for_site(self, &self.options.site(site).routes, &self.options),
            None => Matchers::for_routes(self, &self.options),
        }
    }

    /// Returns whether these are the routes of an external service that `caller` may connect to.
    pub(crate) fn allow_connection(&self, caller: &SpiffeId) -> bool {
        let (request, context) = (AccessRequest { caller, http: None }, RequestContext::default());
        self.outside.as_ref().is_some_and(|external| {
            decide_with_options(&external.access, &self.options, &request, context).allowed
        })
    }
}

/// What a route does with a request besides choosing its backend.
#[derive(Debug)]
pub(crate) struct Route {
    /// Whether the route does anything but forward.
    pub(crate) has_actions: bool,
    /// The paths that the route matches, to which its rewrite and its redirect refer.
    pub(crate) path: PathMatch,
    pub(crate) answer: Option<DirectResponse>,
    pub(crate) rewrite: Option<Rewrite>,
    pub(crate) headers: HeaderChanges,
    pub(crate) cors: Option<Cors>,
    pub(crate) mirrors: Vec<Mirror>,
    keys: RouteOptions,
}

impl Deref for Route {
    type Target = RouteOptions;

    fn deref(&self) -> &RouteOptions {
        &self.keys
    }
}

impl Route {
    /// `site_to` is where a further mirror of a site goes if it names no service.
    fn new(
        route: &CompiledRoute, keys: Option<&RouteOptions>, site_to: Option<&ServiceName>,
    ) -> Self {
        let has_actions = keys.is_some() || !route.steering.is_empty();
        let RouteActions { answer, rewrite, headers, cors, mirror, fault: _ } =
            route.steering.clone();
        let mut keys = keys.cloned().unwrap_or_default();
        let further = std::mem::take(&mut keys.mirrors).into_iter().map(|mut mirror| {
            mirror.service = mirror.service.or_else(|| site_to.cloned());
            mirror
        });
        let (mirrors, path) =
            (mirror.into_iter().chain(further).collect(), route.matches.path.clone());
        Self { has_actions, path, answer, rewrite, headers, cors, mirrors, keys }
    }
}
