//! Turns the locations of a server into routes, in the order in which nginx tries them: exact
//! paths, nested regular expressions, prefixes with `^~`, regular expressions, and the other
//! prefixes.

use std::cmp::Reverse;

use serde_json::json;

use super::access::Access;
use super::config::Directive;
use super::forwarding::Forwarder;
use super::notes::{Gap, Notes};
use super::patterns::{Paths, not_starting_with, starting_with};
use super::rewrites;
use super::route::Route;
use super::scope::{Scope, named, review};

pub(super) struct Location<'a> {
    pub(super) source: &'a Directive,
    pub(super) paths: Paths,
    /// Whether it is tried before the server's regular expressions.
    pub(super) is_early: bool,
    /// The prefix of the location around it.
    pub(super) parent: Option<String>,
    pub(super) scope: Scope<'a>,
    pub(super) access: Access<'a>,
    pub(super) gaps: Vec<Gap>,
}

/// Returns the locations of `server` in order. Adds to `gaps` what concerns all of its requests.
pub(super) fn collect<'a>(
    server: &'a Directive, scope: &Scope<'a>, gaps: &mut Vec<Gap>, notes: &mut Notes,
) -> Vec<Location<'a>> {
    let mut all = Vec::new();
    for source in named(&server.block, &["location"]) {
        if !source.arg(0).starts_with('@') {
            all.extend(Location::new(source, scope, server, notes).map_err(|gap| gaps.push(gap)));
        }
    }
    let prefixes = Vec::from_iter(all.iter().filter_map(|one| one.prefix().map(str::to_owned)));
    let mut nested = Vec::new();
    for outer in &mut all {
        for source in named(&outer.source.block, &["location"]) {
            match outer.nest(source, server, notes) {
                // nginx never looks for it there.
                Ok(inner) if prefixes.iter().any(|other| inner.is_shadowed_by(other)) => {}
                Ok(inner) => nested.push(inner),
                Err(gap) => outer.gaps.push(gap),
            }
        }
    }
    all.extend(nested);
    if !prefixes.iter().any(|prefix| prefix == "/") && scope.get("root").is_some() {
        let paths = Paths::Prefix("/".to_owned());
        all.push(Location::at(server, (paths, false), scope.inside(&[]), notes));
    }
    all.sort_by_key(|one| match &one.paths {
        Paths::Exact(_) => (0, Reverse(0)),
        Paths::Regex(_) => (if one.is_early { 1 } else { 3 }, Reverse(0)),
        Paths::Prefix(prefix) => (if one.is_early { 2 } else { 4 }, Reverse(prefix.len())),
    });
    all
}

impl<'a> Location<'a> {
    fn new(
        source: &'a Directive, outer: &Scope<'a>, server: &'a Directive, notes: &mut Notes,
    ) -> Result<Self, Gap> {
        let paths =
            Paths::of(source).ok_or_else(|| Gap::new(source, "no route matches like this"))?;
        let mut location = Self::at(source, paths, outer.inside(&source.block), notes);
        location.gaps.extend(review(&source.block, notes));
        let Some(tried) = location.scope.own(&["try_files"]).pop() else { return Ok(location) };
        let fallback = tried.args.last().map_or("", String::as_str);
        let is_fallback =
            |other: &&Directive| other.arg(0) == fallback && fallback.starts_with('@');
        let fallback = named(&server.block, &["location"]).into_iter().find(is_fallback);
        // The requests of both locations pass the checks of both.
        let checks = [
            "allow",
            "deny",
            "auth_basic",
            "satisfy",
            "limit_except",
            "limit_req",
            "client_max_body_size",
        ];
        let has_checks =
            |block| !named(block, &[&checks[..], &rewrites::NAMES].concat()).is_empty();
        match fallback.filter(|other| !named(&other.block, &["proxy_pass"]).is_empty()) {
            Some(other) if !has_checks(&source.block) && !has_checks(&other.block) => {
                notes.differs(tried, "no file is tried, so the application gets all requests");
                location.gaps.extend(review(&other.block, notes));
                location.scope = outer.inside(&other.block);
            }
            _ if !location.scope.own(&["proxy_pass"]).is_empty() => {
                location.gaps.push(Gap::new(tried, "the gateway cannot look for files"));
            }
            Some(_) | None => {}
        }
        Ok(location)
    }

    fn at(
        source: &'a Directive, (paths, is_early): (Paths, bool), scope: Scope<'a>,
        notes: &mut Notes,
    ) -> Self {
        let mut gaps = Vec::new();
        // nginx returns before it checks access.
        let access = match scope.own(&["return"]).is_empty() {
            true => Access::of(&scope, notes).map_err(|gap| gaps.push(gap)).unwrap_or_default(),
            false => Access::default(),
        };
        Self { source, paths, is_early, parent: None, scope, access, gaps }
    }

    fn nest(
        &self, source: &'a Directive, server: &'a Directive, notes: &mut Notes,
    ) -> Result<Self, Gap> {
        let mut inner = Self::new(source, &self.scope, server, notes)?;
        if self.prefix().is_none()
            || inner.is_early
            || !named(&source.block, &["location"]).is_empty()
        {
            return Err(Gap::new(source, "it is nested in a way that routes cannot express"));
        }
        inner.gaps.extend(review(&self.source.block, notes));
        inner.is_early = self.is_early || inner.paths.literal().is_none();
        inner.parent = self.prefix().map(str::to_owned);
        Ok(inner)
    }

    pub(super) fn prefix(&self) -> Option<&str> {
        self.paths.literal().filter(|_| matches!(self.paths, Paths::Prefix(_)))
    }

    fn is_shadowed_by(&self, prefix: &str) -> bool {
        self.parent.as_ref().is_some_and(|parent| parent.len() < prefix.len())
            && self.paths.literal().is_some_and(|path| path.starts_with(prefix))
    }

    /// Returns whether it refuses every request.
    pub(super) fn is_closed(&self) -> bool {
        let clients = &self.access.clients;
        let is_error = |last: &Directive| {
            last.name == "return" && last.arg(0).parse().is_ok_and(|status: u16| status >= 400)
        };
        clients.denies_others
            && clients.allowed.is_empty()
            && self.scope.own(&rewrites::NAMES).is_empty()
            || self.scope.own(&rewrites::NAMES).first().is_some_and(|first| is_error(first))
            || self.scope.get("internal").is_some()
    }

    /// Returns the redirect with which nginx adds the final slash of a prefix. An `is_exempt`
    /// location needs one too, because `public_paths` also covers the path without that slash.
    pub(super) fn slash_redirect(&self, all: &[Self], is_exempt: bool) -> Option<Route> {
        let prefix = self.paths.literal()?;
        let is_exempt = is_exempt && self.prefix().is_some();
        let stem = prefix.strip_suffix('/').filter(|stem| !stem.is_empty())?;
        let has_own = all.iter().any(|other| other.paths.literal() == Some(stem));
        let is_proxy = !named(&self.source.block, &["proxy_pass"]).is_empty();
        let route = Route::new(self.source, json!({ "path": stem }));
        (is_proxy && !has_own || is_exempt).then(|| match self.scope.get("internal") {
            Some(_) => route.responding(404),
            None => route.with("redirect", json!({ "path": prefix, "status": 301 })),
        })
    }

    /// Returns a route without an action, for the requests of this location among `all`.
    pub(super) fn base(&self, all: &[Self]) -> Route {
        let mut route = Route::new(self.source, self.paths.to_match());
        let within = match &self.paths {
            Paths::Regex(_) => {
                let parent = self.parent.as_deref();
                if let Some(parent) = parent.filter(|parent| *parent != "/") {
                    route.skip(json!({ "path_regex": not_starting_with(parent) }));
                }
                parent
            }
            Paths::Prefix(prefix) => {
                let stem = prefix.strip_suffix('/').filter(|stem| !stem.is_empty());
                if !self.is_closed() && self.slash_redirect(all, false).is_none() {
                    stem.into_iter().for_each(|stem| route.skip(json!({ "path": stem })));
                }
                self.is_early.then_some(prefix.as_str())
            }
            Paths::Exact(_) => None,
        };
        // A longer prefix takes these requests, although its route comes later.
        let is_later = |other: &&Self| match self.prefix() {
            Some(_) => !other.is_early,
            None => other.parent.is_none(),
        };
        let longer = all.iter().filter(is_later).filter_map(Self::prefix);
        for other in
            longer.filter(|other| within.is_some_and(|own| *other != own && other.starts_with(own)))
        {
            route.skip(starting_with(other, ".*"));
        }
        route
    }

    /// Adds the routes for the requests of `base` to `routes`, up to the first gap.
    pub(super) fn add_routes(
        &self, base: &Route, forwarder: &mut Forwarder<'_>, routes: &mut Vec<Route>,
    ) -> Result<(), Gap> {
        if self.scope.get("internal").is_some() {
            routes.push(base.responding(404));
            return Ok(());
        }
        for limit in self.scope.own(&["limit_except"]) {
            if !matches!(&limit.block[..], [only] if only.name == "deny" && only.arg(0) == "all") {
                forwarder.notes.differs(limit, "the other methods are refused for all clients");
            }
            let mut methods = Vec::from_iter(limit.args.iter().map(|method| method.to_uppercase()));
            methods.extend(methods.contains(&"GET".to_owned()).then(|| "HEAD".to_owned()));
            let mut refusal = base.responding(403);
            refusal.skip(json!({ "methods": methods }));
            routes.push(refusal.checked(limit)?);
        }
        for directive in self.scope.own(&rewrites::NAMES) {
            let Some(mut route) = rewrites::translate(directive, base, &self.paths, forwarder)?
            else {
                continue;
            };
            if route.keys["rewrite"].is_null() {
                if self.access.password.is_some()
                    && route.keys["respond"]["status"].as_u64().is_some_and(|status| status < 400)
                {
                    return Err(Gap::new(directive, "the gateway asks for the password first"));
                }
                forwarder.add_headers(&mut route, &self.scope.inside(&directive.block));
                routes.push(route.checked(directive)?);
            } else {
                routes.push(self.serve(route, forwarder)?);
            }
            if directive.name == "return" {
                return Ok(());
            }
        }
        routes.push(self.serve(base.clone(), forwarder)?);
        Ok(())
    }

    /// Returns the route that checks the client of a request of `base`, and forwards the request.
    fn serve(&self, mut base: Route, forwarder: &mut Forwarder<'_>) -> Result<Route, Gap> {
        let clients = &self.access.clients;
        if clients.denies_others && clients.allowed.is_empty() {
            return Ok(base.with("rewrite", json!(null)).responding(403));
        }
        base.keys["allow_clients"] = json!(clients.denies_others.then_some(&clients.allowed));
        base.keys["deny_clients"] = json!(clients.denied);
        forwarder.forward(base, &self.paths, self.source, &self.scope)?.checked(self.source)
    }
}
